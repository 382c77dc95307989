//! Rules W11 and W12: what steps read from the store.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk_state::{BoxError, JobOutcome, RetryPolicy};

use super::steps::{HOUR, effect, effects, outside, program};
use super::*;

#[test]
fn w11_a_woken_job_reads_its_outcomes_in_pages() {
    const ROUNDS: usize = 100;
    simulate(async {
        let (world, tap) = tapped().await;
        program(async |job| {
            for round in 0..ROUNDS {
                // Together they fill three pages.
                let text = format!("{round:6000}");
                let name = format!("step-{round}");
                assert_eq!(
                    job.step(&name, |_| outside(round, text.clone())).await?,
                    text
                );
                job.sleep(&format!("sleep-{round}"), Duration::ZERO).await?;
                assert_eq!(job.next_event::<u64>("item", Duration::ZERO).await?, None);
            }
            let first = job.wait_for::<u64>("first", HOUR).await?;
            let item = job.next_event::<u64>("item", HOUR).await?;
            job.wait_for::<u64>("last", HOUR).await?;
            outside(format!("{first:?} {item:?}"), ()).await
        });
        world.order().await;
        world.await_wait("first").await;
        world
            .change("a", async |mut room| {
                assert!(
                    room.send_event("order", "item", &2)
                        .await
                        .unwrap()
                        .is_accepted()
                )
            })
            .await;
        world.signal("first", 1).await;
        world.await_wait("last").await;
        tap.ranges_read.store(0, Relaxed);
        world.signal("last", 0).await;
        assert_eq!(effects(ROUNDS + 1).await[ROUNDS..], ["Some(1) Some(2)"]);
        let reads = tap.ranges_read.load(Relaxed);
        assert!(reads < ROUNDS / 2, "{reads}");
    });
}

#[test]
fn w11_a_replayed_result_follows_its_errors_and_is_used_once() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let declined = job.step("card", async |_| Err::<u64, BoxError>("no".into()));
            effect(declined.await.is_err());
            job.step("remind", |_| outside("remind", ())).await?;
            job.step("card", |_| outside("card", 7)).await?;
            job.wait_for::<u64>("go", HOUR).await?;
            job.step("remind", |_| outside("again", ())).await
        });
        world.order_with(RetryPolicy::default().attempts(1)).await;
        world.await_wait("go").await;
        world.signal("go", 0).await;
        let outcome = world
            .client
            .job_outcome::<()>("room", "a", "order", TIMEOUT)
            .await;
        assert!(
            matches!(&outcome, Ok(JobOutcome::Failed(reason)) if reason.contains(r#""remind" twice"#)),
            "{outcome:?}"
        );
        assert_eq!(effects(4).await, ["true", "remind", "card", "true"]);
    });
}

#[test]
fn w12_a_new_step_takes_two_commits_and_one_read() {
    simulate(async {
        let (world, tap) = tapped().await;
        program(move |job| {
            let counters = [tap.commits.clone(), tap.ranges_read.clone()];
            async move {
                for name in ["a", "b", "c"] {
                    job.step(name, async |_| Ok::<_, BoxError>(())).await?;
                    effect(format!(
                        "{:?}",
                        counters.each_ref().map(|counter| counter.swap(0, Relaxed))
                    ));
                }
                Ok(())
            }
        });
        world.order().await;
        assert_eq!(effects(3).await[2], "[2, 1]");
    });
}
