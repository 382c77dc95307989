//! Rules E12 and E34 to E36.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use funk::{Epoch, ShardId};
use funk_state::backup::{IfNotEmpty, verify};
use funk_state::store::{Batch, Change, Fence, SimulatedStore, Store};
use funk_state::{EntityClient, ErrorKind};

use crate::counter::Step::*;
use crate::counter::{Run, ms, sleep};
use crate::released::fixture;
use crate::world::{Mishap, TIMEOUT, Tap, World, counters, simulate};

#[test]
fn e12_replies_never_fill_the_store_and_no_request_runs_twice() {
    simulate(async {
        let world = World::with(|| counters().log_limit(400_000)).await;
        let add = async |n: u64| {
            let ask = world.client.ask("k", Run(vec![Add, Pad(10_000)]));
            let reply = ask.idempotency_key(n.to_string()).await;
            reply
                .map(|counter| counter.unwrap().value)
                .map_err(|error| error.kind())
        };
        for n in 1..=60 {
            assert_eq!(add(n).await, Ok(n));
        }
        assert_eq!(
            [add(9).await, add(60).await],
            [Ok(9), Err(ErrorKind::ReplyLost)]
        );
        // The second half of the budget is only lent, so new replies are soon recorded again.
        sleep(31_000).await;
        assert_eq!(
            [add(1).await, add(9).await],
            [Ok(1), Err(ErrorKind::ReplyLost)]
        );
        assert_eq!([add(61).await, add(61).await], [Ok(61), Ok(61)]);
    });
}

#[test]
fn e12_a_change_does_not_write_earlier_replies_again() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        for _ in 0..5 {
            let client = EntityClient::from(world.nodes[&1].cluster.clone());
            client
                .ask("k", Run(vec![Add, Pad(40_000)]))
                .await
                .unwrap()
                .unwrap();
            let written = tap.written.swap(0, Relaxed);
            assert!((80_000..81_000).contains(&written), "{written}");
        }
    });
}

#[test]
fn e12_the_next_owner_finds_a_large_reply() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        world.run("k", &[Add, Pad(40_000)]).await;
        tap.plan(Mishap::Unacknowledged);
        let write = world.spawn("k", &[Add], TIMEOUT);
        tap.has_struck().await;
        world.stop(world.owner("k")).await;
        assert_eq!(write.await.unwrap().unwrap().unwrap().value, 2);
        assert_eq!(world.get("k").await.value, 2);
    });
}

#[test]
fn e12_a_failure_has_a_receipt_only_if_it_has_kept_changes() {
    simulate(async {
        let world = World::with(counters).await;
        let run = async |name: &'static str, steps| {
            world
                .client
                .ask("k", Run(steps))
                .idempotency_key(name)
                .await
        };
        for round in 0..2 {
            assert_eq!(run("kept", vec![Add, Keep, Fail]).await, Ok(Err(None)));
            // An equal call would count only the first run (rule E28). With a receipt, the second would get `KeyReused`.
            let count = Ask("runs".into(), vec![Add, Pad(round)]);
            assert_eq!(
                run("unchanged", vec![Keep, count, Fail]).await,
                Ok(Err(None))
            );
            assert!(run("panic", vec![Add, Keep, Panic]).await.is_err());
        }
        assert_eq!(
            [world.get("k").await.value, world.get("runs").await.value],
            [1, 2]
        );
    });
}

/// Sends or repeats requests. Each must get its own number as the counter's value.
async fn count(world: &World, key: &'static str, numbers: Range<u64>) {
    for number in numbers {
        let add = world.client.ask(key, Run(vec![Add])).deadline(ms(10_000));
        let counter = add.idempotency_key(number.to_string()).await;
        assert_eq!(counter.unwrap().unwrap().value, number);
    }
}

fn shard_of(key: &str) -> ShardId {
    funk::key::shard_of(key.as_bytes(), World::SHARDS)
}

/// The fixture has the rows of `k` after eight requests, with each receipt under its own key, as release 0.1.2 stored them.
#[test]
fn e34_receipts_are_found_through_an_upgrade_and_takeovers_in_a_store_without_rows() {
    simulate(async {
        let mut tap = Tap::default();
        tap.lacks_rows = true;
        let store = tap.clone();
        let types = async || {
            let keys = tap.list(shard_of("k"), b"", 1_000).await.unwrap();
            BTreeSet::from_iter(keys.iter().map(|key| key[0]))
        };
        let rows: Vec<Change> = postcard::from_bytes(&fixture("single-receipts.rows")).unwrap();
        let (shard, fence) = (shard_of("k"), Fence::new(Epoch(0), 1));
        tap.open("test", World::SHARDS).await.unwrap();
        tap.claim(&[(shard, fence)]).await.unwrap();
        let batch = Batch::new(shard, fence, rows);
        assert_eq!(tap.commit(&[batch]).await.unwrap(), [true]);
        assert_eq!(types().await, [0, 1].into());
        let mut world = World::with(move || counters().store(store.clone())).await;
        count(&world, "k", 1..150).await;
        assert_eq!(types().await, [0, 1, 14].into());
        for (is_applied, number) in [(true, 150), (false, 151)] {
            tap.plan(Mishap::Overtaken { is_applied });
            count(&world, "k", number..number + 1).await;
        }
        world.stop(world.owner("k")).await;
        count(&world, "k", 1..155).await;
    });
}

#[test]
fn e35_a_period_stays_until_its_last_receipt_expires() {
    simulate(async {
        let mut world = World::with(|| counters().keep_idempotency_keys(ms(40_000))).await;
        // Periods last 10 s. Each repeat comes 2 s before its receipt expires.
        for number in 1..=26 {
            if number <= 7 {
                count(&world, "k", number..number + 1).await;
            } else if number >= 20 {
                count(&world, "k", number - 19..number - 18).await;
            }
            sleep(2_000).await;
        }
        // An owner that has served no request deletes the rest.
        count(&world, "k", 8..9).await;
        world.stop(world.owner("k")).await;
        world.get("k").await;
        let space = async || world.client.usage(shard_of("k")).await.unwrap().keys[0].space;
        assert!(space().await.receipt_bytes > 0);
        while space().await.receipt_bytes > 0 {
            sleep(1_000).await;
        }
    });
}

#[test]
fn e36_receipts_are_restored_into_any_number_of_shards() {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    simulate(async {
        let old = World::with(counters).await;
        for key in KEYS {
            count(&old, key, 1..21).await;
        }
        let mut file = old.back_up().await;
        let store = SimulatedStore::default();
        for (shards, store, end) in [(1, Some(&store), 21), (17, None, 26)] {
            assert_eq!(verify(&file[..]).unwrap().records, 3 * end);
            let mut new = old.beside();
            new.use_store(store);
            new.describe = Box::new(move |_, builder| builder.shards(shards));
            new.restart().await;
            // The restore replaces these, and what their owner knows of them.
            count(&new, "d", 1..3).await;
            new.restore(&file, IfNotEmpty::Replace).await.unwrap();
            for key in KEYS {
                count(&new, key, end..end + 5).await;
                count(&new, key, 1..end + 5).await;
            }
            file = new.back_up().await;
            count(&new, "d", 1..3).await;
            assert_eq!(new.get("d").await.value, 2);
            new.stop_all().await;
        }
    });
}
