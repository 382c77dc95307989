//! One test of a service with ten planted bugs. `sim::check` must find each in a few seeds, and shrink it to a few faults.

mod outside;
mod service;

use std::cell::RefCell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk_cluster::sim::runner::Sweep;
use funk_cluster::sim::{Check, Report, TestCluster};
use futures_util::future::join_all;

use outside::Outside;
use service::{Booking, Bug, Bugs, HOLD, app};

/// Each bug, and a part of the message by which it shows.
const BUGS: [(Bug, &str); 10] = [
    (Bug::StepWithoutIdempotencyKey, "charges of"),
    (Bug::UpdateInPlaceOfUpdateOnce, "points of"),
    (Bug::CompensationTrustsResult, "deposits of"),
    (Bug::DestructorReleasesLock, "tickets of"),
    (Bug::OrderingByClock, "new price of"),
    (Bug::StaleCache, "current price of"),
    (Bug::EffectInRequest, "mails of"),
    (Bug::TaskInPlaceOfJob, "invoices of"),
    (Bug::MessageDeduplicatedOutside, "sales of"),
    (Bug::TimerRejectsItsOwnRepeat, "on sale already"),
];
const SHOWS: [&str; 6] = ["aida", "carmen", "faust", "norma", "otello", "tosca"];

/// What a run has found wrong. It continues after the first, so that one run can look for all bugs.
#[derive(Default)]
struct Findings(RefCell<Vec<String>>);

impl Findings {
    fn compare(&self, what: &str, key: &str, actual: usize, expected: usize) {
        if actual != expected {
            self.0
                .borrow_mut()
                .push(format!("{what} of {key}: {actual}, not {expected}"));
        }
    }
}

/// Books until the faults have ended. Returns each booking, and whether it is paid.
async fn book(cluster: &TestCluster, show: &'static str) -> Vec<(String, bool)> {
    let (http, mut bookings) = (cluster.http(), Vec::new());
    while !cluster.is_healed() {
        let (id, is_paid) = (
            format!("{show}-{}", bookings.len()),
            bookings.len() % 4 != 1,
        );
        assert_eq!(
            http.post(&format!("/bookings/{id}"), "").await.status(),
            200
        );
        if is_paid {
            assert_eq!(
                http.post(&format!("/bookings/{id}/pay"), show)
                    .await
                    .status(),
                200
            );
        }
        bookings.push((id, is_paid));
        cluster.sleep(Duration::from_millis(900)).await;
    }
    bookings
}

/// Changes a price and reads it, until the faults have ended.
async fn change_price(cluster: &TestCluster, show: &str, findings: &Findings) {
    let (http, path) = (cluster.http(), format!("/shows/{show}/price"));
    for wanted in (1..).take_while(|_| !cluster.is_healed()) {
        let price = http
            .post(&path, format!("{wanted}"))
            .await
            .body()
            .parse()
            .unwrap();
        findings.compare("new price", show, price, wanted);
        cluster.sleep(Duration::from_millis(250)).await;
        findings.compare(
            "current price",
            show,
            http.get(&path).await.body().parse().unwrap(),
            price,
        );
    }
}

async fn examine(cluster: &TestCluster, outside: &Outside) -> Vec<String> {
    let findings = Findings::default();
    let prices = join_all(SHOWS.map(|show| change_price(cluster, show, &findings)));
    let (bookings, _) = tokio::join!(join_all(SHOWS.map(|show| book(cluster, show))), prices);
    let bookings = bookings.concat();
    cluster.settle().await;
    let get = async |path: String| cluster.http().get(&path).await.into_body();
    let sold = join_all(SHOWS.map(|show| get(format!("/shows/{show}/sold"))))
        .await
        .concat();
    let stored = join_all(
        bookings
            .iter()
            .map(|(id, _)| get(format!("/bookings/{id}"))),
    )
    .await;
    cluster.skip(HOLD).await;
    for ((id, is_paid), stored) in bookings.iter().zip(stored) {
        let (booking, paid): (Booking, _) = (
            serde_json::from_str(&stored).unwrap(),
            usize::from(*is_paid),
        );
        findings.compare("mails", id, outside.mails.count(id), 1);
        findings.compare(
            "deposits",
            id,
            outside.deposits.count(id),
            booking.has_deposit.into(),
        );
        findings.compare("charges", id, outside.charges.count(id), paid);
        findings.compare("tickets", id, outside.tickets.count(id), paid);
        findings.compare("invoices", id, outside.invoices.count(id), paid);
        findings.compare("points", id, booking.points, paid);
        findings.compare("sales", id, sold.matches(&format!("{id:?}")).count(), paid);
        findings.compare("offers", id, outside.resale.count(id), 1 - paid);
    }
    findings.0.into_inner()
}

fn run(check: Check, bugs: Bugs) -> crate::planted_in_core::Outcome {
    check.run(
        Outside::default,
        move |outside| app(outside, bugs.clone()),
        async |cluster, outside| {
            let findings = examine(cluster, outside).await;
            assert!(findings.is_empty(), "{}", findings.join("; "));
        },
    )
}

fn assert_found(check: Check, (bug, symptom): (Bug, &str)) -> Box<Report> {
    let report = run(check, vec![bug]).expect_err(symptom);
    println!("{bug:?}: {report}");
    assert!(report.failure.reason.contains(symptom));
    assert!(!report.failure.reason.contains("two runs"));
    assert!((1..=4).contains(&report.faults.list.len()));
    report
}

#[test]
fn the_correct_service_holds() {
    run(Check::new(0..2), Bugs::new()).unwrap();
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_double_charge_is_found_shrunk_and_replayed() {
    let brief = |seeds| Check::new(seeds).fault_duration(Duration::from_secs(1));
    let report = assert_found(brief(0..20), BUGS[0]);
    let (seed, faults) = (report.failure.seed, report.faults.to_string());
    let replayed = run(
        brief(seed..seed + 1).faults(faults.parse().unwrap()),
        vec![BUGS[0].0],
    )
    .unwrap_err();
    assert_eq!(replayed.to_string(), report.to_string());
}

/// The tutorial's budget is enough for these seeds on two slow cores.
#[test]
#[ignore = "long: .ci/full app"]
fn long_each_bug_is_found_and_shrunk_within_8_seeds() {
    for bug in BUGS {
        assert_found(Check::new(0..8), bug);
    }
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_the_correct_service_holds_for_300_seeds() {
    run(Check::new(0..300), Bugs::new()).unwrap();
}

/// Runs one seed with all bugs, and returns all messages. Each bug has a symptom of its own, so none hides another.
fn symptoms(aims: bool, seed: u64) -> String {
    let found = Arc::new(Mutex::new(Vec::new()));
    let shared = found.clone();
    let app = |outside: &Outside| app(outside, BUGS.map(|(bug, _)| bug).into());
    let check = Check::new(seed..seed + 1).aim_faults(aims).without_reruns();
    let outcome = check.run(Outside::default, app, async move |cluster, outside| {
        *shared.lock().unwrap() = examine(cluster, outside).await;
    });
    let mut found = found.lock().unwrap();
    found.extend(outcome.err().map(|report| report.failure.reason));
    let is_planted = |text: &String| BUGS.iter().any(|(_, symptom)| text.contains(symptom));
    assert!(found.iter().all(is_planted), "seed {seed}: {found:?}");
    found.join("\n")
}

/// For each bug, the seeds that 20 searches need, in ascending order. A search that does not find it counts as `limit + 1`.
fn seeds_to_find(aims: bool, limit: u64) -> [Vec<u64>; 10] {
    let searches = Mutex::new(Vec::new());
    Sweep::new(1..21).each(|search| {
        let mut counts = [limit + 1; 10];
        for count in 1..=limit {
            let found = symptoms(aims, search * 1_000 + count);
            for bug in (0..10).filter(|bug| found.contains(BUGS[*bug].1)) {
                counts[bug] = counts[bug].min(count);
            }
            if !counts.contains(&(limit + 1)) {
                break;
            }
        }
        searches.lock().unwrap().push(counts);
        true
    });
    std::array::from_fn(|bug| {
        let mut counts = Vec::from_iter(searches.lock().unwrap().iter().map(|counts| counts[bug]));
        counts.sort_unstable();
        println!("{:?}: median {}, {counts:?}", BUGS[bug].0, median(&counts));
        counts
    })
}

fn median(counts: &[u64]) -> f64 {
    (counts[9] + counts[10]) as f64 / 2.0
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_the_median_search_finds_each_bug_within_3_seeds() {
    assert!(
        seeds_to_find(true, 20)
            .iter()
            .all(|counts| median(counts) <= 3.0)
    );
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_searches_take_more_seeds_without_aimed_faults() {
    assert!(
        seeds_to_find(false, 10)
            .iter()
            .any(|counts| median(counts) > 3.0)
    );
}
