//! Rules W16 and W17: jobs continue under new code, and through planned moves.

use funk_state::{BoxError, JobOutcome, StepOptions};

use super::steps::{HOUR, effect, effects, order, outside, program};
use super::workflows::succeed;
use super::*;
use crate::counter::sleep;

fn version_1() -> EntitiesBuilder {
    Entities::builder().kind(kind().job("order", order))
}

fn version_2() -> EntitiesBuilder {
    Entities::builder().kind(kind().job("order", order).job_version("order", 2))
}

#[test]
fn w16_a_signal_that_only_new_code_awaits_wakes_the_job() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| Ok(job.race("race").signal("paid").await.map(drop)?));
        world.order().await;
        world.await_job(|job| job.signal.is_some()).await;
        program(async |job| {
            let winner = job.race("race").signal("paid").signal("waived").await?;
            Ok(job.set_result(&winner.unwrap().value::<u64>()?).await?)
        });
        assert!(world.signal("waived", 7).await);
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
    });
}

#[test]
fn w16_a_job_knows_its_version_and_older_results_are_migrated() {
    simulate(async {
        let mut world = World::with(version_1).await;
        program(async |job| {
            job.step("price", |_| outside("euros", 3)).await?;
            Ok(job.wait_for::<u64>("go", HOUR).await.map(drop)?)
        });
        world.order().await;
        world.await_wait("go").await;

        world.restart_with(version_2).await;
        program(async |job| {
            let to_cents = |_, old: serde_json::Value| Ok((100 * old.as_u64().unwrap()).into());
            let options = StepOptions::new().migrate(to_cents);
            let price = job.step_with_options("price", options, |_| outside("cents", 500_u64));
            let price = price.await?;
            job.wait_for::<u64>("go", HOUR).await?;
            Ok(job.set_result(&(price + u64::from(job.version()))).await?)
        });
        world.signal("go", 0).await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(301));
        world.order().await;
        world.await_wait("go").await;

        // A rollback leaves the job to the newer program.
        world.restart_with(version_1).await;
        world.signal("go", 0).await;
        let declined = world.await_job(|job| job.last_error.is_some()).await;
        assert!(
            declined
                .last_error
                .unwrap()
                .contains("began under version 2")
        );
        world.restart_with(version_2).await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(502));
    });
}

#[test]
fn w17_a_planned_move_lets_the_running_step_finish() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.step("slow", async |_| {
                effect("slow");
                sleep(2_500).await;
                Ok::<_, BoxError>(())
            })
            .await?;
            succeed(&job, "next").await
        });
        world.order().await;
        effects(1).await;
        world.nodes[&world.owner("a")].cluster.leave().await;
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        assert_eq!(effects(0).await, ["slow", "next"]);
    });
}
