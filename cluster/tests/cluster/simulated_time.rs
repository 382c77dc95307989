//! Dates, wrong clocks and skipped time under `sim::check`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use funk_cluster::sim::Check;
use funk_cluster::{BoxError, Entity, Kind, Limit, Repeat, RetryPolicy, StepOptions};

use crate::aimed_faults::under;
use crate::verdicts::{Note, assert_has, calm, numbers, post_once};

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

fn stamp(entity: &mut Entity<u64>) {
    **entity = entity.now().duration_since(UNIX_EPOCH).unwrap().as_secs();
}

async fn count(mut entity: Entity<u64>, _: String) -> Result<(), BoxError> {
    *entity += 1;
    Ok(())
}

#[test]
fn each_seed_has_its_own_recent_date() {
    let days = Arc::new(Mutex::new(BTreeSet::new()));
    let check = Check::new(0..2).fault_duration(Duration::ZERO);
    let outcome = check.run(
        || days.clone(),
        |_| numbers(Kind::new("k"), stamp),
        async |cluster, days| {
            post_once(cluster, days).await;
            let seconds: u64 = cluster.http().get("/ann").await.body().parse().unwrap();
            assert!((2026..=2030).contains(&(1970 + seconds / 86_400 / 365)));
            days.lock().unwrap().insert(seconds / 86_400);
        },
    );
    outcome.unwrap();
    assert_eq!(days.lock().unwrap().len(), 2);
}

#[test]
fn clocks_differ_until_the_faults_end() {
    let outcome = under("clock n2 at 0ms by 9000ms").run(
        || (),
        |_| numbers(Kind::new("k"), stamp),
        async |cluster, _| {
            for spread in [8..=10, 0..=1] {
                let mut times = BTreeSet::<u64>::new();
                // Each node owns one of these.
                for path in ["/ann", "/hal", "/dan"] {
                    cluster.http().post(path, "").await;
                    times.insert(cluster.http().get(path).await.body().parse().unwrap());
                }
                assert!(
                    spread.contains(&(times.last().unwrap() - times.first().unwrap())),
                    "{times:?}"
                );
                cluster.heal().await;
            }
        },
    );
    outcome.unwrap();
}

#[test]
fn a_hold_expires_after_its_time_also_if_its_timer_is_killed() {
    let app = |_: &()| {
        numbers(Kind::new("k").on_timer(count), |it| {
            it.set_timer("expire", 15 * MINUTE)
        })
    };
    let outcome = under("kill at before-commit timer k/expire #1 for 50ms").run(
        || (),
        app,
        async |cluster, _| {
            post_once(cluster, &()).await;
            for (minutes, fired) in [(14, "0"), (1, "1")] {
                cluster.skip(minutes * MINUTE).await;
                assert_eq!(cluster.http().get("/ann").await.body(), fired);
            }
        },
    );
    assert!(outcome.unwrap().to_string().contains("2  kill 1"));
}

#[test]
fn a_skip_stops_for_each_cron_time_sleep_and_delayed_message() {
    let app = |_: &()| {
        let kind = Kind::new("k").on_timer(count).on_job(async |job| {
            for week in 0..3 {
                job.sleep(&format!("wait-{week}"), 7 * DAY).await?;
                job.update_once(&format!("remind-{week}"), |it| {
                    it.send_after(DAY, "ann", Note);
                    Ok(())
                })
                .await?;
            }
            Ok(())
        });
        let kind = kind.on(async |mut it, Note| {
            *it += 100;
            Ok(())
        });
        numbers(kind, |it| {
            it.set_repeating_timer("nightly", Repeat::cron("0 3 * * *", "UTC").unwrap());
            it.start_job("dunning");
        })
    };
    let outcome = calm().run(
        || (),
        app,
        async |cluster, _| {
            post_once(cluster, &()).await;
            cluster.skip(30 * DAY).await;
            assert_eq!(cluster.http().get("/ann").await.body(), "330");
        },
    );
    assert!(outcome.unwrap().simulated < MINUTE / 3);
}

#[test]
fn skipped_time_refills_the_rate_of_a_limit() {
    const DAILY: Limit = Limit::new("daily").rate(2, DAY);
    let app = |_: &()| {
        let kind = Kind::new("k").on_job(async |job| {
            let (options, send) = (StepOptions::new().limit(DAILY), async |_| {
                Ok::<_, BoxError>(())
            });
            job.step_with_options("send", options, send).await?;
            job.update(|it| count(it, String::new())).await
        });
        numbers(kind, |it| {
            (0..7).for_each(|job| it.start_job(&job.to_string()))
        })
    };
    let outcome = calm().run(
        || (),
        app,
        async |cluster, _| {
            post_once(cluster, &()).await;
            for (time, sent) in [(MINUTE, "2"), (2 * DAY, "6"), (DAY, "7")] {
                cluster.skip(time).await;
                assert_eq!(cluster.http().get("/ann").await.body(), sent);
            }
        },
    );
    outcome.unwrap();
}

#[test]
fn settling_follows_long_backoffs_and_warns_of_what_is_left() {
    let app = |_: &()| {
        let kind = Kind::new("k").on_job(async |job| match job.attempt() {
            ..3 => Err("not yet".into()),
            _ => job.update(|it| count(it, String::new())).await,
        });
        numbers(kind, |it| {
            it.start_job_with("j", RetryPolicy::default().backoff(4 * MINUTE))
        })
    };
    let outcome = under("kill at moment misspelt #1 for 1ms")
        .allow_differences()
        .run(
            || (),
            app,
            async |cluster, _| {
                post_once(cluster, &()).await;
                for done in ["0", "1"] {
                    cluster.settle().await;
                    assert_eq!(cluster.http().get("/ann").await.body(), done);
                }
            },
        );
    let summary = outcome.unwrap().to_string();
    assert_has(&summary, "warning: `settle` has returned");
    assert_has(&summary, "misspelt #1 for 1ms` did not happen");
}

#[test]
fn a_job_that_never_ends_gets_a_warning() {
    let app = |_: &()| {
        numbers(Kind::new("k").on_job(|_| std::future::pending()), |it| {
            it.start_job("stuck")
        })
    };
    let summary = calm()
        .allow_differences()
        .run(|| (), app, post_once)
        .unwrap();
    assert_has(
        &summary.to_string(),
        "still due after a wait of 15s: job k/stuck",
    );
}
