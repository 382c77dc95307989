//! `Cluster::shutdown`: by everybody at once, without a quorum, with guards that are not let go, with calls under way.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::{
    AcquireError, Cluster, Ending, OwnedShard, Request, Service, ServiceError, ServiceRequest,
    ShardId, Storage,
};

use crate::common::{PATIENCE, World, simulate};

const WITHIN: Duration = Duration::from_secs(10);
/// Longer than a node that leaves takes when nobody waits for it.
const SLOW: Duration = Duration::from_secs(3);

/// What one node holds; calls take long, and what is put down is saved in the log.
#[derive(Clone, Default)]
struct Saver {
    held: Arc<Mutex<BTreeSet<ShardId>>>,
    /// How many shards were saved, and of how many that failed.
    saved: Arc<Mutex<(usize, usize)>>,
}

impl Service for Saver {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        funk::runtime::Environment::current().sleep(SLOW).await;
        Ok("done".into())
    }

    async fn acquire(&self, _: Cluster, shards: Vec<OwnedShard>) -> Result<(), AcquireError> {
        let mut held = self.held.lock().unwrap();
        held.extend(shards.iter().map(|owned| owned.shard));
        Ok(())
    }

    async fn release(&self, cluster: Cluster, shards: Vec<OwnedShard>) {
        let proposed = cluster.propose("saved").await;
        let mut saved = self.saved.lock().unwrap();
        match proposed {
            Ok(_) => saved.0 += shards.len(),
            Err(_) => saved.1 += shards.len(),
        }
        let mut held = self.held.lock().unwrap();
        held.retain(|shard| !shards.iter().any(|owned| owned.shard == *shard));
    }
}

/// Nodes `n1`, `n2`, ..., each with its service.
async fn started(world: &mut World, count: u16) -> Vec<Saver> {
    let mut savers = Vec::new();
    for n in 1..=count {
        let saver = Saver::default();
        let describe = |builder: funk::Builder| builder.service(saver.clone());
        world.start_with(n, Storage::memory(), describe).await;
        savers.push(saver);
    }
    world.settled().await;
    savers
}

#[test]
fn m13_all_leave_at_once_and_each_saves_what_it_had() {
    simulate(async {
        let mut world = World::new(71);
        let savers = started(&mut world, 5).await;
        let held: Vec<usize> = savers
            .iter()
            .map(|s| s.held.lock().unwrap().len())
            .collect();
        assert_eq!(held.iter().sum::<usize>(), 64);
        let mut endings = tokio::task::JoinSet::new();
        for node in world.nodes.values() {
            let cluster = node.cluster.clone();
            endings.spawn(async move { cluster.shutdown(WITHIN).await });
        }
        assert_eq!(endings.join_all().await, [Ending::Left; 5]);
        for (saver, held) in savers.iter().zip(held) {
            assert!(saver.held.lock().unwrap().is_empty());
            assert_eq!(
                *saver.saved.lock().unwrap(),
                (held, 0),
                "the log was there to the last"
            );
        }
    });
}

#[test]
fn s7_without_a_quorum_release_runs_all_the_same() {
    simulate(async {
        let mut world = World::new(72);
        let savers = started(&mut world, 3).await;
        world.kill("n1").await;
        world.kill("n2").await;
        let cluster = &world.node(3).cluster;
        assert_eq!(cluster.shutdown(WITHIN * 3).await, Ending::Released);
        assert!(savers[2].held.lock().unwrap().is_empty());
        assert!(
            savers[2].saved.lock().unwrap().1 > 0,
            "nothing can be written"
        );
    });
}

#[test]
fn guards_that_are_not_let_go_cut_the_shutdown_short_of_their_shards() {
    simulate(async {
        let mut world = World::new(73);
        let savers = started(&mut world, 3).await;
        let cluster = &world.node(3).cluster;
        let shard = *savers[2].held.lock().unwrap().first().unwrap();
        let guard = cluster.guard(shard).expect("it owns the shard");
        let ending = cluster.shutdown(Duration::from_secs(2)).await;
        assert_eq!(ending, Ending::CutShort { shards: 1 });
        assert!(!guard.is_valid());
        assert_eq!(*savers[2].held.lock().unwrap(), [shard].into());
    });
}

#[test]
fn a_node_that_leaves_answers_the_calls_that_it_was_given() {
    simulate(async {
        let mut world = World::new(74);
        started(&mut world, 4).await;
        let cluster = world.node(4).cluster.clone();
        let map = cluster.shard_map();
        let mut shards = (0..map.shards()).map(ShardId);
        let elsewhere = shards
            .find(|shard| cluster.guard(*shard).is_none())
            .unwrap();
        let caller = cluster.clone();
        let call = async move { caller.call(Request::shard(elsewhere, "")).await };
        let call = tokio::spawn(call);
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(cluster.shutdown(WITHIN).await, Ending::Left);
        assert!(call.is_finished(), "before the node stopped");
        assert_eq!(call.await.unwrap().unwrap().body, "done");
        let late = cluster.call(Request::shard(elsewhere, "")).await;
        assert_eq!(late, Err(funk::CallError::Stopped));
        assert_eq!(cluster.shutdown(WITHIN).await, Ending::Stopped);
    });
}

#[test]
fn whoever_waits_for_the_end_of_a_node_does_not_keep_it() {
    simulate(async {
        let mut world = World::new(75);
        started(&mut world, 3).await;
        let node = world.nodes.remove("n3").unwrap();
        let ended = tokio::spawn(node.cluster.ended());
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(!ended.is_finished());
        drop(node.cluster);
        let ended = tokio::time::timeout(PATIENCE, ended).await;
        ended.expect("the last handle was dropped").unwrap();
    });
}

#[test]
fn m5_a_node_that_leaves_without_a_map_fails_its_calls_at_once() {
    simulate(async {
        let mut world = World::new(76);
        let cluster = &world.start(1).await.cluster;
        let (call, began) = (
            cluster.call(Request::key("a", "")),
            tokio::time::Instant::now(),
        );
        let (result, ending) = tokio::join!(biased; call, cluster.shutdown(WITHIN));
        assert_eq!(
            (result, ending),
            (Err(funk::CallError::Stopped), Ending::Left)
        );
        assert!(began.elapsed() < Duration::from_secs(1));
    });
}

#[test]
fn v2_a_member_that_has_left_counts_until_it_is_gone_for_good() {
    // One of three nodes keeps its vote. One of four is dropped from the raft group.
    for count in [3, 4] {
        simulate(async {
            let mut world = World::new(77);
            world.start(1).await;
            for n in 2..=count {
                world
                    .start_with(n, Storage::memory(), |b| b.tag("store", "log"))
                    .await;
            }
            world.settled().await;
            world.node(1).cluster.shutdown(WITHIN).await;
            for (seconds, counts) in [(3, true), (60, count == 3)] {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                let found = world.node(2).cluster.member_without_tag("store");
                assert_eq!(
                    found.as_ref().map(|node| node.as_str()),
                    counts.then_some("n1"),
                    "of {count}"
                );
            }
        });
    }
}
