//! Rules T1 to T5: preparing shards, transferring their state, and rollouts.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::moves::{ExportRequest, Exported, IncomingShard};
use funk::typed::{Arrival, Handle, Keeper, Message, Typed};
use funk::{
    AcquireError, Builder, Cluster, OwnedShard, Request, Service, ServiceError, ServiceRequest,
    ShardId, Storage, Timing,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::common::{PATIENCE, World, simulate};

const SHARDS: u32 = 60;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Add(String, u64);

impl Message for Add {
    type Reply = u64;
}

#[derive(Clone, Copy, Default)]
enum Preparing {
    #[default]
    TakesASecond,
    Hangs,
    Fails,
    Panics,
}

/// Counters that exist only in memory. Clones share the log of their hooks.
#[derive(Clone, Default)]
struct Memory {
    preparing: Preparing,
    log: Arc<Mutex<Vec<(&'static str, ShardId)>>>,
}

impl Memory {
    fn with(preparing: Preparing) -> Self {
        Self {
            preparing,
            ..Self::default()
        }
    }

    fn record(&self, hook: &'static str, shard: ShardId) {
        self.log.lock().unwrap().push((hook, shard));
    }

    fn shards(&self, hook: &str) -> BTreeSet<ShardId> {
        let log = self.log.lock().unwrap();
        log.iter()
            .filter(|entry| entry.0 == hook)
            .map(|entry| entry.1)
            .collect()
    }
}

impl Keeper for Memory {
    type State = Mutex<BTreeMap<String, u64>>;

    async fn open(&self, owned: OwnedShard) -> Result<Self::State, AcquireError> {
        self.record("open", owned.shard);
        Ok(Mutex::default())
    }

    fn prepares(&self) -> bool {
        true
    }

    async fn prepare(&self, shard: ShardId) -> Result<Option<Self::State>, AcquireError> {
        self.record("prepare", shard);
        match self.preparing {
            Preparing::TakesASecond => sleep(SECOND).await,
            Preparing::Hangs => pending().await,
            Preparing::Fails => return Err("no luck".into()),
            Preparing::Panics => panic!("on purpose"),
        }
        Ok(Some(Mutex::default()))
    }

    async fn cancel_prepare(&self, shard: ShardId, _: Option<Self::State>) {
        self.record("cancel", shard);
    }

    async fn open_with(
        &self,
        owned: OwnedShard,
        arrival: Arrival<Self::State>,
    ) -> Result<Self::State, AcquireError> {
        for (part, state) in [
            ("prepared", &arrival.prepared),
            ("stale", &arrival.stale),
            ("current", &arrival.current),
        ] {
            state.iter().for_each(|_| self.record(part, owned.shard));
        }
        match arrival.current {
            Some(state) => Ok(state),
            None => self.open(owned).await,
        }
    }
}

impl Handle<Add> for Memory {
    async fn handle(&self, state: &Self::State, Add(key, n): Add, _: &ServiceRequest) -> u64 {
        let mut state = state.lock().unwrap();
        let value = state.entry(key).or_default();
        *value += n;
        *value
    }
}

async fn start(world: &mut World, n: u16, memory: &Memory, more: impl FnOnce(Builder) -> Builder) {
    let service = Typed::new(memory.clone())
        .handles::<Add>()
        .transfers_state();
    let describe = |builder: Builder| more(builder.shards(SHARDS).named_service("memory", service));
    world.start_with(n, Storage::memory(), describe).await;
}

async fn cluster_of(count: u16, memory: &Memory, more: impl Fn(Builder) -> Builder) -> World {
    let mut world = World::new(1);
    for n in 1..=count {
        start(&mut world, n, memory, &more).await;
    }
    world.settled().await;
    world
}

async fn add(cluster: &Cluster, key: u32, n: u64) -> u64 {
    let key = key.to_string();
    let ask = cluster.ask(key.clone(), Add(key, n)).service("memory");
    ask.deadline(PATIENCE).await.unwrap()
}

async fn until(condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < PATIENCE, "it does not happen");
        sleep(Duration::from_millis(5)).await;
    }
}

fn owned_by(world: &World, n: u16) -> BTreeSet<ShardId> {
    let cluster = &world.node(n).cluster;
    cluster
        .shard_map()
        .owned_by(cluster.instance())
        .map(|owned| owned.0)
        .collect()
}

fn counts(world: &World) -> Vec<usize> {
    world
        .nodes
        .values()
        .next()
        .unwrap()
        .cluster
        .shard_map()
        .counts()
}

async fn leave(world: &mut World, n: u16) {
    let node = world.nodes.remove(&format!("n{n}")).unwrap();
    assert_eq!(node.cluster.shutdown(PATIENCE).await, funk::Ending::Left);
}

/// A follower among the first three nodes.
fn follower(world: &World) -> u16 {
    if world.leader() == "n1" { 2 } else { 1 }
}

#[test]
fn t1_a_move_waits_for_its_preparation_while_the_owner_serves() {
    simulate(async {
        let mut world = cluster_of(3, &Memory::default(), |builder| builder).await;
        let joiner = Memory::default();
        start(&mut world, 4, &joiner, |builder| builder).await;
        until(|| !joiner.shards("prepare").is_empty()).await;
        sleep(SECOND * 9 / 10).await;
        for shard in joiner.shards("prepare") {
            let serving = (1..=4).filter(|&n| world.node(n).cluster.guard(shard).is_some());
            assert!(matches!(serving.collect::<Vec<_>>()[..], [1..=3]));
        }
        world.settled().await;
        assert_eq!(owned_by(&world, 4).len(), 15);
        assert_eq!(joiner.shards("prepared"), owned_by(&world, 4));
        assert_eq!(joiner.shards("cancel"), BTreeSet::new());
        world.node(1).cluster.collect_phase_times(1).await;
        let change = world.node(1).cluster.history().pop().unwrap();
        assert!(change.phases.prepare_us >= 1_000_000, "{change:?}");
    });
}

#[test]
fn t1_a_move_goes_ahead_if_its_preparation_hangs_fails_or_panics() {
    for preparing in [Preparing::Hangs, Preparing::Fails, Preparing::Panics] {
        simulate(async {
            let mut world = cluster_of(3, &Memory::default(), |builder| builder).await;
            let (joiner, started) = (Memory::with(preparing), Instant::now());
            start(&mut world, 4, &joiner, |builder| builder).await;
            world.settled().await;
            let waited = started.elapsed().as_secs();
            match preparing {
                Preparing::Hangs => assert!((4..7).contains(&waited), "{waited}"),
                _ => assert!(waited < 3, "{waited}"),
            }
            assert_eq!(joiner.shards("prepared"), BTreeSet::new());
            assert_eq!(joiner.shards("current"), owned_by(&world, 4));
        });
    }
}

#[test]
fn t1_a_service_is_told_when_a_move_is_called_off() {
    for preparing in [Preparing::Hangs, Preparing::TakesASecond] {
        simulate(async {
            let mut world = cluster_of(3, &Memory::default(), |builder| builder).await;
            let joiner = Memory::with(preparing);
            start(&mut world, 4, &joiner, |builder| builder).await;
            until(|| !joiner.shards("prepare").is_empty()).await;
            let node = world.node(4).cluster.node_id();
            world.node(1).cluster.cordon(node).await.unwrap();
            sleep(SECOND).await;
            assert_eq!(joiner.shards("cancel"), joiner.shards("prepare"));
            assert_eq!(owned_by(&world, 4), BTreeSet::new());
        });
    }
}

#[test]
fn t2_the_shards_of_a_dead_owner_do_not_wait_for_a_preparation() {
    // With a capacity of 2 the joiner still has other shards to prepare when the dead node's have moved.
    for capacity in [1, 2] {
        simulate(async {
            let patient = |builder: Builder| builder.prepare_timeout(SECOND * 30);
            let mut world = cluster_of(3, &Memory::default(), patient).await;
            let joiner = Memory::with(Preparing::Hangs);
            start(&mut world, 4, &joiner, |builder| {
                patient(builder).capacity(capacity)
            })
            .await;
            until(|| !joiner.shards("prepare").is_empty()).await;
            let dead = follower(&world);
            let orphans = owned_by(&world, dead);
            world.kill(&format!("n{dead}")).await;
            sleep(SECOND).await;
            for shard in &orphans {
                assert!(
                    world
                        .nodes
                        .values()
                        .any(|node| node.cluster.guard(*shard).is_some())
                );
            }
            // Some of them were being prepared: the copy is there, but is not taken for the current state.
            assert!(!joiner.shards("stale").is_empty());
            assert_eq!(joiner.shards("open"), owned_by(&world, 4));
            assert!(owned_by(&world, 4).is_subset(&orphans));
        });
    }
}

/// Never finishes a final export, and says when it has begun one.
#[derive(Clone, Default)]
struct Stuck(Arc<Mutex<bool>>);

impl Service for Stuck {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn transfers(&self) -> bool {
        true
    }

    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        if request.is_final {
            *self.0.lock().unwrap() = true;
            pending::<()>().await;
        }
        Ok(None)
    }
}

#[test]
fn t2_a_slow_transfer_gives_way_to_a_failover() {
    simulate(async {
        let stuck = Stuck::default();
        let timing = Timing {
            drain_timeout: SECOND * 20,
            ..Timing::lan()
        };
        let with = |builder: Builder| builder.timing(timing.clone()).service(stuck.clone());
        let mut world = cluster_of(3, &Memory::default(), with).await;
        let leader = world.nodes[&world.leader()].cluster.clone();
        tokio::spawn(async move { leader.drain(leader.node_id()).await });
        until(|| *stuck.0.lock().unwrap()).await;
        // A node that has acknowledged the proposal is not excused, so its death does not supersede that.
        sleep(SECOND / 10).await;
        let dead = follower(&world);
        let orphan = owned_by(&world, dead).pop_first().unwrap();
        world.kill(&format!("n{dead}")).await;
        let request = Request::shard(orphan, "").idempotent().deadline(SECOND * 5);
        world.node(3).cluster.call(request).await.unwrap();
    });
}

#[test]
fn t3_a_transfer_that_hangs_ends_before_the_drain_timeout() {
    simulate(async {
        let with = |builder: Builder| builder.service(Stuck::default());
        let mut world = cluster_of(3, &Memory::default(), with).await;
        start(&mut world, 4, &Memory::default(), with).await;
        world.settled().await;
        assert_eq!(counts(&world), [15; 4]);
        let counters = world.node(1).cluster.counters();
        assert_eq!(counters["transfers given up"], 1);
    });
}

/// Each export of a bulk takes 100 ms. Records when they begin, and counts the bulks that arrive intact.
#[derive(Clone, Default)]
struct Bulky(Arc<Mutex<(Vec<Instant>, usize)>>);

impl Bulky {
    fn bulk() -> Bytes {
        // A little more than a window, so that windows end within a state.
        b"0123456".repeat(150_000).into()
    }
}

impl Service for Bulky {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn transfers(&self) -> bool {
        true
    }

    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        if request.is_final {
            return Ok(None);
        }
        self.0.lock().unwrap().0.push(Instant::now());
        sleep(SECOND / 10).await;
        Ok(Some(Exported::whole(Self::bulk())))
    }

    async fn prepare(&self, _: Cluster, shards: Vec<IncomingShard>) -> Result<(), AcquireError> {
        let intact = shards
            .iter()
            .filter(|incoming| incoming.bulk == Some(Self::bulk()));
        self.0.lock().unwrap().1 += intact.count();
        Ok(())
    }
}

#[test]
fn t3_a_bulk_pauses_unless_the_preparation_would_time_out() {
    simulate(async {
        let bulky = Bulky::default();
        let with = |builder: Builder| builder.service(bulky.clone());
        let memory = Memory::default();
        let mut world = cluster_of(1, &memory, |builder| with(builder).bootstrap_expect(1)).await;
        start(&mut world, 2, &memory, |builder| {
            with(builder).bootstrap_expect(0)
        })
        .await;
        world.settled().await;
        let (exports, intact) = bulky.0.lock().unwrap().clone();
        // With a pause after each, 30 exports would take 6 s.
        assert_eq!(intact, 30);
        assert!(exports[1] - exports[0] >= SECOND / 5);
    });
}

#[test]
fn t3_a_shard_that_does_not_drain_keeps_its_state() {
    simulate(async {
        let world = cluster_of(3, &Memory::default(), |builder| builder).await;
        let cluster = &world.node(1).cluster;
        let shard = |key: u32| cluster.shard_of(key.to_string().as_bytes()).unwrap();
        let key = (0..)
            .find(|&key| owned_by(&world, 1).contains(&shard(key)))
            .unwrap();
        add(cluster, key, 7).await;
        let guard = cluster.guard(shard(key)).unwrap();
        let draining = tokio::spawn({
            let cluster = cluster.clone();
            async move { cluster.drain(cluster.node_id()).await }
        });
        until(|| {
            cluster
                .history()
                .iter()
                .any(|change| change.reason.contains("do not drain"))
        })
        .await;
        drop(guard);
        assert_eq!(add(cluster, key, 1).await, 8);
        assert!(cluster.guard(shard(key)).is_some());
        draining.abort();
    });
}

#[test]
fn t3_state_of_another_type_is_missing() {
    struct Other(Memory);

    impl Keeper for Other {
        type State = Mutex<Vec<bool>>;

        async fn open(&self, owned: OwnedShard) -> Result<Self::State, AcquireError> {
            self.0.record("open", owned.shard);
            Ok(Mutex::default())
        }
    }

    simulate(async {
        let mut world = cluster_of(3, &Memory::default(), |builder| builder).await;
        let log = Memory::default();
        let other = Typed::new(Other(log.clone())).transfers_state();
        start(&mut world, 4, &log, |builder| {
            builder.named_service("memory", other)
        })
        .await;
        world.settled().await;
        assert_eq!(log.shards("open"), owned_by(&world, 4));
    });
}

/// Replaces nodes while a non-member counts on 120 keys, and checks every count. Each step is a node that leaves, or one that starts
/// with a version. Returns the moves per shard.
async fn roll(steps: &[(u16, Option<&'static str>)]) -> f64 {
    let memory = Memory::default();
    let mut world = cluster_of(5, &memory, |builder| builder.app_version("v1")).await;
    world
        .start_with(20, Storage::memory(), |builder| {
            builder.non_member().bootstrap_expect(0)
        })
        .await;
    let caller = world.nodes.remove("n20").unwrap();
    let load = async {
        for (round, key) in (1..).flat_map(|round| (0..120).map(move |key| (round, key))) {
            assert_eq!(add(&caller.cluster, key, 1).await, round, "key {key}");
            sleep(Duration::from_millis(2)).await;
        }
    };
    let rollout = async {
        sleep(SECOND).await;
        memory.log.lock().unwrap().clear();
        for &(n, version) in steps {
            match version {
                Some(version) => {
                    start(&mut world, n, &memory, |b| {
                        b.app_version(version).bootstrap_expect(0)
                    })
                    .await
                }
                None => leave(&mut world, n).await,
            }
            world.settled().await;
            until(|| {
                world
                    .nodes
                    .values()
                    .all(|node| node.cluster.health().settled.is_ok())
            })
            .await;
        }
        sleep(SECOND).await;
    };
    tokio::select! {
        biased;
        () = rollout => {}
        () = load => {}
    }
    assert_eq!(counts(&world), [12; 5]);
    assert_eq!(memory.shards("open"), BTreeSet::new());
    let log = memory.log.lock().unwrap();
    log.iter().filter(|entry| entry.0 == "current").count() as f64 / f64::from(SHARDS)
}

#[test]
fn t4_a_rollout_in_place_keeps_all_state_and_moves_the_minimum() {
    simulate(async {
        let steps: Vec<_> = (1..=5).flat_map(|n| [(n, None), (n, Some("v2"))]).collect();
        assert_eq!(roll(&steps).await, 1.4);
    });
}

#[test]
fn t4_a_rollout_with_a_surge_node_moves_each_shard_once() {
    simulate(async {
        let steps: Vec<_> = (1..=5)
            .flat_map(|n| [(n + 10, Some("v2")), (n, None)])
            .collect();
        assert_eq!(roll(&steps).await, 1.0);
    });
}

#[test]
fn t4_a_rollback_moves_only_the_shards_of_the_new_version() {
    simulate(async {
        let there = [(6, Some("v2")), (1, None), (7, Some("v2")), (2, None)];
        let back = [(1, Some("v1")), (6, None), (2, Some("v1")), (7, None)];
        assert_eq!(roll(&[there, back].concat()).await, 0.8);
    });
}

#[test]
fn t5_a_canary_gets_its_share_after_the_timeout() {
    simulate(async {
        let (memory, timeout) = (Memory::default(), SECOND * 10);
        let mut world = cluster_of(3, &memory, |builder| builder.rollout_timeout(timeout)).await;
        start(&mut world, 4, &memory, |builder| {
            builder.app_version("canary")
        })
        .await;
        world.settled().await;
        sleep(timeout - SECOND).await;
        assert_eq!(counts(&world), [19, 20, 20, 1]);
        sleep(SECOND * 3).await;
        assert_eq!(counts(&world), [15; 4]);
        let cluster = &world.node(1).cluster;
        let reason = cluster.history().pop().unwrap().reason;
        assert_eq!(
            reason,
            "balance (rollout: 3 without a version, 1 on \"canary\")"
        );
        assert_eq!(
            cluster
                .status()
                .app_versions
                .into_values()
                .collect::<Vec<_>>(),
            ["canary"]
        );
    });
}

#[test]
fn s7_a_leaving_node_keeps_its_state_through_a_brief_expiry() {
    simulate(async {
        let mut world = cluster_of(3, &Memory::default(), |builder| builder).await;
        for key in 0..100 {
            add(&world.node(1).cluster, key, 1).await;
        }
        let leader = world.nodes.remove(&world.leader()).unwrap();
        // Longer than the leader's own lease, and too short for an election.
        let pause = async {
            sleep(SECOND / 2).await;
            world
                .nodes
                .values()
                .for_each(|node| node.environment.pause());
            sleep(Timing::lan().leader_bound * 9 / 8).await;
            world
                .nodes
                .values()
                .for_each(|node| node.environment.resume());
        };
        tokio::join!(leader.cluster.shutdown(PATIENCE), pause);
        for key in 0..100 {
            assert_eq!(
                add(&world.nodes.values().next().unwrap().cluster, key, 0).await,
                1
            );
        }
    });
}

/// A release whose state has another type.
struct Incompatible;

impl Keeper for Incompatible {
    type State = u64;

    async fn open(&self, _: OwnedShard) -> Result<u64, AcquireError> {
        Ok(0)
    }
}

/// Starts the node `n` with this version. Returns why it does not report the cluster as settled, once the moves have ended.
async fn join(world: &mut World, n: u16, memory: &Memory, version: &str) -> Result<(), String> {
    start(world, n, memory, |builder| {
        builder.app_version(version).bootstrap_expect(0)
    })
    .await;
    sleep(5 * SECOND).await;
    world.node(n).cluster.health().settled
}

#[test]
fn m22_a_failing_hook_stalls_the_rollout_on_all_new_nodes() {
    simulate(async {
        let (good, bad) = (Memory::default(), Memory::with(Preparing::Fails));
        let mut world = cluster_of(3, &good, |builder| builder.app_version("v1")).await;
        let reason = join(&mut world, 4, &bad, "v2").await.unwrap_err();
        assert!(
            reason.contains("prepare hook of n4") && !reason.contains("no luck"),
            "{reason}"
        );
        assert_eq!(world.node(4).cluster.status().warnings, [reason]);
        let reason = join(&mut world, 5, &good, "v2").await.unwrap_err();
        assert!(reason.contains("a hook of n4"), "{reason}");
        // Neither a rollback nor a repaired release is held up.
        assert_eq!(world.node(1).cluster.health().settled, Ok(()));
        assert_eq!(join(&mut world, 6, &good, "v3").await, Ok(()));
        // The operator completes the rollout despite the warning.
        for n in [1, 2, 3, 6] {
            leave(&mut world, n).await;
            world.settled().await;
        }
        for n in [4, 5] {
            let node = &world.node(n).cluster;
            until(|| node.status().conditions.is_empty()).await;
        }
    });
}

#[test]
fn m22_state_that_cannot_be_decoded_stalls_the_rollout() {
    simulate(async {
        let mut world = cluster_of(3, &Memory::default(), |b| b.app_version("v1")).await;
        let describe = |builder: Builder| {
            let builder = builder.shards(SHARDS).app_version("v2").bootstrap_expect(0);
            builder.named_service("memory", Typed::new(Incompatible).transfers_state())
        };
        world.start_with(4, Storage::memory(), describe).await;
        sleep(5 * SECOND).await;
        let reason = world.node(4).cluster.health().settled.unwrap_err();
        assert!(reason.contains("hook of n4 has failed"), "{reason}");
    });
}
