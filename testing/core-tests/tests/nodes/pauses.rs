//! Rules L5a, L7 and L7a on whole nodes: what pauses and slow disks cost, and what an operator sees of them.

use std::collections::BTreeMap;
use std::time::Duration;

use funk::status::Failover;
use funk::wal::sim_disk::SimDisk;
use funk::{Storage, Timing};
use tokio::time::sleep;

use crate::common::{World, add, simulate, three_with};

const SECOND: Duration = Duration::from_secs(1);

async fn pause(world: &World, names: &[String], millis: u64) {
    let environments = || names.iter().map(|name| &world.nodes[name].environment);
    environments().for_each(|environment| environment.pause());
    sleep(Duration::from_millis(millis)).await;
    environments().for_each(|environment| environment.resume());
    sleep(SECOND * 4).await;
}

fn failover(world: &World, name: &str) -> Failover {
    world.nodes[name].cluster.status().failover.unwrap()
}

fn expiries(world: &World) -> u64 {
    let counters = world.nodes.values().map(|node| node.cluster.counters());
    counters
        .filter_map(|counters| counters.get("leases expired").copied())
        .sum()
}

#[test]
fn l7a_only_the_first_of_equal_pauses_has_a_cost() {
    type Choice = fn(&World) -> Vec<String>;
    let rows: [(Choice, u64); 3] = [
        (|world| vec![world.followers().remove(0)], 200),
        (|world| vec![world.leader()], 500),
        (|world| world.nodes.keys().cloned().collect(), 200),
    ];
    for (paused, millis) in rows {
        simulate(async {
            let world = three_with(1, Timing::auto()).await;
            let map = || world.node(1).cluster.shard_map().index();
            let first = map();
            pause(&world, &paused(&world), millis).await;
            assert!(
                millis > 300 || map() == first,
                "the lease outlasts {millis} ms"
            );
            let before = (map(), expiries(&world));
            for _ in 0..4 {
                pause(&world, &paused(&world), millis).await;
            }
            assert_eq!((map(), expiries(&world)), before, "pauses of {millis} ms");
        });
    }
}

#[test]
fn the_status_gives_the_failover_time_and_its_cause() {
    simulate(async {
        let world = three_with(1, Timing::auto()).await;
        let (leader, follower) = (world.leader(), world.followers().remove(0));
        let quiet = failover(&world, &leader);
        assert_eq!((quiet.lease_ms, &*quiet.cause), (340, "responses are fast"));

        pause(&world, std::slice::from_ref(&follower), 250).await;
        let (at_leader, at_follower) = (failover(&world, &leader), failover(&world, &follower));
        assert_eq!((at_leader.lease_ms, at_follower.lease_ms), (1_020, 1_020));
        let cause = format!("{follower} paused for 2");
        assert!(at_leader.cause.starts_with(&cause), "{at_leader:?}");
        assert!(at_follower.cause.contains("leader"), "{at_follower:?}");
    });
}

#[test]
fn repeated_lapses_are_a_warning_that_gives_the_setting_that_ends_them() {
    simulate(async {
        let world = three_with(1, Timing::lan()).await;
        let follower = [world.followers().remove(0)];
        let warnings = || world.nodes[&follower[0]].cluster.status().warnings;
        for _ in 0..3 {
            assert_eq!(warnings(), [""; 0]);
            pause(&world, &follower, 600).await;
        }
        let found = warnings();
        assert!(
            matches!(&found[..], [text] if text.contains("`--failover 3`")),
            "{found:?}"
        );
    });
    simulate(async {
        let world = three_with(1, Timing::lan().with_failover(SECOND * 3).unwrap()).await;
        for name in world.nodes.keys() {
            pause(&world, std::slice::from_ref(name), 750).await;
        }
        assert_eq!(expiries(&world), 0);
    });
}

#[test]
fn l7_slow_disks_lengthen_the_failover_only_as_a_majority_and_with_a_warning() {
    simulate(async {
        let mut world = World::new(1);
        let mut disks = BTreeMap::new();
        for n in 1..=3 {
            let disk = SimDisk::new();
            let storage = Storage::simulated(disk.clone());
            let node = world.start_with(n, storage, |node| node.timing(Timing::auto()));
            disks.insert(node.await.cluster.node_id().to_string(), disk);
        }
        world.settled().await;
        let (leader, followers) = (world.leader(), world.followers());
        let cluster = &world.nodes[&leader].cluster;
        let map = cluster.shard_map().index();
        let write = async |count: usize| {
            for key in 0..count {
                let request = add(&key.to_string()).deadline(SECOND * 20);
                cluster.call(request).await.unwrap();
                sleep(SECOND / 2).await;
            }
        };

        disks[&followers[0]].slow_down(SECOND * 7 / 10);
        write(12).await;
        assert_eq!(failover(&world, &leader).lease_ms, 340);
        assert_eq!(cluster.status().warnings, [""; 0]);

        disks[&followers[1]].slow_down(SECOND * 7 / 10);
        write(8).await;
        let found = cluster.status().warnings;
        let is_named = |text: &str| text.contains("a failover now takes about 10.9 s");
        assert!(matches!(&found[..], [text] if is_named(text)), "{found:?}");
        assert_eq!(cluster.shard_map().index(), map);
    });
}
