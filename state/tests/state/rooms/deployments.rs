//! Rules W31 and W32: new code for a job with branches, and changes or calls that new code has moved.

use funk_state::{BoxError, Job};

use super::positions::credit;
use super::steps::{HOUR, effect, effects, program};
use super::workflows::{SECOND, fail, succeed};
use super::*;
use crate::counter::sleep;

/// Two branches, a further step, and then a step that fails until it `ships`.
async fn fulfil(job: Job<Room>, names: [&'static str; 4], ships: bool) -> Result<(), BoxError> {
    let first = async {
        succeed(&job, names[0]).await?;
        job.update_once(names[1], |_| {
            effect(names[1]);
            Ok(())
        })
        .await
    };
    tokio::try_join!(first, succeed(&job, names[2]))?;
    succeed(&job, names[3]).await?;
    match ships {
        true => succeed(&job, "ship").await,
        false => job.step("ship", |_| fail("ship", "down")).await,
    }
}

#[test]
fn w31_a_step_that_is_renamed_in_or_after_branches_stops_its_job() {
    const NAMES: [&str; 4] = ["reserve", "note", "check", "charge"];
    for index in 0..NAMES.len() {
        simulate(async move {
            let world = World::with(rooms).await;
            program(|job| fulfil(job, NAMES, false));
            world.order().await;
            world.await_error().await;
            let mut names = NAMES;
            names[index] = "renamed";
            program(move |job| fulfil(job, names, false));
            let is_stop = |error: &String| error.contains(r#"the new step "renamed""#);
            world
                .await_job(|job| job.last_error.as_ref().is_some_and(is_stop))
                .await;
            assert!(effects(0).await.iter().all(|effect| effect == "ship"));
            program(|job| fulfil(job, NAMES, true));
            world.await_no_job().await;
            assert_eq!(effects(1).await, ["ship"]);
        });
    }
}

#[test]
fn w31_a_step_that_is_renamed_beside_a_wait_stops_its_job() {
    async fn beside(job: Job<Room>, step: &'static str) -> Result<(), BoxError> {
        let waited = async { Ok(job.wait_for::<u64>("go", HOUR).await?) };
        tokio::try_join!(biased; waited, succeed(&job, step)).map(drop)
    }
    simulate(async {
        let world = World::with(rooms).await;
        program(|job| beside(job, "charge"));
        world.order().await;
        world.await_wait("go").await;
        program(|job| beside(job, "pay"));
        world.signal("go", 0).await;
        let error = world.await_error().await;
        assert!(error.contains(r#"stored step or wait "charge""#), "{error}");
        assert!(effects(0).await.is_empty());
    });
}

#[test]
fn w31_a_new_step_waits_for_a_branch_that_is_slow_outside_its_steps() {
    simulate(async {
        let mut world = World::with(rooms).await;
        // The replay skips the long action, so `then` now comes 8 s before `late`.
        async fn staggered(job: Job<Room>, pause_ms: u64) -> Result<(), BoxError> {
            let quick = async {
                let long = async |_| {
                    sleep(9_000).await;
                    Ok::<_, BoxError>(())
                };
                job.step("long", long).await?;
                effect("finished");
                sleep(pause_ms).await;
                succeed(&job, "then").await
            };
            let slow = async {
                sleep(8_000).await;
                succeed(&job, "late").await
            };
            tokio::try_join!(quick, slow).map(drop)
        }
        program(|job| staggered(job, 3_600_000));
        world.order().await;
        assert_eq!(effects(2).await, ["late", "finished"]);
        program(|job| staggered(job, 0));
        world.crash_owner().await;
        world.await_no_job().await;
        let all = effects(0).await;
        let actions = Vec::from_iter(all.iter().filter(|effect| *effect != "finished"));
        assert_eq!(actions, ["then"]);
    });
}

#[test]
fn w32_a_change_that_is_moved_past_a_wait_stops_its_job() {
    async fn pay(job: Job<Room>, is_before: bool) -> Result<(), BoxError> {
        if is_before {
            credit(&job, 1).await?;
        }
        job.wait_for::<u64>("go", HOUR).await?;
        if !is_before {
            credit(&job, 1).await?;
        }
        Ok(())
    }
    for is_before in [true, false] {
        simulate(async move {
            let world = World::with(rooms).await;
            program(move |job| pay(job, is_before));
            world.order().await;
            world.await_wait("go").await;
            program(move |job| pay(job, !is_before));
            world.signal("go", 0).await;
            let error = world.await_error().await;
            assert!(error.contains("could be lost or repeated"), "{error}");
            program(move |job| pay(job, is_before));
            world.assert_credits(&[1]).await;
        });
    }
}

#[test]
fn w32_a_call_that_is_taken_out_of_its_step_stops_its_job() {
    async fn pay(job: Job<Room>, has_step: bool) -> Result<(), BoxError> {
        let call = async || Ok::<_, BoxError>(job.ask("b", Post(1)).await?.map(drop)?);
        match has_step {
            true => job.step("credit", |_| call()).await?,
            false => call().await?,
        }
        Ok(job.wait_for::<u64>("go", HOUR).await.map(drop)?)
    }
    simulate(async {
        let world = World::with(rooms).await;
        program(|job| pay(job, true));
        world.order().await;
        world.await_wait("go").await;
        program(|job| pay(job, false));
        world.signal("go", 0).await;
        let error = world.await_error().await;
        assert!(error.contains("more calls outside steps"), "{error}");
        program(|job| pay(job, true));
        world.await_no_job().await;
        assert_eq!(world.peek("b").await.1, [1]);
    });
}

#[test]
fn w16_a_sleep_in_place_of_an_endless_wait_ends() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.wait_for::<u64>("go", std::time::Duration::MAX).await?;
            Ok(())
        });
        world.order().await;
        world.await_wait("go").await;
        program(async |job| Ok(job.sleep("go", SECOND).await?));
        world.signal("go", 0).await;
        world.await_no_job().await;
    });
}
