//! However nodes are started, one cluster forms; and two that exist never become one.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::common::{PATIENCE, World, add, simulate};
use funk::transport::memory::MemoryNetwork;
use funk::{Builder, Cluster, Event, Notice, StartError, Storage, Timing};

/// Starts `count` nodes, each after the pause that `pause` gives, and waits for one cluster of all of them.
async fn start_all(seed: u64, count: u16, expect: u16, pause: impl Fn(u16) -> Duration) -> World {
    let mut world = World::new(seed);
    for n in 1..=count {
        world
            .start_with(n, Storage::memory(), |b| b.bootstrap_expect(expect))
            .await;
        tokio::time::sleep(pause(n)).await;
    }
    world.settled().await;
    let ids: BTreeSet<_> = world
        .nodes
        .values()
        .map(|node| node.cluster.cluster_id())
        .collect();
    assert_eq!(ids.len(), 1, "one cluster: {ids:?}");
    world
}

#[test]
fn nodes_started_at_the_same_moment_form_one_cluster() {
    for count in [3, 5, 9] {
        for seed in 0..10 {
            simulate(async {
                let world = start_all(seed, count, count, |_| Duration::ZERO).await;
                let cluster = &world.node(count).cluster;
                cluster.call(add("a")).await.expect("it serves");
            });
        }
    }
}

#[test]
fn fewer_may_be_expected_than_are_started() {
    for seed in 0..5 {
        simulate(async {
            start_all(seed, 9, 5, |_| Duration::ZERO).await;
        });
        simulate(async {
            start_all(seed, 5, 3, |n| {
                Duration::from_millis(u64::from(n) * 137 * (seed + 1))
            })
            .await;
        });
    }
}

#[test]
fn two_nodes_that_may_start_alone_become_one_cluster_if_they_know_each_other() {
    for seed in 0..10 {
        simulate(async {
            start_all(seed, 2, 1, |_| Duration::from_millis(seed * 50)).await;
        });
    }
}

#[test]
fn an_existing_cluster_is_joined_and_keeps_its_number_of_shards() {
    simulate(async {
        let mut world = start_all(1, 3, 3, |_| Duration::ZERO).await;
        world
            .start_with(4, Storage::memory(), |b| b.bootstrap_expect(1).shards(7))
            .await;
        world.settled().await;
        assert_eq!(world.node(4).cluster.shard_map().shards(), 64);
        assert_eq!(
            world.node(4).cluster.cluster_id(),
            world.node(1).cluster.cluster_id()
        );
    });
}

#[test]
fn two_clusters_of_one_name_refuse_each_other_loudly() {
    simulate(async {
        let mut world = World::new(1);
        let seeds = std::mem::take(&mut world.seeds);
        for n in 1..=2 {
            world
                .start_with(n, Storage::memory(), |b| b.bootstrap_expect(1))
                .await;
            let cluster = &world.node(n).cluster;
            assert!(cluster.operational(PATIENCE).await);
            cluster.call(add("a")).await.unwrap();
        }
        let ids = [1, 2].map(|n| world.node(n).cluster.cluster_id().unwrap());
        assert_ne!(ids[0], ids[1]);
        // Node 1 comes back with its log, and this time with a seed of the other cluster.
        let storage = world.kill("n1").await;
        world
            .start_with(1, storage, |b| b.bootstrap_expect(1).seeds(seeds))
            .await;
        let mut events = world.node(1).cluster.events();
        let refused = async {
            loop {
                match events.next().await.expect("it runs") {
                    Notice::Event(Event::ForeignClusterRefused(node)) => return node,
                    _ => continue,
                }
            }
        };
        let refused = tokio::time::timeout(PATIENCE, refused)
            .await
            .expect("it is told");
        assert_eq!(refused.as_str(), "n2");
        for n in [1, 2] {
            let cluster = &world.node(n).cluster;
            assert!(
                cluster.operational(PATIENCE).await,
                "{}",
                crate::common::describe(world.node(n))
            );
            assert_eq!(cluster.shard_map().members().len(), 1, "they do not mix");
            assert_eq!(cluster.cluster_id(), Some(ids[usize::from(n) - 1]));
            cluster.call(add("a")).await.expect("both go on");
        }
    });
}

#[test]
fn the_initiator_dies_while_the_cluster_forms() {
    for pause in [5, 50, 150, 250, 400] {
        simulate(async {
            let mut world = World::new(pause);
            for n in 1..=4 {
                world.start(n).await;
            }
            tokio::time::sleep(Duration::from_millis(pause)).await;
            world.kill("n1").await;
            world.settled().await;
            world.start(1).await;
            world.settled().await;
        });
    }
}

#[test]
fn b5_a_new_node_that_was_given_no_address_stops_when_it_meets_a_cluster() {
    simulate(async {
        let mut world = crate::common::three(1).await;
        world.kill("n1").await;
        // It keeps its seeds, because a node in memory does not wait to be found.
        let alone = |b: Builder| b.bootstrap_expect(1).joins_no_cluster();
        let stranger = world
            .start_with(1, Storage::memory(), alone)
            .await
            .cluster
            .clone();
        assert!(!stranger.operational(Duration::from_secs(10)).await);
        assert!(stranger.failure().unwrap().contains("add --join"));
        world.kill("n1").await;
        world.settled().await;
    });
}

#[test]
fn a_node_with_seeds_or_state_must_choose_a_storage_and_one_with_seeds_forms_no_cluster() {
    simulate(async {
        let network = MemoryNetwork::new();
        let node = || {
            Cluster::builder("test", "n1")
                .transport(network.transport())
                .shards(4)
        };
        let seeded = || node().seeds([([127, 0, 0, 1], 1).into()]);
        for builder in [seeded(), node().state(crate::common::Counters::default())] {
            let Err(StartError::Config(errors)) = builder.start().await else {
                panic!("it must not start");
            };
            assert_eq!(
                Vec::from_iter(errors.iter().map(|error| error.key)),
                ["storage"]
            );
        }
        seeded().non_member().start().await.unwrap().stop().await;
        for (builder, forms) in [(seeded(), false), (seeded().bootstrap_expect(1), true)] {
            let cluster = builder.storage(Storage::memory()).start().await.unwrap();
            assert_eq!(cluster.operational(Duration::from_secs(10)).await, forms);
            cluster.stop().await;
        }
    });
}

#[test]
fn everything_wrong_with_a_description_is_said_at_once() {
    simulate(async {
        let timing = Timing {
            lease: Duration::from_millis(100),
            ..Timing::lan()
        };
        let start = Cluster::builder("Not A Name", "")
            .shards(0)
            .voters(4)
            .capacity(0)
            .max_moves(0)
            .timing(timing)
            .tag(&"t".repeat(200), "x")
            .start();
        let Err(StartError::Config(errors)) = start.await else {
            panic!("it must not start");
        };
        let keys: Vec<_> = errors.iter().map(|error| error.key).collect();
        assert_eq!(
            keys,
            [
                "cluster",
                "node",
                "transport",
                "shards",
                "voters",
                "capacity",
                "max_moves",
                "lease",
                "lease",
                "tag"
            ]
        );
        assert!(
            errors[0].to_string().contains("Not A Name"),
            "{}",
            errors[0]
        );
    });
}

/// The smallest and the largest token that shards have.
fn tokens(world: &World) -> (u64, u64) {
    let map = world.nodes.values().next().unwrap().cluster.shard_map();
    let tokens = (0..map.shards()).map(|shard| map.epoch(funk::ShardId(shard)).0);
    let tokens: BTreeSet<u64> = tokens.collect();
    (*tokens.first().unwrap(), *tokens.last().unwrap())
}

/// Nothing is kept on any disk: all that the second cluster knows of the first is what time it is.
#[test]
fn p7_the_tokens_of_a_cluster_that_starts_anew_are_larger() {
    for seed in 0..5 {
        simulate(async {
            let mut world = start_all(seed, 3, 3, |_| Duration::ZERO).await;
            for n in 0..100 {
                let one = add(&n.to_string());
                world.node(1).cluster.call(one).await.unwrap();
            }
            let leader = world.leader();
            world.kill(&leader).await;
            world.settled().await;
            let (_, newest) = tokens(&world);
            for name in world.nodes.keys().cloned().collect::<Vec<_>>() {
                world.kill(&name).await;
            }
            for n in 1..=3 {
                world.start(n).await;
            }
            world.settled().await;
            let (smallest, largest) = tokens(&world);
            assert!(smallest > newest, "{smallest} after {newest}");
            assert!(largest < 1 << 53, "a number in JSON: {largest}");
        });
    }
}

/// On threads of their own: in a simulation nobody looks in the middle of a change.
#[tokio::test(flavor = "multi_thread")]
async fn who_hears_that_a_node_is_operational_finds_its_shard_map() {
    let started = (0..100).map(async |n| {
        let name = format!("alone-{n}");
        let node = Cluster::builder(&name, "n1")
            .transport(MemoryNetwork::new().transport())
            .start();
        let node = node.await.unwrap();
        assert!(node.operational(PATIENCE).await);
        assert!(node.shard_of(b"a").is_some());
        node.stop().await;
    });
    futures_util::future::join_all(started).await;
}

#[test]
fn b5_a_node_looks_for_its_cluster_however_short_the_times_of_gossip_are() {
    simulate(async {
        let timing = Timing {
            gossip_probe: Duration::ZERO,
            gossip_suspect: Duration::ZERO,
            ..Timing::lan()
        };
        let mut world = start_all(1, 3, 3, |_| Duration::ZERO).await;
        let may_found = |b: Builder| b.bootstrap_expect(1).timing(timing);
        world.start_with(4, Storage::memory(), may_found).await;
        world.settled().await;
        let id = |n| world.node(n).cluster.cluster_id();
        assert_eq!(id(4), id(1));
    });
}

#[test]
fn p4_a_leader_gives_shards_away_however_short_the_drain_timeout_is() {
    simulate(async {
        let timing = Timing {
            drain_timeout: Duration::ZERO,
            ..Timing::lan()
        };
        let mut world = World::new(1);
        for n in 1..=2 {
            let describe = |b: Builder| b.bootstrap_expect(2 - n).timing(timing.clone());
            world.start_with(n, Storage::memory(), describe).await;
            world.settled().await;
        }
        let second = &world.node(2).cluster;
        assert_eq!(second.shard_map().owned_by(second.instance()).count(), 32);
    });
}
