//! The options of one step, and its stored error (rules W6, W7 and W18).

use funk_state::{
    BoxError, Job, JobOutcome, Retry, RetryPolicy, StepError, StepOptions, StepTimeout, StepTry,
};

use super::steps::{EFFECTS, HOUR, effect, effects, order, program};
use super::workflows::{SECOND, fail, succeed};
use super::*;

#[test]
fn w7_a_try_times_out_and_the_program_decides_what_follows() {
    on_both_stores(async |mut world| {
        program(async |job| {
            let options = StepOptions::new().timeout(SECOND).retry(|error, number| {
                match (error.is::<StepTimeout>(), number) {
                    (true, _) => Retry::Backoff,
                    (false, 2) => Retry::After(HOUR),
                    (false, _) => Retry::Stop,
                }
            });
            let ship = async |own: StepTry| {
                effect(own.number);
                if own.number == 1 {
                    std::future::pending::<()>().await;
                }
                Err::<(), BoxError>("down".into())
            };
            job.step_with_options("ship", options, ship).await
        });
        world.order().await;
        let job = world.await_job(|job| job.failures == 2).await;
        assert_eq!(job.last_error.as_deref(), Some("down"));
        world.crash_owner().await;
        assert_eq!(effects(0).await, ["1", "2"]);
        world.client.retry_job("room", "a", "order").await.unwrap();
        assert!(world.failure().await.contains("down"));
        assert_eq!(effects(0).await, ["1", "2", "3"]);
    });
}

#[test]
fn w8_a_step_of_a_race_is_retried_by_its_own_policy() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let options = StepOptions::new().policy(RetryPolicy::default().attempts(3));
            let score = async |own: StepTry| match own.number {
                3 => Ok(3_u64),
                _ => Err("busy"),
            };
            let race = job.race("race").signal("stop");
            let race = race.step_with_options("score", options, score);
            let winner = race.timeout(HOUR).await?.unwrap();
            Ok(job.set_result(&winner.value::<u64>()?).await?)
        });
        world.order().await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(3));
    });
}

#[test]
fn w7_operators_see_the_error_of_a_step_that_backs_off_beside_a_wait() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let options = StepOptions::new().retry(|_, _| Retry::After(HOUR));
            let race = job.race("race").signal("stop");
            let race = race.step_with_options("ship", options, |_| fail("ship", "down"));
            race.await.map(drop)
        });
        world.order().await;
        let job = world.await_job(|job| job.signal.is_some()).await;
        let error = job.last_error.unwrap();
        assert_eq!(
            (job.failures, &*job.step.unwrap(), &*error),
            (1, "ship", "down")
        );
    });
}

#[test]
fn w6_a_job_gets_the_same_error_in_every_attempt() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let failed = job.step("card", |_| fail("card", std::fmt::Error)).await;
            effect(failed.unwrap_err().is::<StepError>());
            Ok(job.sleep("pause", SECOND).await?)
        });
        world.order().await;
        assert_eq!(effects(3).await, ["card", "true", "true"]);
    });
}

#[test]
fn w18_steps_without_marks_keep_their_ids_and_all_count_as_begun() {
    async fn undo(job: Job<Room>, _: String) -> Result<(), BoxError> {
        effect(job.begun("ship").await?.unwrap_or_default());
        Ok(())
    }
    simulate(async {
        let kinds = || {
            let kind = kind().job("order", order).without_marks("order");
            Entities::builder().kind(kind.on_job_failed(undo))
        };
        let mut world = World::with(kinds).await;
        program(async |job| {
            succeed(&job, "first").await?;
            succeed(&job, "second").await?;
            job.step("ship", |id| {
                effect(id);
                std::future::pending::<Result<(), BoxError>>()
            })
            .await
        });
        for crashes in [false, true] {
            EFFECTS.take();
            world.order().await;
            let id = effects(3).await.remove(2);
            // Only a step that has asked is known to operators.
            assert_eq!(world.await_job(|_| true).await.step, None);
            if crashes {
                world.crash_owner().await;
                assert_eq!(effects(4).await[3], id);
            }
            EFFECTS.take();
            let aborted = world.client.abort_job("room", "a", "order", "unwanted");
            assert!(aborted.await.unwrap());
            assert_eq!(world.failure().await, "unwanted");
            assert_eq!(effects(0).await, [id]);
        }
    });
}

#[test]
fn w7_an_attempt_that_the_library_ends_uses_up_no_try_of_its_other_steps() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let slow = job.step_with_options("slow", StepOptions::new(), |own| {
                effect(own.number);
                std::future::pending::<Result<(), BoxError>>()
            });
            let twice = async {
                job.sleep("twice", SECOND).await?;
                Ok(job.sleep("twice", SECOND).await?)
            };
            tokio::try_join!(biased; slow, twice).map(drop)
        });
        world.order().await;
        assert_eq!(effects(3).await, ["1", "1", "1"]);
    });
}
