//! Rules E28, E42 and E43: the calls of a handler that runs again.

use std::time::{Duration, UNIX_EPOCH};

use funk_state::{BoxError, ErrorKind, Repeat, RetryPolicy, StepOptions};

use funk_state::backup::IfNotEmpty;
use futures_util::future::join_all;

use super::steps::{EFFECTS, effect, effects, order, program};
use super::*;
use crate::counter::sleep;
use crate::world::Mishap;

/// Counts a run, and returns its number.
fn run_number() -> usize {
    effect("run");
    EFFECTS.with_borrow(Vec::len)
}

#[test]
fn e28_a_request_and_a_message_call_once_through_a_crash() {
    for is_sent in [false, true] {
        on_both_stores(async |mut world| {
            EFFECTS.take();
            let wallet = world.key_apart_from("a");
            let pay = script(move |mut room| async move {
                let is_rerun = EFFECTS.with_borrow(|runs| !runs.is_empty());
                for amount in [10, 10].into_iter().chain(is_rerun.then_some(5)) {
                    room.ask(wallet, Post(amount)).await.unwrap().unwrap();
                }
                if run_number() == 1 {
                    sleep(10_000).await;
                }
                POSTS.append(&mut room, &0);
            });
            let client = world.client.clone();
            let first = if is_sent {
                script(move |mut room| async move { room.send("a", pay) })
            } else {
                pay
            };
            let crash = async {
                effects(1).await;
                world.stop(world.owner("a")).await;
            };
            tokio::join!(
                client.ask("a", first).deadline(TIMEOUT).into_future(),
                crash
            )
            .0
            .unwrap();
            world.await_posts("a", 1).await;
            assert_eq!(world.peek(wallet).await.1, [10, 10, 5]);
            client.ask("a", first).await.unwrap();
            assert_eq!(world.await_posts(wallet, 6).await[3..], [10, 10, 5]);
        });
    }
}

#[test]
fn e28_a_message_calls_only_once_its_position_is_durable() {
    simulate(async {
        let (world, tap) = tapped().await;
        let wallet = world.key_apart_from("a");
        let pay = script(move |mut room| async move {
            if room.ask(wallet, Post(10)).await.is_ok() {
                POSTS.append(&mut room, &0);
            }
        });
        world
            .change("a", move |mut room| async move {
                room.send_after(Duration::from_secs(1), "a", pay)
            })
            .await;
        // The next commit moves the message into its inbox.
        tap.plan(Mishap::Overtaken { is_applied: false });
        world.await_posts("a", 1).await;
        assert_eq!(world.peek(wallet).await.1, [10]);
    });
}

/// Each firing fails twice, and once keeps its changes.
async fn pay_and_fail(mut room: Entity<Room>, name: String) -> Result<(), BoxError> {
    room.ask("wallet", Post(10)).await??;
    if room.attempt() == 2 {
        room.keep_changes();
    }
    if room.attempt() < 3 {
        return Err("not yet".into());
    }
    match POSTS.append(&mut room, &0).index() {
        0 | 1 => room.set_timer_at(&name, UNIX_EPOCH),
        2 | 3 => room.set_repeating_timer(&name, Repeat::every(Duration::from_secs(1))),
        _ => _ = room.cancel_timer(&name),
    }
    Ok(())
}

#[test]
fn e28_each_firing_of_a_timer_calls_once() {
    simulate(async {
        let world = World::with(|| Entities::builder().kind(kind().on_timer(pay_and_fail))).await;
        world
            .change("a", async |mut room| {
                room.set_timer("t", Duration::from_secs(1))
            })
            .await;
        world.await_posts("a", 5).await;
        assert_eq!(world.peek("wallet").await.1, [10; 5]);
    });
}

#[test]
fn e28_a_step_calls_once_but_reads_again() {
    simulate(async {
        let world = World::with(rooms).await;
        let read = script(async |_| effect("read"));
        program(move |job| async move {
            for step in ["first", "second"] {
                job.step(step, async |_| {
                    job.ask("wallet", Post(10)).await??;
                    job.ask("wallet", read).await?;
                    if run_number() == 2 {
                        Err("not yet".into())
                    } else {
                        Ok::<_, BoxError>(())
                    }
                })
                .await?;
            }
            Ok(())
        });
        world.order().await;
        assert_eq!(effects(6).await, ["read", "run"].repeat(3));
        assert_eq!(world.peek("wallet").await.1, [10, 10]);
    });
}

/// The shortest retention, so that receipts expire within a test.
const RETENTION: Duration = Duration::from_secs(30);

impl World {
    async fn receipt_bytes(&self, key: &str) -> u64 {
        let keys = self.client.usage(shard_of(key)).await.unwrap().keys;
        let own = keys
            .iter()
            .filter(|usage| usage.entity.key.as_deref() == Some(key));
        own.map(|usage| usage.space.receipt_bytes).sum()
    }

    async fn await_no_receipts(&self, key: &str) {
        while self.receipt_bytes(key).await > 0 {
            sleep(1_000).await;
        }
    }
}

/// Calls a wallet directly, through an entity that changes nothing, and with a key of its own. It fails while its room is closed.
async fn pay_while_closed(mut room: Entity<Room>, relay: Do) -> Result<(), BoxError> {
    room.ask("wallet", Post(1)).await??;
    room.ask("relay", relay).await?;
    room.ask("wallet", Post(3))
        .idempotency_key(room.key().clone())
        .await??;
    if room.is_closed {
        return Err("closed".into());
    }
    POSTS.append(&mut room, &0);
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Pay;

impl Message for Pay {
    type Reply = Result<(), String>;
}

#[test]
fn e42_a_timer_and_a_message_call_once_beyond_the_retention_and_a_takeover() {
    simulate(async {
        let relay = script(async |room| room.ask("wallet", Post(2)).await.unwrap().unwrap());
        let pay = move |room| pay_while_closed(room, relay);
        let mut world = World::with(move || {
            let kind = kind().on_timer(move |room, _| pay(room));
            let kind = kind.on(move |room, Pay| async move {
                pay(room).await.map_err(|error| error.to_string())
            });
            Entities::builder()
                .kind(kind)
                .keep_idempotency_keys(RETENTION)
        })
        .await;
        world
            .change("timer", async |mut room| {
                room.is_closed = true;
                room.set_timer("t", Duration::ZERO);
            })
            .await;
        world
            .change("message", async |mut room| {
                room.is_closed = true;
                room.send("message", Pay);
            })
            .await;
        world.await_posts("wallet", 6).await;
        world.stop(world.owner("wallet")).await;
        sleep(100_000).await;
        for key in ["timer", "message"] {
            world
                .change(key, async |mut room| room.is_closed = false)
                .await;
        }
        for key in ["timer", "message"] {
            while world.peek(key).await.1.is_empty() {
                sleep(1_000).await;
            }
        }
        let mut paid = world.peek("wallet").await.1;
        paid.sort_unstable();
        assert_eq!(paid, [1, 1, 2, 2, 3, 3]);
        world.await_no_receipts("wallet").await;
    });
}

#[test]
fn e42_a_kept_job_calls_once_after_a_restore_and_only_its_unfinished_step_keeps_receipts() {
    simulate(async {
        let kinds = || {
            Entities::builder()
                .kind(kind().job("order", order))
                .keep_idempotency_keys(RETENTION)
        };
        let old = World::with(kinds).await;
        program(async |job| {
            job.step("first", async |_| {
                Ok::<_, BoxError>(job.ask("early", Post(1)).await??)
            })
            .await?;
            let once = StepOptions::new().policy(RetryPolicy::default().attempts(1));
            job.step_with_options("second", once, async |_| {
                job.ask("wallet", Post(2)).await??;
                match run_number() {
                    1 => Err("no".into()),
                    _ => Ok::<_, BoxError>(()),
                }
            })
            .await
        });
        old.order().await;
        effects(1).await;
        old.await_no_receipts("early").await;
        sleep(30_000).await;
        let (file, mut world) = (old.back_up().await, old.beside());
        world.entities = Box::new(move |_| Some(kinds()));
        world.restart().await;
        world.restore(&file, IfNotEmpty::Replace).await.unwrap();
        world
            .change("a", async |mut room| {
                assert!(room.resume_job("order").await.unwrap())
            })
            .await;
        effects(2).await;
        assert_eq!(world.peek("wallet").await.1, [2]);
        world.await_no_receipts("wallet").await;
    });
}

/// Runs a timer twice. Each run makes these calls at once, and notes those that are refused.
fn call_in_two_runs(runs: [&'static [u64]; 2], expected: &[u64], refused: &[&str]) {
    simulate(async {
        EFFECTS.take();
        let pay = move |mut room: Entity<Room>, _| async move {
            let amounts = runs[room.attempt() as usize - 1];
            let calls = amounts
                .iter()
                .map(|amount| room.ask("wallet", Post(*amount)).into_future());
            for (reply, amount) in join_all(calls).await.into_iter().zip(amounts) {
                if let Err(error) = reply {
                    assert_eq!(error.kind(), ErrorKind::KeyReused);
                    effect(amount);
                }
            }
            POSTS.append(&mut room, &0);
            match room.attempt() {
                1 => Err("not yet".into()),
                _ => Ok::<_, BoxError>(()),
            }
        };
        let world = World::with(move || Entities::builder().kind(kind().on_timer(pay))).await;
        world
            .change("a", async |mut room| room.set_timer("t", Duration::ZERO))
            .await;
        world.await_posts("a", 1).await;
        let mut paid = world.peek("wallet").await.1;
        paid.sort_unstable();
        assert_eq!(paid, expected);
        assert_eq!(effects(0).await, refused);
    });
}

#[test]
fn e43_a_call_that_differs_from_that_of_an_earlier_run_is_refused() {
    call_in_two_runs([&[1, 2], &[1, 3, 4]], &[1, 2, 4], &["3"]);
}

#[test]
fn e43_a_rerun_may_change_the_order_of_concurrent_calls_and_add_some() {
    call_in_two_runs([&[1, 2], &[3, 1, 2, 4]], &[1, 2, 3, 4], &[]);
}
