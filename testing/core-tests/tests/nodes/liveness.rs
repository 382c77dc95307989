//! Probes of endpoints that the application chooses.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::LivenessChecker;

use crate::common::simulate;

const INTERVAL: Duration = Duration::from_millis(150);

/// The next change as `a up` or `a down`, unless a hundred rounds pass without one.
async fn next(checker: &mut LivenessChecker) -> Option<String> {
    let change = tokio::time::timeout(100 * INTERVAL, checker.next());
    let change = change.await.ok()?;
    let verdict = if change.is_alive { "up" } else { "down" };
    Some(format!("{} {verdict}", change.id))
}

#[test]
fn an_endpoint_is_dead_after_so_many_failures_in_a_row() {
    simulate(async {
        let results = Arc::new(Mutex::new("+--+--+---+".chars()));
        let script = results.clone();
        let mut checker = LivenessChecker::new(INTERVAL, 3, move |_| {
            std::future::ready(script.lock().unwrap().next() != Some('-'))
        });
        checker.add("a", "there");
        for (change, left) in [("a up", "--+--+---+"), ("a down", "+"), ("a up", "")] {
            assert_eq!(next(&mut checker).await.unwrap(), change);
            assert_eq!(results.lock().unwrap().as_str(), left);
        }
        checker.add("a", "there");
        assert_eq!(next(&mut checker).await, None);
    });
}

#[test]
fn a_probe_that_hangs_or_panics_fails_and_delays_no_other() {
    simulate(async {
        let mut checker = LivenessChecker::new(INTERVAL, 2, |endpoint| async move {
            match endpoint.as_str() {
                "hangs" => std::future::pending().await,
                "panics" => panic!("on purpose"),
                _ => true,
            }
        });
        for (id, endpoint) in [("a", "hangs"), ("b", "panics"), ("c", "works")] {
            checker.add(id, endpoint);
        }
        for change in ["c up", "b down", "a down"] {
            assert_eq!(next(&mut checker).await.unwrap(), change);
        }
        checker.add("a", "works");
        assert_eq!(next(&mut checker).await.unwrap(), "a up");
    });
}

#[test]
fn probes_keep_their_interval_and_end_with_their_endpoint() {
    simulate(async {
        let probes = Arc::new(AtomicUsize::new(0));
        let counted = probes.clone();
        // These count as 10 ms and one failure.
        let mut checker = LivenessChecker::new(Duration::ZERO, 0, move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            std::future::ready(false)
        });
        let in_ten_rounds = async || {
            probes.store(0, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(95)).await;
            probes.load(Ordering::Relaxed)
        };
        checker.add("a", "there");
        assert_eq!(in_ten_rounds().await, 10);
        checker.remove("a");
        assert_eq!(next(&mut checker).await, None);
        assert_eq!(in_ten_rounds().await, 0);

        checker.add("b", "there");
        assert_eq!(next(&mut checker).await.unwrap(), "b down");
        checker.clear();
        assert_eq!(in_ten_rounds().await, 0);

        checker.add("c", "there");
        drop(checker);
        assert_eq!(in_ten_rounds().await, 0);
    });
}
