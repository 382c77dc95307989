//! Rule E28: the calls of a handler that runs again.

use std::time::{Duration, UNIX_EPOCH};

use funk_state::{BoxError, Repeat};

use super::steps::{EFFECTS, effect, effects, program};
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
                for amount in is_rerun.then_some(5).into_iter().chain([10, 10]) {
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
            assert_eq!(world.await_posts(wallet, 6).await[3..], [5, 10, 10]);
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
