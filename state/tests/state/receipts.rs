//! Rule E12.

use std::sync::atomic::Ordering::Relaxed;

use funk_state::{EntityClient, ErrorKind};

use crate::counter::Step::*;
use crate::counter::{Run, sleep};
use crate::world::{Mishap, TIMEOUT, World, counters, simulate};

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
