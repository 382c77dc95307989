//! Faults at the moments of handlers, and those of disks.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk_cluster::sim::{Check, TestCluster};
use funk_cluster::{App, Entity, Kind};

use crate::verdicts::{Note, assert_has, numbers, post_once};

/// The handlers that have run, in their order.
pub(crate) type Runs = Arc<Mutex<Vec<&'static str>>>;

pub(crate) fn under(faults: &str) -> Check {
    Check::new(0..1)
        .fault_duration(Duration::from_secs(1))
        .faults(faults.parse().unwrap())
}

/// A request sets a timer, which sends a message, which starts a job.
pub(crate) fn chain(runs: &Runs) -> App {
    fn count(entity: &Entity<u64>, name: &'static str) {
        entity.dependency::<Runs>().lock().unwrap().push(name);
    }
    let kind = Kind::new("k")
        .on_timer(async |mut it, _| {
            count(&it, "timer");
            it.send(it.key().clone(), Note);
            Ok(())
        })
        .on(async |mut it, Note| {
            count(&it, "message");
            it.start_job("pay");
            Ok(())
        })
        .job("pay", async |job| {
            job.step("charge", async |_| {
                job.dependency::<Runs>().lock().unwrap().push("step");
                Ok::<_, String>(())
            })
            .await
        });
    let request = |it: &mut Entity<u64>| {
        count(it, "request");
        it.set_timer("t", Duration::from_millis(50));
    };
    numbers(kind, request).dependency(runs.clone())
}

#[test]
fn a_fault_before_a_commit_repeats_that_handler_alone() {
    for (fault, expected) in [
        (
            "kill at before-commit route POST /{key} #1",
            "request request timer message step",
        ),
        (
            "pause at before-commit timer k/t #1",
            "request timer timer message step",
        ),
        (
            "power-cut at before-commit message k/Note #1",
            "request timer message message step",
        ),
        (
            "kill at after-action step k/pay/charge #1",
            "request timer message step step",
        ),
        // A planned move lets the step finish (rule W17).
        (
            "move at after-action step k/pay/charge #1",
            "request timer message step",
        ),
        (
            "kill at after-action step k/pay/charge #2",
            "request timer message step",
        ),
    ] {
        let outcome = under(&format!("{fault} for 900ms")).run(
            Runs::default,
            chain,
            async move |cluster, runs| {
                post_once(cluster, runs).await;
                cluster.sleep(Duration::from_millis(50)).await;
                cluster.settle().await;
                assert_eq!(runs.lock().unwrap().join(" "), expected);
            },
        );
        outcome.unwrap();
    }
}

/// The timeline of a test that passes.
pub(crate) fn timeline(
    check: Check,
    test: impl AsyncFn(&TestCluster, &Runs) + Send + Sync + 'static,
) -> String {
    let outcome =
        check
            .allow_differences()
            .run(Runs::default, chain, async move |cluster, runs| {
                test(cluster, runs).await;
                panic!("as planned");
            });
    let report = outcome.unwrap_err();
    assert_has(&report.to_string(), "as planned");
    std::fs::read_to_string(report.timeline.unwrap()).unwrap()
}

#[test]
fn a_kill_after_a_commit_loses_only_the_response() {
    let check = under(
        "kill at after-commit route POST /{key} #1 for 900ms; pause at after-move timer k/t #1 for 10ms",
    );
    let timeline = timeline(check, async |cluster, runs| {
        post_once(cluster, runs).await;
        cluster.settle().await;
        assert_eq!(runs.lock().unwrap().join(" "), "request timer message step");
    });
    assert_has(&timeline, "gets the reply of an earlier attempt");
    assert_has(&timeline, "the key has moved from");
}

#[test]
fn a_full_disk_rejects_writes_until_the_cluster_has_healed() {
    let check = under("full-disk n2 at 0ms for 9000ms").fault_duration(Duration::from_secs(3));
    let timeline = timeline(check, async |cluster, runs| {
        cluster.sleep(Duration::from_millis(2_500)).await;
        tokio::join!(post_once(cluster, runs), async {
            cluster.heal().await;
            cluster
                .client()
                .ask_ref(&"bob".to_owned()[..], Note)
                .await
                .unwrap()
                .unwrap();
        });
    });
    assert_has(&timeline, "507 Insufficient Storage");
}

#[test]
fn slow_disks_delay_writes_until_the_faults_end() {
    timeline(
        under("slow-disk n1,n2,n3 at 0ms for 9000ms"),
        async |cluster, _| {
            for (path, is_slow) in [("/ann", true), ("/bob", false)] {
                let begun = cluster.now();
                cluster.http().post(path, "").await;
                assert_eq!(cluster.now() >= begun + Duration::from_millis(100), is_slow);
                cluster.settle().await;
            }
        },
    );
}
