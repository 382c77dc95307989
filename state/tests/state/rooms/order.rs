//! Rules W6, W8 and W30: what the owner decides about outcomes that a job gets in parallel, or acts on.

use std::time::Duration;

use funk_state::{BoxError, Job, JobOutcome, RetryPolicy, StepOptions, StepTry};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::failures::without_compensation;
use super::steps::{HOUR, effect, effects, program};
use super::workflows::{fail, succeed};
use super::*;
use crate::counter::sleep;

/// A step that takes so many milliseconds, and fails if its name begins with `bad`. Returns that name.
async fn slow(job: &Job<Room>, name: &str, ms: u64) -> String {
    let action = |_| async move {
        sleep(ms).await;
        (!name.starts_with("bad")).then_some(()).ok_or("down")
    };
    _ = job.step(name, action).await;
    name.to_owned()
}

/// Notes the order in which these steps end.
async fn note_order(job: &Job<Room>, steps: &[(&str, u64)]) {
    let running = FuturesUnordered::new();
    for (name, ms) in steps {
        running.push(slow(job, name, *ms));
    }
    effect(running.collect::<Vec<_>>().await.join(" "));
}

/// A step that fails in its first try.
async fn flaky(job: &Job<Room>, name: &str, options: StepOptions<'_>) -> Result<(), BoxError> {
    let action = |own: StepTry| async move {
        effect(name);
        (own.number > 1).then_some(()).ok_or("down")
    };
    job.step_with_options(name, options, action).await
}

#[test]
fn w30_a_replay_gets_results_and_errors_in_the_order_of_the_first_attempt() {
    on_both_stores(async |mut world| {
        program(async |job| {
            // These leave the first row of the order almost full.
            for round in 0..14 {
                slow(&job, &round.to_string(), 0).await;
            }
            let steps = [("x", 1_200), ("bad-1", 900), ("y", 300), ("bad-2", 600)];
            note_order(&job, &steps).await;
            job.wait_for::<u64>("go", HOUR).await?;
            Ok(())
        });
        world.order().await;
        world.await_wait("go").await;
        world.crash_owner().await;
        world.signal("go", 1).await;
        assert_eq!(effects(2).await, ["y bad-2 bad-1 x"; 2]);
    });
}

#[test]
fn w30_waits_and_races_keep_their_turns_among_steps() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let wait = async {
                job.wait_for::<u64>("go", HOUR).await?;
                effect("go");
                let race = job.race("race").step("card", async |_| Err::<(), _>("no"));
                effect(race.await.is_err());
                Ok::<_, BoxError>(())
            };
            let step = async { effect(slow(&job, "step", 300).await) };
            tokio::join!(biased; wait, step).0?;
            job.wait_for::<u64>("end", HOUR).await?;
            Ok(())
        });
        world.order().await;
        for wait in ["go", "end"] {
            world.await_wait(wait).await;
            world.signal(wait, 1).await;
        }
        let all = effects(7).await;
        assert_eq!(all.join(" "), "step step go true step go true");
    });
}

#[test]
fn w30_a_replay_passes_over_a_step_that_the_code_no_longer_has() {
    simulate(async {
        let world = World::with(rooms).await;
        for first in [0, 1] {
            program(move |job| async move {
                note_order(&job, &[("gone", 300), ("x", 900), ("y", 600)][first..]).await;
                job.wait_for::<u64>("go", HOUR).await?;
                Ok(job.set_result(&7).await?)
            });
            if first == 0 {
                world.order().await;
                world.await_wait("go").await;
            }
        }
        world.signal("go", 1).await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        assert_eq!(effects(0).await, ["y x"]);
    });
}

#[test]
fn w8_only_the_first_step_of_a_race_stores_its_outcome() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let both = tokio::sync::Barrier::new(2);
            let action = |_| async {
                both.wait().await;
                Ok::<_, BoxError>(())
            };
            let winner = job.race("race").step("a", action).step("b", action).await?;
            let winner = winner.expect("the race has no timeout").name;
            for step in ["a", "b"] {
                effect(job.result::<()>(step).await?.is_some() == (step == winner));
            }
            Ok(())
        });
        world.order().await;
        assert_eq!(effects(2).await, ["true", "true"]);
    });
}

#[test]
fn w6_an_error_that_the_job_has_acted_on_is_final_even_after_a_resumption() {
    simulate(async {
        let world = World::with(without_compensation).await;
        for act in ["step", "policy", "wait", "update"] {
            program(move |job| async move {
                let options = match act {
                    "policy" => StepOptions::new().policy(RetryPolicy::default().attempts(1)),
                    _ => StepOptions::new(),
                };
                let shipped = flaky(&job, "ship", options).await;
                match act {
                    "wait" => job.sleep("pause", Duration::from_secs(1)).await?,
                    "update" => job.update(async |_| Ok(())).await?,
                    _ => job.step("refund", async |_| Ok::<_, BoxError>(())).await?,
                }
                shipped
            });
            world.order().await;
            let first = world.await_failed_job().await;
            assert!(first.failure.contains("after acting on it"), "{first:?}");
            assert!(world.client.resume_failed_job(&first).await.unwrap());
            let second = world.await_failed_job().await;
            assert_eq!(effects(0).await, ["ship"], "{act}");
            assert!(world.client.discard_failed_job(&second).await.unwrap());
        }
    });
}

#[test]
fn w6_an_error_is_retried_although_a_sibling_has_stored_it() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(async |job| {
            // The backoff of `b` suspends the job, which stores the error of `a`. So the second try of `b` begins after that error.
            let retried = StepOptions::new().policy(RetryPolicy::default());
            let steps = (
                flaky(&job, "a", StepOptions::new()),
                flaky(&job, "b", retried),
            );
            let (a, b) = tokio::join!(biased; steps.0, steps.1);
            a.and(b)?;
            Ok(job.set_result(&7).await?)
        });
        world.order().await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        assert_eq!(effects(0).await, ["a", "b", "b", "a"]);
    });
}

#[test]
fn w6_resuming_retries_a_step_on_whose_error_only_a_parallel_branch_may_have_acted() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(async |job| {
            let chain = async {
                slow(&job, "first", 500).await;
                succeed(&job, "second").await
            };
            let (a, chain) = tokio::join!(flaky(&job, "a", StepOptions::new()), chain);
            a.and(chain)
        });
        world.order().await;
        let failed = world.await_failed_job().await;
        assert!(failed.failure.contains("until the job is resumed"));
        assert!(world.client.resume_failed_job(&failed).await.unwrap());
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        assert_eq!(effects(0).await, ["a", "second", "a"]);
    });
}

#[test]
fn w6_calling_a_step_again_is_no_act_on_its_error() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            _ = job.step("card", |_| fail("card", "declined")).await;
            job.step("card", |_| fail("card", "declined")).await
        });
        world.order_with(RetryPolicy::default().attempts(2)).await;
        assert_eq!(world.failure().await, "declined");
        assert_eq!(effects(0).await, ["card"; 4]);
    });
}
