//! Nodes that cannot do their work: conditions, disks that hang or fail, and hooks that fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use funk::health::Effect;
use funk::wal::sim_disk::SimDisk;
use funk::{
    AcquireError, Builder, Cluster, OwnedShard, Role, Service, ServiceError, ServiceRequest,
    Storage,
};
use tokio::time::{Instant, sleep};

use crate::common::{World, add, simulate, three};

const SECOND: Duration = Duration::from_secs(1);

async fn until(what: &str, holds: impl Fn() -> bool) {
    let end = Instant::now() + 30 * SECOND;
    while !holds() {
        assert!(Instant::now() < end, "timed out: {what}");
        sleep(SECOND / 100).await;
    }
}

async fn all_settle(world: &World) {
    let is_settled = || {
        world
            .nodes
            .values()
            .all(|node| node.cluster.health().settled.is_ok())
    };
    until("all report the cluster as settled", is_settled).await;
}

/// How many shards `owner` has in the map of `witness`.
fn owned(witness: &Cluster, owner: &Cluster) -> usize {
    witness.shard_map().owned_by(owner.instance()).count()
}

#[test]
fn m19_probes_warnings_and_shards_follow_from_the_effect() {
    simulate(async {
        let world = three(1).await;
        let (other, node) = (&world.node(1).cluster, &world.node(2).cluster);
        // Warns, settled, has shards, ready, tolerates a failure.
        for (effect, expected) in [
            (Effect::Warning, [true, true, true, true, true]),
            (Effect::Unsettled, [false, false, true, true, true]),
            (Effect::NoShards, [true, false, false, true, true]),
            (Effect::NotReady, [true, false, false, false, true]),
            (Effect::NoVote, [true, false, false, false, false]),
        ] {
            assert!(node.set_condition("test", effect, Some("at first".to_owned())));
            assert!(!node.set_condition("test", effect, Some("why".to_owned())));
            sleep(7 * SECOND).await;
            let status = node.status();
            let found = [
                status.warnings == ["why"],
                status.settled().is_ok(),
                owned(other, node) > 0,
                status.ready().is_ok(),
                other.status().fault_tolerance == Some(1),
            ];
            assert_eq!(found, expected, "{effect:?}");
        }
        assert!(node.set_condition("test", Effect::NoVote, None));
        all_settle(&world).await;
    });
}

#[test]
fn m19_a_node_that_starts_with_a_condition_gets_no_shards_until_it_ends() {
    simulate(async {
        let mut world = three(2).await;
        let before = world.node(1).cluster.shard_map().index();
        let describe =
            |builder: Builder| builder.condition("test", Effect::NotReady, "not checked");
        world.start_with(4, Storage::memory(), describe).await;
        sleep(3 * SECOND).await;
        let node = &world.node(4).cluster;
        assert_eq!(node.shard_map().index(), before);
        assert_eq!(node.health().settled.unwrap_err(), "not checked");
        node.set_condition("test", Effect::NotReady, None);
        all_settle(&world).await;
    });
}

#[test]
fn m12_a_cluster_whose_nodes_all_start_with_a_condition_gets_a_map() {
    for waits_for_services in [false, true] {
        simulate(async {
            let mut world = World::new(7);
            for n in 1..=3 {
                let describe = |builder: Builder| {
                    let builder = builder.condition("test", Effect::NotReady, "not checked");
                    if waits_for_services {
                        builder.starts_unready()
                    } else {
                        builder
                    }
                };
                world.start_with(n, Storage::memory(), describe).await;
            }
            world.settled().await;
        });
    }
}

#[test]
fn m12_an_outage_that_nodes_notice_in_turn_moves_no_shard() {
    simulate(async {
        let world = three(3).await;
        let before = world.node(1).cluster.shard_map().index();
        for reason in [Some("down".to_owned()), None] {
            for node in world.nodes.values() {
                node.cluster
                    .set_condition("test", Effect::NotReady, reason.clone());
                sleep(2 * SECOND).await;
            }
            sleep(7 * SECOND).await;
            assert_eq!(world.node(1).cluster.shard_map().index(), before);
        }
    });
}

/// Three voters among `nodes`; the disk of one with this role hangs for a while.
fn hang_disk(role: Role, nodes: u16, is_idle: bool) {
    simulate(async {
        let mut world = World::new(4);
        let disks: Vec<SimDisk> = (0..nodes).map(|_| SimDisk::new()).collect();
        for (n, disk) in (1..).zip(&disks) {
            world
                .start_with(n, Storage::simulated(disk.clone()), |builder| {
                    builder.voters(3)
                })
                .await;
        }
        world.settled().await;
        all_settle(&world).await;
        let n = (1..=nodes)
            .find(|&n| world.node(n).cluster.role() == role)
            .unwrap();
        let (sick, other) = (&world.node(n).cluster, &world.node(n % nodes + 1).cluster);
        let disk = &disks[usize::from(n) - 1];
        disk.slow_down(25 * SECOND);
        if !is_idle {
            let _ = other.call(add("first").deadline(SECOND)).await;
        }
        until("its shards move", || owned(other, sick) == 0).await;
        for key in 0..20 {
            other
                .call(add(&key.to_string()).deadline(SECOND))
                .await
                .unwrap();
        }
        assert_ne!(other.leader().as_ref(), Some(sick.node_id()));
        assert!(other.health().settled.is_err());
        // Rule M27: a spare node gets the vote after ten seconds.
        sleep(11 * SECOND).await;
        assert!(sick.health().ready.unwrap_err().contains("disk"));
        assert_eq!(other.status().fault_tolerance, Some(u32::from(nodes) - 3));
        disk.slow_down(Duration::ZERO);
        all_settle(&world).await;
    });
}

#[test]
fn m20_a_follower_whose_disk_hangs_is_noticed_in_an_idle_cluster() {
    hang_disk(Role::Follower, 3, true);
}

#[test]
fn m20_a_leader_whose_disk_hangs_is_replaced() {
    hang_disk(Role::Leader, 3, false);
}

#[test]
fn m20_a_spare_node_takes_the_vote_of_one_whose_disk_hangs() {
    hang_disk(Role::Follower, 4, false);
}

#[test]
fn m20_a_non_voter_whose_disk_hangs_loses_its_shards() {
    hang_disk(Role::NonVoter, 4, false);
}

#[test]
fn m20_probes_do_not_make_an_idle_log_grow() {
    simulate(async {
        let (mut world, disk) = (World::new(5), SimDisk::new());
        world
            .start_with(1, Storage::simulated(disk.clone()), |builder| {
                builder.bootstrap_expect(1)
            })
            .await;
        sleep(30 * SECOND).await;
        let (used, operations) = (disk.used(), disk.operations());
        sleep(25 * SECOND).await;
        assert!(disk.operations() > operations);
        assert_eq!(disk.used(), used);
    });
}

/// Raft does not wait for a probe, so it does not learn of the error.
#[test]
fn a_node_stops_if_its_idle_log_cannot_be_synced() {
    simulate(async {
        let (mut world, disk) = (World::new(5), SimDisk::new());
        world
            .start_with(1, Storage::simulated(disk.clone()), |builder| {
                builder.bootstrap_expect(1)
            })
            .await;
        all_settle(&world).await;
        sleep(5 * SECOND).await;
        disk.fail_sync_at(disk.operations());
        let node = &world.node(1).cluster;
        until("it stops", || node.failure().is_some()).await;
        assert!(node.failure().unwrap().contains("cannot be written"));
    });
}

struct Release {
    is_broken: Arc<AtomicBool>,
}

impl Service for Release {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    async fn acquire(&self, _: Cluster, _: Vec<OwnedShard>) -> Result<(), AcquireError> {
        match self.is_broken.load(Relaxed) {
            true => Err("a bad release".to_owned().into()),
            false => Ok(()),
        }
    }
}

#[test]
fn m21_a_rollout_stalls_at_the_first_node_whose_acquire_hook_fails() {
    simulate(async {
        let mut world = three(6).await;
        let is_broken = Arc::new(AtomicBool::new(true));
        let release = Release {
            is_broken: is_broken.clone(),
        };
        world
            .start_with(4, Storage::memory(), |builder| {
                builder.service(release).app_version("2")
            })
            .await;
        let (old, new) = (&world.node(1).cluster, &world.node(4).cluster);
        let owns = |shards| {
            assert!(new.health().settled.is_err());
            owned(old, new) == shards
        };
        for longest in [7 * SECOND, 2 * SECOND] {
            until("it is tried with one shard", || owns(1)).await;
            let began = Instant::now();
            until("it loses the shard", || owns(0)).await;
            assert!(began.elapsed() < longest);
            let reason = new.health().ready.unwrap_err();
            assert!(reason.contains("`acquire`") && !reason.contains("a bad release"));
        }
        is_broken.store(false, Relaxed);
        all_settle(&world).await;
    });
}
