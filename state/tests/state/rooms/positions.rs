//! Rules W23, W24 and W26: what a job does outside its steps, and jobs that leave their path.

use std::time::Duration;

use funk_state::{BoxError, GiveUp, Job, RetryPolicy};

use super::steps::{EFFECTS, HOUR, effect, effects, order, program};
use super::workflows::{SECOND, succeed};
use super::*;
use crate::counter::sleep;

/// Appends a post, and sends the room `b` the same number.
pub(super) async fn credit(job: &Job<Room>, number: u64) -> Result<(), BoxError> {
    job.update(async move |mut room| {
        POSTS.append(&mut room, &number);
        room.send("b", Post(number));
        Ok(())
    })
    .await
}

/// Whether this is the first time that the test gets here.
pub(super) fn is_first(what: &str) -> bool {
    effect(what);
    EFFECTS.with_borrow(|all| all.iter().filter(|own| *own == what).count() == 1)
}

pub(super) fn version_2() -> EntitiesBuilder {
    Entities::builder().kind(kind().job("order", order).job_version("order", 2))
}

impl World {
    pub(super) async fn assert_credits(&self, numbers: &[u64]) {
        self.await_no_job().await;
        sleep(15_000).await;
        assert_eq!(self.peek("a").await.1, numbers);
        assert_eq!(self.peek("b").await.1, numbers);
    }

    pub(super) async fn await_error(&self) -> String {
        let job = self.await_job(|job| job.last_error.is_some()).await;
        job.last_error.unwrap()
    }

    pub(super) async fn send_post(&self, number: u64) {
        self.change("a", move |mut room| async move {
            let sent = room.send_event("order", "post", &number).await;
            assert!(sent.unwrap().is_accepted());
        })
        .await;
    }
}

#[test]
fn w23_updates_between_steps_and_waits_take_effect_once() {
    on_both_stores(async |mut world| {
        program(async |job| {
            job.snapshot().await?;
            credit(&job, 1).await?;
            job.sleep("first", SECOND).await?;
            credit(&job, 2).await?;
            succeed(&job, "pack").await?;
            credit(&job, 3).await?;
            job.step("ship", async |_| match is_first("ship") {
                true => Err(BoxError::from("down")),
                false => Ok(()),
            })
            .await?;
            credit(&job, 4).await?;
            job.wait_for::<u64>("go", HOUR).await?;
            credit(&job, 5).await
        });
        world.order().await;
        world.await_wait("go").await;
        world.crash_owner().await;
        world.signal("go", 0).await;
        world.assert_credits(&[1, 2, 3, 4, 5]).await;
    });
}

#[test]
fn w23_updates_after_the_last_step_take_effect_once_through_errors_and_crashes() {
    simulate(async {
        let mut world = World::with(rooms).await;
        program(async |job| {
            credit(&job, 1).await?;
            if is_first("fails") {
                return Err("down".into());
            }
            succeed(&job, "pack").await?;
            credit(&job, 2).await?;
            if is_first("hangs") {
                std::future::pending::<()>().await;
            }
            credit(&job, 3).await
        });
        world.order().await;
        assert_eq!(effects(4).await[3], "hangs");
        world.crash_owner().await;
        world.assert_credits(&[1, 2, 3]).await;
    });
}

#[test]
fn w23_a_job_that_reads_its_progress_continues_from_there() {
    for has_steps in [false, true] {
        simulate(async move {
            let world = World::with(rooms).await;
            program(move |job| async move {
                for page in job.snapshot().await?.value..4 {
                    if has_steps {
                        succeed(&job, &format!("page-{page}")).await?;
                    }
                    job.update(async move |mut room| {
                        room.value = page + 1;
                        POSTS.append(&mut room, &page);
                        room.send("b", Post(page));
                        Ok(())
                    })
                    .await?;
                    if page == 1 && is_first("fails") {
                        return Err("down".into());
                    }
                }
                Ok(())
            });
            world.order().await;
            world.assert_credits(&[0, 1, 2, 3]).await;
        });
    }
}

#[test]
fn w26_a_job_that_ends_before_its_position_stops_unless_its_version_has_risen() {
    simulate(async {
        let mut world = World::with(rooms).await;
        program(|job| charge(job, "charge"));
        world.order().await;
        world.await_wait("go").await;
        program(async |job| credit(&job, 1).await);
        world.signal("go", 0).await;
        let error = world.await_error().await;
        assert!(error.contains(r#"wait "go", and its end"#), "{error}");
        program(async |job| {
            for number in 1..4 {
                credit(&job, number).await?;
            }
            Ok(())
        });
        world.restart_with(version_2).await;
        // The third update is new, but has got the entity as it was before the removed step.
        let is_refused = |error: &String| error.contains("in new code, use update_once");
        world
            .await_job(|job| job.last_error.as_ref().is_some_and(is_refused))
            .await;
        program(async |job| {
            credit(&job, 1).await?;
            match is_first("fails") {
                true => Err("down".into()),
                false => Ok(()),
            }
        });
        world.assert_credits(&[1, 2]).await;
    });
}

#[test]
fn w23_the_handler_of_a_failure_has_a_position_of_its_own() {
    async fn refund(job: Job<Room>, _: String) -> Result<(), BoxError> {
        credit(&job, 2).await?;
        job.sleep("pause", SECOND).await?;
        Ok(job.keep_steps().await?)
    }
    simulate(async {
        let kinds = || Entities::builder().kind(kind().job("order", order).on_job_failed(refund));
        let world = World::with(kinds).await;
        program(async |job| {
            credit(&job, 1).await?;
            succeed(&job, "pack").await?;
            Err(GiveUp::new("sold out").into())
        });
        world.order().await;
        world.assert_credits(&[1, 2]).await;
        world
            .change("a", async |mut room| {
                assert!(room.resume_job("order").await.unwrap())
            })
            .await;
        world.assert_credits(&[1, 2, 2]).await;
    });
}

#[test]
fn w24_calls_outside_steps_take_effect_once_in_each_job() {
    on_both_stores(async |mut world| {
        program(async |job| {
            for _ in 0..2 {
                job.ask("b", Post(1)).await??;
            }
            if is_first("fails") {
                return Err("down".into());
            }
            job.sleep("pause", SECOND).await?;
            job.ask("b", Post(1)).await??;
            job.wait_for::<u64>("go", HOUR).await?;
            Ok(())
        });
        world.order().await;
        world.await_wait("go").await;
        world.crash_owner().await;
        world.signal("go", 0).await;
        world.await_no_job().await;
        assert_eq!(world.peek("b").await.1, [1; 3]);
        world.order().await;
        world.await_wait("go").await;
        assert_eq!(world.peek("b").await.1, [1; 6]);
    });
}

async fn charge(job: Job<Room>, step: &'static str) -> Result<(), BoxError> {
    job.snapshot().await?;
    credit(&job, 1).await?;
    succeed(&job, step).await?;
    credit(&job, 2).await?;
    job.wait_for::<u64>("go", HOUR).await?;
    credit(&job, 3).await
}

#[test]
fn w26_a_renamed_step_stops_its_job_until_the_name_is_restored_or_the_version_raised() {
    // No update follows the step before the wait, because its recorded read would stop the job in any version.
    async fn renamed(job: Job<Room>, step: &'static str) -> Result<(), BoxError> {
        credit(&job, 1).await?;
        succeed(&job, step).await?;
        job.wait_for::<u64>("go", HOUR).await?;
        credit(&job, 2).await
    }
    for raises in [false, true] {
        simulate(async move {
            let mut world = World::with(rooms).await;
            program(|job| renamed(job, "charge"));
            world.order_with(RetryPolicy::default().attempts(1)).await;
            world.await_wait("go").await;
            program(|job| renamed(job, "pay"));
            world.signal("go", 0).await;
            let error = world.await_error().await;
            let start = r#"the job has not reached its stored wait "go", and the new step "pay""#;
            assert!(error.starts_with(start), "{error}");
            assert!(effects(0).await.is_empty());
            match raises {
                true => world.restart_with(version_2).await,
                false => program(|job| renamed(job, "charge")),
            }
            world.assert_credits(&[1, 2]).await;
            assert_eq!(effects(0).await.len(), usize::from(raises));
        });
    }
}

#[test]
fn w26_a_renamed_parallel_step_stops_a_job_that_has_waited() {
    async fn ship(job: Job<Room>, second: &'static str) -> Result<(), BoxError> {
        tokio::try_join!(succeed(&job, "first"), succeed(&job, second))?;
        Ok(job.wait_for::<u64>("go", HOUR).await.map(drop)?)
    }
    simulate(async {
        let world = World::with(rooms).await;
        program(|job| ship(job, "second"));
        world.order().await;
        world.await_wait("go").await;
        program(|job| ship(job, "renamed"));
        world.signal("go", 0).await;
        let error = world.await_error().await;
        assert!(error.contains(r#"the new step "renamed""#), "{error}");
        assert!(effects(0).await.is_empty());
    });
}

async fn answer(job: Job<Room>, races: bool) -> Result<(), BoxError> {
    for round in 0..3 {
        let post: u64 = match races {
            true => {
                let race = job.race(&format!("turn-{round}"));
                race.event("post").signal("stop").await?.unwrap().value()?
            }
            false => job.next_event("post", Duration::MAX).await?.unwrap(),
        };
        let name = format!("answer-{round}");
        job.update_once(&name, |room| Ok(POSTS.append(room, &post).index()))
            .await?;
    }
    Ok(())
}

#[test]
fn w26_a_wait_that_becomes_a_race_takes_no_event_in_any_version() {
    simulate(async {
        let mut world = World::with(rooms).await;
        program(|job| answer(job, false));
        world.order().await;
        world.send_post(1).await;
        world.send_post(2).await;
        world.await_posts("a", 2).await;
        sleep(1_000).await;
        program(|job| answer(job, true));
        world.restart_with(version_2).await;
        world.send_post(3).await;
        let error = world.await_error().await;
        assert!(error.contains("could lose an event"), "{error}");
        program(|job| {
            let races = job.version() >= 2;
            answer(job, races)
        });
        assert_eq!(world.await_posts("a", 3).await, [1, 2, 3]);
    });
}

#[test]
fn w26_older_code_takes_no_event_in_a_wait_that_newer_code_has_left() {
    simulate(async {
        let mut world = World::with(rooms).await;
        program(|job| answer(job, false));
        world.order().await;
        world.await_wait("post").await;
        program(|job| answer(job, true));
        world.restart_with(version_2).await;
        world.send_post(1).await;
        world.await_posts("a", 1).await;
        world.await_wait("post or stop").await;

        program(|job| answer(job, false));
        world.restart_with(rooms).await;
        world.send_post(2).await;
        let error = world.await_error().await;
        assert!(error.contains("could lose an event"), "{error}");
        program(|job| answer(job, true));
        world.restart_with(version_2).await;
        assert_eq!(world.await_posts("a", 2).await, [1, 2]);
    });
}
