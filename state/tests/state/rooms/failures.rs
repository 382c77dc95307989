//! Rule W14: a failure is compensated or kept.

use funk_state::backup::IfNotEmpty;
use funk_state::internal::FailedJob;
use funk_state::internal::{JobRepair, repair_listed_job};
use funk_state::{BoxError, GiveUp, Job, JobOutcome, JobStatus, RetryPolicy, StepOptions, StepTry};
use futures_util::TryStreamExt;

use super::steps::{HOUR, effect, effects, order, outside, program};
use super::workflows::{fail, succeed};
use super::*;
use crate::conditions::reason;
use crate::counter::sleep;

pub(super) fn without_compensation() -> EntitiesBuilder {
    Entities::builder().kind(kind().job("order", order))
}

/// The carrier is down for the first two tries. Each try notes its id.
pub(super) async fn charge_and_ship(job: Job<Room>) -> Result<(), BoxError> {
    _ = job.step("card", |_| fail("card", "declined")).await;
    succeed(&job, "charge").await?;
    let ship = async |own: StepTry| {
        effect(own.id);
        (own.number > 2).then_some(()).ok_or("the carrier is down")
    };
    let options = StepOptions::new().policy(RetryPolicy::default().attempts(2));
    job.step_with_options("ship", options, ship).await?;
    Ok(job.set_result(&7).await?)
}

impl World {
    pub(super) async fn failed_jobs(&self) -> Vec<FailedJob> {
        let listed = self.client.failed_jobs(None, None);
        listed.try_collect().await.unwrap()
    }

    pub(super) async fn await_failed_job(&self) -> FailedJob {
        self.await_no_job().await;
        self.failed_jobs().await.pop().expect("the job is kept")
    }

    pub(super) fn warning(&self, name: &str) -> Option<String> {
        self.nodes.keys().find_map(|n| reason(self, *n, name))
    }
}

#[test]
fn w14_a_job_that_runs_out_of_attempts_is_kept_and_resumes_where_it_has_failed() {
    simulate(async {
        let mut world = World::with(without_compensation).await;
        program(charge_and_ship);
        world.order().await;
        let failed = world.await_failed_job().await;
        assert_eq!(failed.step.as_deref(), Some("ship"));
        assert!(failed.failure.contains("the carrier is down"));
        until(async || world.warning("jobs-failed").is_some()).await;
        assert!(!world.warning("jobs-failed").unwrap().contains("carrier"));
        assert!(!world.signal("late", 1).await);

        world.crash_owner().await;
        assert!(world.client.resume_failed_job(&failed).await.unwrap());
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        let ran = effects(0).await;
        assert_eq!(ran, ["card", "charge", &ran[2], &ran[2], &ran[2]]);
        assert!(!world.client.resume_failed_job(&failed).await.unwrap());
        until(async || world.warning("jobs-failed").is_none()).await;
    });
}

impl World {
    async fn cancel_listed(&self, revision: &str) -> bool {
        let job = ("room", "a".into(), "order");
        let cancelled = repair_listed_job(&self.client, job, revision, JobRepair::Cancel);
        cancelled.await.unwrap()
    }
}

#[test]
fn w22_a_repair_leaves_a_job_alone_that_has_moved_on_since_it_was_listed() {
    on_both_stores(async |mut world| {
        program(async |job| {
            job.wait_for::<u64>("payment", HOUR).await?;
            for name in ["charge", "pack"] {
                let slow = async |_| {
                    sleep(5_000).await;
                    outside(name, ()).await
                };
                job.step(name, slow).await?;
            }
            job.step("ship", |_| fail("ship", "the carrier is down"))
                .await
        });
        world.order().await;
        let mut listed = world.await_wait("payment").await;
        assert!(world.signal("payment", 1).await);
        for step in ["charge", "pack", "ship"] {
            let is_there = |job: &JobStatus| {
                job.step.as_deref() == Some(step) && (step != "ship" || job.failures > 0)
            };
            let next = world.await_job(is_there).await;
            assert!(
                !world.cancel_listed(&listed.revision.unwrap()).await,
                "{step}"
            );
            listed = next;
        }
        // Neither further failures nor another owner move it on.
        world
            .await_job(|job| job.failures > listed.failures + 1)
            .await;
        world.crash_owner().await;
        assert!(world.cancel_listed(listed.revision.as_ref().unwrap()).await);
        world.await_no_job().await;
        assert!(!world.cancel_listed(&listed.revision.unwrap()).await);
    });
}

#[test]
fn w22_a_job_that_is_started_anew_has_another_revision_in_the_same_wait() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(async |job| {
            job.wait_for::<u64>("payment", HOUR)
                .await
                .map(drop)
                .map_err(Into::into)
        });
        world.order().await;
        let first = world.await_wait("payment").await;
        world.order().await;
        let second = world.await_wait("payment").await;
        assert!(!world.cancel_listed(&first.revision.unwrap()).await);
        assert!(world.cancel_listed(&second.revision.unwrap()).await);
    });
}

#[test]
fn w14_a_kept_job_outlasts_an_import_and_a_restore() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(charge_and_ship);
        world.order().await;
        let failed = world.await_failed_job().await;
        let lines = world.client.export(shard_of("a"));
        let lines = lines.map_ok(|line| serde_json::to_string(&line).unwrap());
        let lines: Vec<_> = lines.try_collect().await.unwrap();
        assert!(world.client.discard_failed_job(&failed).await.unwrap());
        assert!(world.failed_jobs().await.is_empty());

        world.import(&lines).await;
        let backup = world.back_up().await;
        world.change("a", async |mut room| room.delete()).await;
        assert!(world.failed_jobs().await.is_empty());
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        let failed = world.await_failed_job().await;
        assert!(world.client.resume_failed_job(&failed).await.unwrap());
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        assert_eq!(effects(0).await.len(), 5);
    });
}

#[test]
fn w14_a_job_whose_result_cannot_be_stored_is_kept_for_a_corrected_program() {
    simulate(async {
        let world = World::with(without_compensation).await;
        for result in [f64::NAN, 1.0] {
            program(move |job| async move {
                succeed(&job, "charge").await?;
                job.step("ship", |_| outside("ship", result))
                    .await
                    .map(drop)
            });
            if result.is_nan() {
                world.order().await;
                assert_eq!(world.await_failed_job().await.step.unwrap(), "ship");
            }
        }
        assert!(world.client.retry_job("room", "a", "order").await.unwrap());
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        assert_eq!(effects(0).await, ["ship"]);
    });
}

#[test]
fn w14_resuming_tries_all_parallel_steps_again_but_none_whose_error_was_handled() {
    async fn send(job: &Job<Room>, name: &str) -> Result<(), BoxError> {
        let options = StepOptions::new().policy(RetryPolicy::default().attempts(1));
        let action = |own: StepTry| async move {
            effect(name);
            sleep(100).await;
            (own.number > 1).then_some(()).ok_or("down")
        };
        job.step_with_options(name, options, action).await
    }
    simulate(async {
        let world = World::with(without_compensation).await;
        program(async |job| {
            _ = send(&job, "handled").await;
            let (a, b) = tokio::join!(send(&job, "a"), send(&job, "b"));
            a.and(b)
        });
        world.order().await;
        let failed = world.await_failed_job().await;
        assert!(world.client.resume_failed_job(&failed).await.unwrap());
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        let mut tries = effects(0).await;
        tries.sort();
        assert_eq!(tries, ["a", "a", "b", "b", "handled"]);
    });
}

#[test]
fn w14_a_job_that_gives_up_is_not_kept() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(async |job| {
            succeed(&job, "refund").await?;
            Err(GiveUp::new("sold out").into())
        });
        world.order().await;
        assert_eq!(world.failure().await, "sold out");
        world.await_no_job().await;
        assert!(world.failed_jobs().await.is_empty());
    });
}

#[test]
fn w14_a_handler_that_keeps_the_steps_runs_anew_after_each_failure() {
    async fn notify(job: Job<Room>, _: String) -> Result<(), BoxError> {
        job.step("notify", |id| outside(id, ())).await?;
        Ok(job.keep_steps().await?)
    }
    simulate(async {
        let kinds = || Entities::builder().kind(kind().job("order", order).on_job_failed(notify));
        let world = World::with(kinds).await;
        program(async |_| Err(GiveUp::new("no").into()));
        world.order().await;
        let first = world.await_failed_job().await;
        world
            .change("a", async |mut room| {
                assert!(room.resume_job("order").await.unwrap());
            })
            .await;
        world.await_failed_job().await;
        let ids = effects(0).await;
        assert!(ids.len() == 2 && ids[0] != ids[1], "{ids:?}");
        assert!(!world.client.resume_failed_job(&first).await.unwrap());
    });
}

#[test]
fn w14_a_start_waits_for_the_compensation() {
    async fn undo(job: Job<Room>, _: String) -> Result<(), BoxError> {
        job.wait_for::<u64>("approved", HOUR).await?;
        succeed(&job, "undo").await
    }
    simulate(async {
        let kinds = || Entities::builder().kind(kind().job("order", order).on_job_failed(undo));
        let world = World::with(kinds).await;
        program(async |job| {
            succeed(&job, "reserve").await?;
            match job.wait_for::<u64>("paid", HOUR).await? {
                Some(0) => Err(GiveUp::new("unpaid").into()),
                paid => Ok(job.set_result(&paid).await?),
            }
        });
        world.order().await;
        world.signal("paid", 0).await;
        world.await_wait("approved").await;
        world.order().await;
        assert!(world.signal("paid", 7).await && world.signal("approved", 1).await);
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        assert_eq!(effects(0).await, ["reserve", "undo", "reserve"]);
    });
}
