//! Rule L9: an idle cluster lengthens its leases.

use std::time::Duration;

use funk::{Request, ShardId, Timing};
use tokio::time::{Instant, sleep};

use crate::common::{PATIENCE, World, get, simulate, three_with};

const IDLE: Duration = Duration::from_secs(70);

fn has_long_leases(world: &World) -> bool {
    let lease = Timing::auto().lease.as_millis() as u64;
    world
        .nodes
        .values()
        .any(|node| node.cluster.status().lease_left_ms > lease)
}

fn shard_of(world: &World, name: &str) -> ShardId {
    let cluster = &world.nodes[name].cluster;
    cluster
        .shard_map()
        .owned_by(cluster.instance())
        .next()
        .unwrap()
        .0
}

#[test]
fn l9_the_first_request_does_not_wait_and_ends_the_long_leases() {
    simulate(async {
        let world = three_with(1, Timing::auto()).await;
        let mut events = world.node(1).cluster.events();
        for _ in 0..2 {
            sleep(IDLE).await;
            assert!(has_long_leases(&world));
            let started = Instant::now();
            world.node(1).cluster.call(get("a")).await.unwrap();
            assert!(started.elapsed() < Timing::auto().ping);
            sleep(Duration::from_secs(4)).await;
            assert!(!has_long_leases(&world));
        }
        let event = tokio::time::timeout(Duration::ZERO, events.next()).await;
        assert!(
            event.is_err(),
            "no lease expires and no leader changes: {event:?}"
        );
    });
}

#[test]
fn l9_one_guard_on_a_follower_keeps_the_leases_short() {
    simulate(async {
        let world = three_with(1, Timing::auto()).await;
        let follower = &world.followers()[0];
        let _guard = world.nodes[follower]
            .cluster
            .guard(shard_of(&world, follower))
            .unwrap();
        sleep(IDLE).await;
        assert!(!has_long_leases(&world));
    });
}

#[test]
fn l9_an_idle_follower_is_pinged_five_times_a_second() {
    simulate(async {
        let world = three_with(1, Timing::auto()).await;
        sleep(IDLE).await;
        let follower = &world.nodes[&world.followers()[0]].cluster;
        let (mut left, mut renewals) = (u64::MAX, 0);
        for _ in 0..400 {
            sleep(Duration::from_millis(10)).await;
            let before = std::mem::replace(&mut left, follower.status().lease_left_ms);
            renewals += usize::from(left > before);
        }
        assert!(matches!(renewals, 19..=21), "{renewals}");
    });
}

#[test]
fn l9_fixed_timeouts_stay() {
    simulate(async {
        let world = three_with(1, Timing::lan()).await;
        sleep(IDLE).await;
        assert!(!has_long_leases(&world));
    });
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn l9_a_node_that_dies_while_idle_is_replaced_within_the_bound() {
    for seed in 0..2 {
        simulate(async move {
            let mut world = three_with(seed, Timing::auto()).await;
            sleep(IDLE).await;
            assert!(has_long_leases(&world));
            let dead = if seed % 2 == 0 {
                world.leader()
            } else {
                world.followers().remove(0)
            };
            let request = Request::shard(shard_of(&world, &dead), "get")
                .idempotent()
                .deadline(PATIENCE);
            world.kill(&dead).await;
            let killed = Instant::now();
            world
                .nodes
                .values()
                .next()
                .unwrap()
                .cluster
                .call(request)
                .await
                .unwrap();
            assert!(
                killed.elapsed() < Duration::from_millis(3_500),
                "{:?}",
                killed.elapsed()
            );
        });
    }
}
