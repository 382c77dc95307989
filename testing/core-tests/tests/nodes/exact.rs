//! Calls are exact: one that has returned is not executed any more, and a lost answer costs nothing while the owner lives.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::limits::MAX_REQUEST_BYTES;
use funk::{
    AcquireError, Answer, CallError, Client, Cluster, Event, NodeId, Notice, OwnedShard,
    ProposeError, Proposed, Request, Service, ServiceError, ServiceRequest, Storage,
};
use tokio::sync::Notify;

use crate::bad_link::{BadLink, Fate};
use crate::common::{World, add, get, simulate, simulate_for};

/// Does what the body says, and notes each execution.
#[derive(Clone, Default)]
struct Diary {
    executed: Arc<Mutex<Vec<(NodeId, String)>>>,
    begun: Arc<Notify>,
    go_on: Arc<Notify>,
    running: Arc<AtomicUsize>,
}

/// One execution, for as long as it lasts.
struct Running<'a>(&'a AtomicUsize);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Diary {
    fn bodies(&self) -> Vec<String> {
        let executed = self.executed.lock().unwrap();
        executed.iter().map(|(_, body)| body.clone()).collect()
    }
}

impl Service for Diary {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let body = String::from_utf8(request.body.to_vec()).unwrap();
        let here = request.cluster.node_id().clone();
        self.executed.lock().unwrap().push((here, body.clone()));
        self.running.fetch_add(1, Ordering::Relaxed);
        let _running = Running(&self.running);
        match body.as_str() {
            "wait" => {
                self.begun.notify_one();
                self.go_on.notified().await;
            }
            "panic" => panic!("as asked"),
            "large answer" => return Ok(vec![0; MAX_REQUEST_BYTES + 1].into()),
            "large error" => return Err(ServiceError(vec![0; MAX_REQUEST_BYTES + 1].into())),
            _ => {}
        }
        Ok(request.body)
    }
}

async fn three(seed: u64, diary: &Diary) -> World {
    let mut world = World::new(seed);
    for n in 1..=3 {
        let diary = diary.clone();
        let with_diary = |builder: funk::Builder| builder.named_service("diary", diary);
        world.start_with(n, Storage::memory(), with_diary).await;
    }
    world.settled().await;
    world
}

fn request(key: &str, body: &str) -> Request {
    let request = Request::key(key.to_owned(), body.to_owned());
    request.service("diary").deadline(Duration::from_secs(5))
}

/// A key that the node owns.
fn key_of(cluster: &Cluster) -> String {
    let map = cluster.shard_map();
    let is_owned = |key: &String| {
        let shard = cluster.shard_of(key.as_bytes()).unwrap();
        map.owner(shard) == Some(cluster.instance())
    };
    (0..).map(|n| format!("key-{n}")).find(is_owned).unwrap()
}

fn client(world: &World, through: &[u16]) -> Client {
    let addr = |n: &u16| SocketAddr::from(([127, 0, 0, 1], 7_000 + n));
    let transport = world.network.transport();
    let client = Client::start("test", "cli", transport, through.iter().map(addr));
    let client = client.expect("it starts");
    client.go_through_any_node();
    client
}

/// A node takes a put, stands still, and wakes up when the client has long gone on: through another node the put was
/// executed, and later ones after it.
#[test]
fn c2_a_copy_that_comes_late_is_not_executed() {
    simulate(async {
        let diary = Diary::default();
        let world = three(1, &diary).await;
        let key = key_of(&world.node(3).cluster);
        let client = client(&world, &[1, 2]);
        client.call(request(&key, "0").idempotent()).await.unwrap();
        world.node(1).environment.pause();
        for put in ["1", "2", "3"] {
            client.call(request(&key, put).idempotent()).await.unwrap();
        }
        world.node(1).environment.resume();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(diary.bodies(), ["0", "1", "2", "3"]);
    });
}

/// As before, and the shard has another owner when the node wakes up: that one knows nothing of the first execution.
#[test]
fn c3_a_copy_that_comes_late_is_not_brought_to_another_owner() {
    simulate(async {
        let diary = Diary::default();
        let world = three(2, &diary).await;
        let key = key_of(&world.node(3).cluster);
        let client = client(&world, &[1, 2]);
        let warm = request(&key, "0").idempotent();
        client.call(warm).await.unwrap();
        // Shorter than a lease: the node keeps its shards and its place.
        world.node(1).environment.pause();
        let put = request(&key, "1").deadline(Duration::from_secs(60));
        client.call(put.idempotent()).await.unwrap();
        let drained = world.node(2).cluster.drain(world.node(3).cluster.node_id());
        drained.await.unwrap();
        // By another caller: the new owner has not heard of the client.
        let later = request(&key, "2").idempotent();
        world.node(2).cluster.call(later).await.unwrap();
        world.node(1).environment.resume();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(diary.bodies(), ["0", "1", "2"]);
    });
}

/// A caller is cut off while its call is executed, for almost as long as it waits. When it asks again it knows the owner's clock
/// better than at first, and names a later end.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn c2_a_call_is_remembered_for_as_long_as_its_caller_waits() {
    simulate(async {
        let diary = Diary::default();
        let mut world = three(8, &diary).await;
        let caller = world.start_with(4, Storage::memory(), funk::Builder::non_member);
        let addr = caller.await.cluster.local_addr();
        world.settled().await;
        let key = key_of(&world.node(3).cluster);
        let patience = Duration::from_secs(280);
        let call = request(&key, "wait").deadline(patience);
        let call = world.node(4).cluster.call(call);
        let trouble = async {
            diary.begun.notified().await;
            world.network.isolate(addr);
            diary.go_on.notify_one();
            // The first copy named an end after 98 % of it, since clocks may err by 1 %.
            tokio::time::sleep(patience.mul_f64(0.985)).await;
            world.network.heal_all();
        };
        let (answer, ()) = tokio::join!(call, trouble);
        assert_eq!(answer.unwrap().body, "wait");
        assert_eq!(diary.bodies(), ["wait"]);
    });
}

/// Owners remember a call of a client for an hour. A client that waits longer begins another one then.
#[test]
fn a_client_may_wait_longer_than_its_calls_are_remembered() {
    let ms = Duration::from_millis;
    simulate_for(ms(3_800_000), async {
        let mut world = World::new(9);
        let alone = |builder: funk::Builder| builder.bootstrap_expect(1);
        world.start_with(1, Storage::memory(), alone).await;
        world.settled().await;
        world.node(1).environment.pause();
        let client = client(&world, &[1]);
        let call = client.call(get("a").deadline(ms(3_700_000)));
        let wake = async {
            tokio::time::sleep(ms(3_650_000)).await;
            world.node(1).environment.resume();
        };
        let (answer, ()) = tokio::join!(call, wake);
        assert_eq!(answer.unwrap().body, "0");
    });
}

/// The node that delivers a plain call falls silent while the owner works on it: another node brings the answer.
#[test]
fn c2_a_lost_answer_is_brought_by_another_node() {
    simulate(async {
        let diary = Diary::default();
        let world = three(3, &diary).await;
        for owner in [2, 3] {
            let key = key_of(&world.node(owner).cluster);
            let client = client(&world, &[1, 2]);
            client.call(request(&key, "0")).await.unwrap();
            let call = client.call(request(&key, "wait"));
            let trouble = async {
                diary.begun.notified().await;
                world.node(1).environment.pause();
                tokio::time::sleep(Duration::from_millis(700)).await;
                diary.go_on.notify_one();
            };
            let (answer, ()) = tokio::join!(call, trouble);
            assert_eq!(answer.unwrap().body, "wait");
            world.node(1).environment.resume();
            world.settled().await;
        }
        assert_eq!(diary.bodies(), ["0", "wait", "0", "wait"]);
    });
}

/// What would end the same way again is executed once, idempotent or not, and ends the same way everywhere.
#[test]
fn what_cannot_succeed_is_not_repeated() {
    simulate(async {
        let diary = Diary::default();
        let world = three(4, &diary).await;
        let key = key_of(&world.node(1).cluster);
        let client = client(&world, &[2]);
        let mut executed = 0;
        for (body, why) in [
            ("panic", "panicked"),
            ("large answer", "answer has 8388609 bytes"),
            ("large error", "error has 8388609 bytes"),
        ] {
            let request = request(&key, body).idempotent();
            let mut results: Vec<Result<Answer, CallError>> = Vec::new();
            for n in 1..=3 {
                results.push(world.node(n).cluster.call(request.clone()).await);
            }
            results.push(client.call(request).await);
            executed += 4;
            for result in &results {
                assert_eq!(result, &results[0]);
                let Err(CallError::Ambiguous(reason)) = result else {
                    panic!("{body}: {result:?}");
                };
                assert!(reason.contains(why), "{reason}");
            }
            assert_eq!(diary.bodies().len(), executed, "{body}");
        }
    });
}

/// A service that gets no shard ready.
struct Broken;

impl Service for Broken {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        unreachable!("nothing was acquired");
    }

    async fn acquire(&self, _: Cluster, _: Vec<OwnedShard>) -> Result<(), AcquireError> {
        Err("the disk is full".into())
    }
}

#[test]
fn whoever_waits_for_a_shard_that_cannot_be_acquired_is_told_where_and_why() {
    simulate(async {
        let mut world = World::new(7);
        for n in 1..=3 {
            let broken = |builder: funk::Builder| builder.named_service("broken", Broken);
            world.start_with(n, Storage::memory(), broken).await;
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        let client = client(&world, &[1]);
        for through in 1..=4 {
            let call = Request::key("a", "").deadline(Duration::from_secs(2));
            let error = match through {
                4 => client.call(call).await.unwrap_err(),
                n => world.node(n).cluster.call(call).await.unwrap_err(),
            };
            assert!(matches!(error, CallError::Deadline { .. }), "{error:?}");
            let error = error.to_string();
            for part in ["\"broken\"", "the node's log", "(n"] {
                assert!(error.contains(part), "through {through}: {error}");
            }
            assert!(!error.contains("the disk is full"), "{error}");
        }
    });
}

/// A service hangs. Its callers give up, and it is ended on the owner, too.
#[test]
fn c4_a_call_ends_on_its_owner_when_its_caller_gives_up() {
    simulate(async {
        let diary = Diary::default();
        let world = three(5, &diary).await;
        let key = key_of(&world.node(1).cluster);
        let client = client(&world, &[2]);
        let hang = request(&key, "wait").deadline(Duration::from_secs(1));
        for through in 1..=4 {
            let error = match through {
                4 => client.call(hang.clone()).await.unwrap_err(),
                n => world.node(n).cluster.call(hang.clone()).await.unwrap_err(),
            };
            assert!(matches!(error, CallError::Ambiguous(_)), "{error}");
            assert_eq!(
                diary.running.load(Ordering::Relaxed),
                0,
                "through {through}"
            );
        }
        assert_eq!(diary.bodies().len(), 4);
    });
}

/// The reading takes more than half of the call's time, so the first attempt names a deadline that has passed on the owner.
#[test]
fn c4_a_delayed_clock_reading_does_not_fail_a_call() {
    simulate(async {
        let ms = Duration::from_millis;
        let diary = Diary::default();
        let mut world = three(14, &diary).await;
        let link = BadLink::new(world.network.transport(), Duration::ZERO);
        let caller = |builder: funk::Builder| builder.transport(link.clone()).non_member();
        world.start_with(4, Storage::memory(), caller).await;
        world.settled().await;
        let call = request(&key_of(&world.node(3).cluster), "once").deadline(ms(300));
        link.set_delay(ms(180));
        let recover = async {
            tokio::time::sleep(ms(170)).await;
            link.set_delay(Duration::ZERO);
        };
        let (answer, ()) = tokio::join!(world.node(4).cluster.call(call), recover);
        assert_eq!(answer.unwrap().body, "once");
        assert_eq!(diary.bodies(), ["once"]);
    });
}

/// The leader stands still with the write of a call in its hands, and the call ends at its deadline. Whoever asks then gets
/// the last word.
#[test]
fn c5_asking_settles_what_became_of_an_ambiguous_call() {
    simulate(async {
        let diary = Diary::default();
        let world = three(6, &diary).await;
        let (leader, owner) = (world.leader(), world.followers()[0].clone());
        let owner = &world.nodes[&owner].cluster;
        let key = key_of(owner);
        for (n, late) in (5..60).step_by(5).enumerate() {
            let ms = Duration::from_millis;
            world.nodes[&leader].environment.pause();
            let result = owner.call(add(&key).deadline(ms(5))).await;
            assert!(matches!(result, Err(CallError::Ambiguous(_))), "{result:?}");
            let wake = async {
                tokio::time::sleep(ms(late)).await;
                world.nodes[&leader].environment.resume();
            };
            let (settled, ()) = tokio::join!(owner.call(get(&key)), wake);
            let settled = settled.unwrap().body;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let later = owner.call(get(&key)).await.unwrap().body;
            assert_eq!(
                settled, later,
                "write {n}, the leader woke up {late} ms later"
            );
            world.settled().await;
            if world.leader() != leader {
                return;
            }
        }
    });
}

/// Node 4 has made a write to the key, and has not heard what became of it. Its link still loses such answers.
async fn with_an_open_write(seed: u64) -> (World, Arc<BadLink>, String) {
    let mut world = three(seed, &Diary::default()).await;
    let link = BadLink::new(world.network.transport(), Duration::ZERO);
    let owner = |builder: funk::Builder| {
        builder
            .transport(link.clone())
            .bootstrap_expect(0)
            .non_voter()
    };
    world.start_with(4, Storage::memory(), owner).await;
    world.settled().await;
    let owner = &world.node(4).cluster;
    let key = key_of(owner);
    link.set(Fate::Lost);
    let result = owner
        .call(add(&key).deadline(Duration::from_millis(50)))
        .await;
    assert!(matches!(result, Err(CallError::Ambiguous(_))), "{result:?}");
    (world, link, key)
}

#[test]
fn c5_a_lost_fence_is_soon_sent_again_after_an_outage() {
    simulate(async {
        let (world, link, key) = with_an_open_write(11).await;
        let owner = &world.node(4).cluster;
        let ask = |ms| owner.call(get(&key).deadline(Duration::from_millis(ms)));
        link.set(Fate::Refused);
        ask(100).await.expect_err("no fence can be sent");
        link.set(Fate::Lost);
        ask(20).await.expect_err("the fence is not answered");
        link.set(Fate::Answered);
        assert_eq!(ask(500).await.unwrap().body, "1");
    });
}

#[test]
fn c5_a_new_leader_is_asked_for_a_fence_at_once() {
    simulate(async {
        let (world, link, key) = with_an_open_write(12).await;
        let owner = &world.node(4).cluster;
        let ask = |ms| owner.call(get(&key).deadline(Duration::from_millis(ms)));
        // By then a fence has just been sent that may take 1 s. After a longer stall the owner would give its shards up (rule M26).
        ask(800).await.expect_err("no fence is answered");
        link.set(Fate::Answered);
        world.nodes[&world.leader()].cluster.step_down();
        assert_eq!(ask(300).await.unwrap().body, "1");
        let shard = owner.shard_of(key.as_bytes()).unwrap();
        assert_eq!(owner.shard_map().owner(shard), Some(owner.instance()));
    });
}

/// The owner answers just within the time that the client gave its node, and is cut off. It cannot be asked a second time.
#[test]
fn c7_a_distant_client_waits_for_an_answer_that_is_on_its_way() {
    simulate(async {
        let diary = Diary::default();
        let world = three(13, &diary).await;
        let owner = &world.nodes[&world.followers()[0]].cluster;
        let leader = world.nodes[&world.leader()].cluster.local_addr();
        let link = BadLink::new(world.network.transport(), Duration::from_millis(200));
        let client = Client::start("test", "cli", link, [leader]).unwrap();
        client.go_through_any_node();
        let key = key_of(owner);
        client.call(get(&key)).await.unwrap();
        let vanish = async {
            diary.begun.notified().await;
            tokio::time::sleep(Duration::from_millis(400)).await;
            diary.go_on.notify_one();
            tokio::time::sleep(Duration::from_millis(10)).await;
            world.network.isolate(owner.local_addr());
        };
        let (answer, ()) = tokio::join!(client.call(request(&key, "wait")), vanish);
        assert_eq!(answer.unwrap().body, "wait");
        assert_eq!(diary.bodies(), ["wait"]);
    });
}

#[test]
fn c7_an_answer_counts_that_arrives_after_its_owners_goodbye() {
    answer_after_goodbye(|request| request);
    answer_after_goodbye(Request::idempotent);
}

fn answer_after_goodbye(configure: fn(Request) -> Request) {
    simulate(async {
        let diary = Diary::default();
        let mut world = three(10, &diary).await;
        let late = BadLink::new(world.network.transport(), Duration::ZERO);
        let caller = |builder: funk::Builder| builder.transport(late.clone()).non_member();
        let owner = world.nodes[&world.followers()[0]].cluster.clone();
        world.start_with(4, Storage::memory(), caller).await;
        world.settled().await;
        let caller = &world.node(4).cluster;
        let mut events = caller.events();
        let call = caller.call(configure(request(&key_of(&owner), "wait")));
        let leave = async {
            diary.begun.notified().await;
            let _held_back = late.gate.lock().await;
            diary.go_on.notify_one();
            // The goodbye is the first that the caller hears: it gets no new map.
            let leader = world.nodes[&world.leader()].cluster.local_addr();
            world.network.cut(caller.local_addr(), leader);
            owner.shutdown(Duration::from_secs(8)).await;
            while !matches!(
                events.next().await.unwrap(),
                Notice::Event(Event::NodeLeft(_))
            ) {}
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        let (answer, ()) = tokio::join!(call, leave);
        assert_eq!(answer.unwrap().body, "wait");
        assert_eq!(diary.bodies(), ["wait"]);
    });
}

#[test]
fn c7_a_call_to_a_paused_owner_reaches_its_successor() {
    simulate(async {
        let diary = Diary::default();
        let world = three(16, &diary).await;
        let paused = &world.nodes[&world.followers()[0]];
        let caller = &world.nodes[&world.leader()].cluster;
        let key = key_of(&paused.cluster);
        let shard = caller.shard_of(key.as_bytes()).unwrap();
        caller.call(get(&key)).await.unwrap();
        paused.environment.pause();
        let resume = async {
            while caller.shard_map().owner(shard) == Some(paused.cluster.instance()) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
            paused.environment.resume();
        };
        let (answer, ()) = tokio::join!(caller.call(request(&key, "once")), resume);
        assert_eq!(answer.unwrap().body, "once");
        assert_eq!(diary.bodies(), ["once"]);
    });
}

/// Makes a call to an owner that has just frozen. Returns its result, and by how much it has outlasted the failover.
async fn call_frozen_owner(
    fate: Fate,
    describe: fn(Request) -> Request,
) -> (Result<Answer, CallError>, Duration) {
    let mut world = three(17, &Diary::default()).await;
    let frozen = world.followers().remove(0);
    let link = BadLink::new(world.network.transport(), Duration::ZERO);
    let caller = |builder: funk::Builder| builder.transport(link.clone()).non_member();
    world.start_with(4, Storage::memory(), caller).await;
    world.settled().await;
    let (frozen, caller) = (&world.nodes[&frozen], &world.node(4).cluster);
    let key = key_of(&frozen.cluster);
    let shard = caller.shard_of(key.as_bytes()).unwrap();
    if fate == Fate::Answered {
        caller.call(get(&key)).await.unwrap();
    }
    link.set(fate);
    let _connecting = (fate == Fate::Stalled).then(|| link.connections.try_lock().unwrap());
    frozen.environment.pause();
    let failover = async {
        while caller.shard_map().owner(shard) == Some(frozen.cluster.instance()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
            link.set(Fate::Answered);
        }
        tokio::time::Instant::now()
    };
    let (result, moved_at) = tokio::join!(caller.call(describe(request(&key, "once"))), failover);
    (result, moved_at.elapsed())
}

#[test]
fn c7_a_call_that_its_caller_repeats_ends_with_the_failover() {
    simulate(async {
        let (result, late) = call_frozen_owner(Fate::Answered, Request::repeated_by_caller).await;
        assert!(matches!(result, Err(CallError::Ambiguous(_))), "{result:?}");
        assert!(late < Duration::from_millis(20), "{late:?}");
    });
}

#[test]
fn c7_a_call_that_was_not_sent_does_not_wait_for_a_dead_owner() {
    simulate(async {
        let (result, late) = call_frozen_owner(Fate::Stalled, |request| request).await;
        assert_eq!(result.unwrap().body, "once");
        assert!(late < Duration::from_millis(20), "{late:?}");
    });
}

/// The former owner's rejection would be lost, so an attempt that was sent there would make the call ambiguous.
#[test]
fn c7_a_call_is_not_sent_if_its_shard_moves_while_it_connects() {
    simulate(async {
        let diary = Diary::default();
        let mut world = three(15, &diary).await;
        let link = BadLink::new(world.network.transport(), Duration::ZERO);
        let caller = |builder: funk::Builder| builder.transport(link.clone()).non_member();
        world.start_with(4, Storage::memory(), caller).await;
        world.settled().await;
        let (owner, caller) = (&world.node(3).cluster, &world.node(4).cluster);
        let key = key_of(owner);
        let shard = owner.shard_of(key.as_bytes()).unwrap();
        let connecting = link.connections.lock().await;
        link.set(Fate::Stalled);
        let connect = async {
            while caller.shard_map().owner(shard) == Some(owner.instance()) {
                tokio::time::sleep(Duration::from_millis(1)).await;
                link.set(Fate::Answered);
            }
            drop(connecting);
        };
        let drain = world.node(1).cluster.drain(owner.node_id());
        let (answer, drained, ()) =
            tokio::join!(caller.call(request(&key, "once")), drain, connect);
        drained.unwrap();
        assert_ne!(&answer.unwrap().owner, owner.node_id());
        assert_eq!(diary.bodies(), ["once"]);
    });
}

#[test]
fn c7_a_proposal_waits_for_the_response_of_a_leader_that_has_left() {
    simulate(async {
        let mut world = three(11, &Diary::default()).await;
        let late = BadLink::new(world.network.transport(), Duration::ZERO);
        let proposer = |builder: funk::Builder| builder.transport(late.clone()).non_member();
        world.start_with(4, Storage::memory(), proposer).await;
        world.settled().await;
        let proposer = &world.node(4).cluster;
        let leader = &world.nodes[&world.leader()].cluster;
        let mut events = proposer.events();
        let held_back = late.gate.lock().await;
        let release = async {
            while !matches!(
                events.next().await.unwrap(),
                Notice::Event(Event::NodeLeft(_))
            ) {}
            tokio::time::sleep(Duration::from_millis(10)).await;
            drop(held_back);
        };
        let leave = leader.shutdown(Duration::from_secs(8));
        let (proposed, ..) = tokio::join!(proposer.propose("entry"), leave, release);
        proposed.unwrap();
    });
}

/// Proposes an entry whose response is held back until `delay` after another node leads.
async fn propose_to_former_leader(delay: Duration) -> Result<Proposed, ProposeError> {
    let mut world = three(11, &Diary::default()).await;
    let late = BadLink::new(world.network.transport(), Duration::ZERO);
    let proposer = |builder: funk::Builder| builder.transport(late.clone());
    world.start_with(4, Storage::memory(), proposer).await;
    world.settled().await;
    let proposer = &world.node(4).cluster;
    let leader = &world.nodes[&world.leader()].cluster;
    let held_back = late.gate.lock().await;
    let release = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let mut events = proposer.events();
        leader.step_down();
        while !matches!(
            events.next().await.unwrap(),
            Notice::Event(Event::LeaderChanged { .. })
        ) {}
        tokio::time::sleep(delay).await;
        drop(held_back);
    };
    tokio::join!(proposer.propose("entry"), release).0
}

#[test]
fn c7_a_proposal_waits_for_a_former_leader_only_briefly() {
    simulate(async {
        let prompt = propose_to_former_leader(Duration::from_millis(700)).await;
        prompt.unwrap();
    });
    simulate(async {
        // Longer than the lease of a quiet cluster, and shorter than the proposal's deadline.
        let late = propose_to_former_leader(Duration::from_secs(5)).await;
        assert!(matches!(late, Err(ProposeError::Ambiguous(_))), "{late:?}");
    });
}
