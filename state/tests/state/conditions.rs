//! What nodes report about their clocks, their timers and their store, and what they do about it.

use funk_state::store::{SimulatedStore, StoreFaults};

use crate::counter::{Run, Step, sleep};
use crate::world::{World, counters, simulate, until};

const HOUR_NANOS: i64 = 3_600_000_000_000;

pub(crate) fn reason(world: &World, n: u16, name: &str) -> Option<String> {
    let mut conditions = world.nodes[&n].cluster.status().conditions.into_iter();
    conditions
        .find(|found| found.name == name)
        .map(|found| found.reason)
}

pub(crate) async fn await_reason(world: &World, n: u16, name: &str) -> String {
    until(async || reason(world, n, name).is_some()).await;
    reason(world, n, name).unwrap()
}

pub(crate) fn step_clock(world: &World, n: u16, hours: i64) {
    let environment = world.nodes[&n].cluster.environment();
    let wanted = environment
        .wall_nanos()
        .saturating_add_signed(hours * HOUR_NANOS);
    environment.set_wall(0);
    environment.set_wall(wanted - environment.wall_nanos());
}

/// Repeats one request on keys of all nodes. It has run once, and its timer has not fired.
async fn assert_nothing_expired(world: &World) {
    for key in 0..20 {
        let steps = Run(vec![Step::Add, Step::Set("later".to_owned(), 3_000_000)]);
        world
            .client
            .ask(key.to_string(), steps)
            .idempotency_key("once")
            .await
            .unwrap()
            .unwrap();
        let counter = world.get(&key.to_string()).await;
        assert_eq!((counter.value, counter.fired.len()), (1, 0), "key {key}");
    }
}

#[test]
fn e20_one_wrong_clock_expires_no_receipt_and_fires_no_timer() {
    simulate(async {
        let mut world = World::with(counters).await;
        step_clock(&world, 2, -1);
        assert_nothing_expired(&world).await;
        assert!(await_reason(&world, 2, "clock").await.contains("behind"));
        step_clock(&world, 2, 2);
        assert_nothing_expired(&world).await;
        // A restart forgets the estimate.
        world.stop(2).await;
        world.start(2).await;
        step_clock(&world, 2, 1);
        world.settle().await;
        assert_nothing_expired(&world).await;
        assert!(await_reason(&world, 2, "clock").await.contains("ahead"));
        // One clock against one.
        world.stop(3).await;
        sleep(3_000).await;
        assert_nothing_expired(&world).await;
        assert_eq!(reason(&world, 1, "clock"), None);
    });
}

#[test]
fn e20_entities_follow_a_step_of_most_clocks() {
    simulate(async {
        let world = World::with(counters).await;
        world
            .run("k", &[Step::Set("later".to_owned(), 3_000_000)])
            .await;
        (1..=3).for_each(|n| step_clock(&world, n, 1));
        until(async || world.stored("k").await.fired == ["later"]).await;
        sleep(2_000).await;
        assert!((1..=3).all(|n| reason(&world, n, "clock").is_none()));
    });
}

#[test]
fn a_timer_that_keeps_failing_is_a_warning() {
    simulate(async {
        let world = World::with(counters).await;
        world.run("k", &[Step::Set("until 1".to_owned(), 0)]).await;
        let owner = world.owner("k");
        let warning = await_reason(&world, owner, "timers-failing").await;
        assert!(warning.contains("funk state timers"), "{warning}");
        assert!(warning.ends_with(" times") && !warning.contains('"'));
        world.run("k", &[Step::Add]).await;
        until(async || reason(&world, owner, "timers-failing").is_none()).await;
    });
}

#[test]
fn timers_that_stay_late_are_a_warning() {
    simulate(async {
        let world = World::with(|| counters().timer_concurrency(1)).await;
        let keys = (0..).map(|key: u32| key.to_string());
        for key in keys.filter(|key| world.owner(key) == 1).take(8) {
            world
                .run(&key, &[Step::Set("sleep 2000".to_owned(), 500)])
                .await;
        }
        await_reason(&world, 1, "timers-late").await;
        until(async || reason(&world, 1, "timers-late").is_none()).await;
    });
}

#[test]
fn a_store_that_is_nearly_full_is_a_warning_while_it_still_accepts_growth() {
    simulate(async {
        let world = World::with(|| counters().log_limit(100_000)).await;
        world.run("large", &[Step::Pad(85_000)]).await;
        assert!(
            await_reason(&world, 1, "store-space")
                .await
                .contains("85 %")
        );
        world.run("small", &[Step::Add]).await;
        world.run("large", &[Step::Delete]).await;
        until(async || reason(&world, 1, "store-space").is_none()).await;
    });
}

#[test]
fn m19_a_rollout_stalls_at_a_node_without_its_store_and_an_outage_moves_nothing() {
    simulate(async {
        let store = SimulatedStore::default();
        let connections = [(); 4].map(|()| store.connect());
        connections[3].set_reachable(false);
        let mut world =
            World::new(move |n| Some(counters().store(connections[usize::from(n) - 1].clone())));
        world.start_all().await;
        let map = world.nodes[&1].cluster.shard_map().index();
        world.start(4).await;
        for (faults, works) in [
            (StoreFaults::default(), true),
            (StoreFaults::down(), false),
            (StoreFaults::default(), true),
        ] {
            store.set_faults(faults);
            sleep(12_000).await;
            assert!(world.nodes[&4].cluster.health().settled.is_err());
            assert_eq!(reason(&world, 1, "store").is_none(), works);
            assert_eq!(world.nodes[&1].cluster.shard_map().index(), map);
        }
    });
}
