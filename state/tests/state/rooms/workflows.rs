//! Rules W6 to W10: errors and retries of steps, races, events, compensation and outcomes.

use std::io;
use std::time::Duration;

use funk_state::backup::IfNotEmpty;
use funk_state::{BoxError, GiveUp, Job, JobOutcome, Repeat, RetryPolicy, StepError};

use super::steps::{EFFECTS, HOUR, effect, effects, order, outside, program};
use super::*;
use crate::conditions::reason;
use crate::counter::sleep;
use crate::released::fixture;

pub(super) const SECOND: Duration = Duration::from_secs(1);

pub(super) async fn succeed(job: &Job<Room>, name: &str) -> Result<(), BoxError> {
    job.step(name, |_| outside(name, ())).await
}

pub(super) async fn fail(name: &str, error: impl Into<BoxError>) -> Result<(), BoxError> {
    effect(name);
    Err(error.into())
}

impl World {
    pub(super) async fn outcome(&self) -> JobOutcome<u64> {
        self.client
            .job_outcome("room", "a", "order", 4 * TIMEOUT)
            .await
            .unwrap()
    }

    pub(super) async fn failure(&self) -> String {
        match self.outcome().await {
            JobOutcome::Failed(reason) => reason,
            other => panic!("{other:?}"),
        }
    }

    pub(super) async fn take_unread(&self) -> String {
        self.change("a", async |mut room| {
            let unread = room.take_unread_signals("order").await.unwrap();
            room.text = Vec::from_iter(
                unread
                    .iter()
                    .map(|one| format!("{}={}", one.name, one.value::<u64>().unwrap())),
            )
            .join(" ");
        })
        .await;
        self.room().await.text
    }
}

#[test]
fn w6_caught_errors_come_back_with_their_types_and_their_steps_do_not_run() {
    on_both_stores(async |mut world| {
        program(async |job| {
            let typed = job
                .step("card", |_| {
                    fail("card", io::Error::from(io::ErrorKind::TimedOut))
                })
                .await;
            let kind = typed.unwrap_err().downcast::<io::Error>()?.kind();
            let plain = job
                .update_once("update", |_| Err::<(), _>("no".into()))
                .await
                .unwrap_err();
            effect(format!("{kind:?}, {plain}, {}", plain.is::<StepError>()));
            job.wait_for::<u64>("go", HOUR).await?;
            job.step("card", |_| outside("retried", ())).await
        });
        world.order().await;
        world.await_wait("go").await;
        world.crash_owner().await;
        world.signal("go", 1).await;
        assert_eq!(
            effects(4).await,
            [
                "card",
                "TimedOut, no, true",
                "TimedOut, no, true",
                "retried"
            ]
        );
    });
}

#[test]
fn w6_a_result_that_cannot_be_stored_fails_the_job_and_is_not_caught() {
    simulate(async {
        let world = World::with(rooms).await;
        for (number, len) in [(f64::NAN, 0), (0.0, 600_000)] {
            program(move |job| async move {
                _ = job
                    .step("pay", |_| outside("pay", (number, "x".repeat(len))))
                    .await;
                succeed(&job, "backup").await
            });
            world.order_with(RetryPolicy::default().attempts(2)).await;
            assert!(world.failure().await.contains(r#""pay" cannot be stored"#));
            assert_eq!(effects(0).await, ["pay"]);
        }
    });
}

#[test]
fn w7_progress_resets_the_attempts_of_a_job() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let done = EFFECTS.with_borrow(Vec::len);
            for round in 0..=done {
                succeed(&job, &round.to_string()).await?;
            }
            if done < 5 {
                Err("again".into())
            } else {
                Ok(())
            }
        });
        world.order_with(RetryPolicy::default().attempts(2)).await;
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
    });
}

#[test]
fn w7_a_step_backs_off_without_a_worker_and_its_last_error_ends_the_job() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.step_with(
                "card",
                RetryPolicy::default().attempts(4).backoff(HOUR),
                |_| fail("card", "declined"),
            )
            .await
        });
        world.order_with(RetryPolicy::default().attempts(1)).await;
        for failures in 1..=3 {
            sleep(8_000).await;
            assert_eq!(effects(0).await.len(), failures);
            let job = world.await_job(|_| true).await;
            assert_eq!(
                (job.running, job.failures, job.step.unwrap()),
                (false, failures as u32, "card".to_owned())
            );
            assert_eq!(
                reason(&world, world.owner("a"), "jobs-failing").is_some(),
                failures == 3
            );
            world.client.retry_job("room", "a", "order").await.unwrap();
        }
        assert!(
            world
                .failure()
                .await
                .contains(r#""card" has failed: declined"#)
        );
    });
}

#[test]
fn w8_a_race_keeps_its_winner_and_leaves_the_other_signals() {
    on_both_stores(async |world| {
        program(async |job| {
            job.wait_for::<u64>("begin", HOUR).await?;
            let winner = job
                .race("race")
                .signal("a")
                .signal("b")
                .signal("c")
                .await?
                .unwrap();
            effect(winner.value::<u64>()?);
            job.wait_for::<u64>("a", HOUR).await?;
            Ok(job.sleep("again", SECOND).await?)
        });
        world.order().await;
        for (name, value) in [("b", 1), ("c", 2), ("a", 3), ("begin", 0)] {
            assert!(world.signal(name, value).await);
        }
        assert_eq!(world.take_unread().await, "");
        world.await_no_job().await;
        assert_eq!(effects(0).await, ["1", "1"]);
        assert_eq!(
            [world.take_unread().await, world.take_unread().await],
            ["c=2", ""]
        );
    });
}

#[test]
fn w8_a_race_that_a_step_has_failed_fails_in_every_attempt() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            effect(
                job.race("race")
                    .signal("stop")
                    .step("card", |_| fail("card", "declined"))
                    .await
                    .is_err(),
            );
            Ok(job.sleep("again", 5 * SECOND).await?)
        });
        world.order().await;
        world.await_wait("again").await;
        world.signal("stop", 1).await;
        assert_eq!(effects(3).await, ["card", "true", "true"]);
    });
}

#[test]
fn w8_steps_beside_a_wait_finish_and_a_second_wait_of_one_name_is_an_error() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let steps = async {
                job.step("slow", async |_| {
                    sleep(1_000).await;
                    outside("slow", ()).await
                })
                .await?;
                succeed(&job, "next").await
            };
            _ = tokio::join!(job.wait_for::<u64>("go", HOUR), steps);
            _ = tokio::join!(
                job.next_event::<u64>("a", HOUR),
                job.next_event::<u64>("a", HOUR)
            );
            Ok(())
        });
        world.order().await;
        world.await_wait("go").await;
        assert_eq!(effects(0).await, ["slow", "next"]);
        world.signal("go", 1).await;
        let error = world
            .await_job(|job| job.failures > 0)
            .await
            .last_error
            .unwrap();
        assert!(error.contains(r#""a" twice at once"#), "{error}");
    });
}

#[test]
fn w8_branches_wait_at_the_same_time() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let sleeping = async |name: &str, seconds: u32| {
                job.sleep(&format!("{name}-pause"), seconds * SECOND)
                    .await?;
                succeed(&job, name).await
            };
            let waiting = async |name: &str| {
                job.wait_for::<u64>(&format!("{name}-signal"), HOUR).await?;
                succeed(&job, name).await
            };
            let branches = (
                sleeping("late", 30),
                waiting("b"),
                sleeping("soon", 10),
                waiting("a"),
            );
            tokio::try_join!(branches.0, branches.1, branches.2, branches.3).map(drop)
        });
        world.order().await;
        let waiting = world.await_job(|job| job.signal.is_some()).await;
        assert_eq!(waiting.signal.unwrap(), "a-signal or b-signal");
        assert!(world.signal("b-signal", 1).await);
        sleep(35_000).await;
        assert_eq!(effects(0).await, ["b", "soon", "late"]);
        assert!(world.signal("a-signal", 1).await);
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        assert_eq!(effects(0).await, ["b", "soon", "late", "a"]);
    });
}

#[test]
fn w8_a_signal_between_a_wait_and_its_suspension_wakes_the_job() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            effect("begun");
            sleep(300).await;
            let received = job.wait_for::<u64>("go", HOUR).await?;
            Ok(job.set_result(&received).await?)
        });
        world.order().await;
        effects(1).await;
        // The wait, the signal and the suspension queue for this lock, in that order.
        let locking = world.begin("a", async |_| sleep(1_000).await);
        sleep(600).await;
        world
            .change("a", async |mut room| {
                // Meanwhile the attempt ends, so the signal cannot wake it.
                sleep(300).await;
                assert!(
                    room.signal_job("order", "go", &1)
                        .await
                        .unwrap()
                        .is_accepted()
                );
            })
            .await;
        locking.await.unwrap().unwrap();
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(1));
        assert_eq!(effects(2).await, ["begun", "begun"]);
    });
}

#[test]
fn w8_a_signal_from_another_branch_ends_a_wait() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let signal =
                job.update(async |mut room| Ok(room.signal_job("order", "go", &1).await?));
            let (received, _) = tokio::join!(job.wait_for::<u64>("go", HOUR), signal);
            Ok(job.set_result(&received?).await?)
        });
        world.order().await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(1));
    });
}

#[test]
fn w9_events_reach_a_job_that_starts_itself_anew_once_and_in_order() {
    on_both_stores(async |world| {
        program(async |job| {
            for round in ["first", "second"] {
                let Some(event) = job.next_event::<u64>("item", 5 * SECOND).await? else {
                    return Ok(());
                };
                job.step(round, |_| outside(event, ())).await?;
            }
            job.update_once("continue", |room| {
                room.start_job("order");
                Ok(())
            })
            .await
        });
        world
            .change("a", async |mut room| {
                for event in 0..6 {
                    // The first event is for a job that is replaced.
                    if event < 2 {
                        room.start_job("order");
                    }
                    room.ensure_job("order");
                    assert!(
                        room.send_event("order", "item", &event)
                            .await
                            .unwrap()
                            .is_accepted()
                    );
                }
            })
            .await;
        let ran = tokio::time::timeout(TIMEOUT, effects(5)).await;
        assert_eq!(ran.expect("an event is lost"), ["1", "2", "3", "4", "5"]);
        world.await_no_job().await;
        assert_eq!(world.take_unread().await, "item=0");
    });
}

#[test]
fn w10_an_aborted_job_undoes_the_step_that_was_cut_off() {
    async fn undo(job: Job<Room>, _: String) -> Result<(), BoxError> {
        for step in ["reserve", "ship"] {
            effect(job.begun(step).await?.unwrap_or_default());
        }
        Ok(())
    }
    simulate(async {
        let world = World::with(|| {
            Entities::builder().kind(kind().job("order", order).on_job_failed(undo))
        })
        .await;
        program(async |job| {
            job.step("reserve", |id| {
                effect(id);
                std::future::pending::<Result<(), BoxError>>()
            })
            .await?;
            succeed(&job, "ship").await
        });
        world.order().await;
        let id = effects(1).await.remove(0);
        assert!(
            world
                .client
                .abort_job("room", "a", "order", "unwanted")
                .await
                .unwrap()
        );
        assert_eq!(world.failure().await, "unwanted");
        assert_eq!(effects(0).await, [&id, &id, ""]);
    });
}

#[test]
fn w10_requests_and_jobs_get_the_outcome_of_the_latest_start() {
    on_both_stores(async |world| {
        program(async |job| {
            if job.key() != "a" {
                effect(format!(
                    "{:?}",
                    job.wait_for_job::<u64>("join", "room", "a", "order")
                        .await?
                ));
                return Ok(());
            }
            match job.wait_for::<u64>("go", HOUR).await? {
                Some(0) => Err(GiveUp::new("no").into()),
                result => Ok(job.set_result(&result).await?),
            }
        });
        world.order().await;
        world.signal("go", 0).await;
        assert_eq!(world.failure().await, "no");
        world.order().await;
        world
            .change("b", async |mut room| room.start_job("order"))
            .await;
        let early = world
            .client
            .job_outcome::<u64>("room", "a", "order", 5 * SECOND)
            .await;
        assert_eq!(early, Ok(JobOutcome::Running));
        world.signal("go", 7).await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        assert_eq!(effects(1).await, ["Succeeded(7)"]);
    });
}

/// More jobs wait than one commit wakes. Their waits outlast the first check.
#[test]
fn w36_the_end_of_a_job_wakes_those_that_wait_for_it_without_polling() {
    const WAITERS: usize = 70;
    on_both_stores(async |world| {
        program(async |job| {
            if job.key() == "a" {
                let result = job.wait_for::<u64>("go", HOUR).await?;
                return Ok(job.set_result(&result).await?);
            }
            effect("attempt");
            let outcome = job.wait_for_job::<u64>("join", "room", "a", "order");
            effect(format!("{:?}", outcome.await?));
            Ok(())
        });
        let count =
            |text: &str| EFFECTS.with_borrow(|all| all.iter().filter(|it| *it == text).count());
        let start = async |key: String| {
            let key: &str = key.leak();
            world
                .change(key, async |mut room| room.start_job("order"))
                .await
        };
        world.order().await;
        for number in 0..=WAITERS {
            start(format!("w{number}")).await;
        }
        sleep(1_000).await;
        assert!(
            world
                .client
                .cancel_job("room", "w0", "order")
                .await
                .unwrap()
        );
        sleep(70_000).await;
        assert_eq!(count("attempt"), WAITERS + 1);
        world.signal("go", 7).await;
        sleep(2_000).await;
        assert_eq!(count("Succeeded(7)"), WAITERS);
        let watched = world.client.get("room", "a").await.unwrap().unwrap();
        assert!(!watched.maps.contains_key("funk watchers"));

        world.order().await;
        start("late".to_owned()).await;
        sleep(1_000).await;
        world.change("a", async |mut room| room.delete()).await;
        sleep(2_000).await;
        assert_eq!(count("NoResult"), 1);
    });
}

#[test]
fn w36_a_job_that_fails_with_the_one_that_it_awaits_continues_once_that_has_succeeded() {
    on_both_stores(async |world| {
        program(async |job| {
            if job.key() == "a" {
                let result = job.wait_for::<u64>("go", SECOND).await?;
                let result = result.ok_or(GiveUp::new("no stock"))?;
                return Ok(job.set_result(&result).await?);
            }
            let outcome = job.wait_for_job::<u64>("join", "room", "a", "order");
            match outcome.await? {
                JobOutcome::Failed(reason) => fail("failed", format!("a: {reason}")).await,
                outcome => outside(format!("{outcome:?}"), ()).await,
            }
        });
        world.order().await;
        let waiter = world.change("w", async |mut room| room.start_job("order"));
        waiter.await;
        assert_eq!(effects(1).await, ["failed"]);
        world.order().await;
        world.signal("go", 7).await;
        sleep(70_000).await;
        assert_eq!(effects(2).await.pop().unwrap(), "Succeeded(7)");
    });
}

/// In the backup the job waits for `late`. The signal `early` is among its own rows, where release 0.1.2 stored signals.
#[test]
fn a_job_that_waits_during_an_upgrade_keeps_its_signals() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let late = job.wait_for::<u64>("late", HOUR).await?.unwrap();
            let early = job.race("race").signal("early").await?.unwrap();
            Ok(job.set_result(&(late + early.value::<u64>()?)).await?)
        });
        // The backup has receipts of a simulated client with the same id, so this one must be past their numbers.
        for _ in 0..10 {
            world.change("b", async |_| ()).await;
        }
        let backup = fixture("signal-in-job.backup");
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        assert!(!world.signal("early", 9).await && world.signal("late", 2).await);
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(3));
    });
}

#[test]
fn a_scheduled_timer_knows_its_planned_time_in_every_attempt() {
    async fn tick(room: Entity<Room>, _: String) -> Result<(), BoxError> {
        effect(
            room.planned_time()
                .unwrap()
                .duration_since(std::time::UNIX_EPOCH)?
                .as_millis()
                % 10_000,
        );
        Err("again".into())
    }
    simulate(async {
        let repeat = || Repeat::cron("3/10 * * * * *", "UTC").unwrap();
        let _world = World::with(move || {
            Entities::builder().kind(kind().on_timer(tick).schedule("a", "tick", repeat()))
        })
        .await;
        assert_eq!(effects(3).await, ["3000"; 3]);
    });
}

#[test]
fn w6_steps_that_the_job_has_dropped_do_not_run_again() {
    async fn slow(name: &str) -> Result<(), BoxError> {
        effect(name);
        sleep(5_000).await;
        Ok(())
    }
    on_both_stores(async |world| {
        program(async |job| {
            let card = Environment::current()
                .timeout(SECOND, job.step("card", |_| slow("card")))
                .await;
            let flight = job.step("flight", async |_| {
                sleep(500).await;
                fail("flight", "full").await
            });
            let trip = tokio::try_join!(job.step("hotel", |_| slow("hotel")), flight);
            assert!(card.is_none() && trip.is_err());
            job.sleep("pause", SECOND).await?;
            job.step("hotel", |_| outside("retried", ())).await
        });
        world.order().await;
        assert_eq!(effects(4).await, ["card", "hotel", "flight", "retried"]);
    });
}

#[test]
fn w10_a_cancelled_job_has_no_result() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.set_result(&1).await?;
            Ok(job.sleep("pause", HOUR).await?)
        });
        world.order().await;
        world.await_wait("pause").await;
        world.client.cancel_job("room", "a", "order").await.unwrap();
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
    });
}
