//! Rules E7, E10 and E11.

use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::join_all;

use crate::counter::Step::*;
use crate::counter::{Step, ms, sleep};
use crate::world::{TIMEOUT, World, counters, simulate};

fn set(name: &str, millis: u64) -> Step {
    Set(name.to_owned(), millis)
}

#[test]
fn e7_timers_fire_once_in_order_and_not_early() {
    simulate(async {
        let world = World::with(counters).await;
        let timers = [
            set("late", 2_000),
            set("soon", 1_000),
            set("moved", 500),
            set("cancelled", 500),
            set("never", u64::MAX),
        ];
        world.run("k", &timers).await;
        world
            .run("k", &[set("moved", 15_000), Cancel("cancelled".into())])
            .await;
        world.run("deleted", &[Add, set("t", 500)]).await;
        world.run("deleted", &[Delete]).await;
        for (wait, fired) in [
            (800, &[][..]),
            (400, &["soon"]),
            (1_000, &["soon", "late"]),
            (13_000, &["soon", "late", "moved"]),
        ] {
            sleep(wait).await;
            assert_eq!(world.stored("k").await.fired, fired);
        }
        assert_eq!(world.stored("deleted").await, Default::default());
        assert!(
            world
                .client
                .get("counter", "deleted")
                .await
                .unwrap()
                .is_none()
        );
    });
}

#[test]
fn e7_timers_fire_after_the_whole_cluster_was_down() {
    simulate(async {
        let mut world = World::with(counters).await;
        world.run("k", &[Add, set("t", 1_000)]).await;
        world.stop_all().await;
        sleep(5_000).await;
        world.start_all().await;
        sleep(1_000).await;
        let counter = world.stored("k").await;
        assert_eq!((counter.value, counter.fired), (1, vec!["t".to_owned()]));
    });
}

#[test]
fn e7_a_failing_timer_backs_off_and_never_gives_up() {
    simulate(async {
        let world = World::with(counters).await;
        world.run("k", &[set("until 1", 0), set("other", 50)]).await;
        let due = async || {
            world
                .client
                .get("counter", "k")
                .await
                .unwrap()
                .unwrap()
                .timers["until 1"]
        };
        sleep(4_000).await;
        let first = due().await;
        sleep(4_000).await;
        assert!(
            (6_400..8_100).contains(&(due().await - first)),
            "the seventh wait is 64 times the first, with jitter"
        );
        assert_eq!(world.run("k", &[Add]).await.fired, ["other"]);
        sleep(8_000).await;
        assert_eq!(world.stored("k").await.fired, ["other", "until 1"]);
    });
}

#[test]
fn e7_more_timers_than_one_scan_returns_fire_on_a_new_owner() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        let keys: Vec<_> = (0..2_000).map(|n| n.to_string()).collect();
        let timer = [set("t", 5_000)];
        join_all(keys.iter().map(|key| world.run(key, &timer))).await;
        let loads = tap.store.loads();
        world.stop(1).await;
        sleep(3_000).await;
        assert_eq!(tap.store.loads(), loads, "a takeover loads nothing");
        sleep(4_000).await;
        let counters = join_all(keys.iter().map(|key| world.stored(key))).await;
        assert!(counters.iter().all(|counter| counter.fired == ["t"]));
    });
}

#[test]
fn e7_a_steady_stream_of_timers_is_punctual_and_not_read_again_by_each_scan() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        let world = &world;
        let one = async |n: u64| {
            let (key, delay) = (n.to_string(), 1_000 + 10 * n);
            world.run(&key, &[set("t", delay)]).await;
            sleep(delay + 100).await;
            assert_eq!(world.stored(&key).await.fired, ["t"]);
        };
        join_all((0..600).map(one)).await;
        let scanned = tap.scanned.load(Relaxed);
        assert!(scanned < 600 * 15, "{scanned}");
    });
}

#[test]
fn e7_large_recorded_replies_are_removed_when_they_expire() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        world.run("k", &[Pad(10_000)]).await;
        assert!(tap.store.bytes() > 20_000);
        sleep(61_000).await;
        assert!(tap.store.bytes() < 11_000);
    });
}

#[test]
fn e7_a_failed_timer_that_keeps_its_changes_is_retried() {
    simulate(async {
        let world = World::with(counters).await;
        world.run("k", &[set("kept 3", 0)]).await;
        sleep(50).await;
        assert_eq!(world.stored("k").await.fired, ["kept 3"]);
        sleep(5_000).await;
        assert_eq!(world.stored("k").await.fired, ["kept 3"; 3]);
    });
}

/// Other keys of the node that owns `k`.
fn neighbours(world: &World) -> impl Iterator<Item = String> {
    (0..)
        .map(|n| n.to_string())
        .filter(|key| world.owner(key) == world.owner("k"))
}

#[test]
fn e10_due_timers_precede_a_request_without_a_free_place() {
    simulate(async {
        let world = World::with(|| counters().timer_concurrency(1)).await;
        world
            .run(
                &neighbours(&world).next().unwrap(),
                &[set("sleep 20000", 0)],
            )
            .await;
        world
            .run(
                "k",
                &[
                    set("b", 100),
                    set("until 1", 150),
                    set("a", 200),
                    set("later", 9_000),
                ],
            )
            .await;
        sleep(3_000).await;
        assert!(world.stored("k").await.fired.is_empty(), "the limit holds");
        let reply = world.spawn("k", &[], ms(500)).await.unwrap();
        assert_eq!(reply.unwrap().unwrap().fired, ["b", "a"]);
    });
}

#[test]
fn e10_a_timer_that_is_always_due_does_not_starve_requests() {
    simulate(async {
        let world = World::with(counters).await;
        world.run("k", &[set("again 100", 0)]).await;
        assert_eq!(world.get("k").await.fired.len(), 1);
    });
}

#[test]
fn e10_a_slow_timer_delays_no_hand_over_and_its_requests_follow_it() {
    simulate(async {
        let mut world = World::with(counters).await;
        world.run("k", &[set("sleep 10000", 0)]).await;
        let shard = |key: &str| funk::key::shard_of(key.as_bytes(), World::SHARDS);
        let other = neighbours(&world)
            .find(|key| shard(key) != shard("k"))
            .unwrap();
        let (owner, nodes) = (world.owner("k"), crate::http::serve(&world));
        let environment = funk::runtime::Environment::current();
        let typed = world.spawn("k", &[], TIMEOUT);
        let http = environment.spawn(crate::http::post(
            &nodes[&(owner % 3 + 1)],
            "/k/add",
            &[],
            "",
        ));
        sleep(100).await;
        let leaver = world.nodes.remove(&owner).unwrap();
        let left = environment.spawn(async move { leaver.cluster.leave().await });
        while !left.is_finished() {
            world
                .spawn(&other, &[], ms(500))
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            sleep(20).await;
        }
        assert_eq!(
            typed.await.unwrap().unwrap().unwrap().fired,
            ["sleep 10000"]
        );
        assert_eq!(http.await.unwrap(), (200, "1".to_owned(), None));
    });
}

#[test]
fn e11_timers_that_hang_do_not_hold_up_others() {
    simulate(async {
        let world = World::with(counters).await;
        let hang = async |key: String| world.run(&key, &[set("sleep 60000", 0)]).await;
        join_all(neighbours(&world).take(600).map(hang)).await;
        world.run("k", &[set("t", 1_000)]).await;
        sleep(3_000).await;
        assert_eq!(world.stored("k").await.fired, ["t"]);
    });
}
