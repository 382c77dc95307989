//! Clients, which are no members: who serves them, what they may not do, and what becomes of their calls.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::{World, add, get, simulate, three};
use bytes::Bytes;
use funk::ids::{BootId, ClusterName, PeerAddr};
use funk::limits::MAX_METADATA_BYTES;
use funk::runtime::Environment;
use funk::transport::memory::MemoryTransport;
use funk::transport::{LocalNode, PeerKind, Transport};
use funk::wire::{Rpc, RpcError, StreamKind};
use funk::{
    CallError, Caller, Client, Instance, Metadata, NodeId, NodeState, Request, Role, Service,
    ServiceError, ServiceRequest, Storage,
};
use tokio::sync::Notify;

fn addr(n: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7_000 + n))
}

pub(crate) fn client(world: &World, addresses: &[u16]) -> Client {
    let transport = world.network.transport();
    let addresses = addresses.iter().map(|n| addr(*n));
    Client::start("test", "n1", transport, addresses).expect("the client starts")
}

#[test]
fn a_client_reaches_every_shard_through_any_node() {
    simulate(async {
        let world = three(1).await;
        for n in 1..=3 {
            let client = client(&world, &[n]);
            for key in 0..20 {
                let key = format!("key-{key}");
                let answer = client.call(add(&key)).await.unwrap();
                assert_eq!(answer.body, n.to_string());
                let node = &world.node(1).cluster;
                let route = node.route(answer.shard);
                assert_eq!(Some(answer.owner), route.owner.map(|owner| owner.node));
                assert_eq!(answer.epoch, route.epoch);
            }
        }
    });
}

/// Notes from whom each call came, who made it, and what came along.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Vec<(NodeId, Caller, Metadata)>>>);

impl Notes {
    fn take(&self) -> Vec<(NodeId, Caller, Metadata)> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl Service for Notes {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let (from, caller) = (request.from.clone(), request.caller());
        let note = (from, caller, request.metadata().clone());
        self.0.lock().unwrap().push(note);
        if request.body == "on" {
            let on = Request::key("other", "").service("notes");
            let answer = request.cluster.call(on).await;
            return answer
                .map(|answer| answer.body)
                .map_err(|error| error.to_string().into());
        }
        Ok(request.cluster.node_id().to_string().into())
    }
}

async fn noting(seed: u64, notes: &Notes) -> World {
    let mut world = World::new(seed);
    for n in 1..=3 {
        let service = |builder: funk::Builder| builder.named_service("notes", notes.clone());
        world.start_with(n, Storage::memory(), service).await;
    }
    world.settled().await;
    world
}

fn note(key: u32) -> Request {
    Request::key(format!("key-{key}"), "").service("notes")
}

#[test]
fn a_client_asks_the_owners_themselves_once_it_knows_them() {
    simulate(async {
        let notes = Notes::default();
        let mut world = noting(7, &notes).await;
        let client = client(&world, &[1]);
        let went_straight = async |client: &Client| {
            notes.take();
            let mut straight = 0;
            for key in 0..30 {
                let answer = client.call(note(key)).await.unwrap();
                // The owner took it from the client: nobody else passed it on.
                straight += usize::from(notes.take()[0].0 == answer.owner);
            }
            straight
        };
        // The first calls teach it who is there, and whom it reaches.
        went_straight(&client).await;
        assert_eq!(went_straight(&client).await, 30);
        // The shards of a node that leaves are found at once.
        world.node(3).cluster.leave().await;
        world.nodes.remove("n3");
        world.settled().await;
        went_straight(&client).await;
        assert_eq!(went_straight(&client).await, 30);
        client.go_through_any_node();
        assert!(went_straight(&client).await < 30);
    });
}

#[test]
fn the_service_learns_who_called_and_what_came_along() {
    simulate(async {
        let notes = Notes::default();
        let world = noting(8, &notes).await;
        let client = client(&world, &[1, 2, 3]);
        for round in 0..2 {
            for key in 0..10 {
                let call = note(key)
                    .metadata("tenant", "a")
                    .metadata("traceparent", "t");
                let node = &world.node(2).cluster;
                let called = match round {
                    0 => client.call(call).await,
                    _ => node.call(call).await,
                };
                called.unwrap();
                let (_, caller, metadata) = notes.take().remove(0);
                let (name, kind) = [("n1", PeerKind::Client), ("n2", PeerKind::Node)][round];
                assert_eq!((caller.name.as_str(), caller.kind), (name, kind));
                assert_eq!(metadata.get("tenant").unwrap(), "a");
            }
        }
        // What the service calls in turn is of the same trace, and its own.
        let on = Request::key("a", "on").service("notes");
        let on = on.metadata("tenant", "a").metadata("traceparent", "t");
        let answer = client.call(on).await.unwrap();
        let (_, caller, metadata) = notes.take().remove(1);
        assert_eq!((caller.name, caller.kind), (answer.owner, PeerKind::Node));
        let all: Vec<_> = metadata.iter().collect();
        assert_eq!(all, [("traceparent", &Bytes::from("t"))]);

        let large = note(1).metadata("a", vec![0; MAX_METADATA_BYTES]);
        for error in [
            client.call(large.clone()).await.unwrap_err(),
            world.node(1).cluster.call(large).await.unwrap_err(),
        ] {
            assert!(
                error.to_string().contains("metadata has 8193 bytes"),
                "{error}"
            );
        }
    });
}

#[test]
fn a_node_that_dies_or_falls_silent_is_passed_over() {
    simulate(async {
        let mut world = three(2).await;
        let client = client(&world, &[1, 2, 3]);
        client.call(add("a")).await.unwrap();
        world.kill("n1").await;
        let answer = client
            .call(add("a").deadline(Duration::from_secs(10)))
            .await;
        assert_eq!(answer.unwrap().body, "2");
        // Silence is not an end of the connection: an attempt takes a part of the deadline only.
        world.node(2).environment.pause();
        let (answer, attempts) = client
            .call_counting(get("a").deadline(Duration::from_secs(10)).idempotent())
            .await;
        // With two of three gone nothing is served, but the third was asked.
        let error = answer.unwrap_err();
        assert!(attempts > 2, "{attempts} attempts: {error}");
        world.node(2).environment.resume();
        let answer = client.call(get("a").idempotent()).await.unwrap();
        assert_eq!(answer.body, "2");
    });
}

/// As after a night in which all nodes but one have got other addresses.
#[test]
fn a_node_that_has_handed_over_its_shards_is_not_waited_for() {
    // One of them is the node that the client prefers.
    for n in 1..=3 {
        simulate(async move {
            let world = three(1).await;
            let client = client(&world, &[1, 2, 3]);
            client.go_through_any_node();
            let call_all = async || {
                for key in 0..20 {
                    client.call(get(&key.to_string())).await.unwrap();
                }
            };
            call_all().await;
            let leaving = &world.node(n).cluster;
            leaving.drain(leaving.node_id()).await.unwrap();
            call_all().await;
            world.network.isolate(addr(n));
            let started = tokio::time::Instant::now();
            call_all().await;
            assert!(started.elapsed() < Duration::from_millis(100));
        });
    }
}

#[test]
fn many_addresses_at_which_nobody_answers_do_not_take_up_the_time_of_a_call() {
    simulate(async {
        let world = three(5).await;
        let gone = 10..16;
        let addresses: Vec<u16> = gone.clone().chain([1]).collect();
        // Each client has an order of its own.
        for _ in 0..10 {
            let client = client(&world, &addresses);
            for n in gone.clone() {
                world.network.isolate(addr(n));
            }
            let urgent = get("a").deadline(Duration::from_millis(500));
            assert_eq!(client.call(urgent).await.unwrap().body, "0");
        }
    });
}

/// Says that it was reached, and then answers nobody.
struct Hangs(Arc<Notify>);

impl Service for Hangs {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        self.0.notify_one();
        std::future::pending().await
    }
}

/// One node that is reached by a request and dies on it, and what its client makes of that.
async fn die_on(request: Request, seed: u64) -> CallError {
    let mut world = World::new(seed);
    world.seeds.clear();
    let reached = Arc::new(Notify::new());
    let service = Hangs(reached.clone());
    world
        .start_with(1, Storage::memory(), |builder| {
            builder.bootstrap_expect(1).service(service)
        })
        .await;
    world.settled().await;
    let client = client(&world, &[1]);
    let call = tokio::spawn(async move { client.call(request).await });
    reached.notified().await;
    world.node(1).transport.abort();
    call.await.unwrap().unwrap_err()
}

#[test]
fn what_may_have_been_executed_is_ambiguous_and_not_sent_again() {
    simulate(async {
        for request in [Request::key("a", ""), Request::key("a", "").idempotent()] {
            let error = die_on(request, 3).await;
            assert!(matches!(error, CallError::Ambiguous(_)), "{error}");
        }
    });
}

#[test]
fn where_nobody_can_be_asked_the_error_says_who_was_and_why() {
    simulate(async {
        let world = three(4).await;
        let before = Environment::current().now();
        let patient = Request::key("a", "get").deadline(Duration::from_secs(3));
        let error = client(&world, &[8, 9]).call(patient.clone()).await;
        let error = error.unwrap_err();
        assert!(matches!(error, CallError::Unreachable(_)), "{error}");
        for addr in ["127.0.0.1:7008", "127.0.0.1:7009"] {
            assert!(error.to_string().contains(addr), "{error}");
        }
        let waited = Environment::current().now().since(before);
        assert!(waited >= Duration::from_secs(3), "a node may yet start");

        // A refusal does not go away by waiting.
        let transport = world.network.transport();
        let stranger = Client::start("other", "c", transport, [addr(1), addr(2)]).unwrap();
        let (error, attempts) = stranger.call_counting(patient).await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains("its cluster is test"), "{error}");
        assert_eq!(attempts, 2);
    });
}

#[test]
fn a_status_shows_the_node_and_the_cluster_as_it_sees_it() {
    simulate(async {
        let mut world = three(5).await;
        world
            .start_with(4, Storage::memory(), |builder| builder.non_member())
            .await;
        world.settled().await;
        let client = client(&world, &[2]);
        let status = client.status(addr(2)).await.unwrap();
        assert_eq!(status, {
            let mut own = world.node(2).cluster.status();
            // Time passes on the way.
            own.lease_left_ms = status.lease_left_ms;
            own.counters = status.counters.clone();
            own
        });
        assert_eq!(
            (status.node.as_str(), status.state),
            ("n2", NodeState::Operational)
        );
        assert!(status.lease_left_ms > 0);
        assert_eq!(status.shards, 64);
        let leaders = status.members.iter().filter(|m| m.role == Role::Leader);
        assert_eq!(leaders.count(), 1);
        assert_eq!(status.members[3].role, Role::NonMember);
        let owned: usize = status.members.iter().map(|member| member.shards).sum();
        assert_eq!(owned, 64);
        let gone = client.status(addr(9)).await.unwrap_err();
        assert!(gone.to_string().contains("127.0.0.1:7009"), "{gone}");
    });
}

fn start_raw(world: &World) -> Arc<MemoryTransport> {
    let transport = world.network.transport();
    let client = LocalNode {
        versions: funk::versions::VersionRange::SPOKEN,
        cluster: ClusterName::new("test").unwrap(),
        instance: Instance {
            node: NodeId::new("n2").unwrap(),
            boot: BootId(99),
        },
        kind: PeerKind::Client,
    };
    let mut incoming = transport.start(client).unwrap();
    tokio::spawn(async move { while incoming.recv().await.is_some() {} });
    transport
}

#[test]
fn a_client_takes_no_part_in_the_cluster() {
    simulate(async {
        let world = three(6).await;
        // Of the name of a node, and of a newer run.
        let transport = start_raw(&world);
        let to = PeerAddr {
            node: None,
            addr: addr(1),
        };
        transport.send_datagram(&to, Bytes::from_static(b"\x01\x01gossip"));
        let rpc = Rpc::new(transport.clone(), Environment::current());
        for kind in [
            StreamKind::Raft,
            StreamKind::Call,
            StreamKind::Tags,
            StreamKind::Propose,
            StreamKind::Observe,
        ] {
            let asked = rpc.call(&to, kind, Bytes::new(), 1_000, Duration::from_secs(5));
            let error = asked.await.unwrap_err();
            assert!(matches!(error, RpcError::Lost(_)), "{kind:?}: {error}");
        }
        let counters = world.node(1).cluster.counters();
        assert_eq!(counters["streams of clients refused"], 5);
        assert_eq!(counters["datagrams of clients refused"], 1);
        assert_eq!(counters.get("malformed datagrams"), None);
        // The node of that name is none the worse for it.
        assert_eq!(world.node(2).cluster.state(), NodeState::Operational);
        world.node(2).cluster.call(add("a")).await.unwrap();
    });
}
