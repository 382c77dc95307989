//! The timelines of jobs that have ended, from the feed.

use funk_state::internal::views::{JobEvent, past_jobs};
use funk_state::{GiveUp, JobOutcome, RetryPolicy};

use super::steps::{HOUR, outside, program};
use super::workflows::fail;
use super::*;

fn describe(event: &JobEvent) -> String {
    let value = event.value.as_ref().and_then(|value| value.text.clone());
    let details = value.or(event.error.clone());
    details.map_or(event.to_string(), |details| format!("{event}: {details}"))
}

#[test]
fn the_feed_has_the_steps_errors_signals_and_outcome_of_each_start() {
    simulate(async {
        let world = World::with(|| rooms().feed(1 << 20)).await;
        program(async |job| {
            job.step("reserve", |_| outside("reserve", 5u64)).await?;
            let twice = RetryPolicy::default().attempts(2);
            _ = job
                .step_with("insure", twice, |_| fail("insure", "no"))
                .await;
            match job.wait_for::<u64>("go", HOUR).await? {
                Some(0) => Err(GiveUp::new("zero").into()),
                result => Ok(job.set_result(&result).await?),
            }
        });
        for (signal, outcome) in [
            (7, JobOutcome::Succeeded(7)),
            (0, JobOutcome::Failed("zero".to_owned())),
        ] {
            world.order().await;
            let jobs = async || world.client.jobs_of("room", "a").await.unwrap();
            until(async || jobs().await.iter().any(|job| job.signal.is_some())).await;
            world.signal("go", signal).await;
            assert_eq!(world.outcome().await, outcome);
        }
        let read = async |key| past_jobs(&world.client, "room", &key, || true).await;
        let past = read("a".into()).await.unwrap();
        assert!(past.is_complete && past.jobs.iter().all(|it| it.has_ended && !it.is_partial));
        let events = past.jobs.iter().map(|job| job.events.iter().map(describe));
        let [first, second] = &Vec::from_iter(events.map(Vec::from_iter))[..] else {
            panic!("{past:#?}");
        };
        let expected = [
            "started",
            "step reserve finished: 5",
            "step insure failed in try 1: no",
            "step insure failed in try 2: no",
            "wait go began",
            "signal go arrived: 7",
            "signal go was read: 7",
            "succeeded: 7",
        ];
        assert_eq!(first, &expected);
        assert!(
            second.contains(&"failed for good: zero".to_owned()),
            "{second:?}"
        );
        assert_eq!(second.last().unwrap(), "ended without a result");
        assert!(read("b".into()).await.unwrap().jobs.is_empty());
    });
}
