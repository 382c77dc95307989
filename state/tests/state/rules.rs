//! Rules E1 to E6 and E8 of `docs/internals/entities.md`, each in the situation that needs it.

use funk::key::shard_of;
use funk_state::limits::{MAX_KEY_BYTES, MAX_STATE_BYTES, MAX_TIMERS, MAX_WAITING};
use funk_state::store::StoreFaults;
use funk_state::{EntityClient, ErrorKind};
use futures_util::future::join_all;

use crate::counter::Step::*;
use crate::counter::{Run, ms, sleep};
use crate::world::{Mishap, TIMEOUT, Tap, World, counters, simulate};

pub(crate) fn same_shard_as(key: &str) -> String {
    let shard = |key: &str| shard_of(key.as_bytes(), World::SHARDS);
    (0..)
        .map(|n| format!("{key}{n}"))
        .find(|other| shard(other) == shard(key))
        .unwrap()
}

#[test]
fn e1_concurrent_increments_of_one_key_are_all_counted() {
    simulate(async {
        let world = World::with(counters).await;
        let caller = async |_| {
            let mut seen = Vec::new();
            for _ in 0..10 {
                seen.push(world.run("k", &[Sleep(1), Add]).await.value);
            }
            seen
        };
        let mut seen = join_all((0..16).map(caller)).await.concat();
        seen.sort_unstable();
        assert_eq!(seen, Vec::from_iter(1..=160));
    });
}

#[test]
fn e1_keys_of_one_shard_do_not_wait_for_each_other() {
    simulate(async {
        let world = World::with(counters).await;
        let slow = world.spawn("k", &[Sleep(10_000), Add], TIMEOUT);
        sleep(100).await;
        assert_eq!(world.run(&same_shard_as("k"), &[Add]).await.value, 1);
        assert!(!slow.is_finished());
    });
}

#[test]
fn e1_an_entity_stays_loaded_until_its_change_is_durable() {
    simulate(async {
        let tap = Tap::default();
        let store = tap.clone();
        let world = World::with(move || counters().store(store.clone()).memory_budget(1)).await;
        world.run("k", &[Add]).await;
        sleep(100).await;
        let loads = tap.store.loads();
        tap.plan(Mishap::Delayed);
        let _write = world.spawn("k", &[Add], TIMEOUT);
        tap.has_struck().await;
        assert_eq!(
            tap.store.loads(),
            loads + 1,
            "it was evicted once it was durable"
        );
        sleep(100).await;
        let _read = world.spawn("k", &[], TIMEOUT);
        sleep(100).await;
        assert_eq!(tap.store.loads(), loads + 1, "the store has an older state");
    });
}

#[test]
fn e1_the_queue_of_a_key_is_bounded() {
    simulate(async {
        let world = World::with(counters).await;
        let _holder = world.spawn("k", &[Sleep(2_000)], TIMEOUT);
        sleep(100).await;
        let local = EntityClient::from(world.nodes[&world.owner("k")].cluster.clone());
        let results =
            join_all((0..MAX_WAITING + 5).map(|_| local.ask("k", Run(vec![Add])).into_future()))
                .await;
        let errors: Vec<_> = results
            .into_iter()
            .filter_map(Result::err)
            .map(|error| error.kind())
            .collect();
        assert_eq!(errors, [ErrorKind::Overloaded; 5]);
        assert_eq!(world.get("k").await.value, MAX_WAITING as u64);
    });
}

#[test]
fn e2_a_change_is_acknowledged_once_it_is_durable() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        tap.plan(Mishap::Delayed);
        let write = world.spawn("k", &[Add], TIMEOUT);
        tap.has_struck().await;
        sleep(1_000).await;
        assert!(!write.is_finished());
        assert_eq!(write.await.unwrap().unwrap().unwrap().value, 1);
    });
}

#[test]
fn e2_reads_errors_and_calls_wait_for_what_they_saw() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        let other = (0..)
            .map(|n| n.to_string())
            .find(|key| world.owner(key) != world.owner("k"))
            .unwrap();
        tap.plan(Mishap::Delayed);
        let _write = world.spawn("k", &[Add], TIMEOUT);
        tap.has_struck().await;
        let waiting = [vec![], vec![Fail]].map(|steps| world.spawn("k", &steps, TIMEOUT));
        sleep(100).await;
        let _call = world.spawn("k", &[Ask(other.clone(), vec![Add])], TIMEOUT);
        sleep(1_000).await;
        assert!(waiting.iter().all(|request| !request.is_finished()));
        assert_eq!(world.get(&other).await.value, 0);
    });
}

#[test]
fn e2_reads_of_a_loaded_entity_do_not_touch_the_store() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        world.run("k", &[Add]).await;
        tap.store.set_faults(StoreFaults::down());
        assert_eq!(world.get("k").await.value, 1);
    });
}

#[test]
fn e3_a_handler_that_fails_panics_or_is_dropped_changes_nothing() {
    simulate(async {
        let world = World::with(counters).await;
        let before = world.run("k", &[Add]).await;
        assert_eq!(
            world.try_run("k", &[Add, Set("t".into(), 0), Fail]).await,
            Ok(Err(None))
        );
        for (step, kind) in [
            (Panic, ErrorKind::Panicked),
            (Leak, ErrorKind::Invalid),
            (Ratio(f64::NAN), ErrorKind::Invalid),
        ] {
            assert_eq!(
                world.try_run("k", &[Add, step]).await.unwrap_err().kind(),
                kind
            );
        }
        let dropped = world
            .spawn("k", &[Add, Sleep(2_000)], ms(500))
            .await
            .unwrap();
        assert!(dropped.is_err());
        sleep(3_000).await;
        assert_eq!(world.get("k").await, before);
    });
}

#[test]
fn e3_a_request_beyond_a_limit_fails_alone() {
    simulate(async {
        let world = World::with(counters).await;
        let timers: Vec<_> = (0..=MAX_TIMERS)
            .map(|n| Set(n.to_string(), 60_000))
            .collect();
        let long_key = "k".repeat(MAX_KEY_BYTES + 1);
        let excessive = [
            ("k", vec![Pad(MAX_STATE_BYTES)]),
            ("k", timers),
            ("k", vec![Set("t".repeat(129), 1)]),
            (&long_key, vec![]),
        ];
        let excessive = excessive.map(|(key, steps)| world.spawn(key, &steps, TIMEOUT));
        // Together more than one commit holds.
        let keys = [
            "k".to_owned(),
            same_shard_as("k"),
            same_shard_as(&same_shard_as("k")),
        ];
        let large = keys
            .each_ref()
            .map(|key| world.spawn(key, &[Add, Pad(MAX_STATE_BYTES - 100)], TIMEOUT));
        for request in excessive {
            assert_eq!(
                request.await.unwrap().unwrap_err().kind(),
                ErrorKind::TooLarge
            );
        }
        for request in large {
            assert_eq!(request.await.unwrap().unwrap().unwrap().value, 1);
        }
    });
}

#[test]
fn e4_a_former_owners_late_write_is_rejected() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        tap.plan(Mishap::Delayed);
        let write = world.spawn("k", &[Add], TIMEOUT);
        tap.has_struck().await;
        world.stop(world.owner("k")).await;
        assert_eq!(write.await.unwrap().unwrap().unwrap().value, 1);
        assert_eq!(world.run("k", &[Add]).await.value, 2);
        assert!(!tap.deliver().await);
    });
}

#[test]
fn e5_a_commit_in_doubt_cannot_land_after_a_later_read() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        // The owner sends it again, and then gives up, because nobody waits for it any more.
        tap.plan(Mishap::Delayed);
        tap.plan(Mishap::Delayed);
        let write = world.spawn("k", &[Add], ms(1_000)).await.unwrap();
        assert_eq!(write.unwrap_err().kind(), ErrorKind::Ambiguous);
        sleep(10_000).await;
        assert_eq!(world.get("k").await.value, 0);
        assert!(!tap.deliver().await);
    });
}

#[test]
fn e5_handlers_on_discarded_state_make_no_calls() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        let steps = [Sleep(6_000), Ask("other".to_owned(), vec![Add])];
        let [running, waiting] = [(); 2].map(|()| world.spawn("k", &steps, TIMEOUT));
        sleep(100).await;
        // The commit of another key cannot be settled, which discards the whole shard.
        tap.plan(Mishap::Overtaken { is_applied: false });
        world.run(&same_shard_as("k"), &[Add]).await;
        let mut errors = [running.await, waiting.await].map(|reply| reply.unwrap().unwrap().err());
        errors.sort_by_key(Option::is_some);
        assert_eq!(errors, [None, Some(Some(ErrorKind::Unavailable))]);
        assert_eq!(world.get("other").await.value, 1);
    });
}

#[test]
fn e5_a_lost_acknowledgement_is_settled_by_the_receipt() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        tap.plan(Mishap::Overtaken { is_applied: true });
        assert_eq!(world.run("k", &[Add]).await.value, 1);
        assert_eq!(world.get("k").await.value, 1);
    });
}

#[test]
fn e6_a_call_whose_owner_dies_after_the_commit_gets_its_recorded_reply() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        tap.plan(Mishap::Unacknowledged);
        let write = world.spawn("k", &[Add], TIMEOUT);
        tap.has_struck().await;
        world.stop(world.owner("k")).await;
        assert_eq!(write.await.unwrap().unwrap().unwrap().value, 1);
        assert_eq!(world.get("k").await.value, 1);
    });
}

#[test]
fn e6_a_call_in_doubt_is_never_reported_as_not_executed() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        tap.plan(Mishap::Unacknowledged);
        let write = world.spawn("k", &[Add], ms(8_000));
        tap.has_struck().await;
        tap.store.set_faults(StoreFaults::down());
        world.stop(world.owner("k")).await;
        assert!(write.await.unwrap().unwrap_err().may_be_executed());
    });
}

#[test]
fn e6_an_idempotency_key_covers_retries_of_any_client_until_it_expires() {
    simulate(async {
        let tap = Tap::default();
        let store = tap.clone();
        let world = World::with(move || {
            counters()
                .store(store.clone())
                .keep_idempotency_keys(ms(40_000))
        })
        .await;
        let other = EntityClient::from(world.nodes[&1].cluster.clone());
        let ask = |client: &EntityClient, steps| {
            client
                .ask("k", Run(steps))
                .idempotency_key("once")
                .into_future()
        };
        let (first, second) = tokio::join!(ask(&world.client, vec![Add]), ask(&other, vec![Add]));
        assert_eq!(
            (
                first.unwrap().unwrap().value,
                second.unwrap().unwrap().value
            ),
            (1, 1)
        );
        assert_eq!(
            ask(&other, vec![Add, Add]).await.unwrap_err().kind(),
            ErrorKind::KeyReused
        );
        world.run("k", &[Delete]).await;
        assert_eq!(ask(&other, vec![Add]).await.unwrap().unwrap().value, 1);
        assert_eq!(world.get("k").await.value, 0, "the repeat did not run");
        sleep(61_000).await;
        assert_eq!(
            tap.store.bytes(),
            0,
            "the receipts of a deleted entity expire too"
        );
    });
}

#[test]
fn e8_a_cycle_fails_at_once() {
    simulate(async {
        let world = World::with(counters).await;
        let ask = |key: &str, step| Ask(key.to_owned(), vec![step]);
        world.run("a", &[ask("b", ask("c", Add))]).await;
        assert_eq!(world.get("c").await.value, 1);
        for cycle in [ask("a", Add), ask("b", ask("c", ask("a", Add)))] {
            let failed = world.spawn("a", &[Add, cycle], ms(500)).await.unwrap();
            assert_eq!(failed, Ok(Err(Some(ErrorKind::Cycle))));
        }
        assert_eq!(world.get("a").await.value, 0);
    });
}

#[test]
fn e8_requests_that_wait_for_each_other_do_not_deadlock() {
    simulate(async {
        let world = World::with(counters).await;
        let ring = [("a", "b"), ("b", "c"), ("c", "a")];
        let ring = ring.map(|(from, to)| {
            world.spawn(
                from,
                &[Sleep(200), Ask(to.to_owned(), vec![Add])],
                ms(1_000),
            )
        });
        let replies: Vec<_> = join_all(ring)
            .await
            .into_iter()
            .map(|reply| reply.unwrap().unwrap().err())
            .collect();
        assert!(
            replies.contains(&Some(Some(ErrorKind::Cycle))),
            "{replies:?}"
        );
        // Waiting for a lock is no cycle.
        let _holder = world.spawn("b", &[Sleep(1_000)], TIMEOUT);
        sleep(100).await;
        world.run("a", &[Ask("b".to_owned(), vec![Add])]).await;
    });
}

#[test]
fn e9_hot_entities_are_warm_on_their_next_owner_and_not_after_a_crash() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        let keys: Vec<String> = (0..30).map(|key| key.to_string()).collect();
        for key in &keys {
            world.run(key, &[Add]).await;
        }
        let loads = tap.store.loads();
        let leaver = world.nodes.remove(&world.owner("0")).unwrap();
        leaver.cluster.leave().await;
        for key in &keys {
            assert_eq!(world.get(key).await.value, 1);
        }
        assert_eq!(tap.store.loads(), loads);

        world.start(4).await;
        world.settle().await;
        world.stop(world.owner("0")).await;
        assert_eq!(world.get("0").await.value, 1);
        assert_eq!(tap.store.loads(), loads + 1);
    });
}

#[test]
fn e9_a_change_that_is_not_durable_does_not_move() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        world.run("k", &[Add]).await;
        tap.plan(Mishap::Delayed);
        let write = world.spawn("k", &[Add], TIMEOUT / 300);
        assert!(write.await.unwrap().is_err());
        let leaver = world.nodes.remove(&world.owner("k")).unwrap();
        leaver.cluster.leave().await;
        assert_eq!(world.get("k").await.value, 1);
        assert!(!tap.deliver().await);
    });
}
