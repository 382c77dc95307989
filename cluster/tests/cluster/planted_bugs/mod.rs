//! One test of a service with ten planted bugs. `sim::check` must find each in a few seeds, and shrink it to a few faults.

mod outside;
mod service;

use std::sync::Mutex;
use std::time::Duration;

use funk_cluster::sim::runner::Sweep;
use funk_cluster::sim::{Check, Report, TestCluster};
use futures_util::future::join_all;

use outside::Outside;
use service::{Booking, Bug, HOLD, app};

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
const SHOWS: [&str; 3] = ["ann", "hal", "dan"];

/// Books and changes the price until the faults have ended. Returns each booking, and whether it is paid.
async fn book(cluster: &TestCluster, show: &'static str) -> Vec<(String, bool)> {
    let (http, path, mut bookings) = (cluster.http(), format!("/shows/{show}/price"), Vec::new());
    while !cluster.is_healed() {
        let price = (bookings.len() + 1).to_string();
        assert_eq!(
            *http.post(&path, price.clone()).await.body(),
            price,
            "the new price of {show}"
        );
        let (id, is_paid) = (format!("{show}-{price}"), bookings.len() % 4 != 1);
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
        cluster.sleep(Duration::from_millis(300)).await;
        assert_eq!(
            *http.get(&path).await.body(),
            price,
            "the current price of {show}"
        );
    }
    bookings
}

async fn each_booking_takes_effect_once(cluster: &TestCluster, outside: &Outside) {
    let bookings = join_all(SHOWS.map(|show| book(cluster, show)))
        .await
        .concat();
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
    for ((id, is_paid), stored) in bookings.iter().zip(stored) {
        let (booking, paid): (Booking, _) = (
            serde_json::from_str(&stored).unwrap(),
            usize::from(*is_paid),
        );
        assert_eq!(outside.mails.count(id), 1, "mails of {id}");
        assert_eq!(
            outside.deposits.count(id),
            usize::from(booking.has_deposit),
            "deposits of {id}"
        );
        assert_eq!(outside.charges.count(id), paid, "charges of {id}");
        assert_eq!(outside.tickets.count(id), paid, "tickets of {id}");
        assert_eq!(outside.invoices.count(id), paid, "invoices of {id}");
        assert_eq!(booking.points, paid, "points of {id}");
        assert_eq!(
            sold.matches(&format!("{id:?}")).count(),
            paid,
            "sales of {id}"
        );
    }
    cluster.skip(HOLD).await;
    for (id, is_paid) in bookings {
        assert_eq!(
            outside.resale.count(&id),
            usize::from(!is_paid),
            "offers of {id}"
        );
    }
}

fn run(check: Check, bug: Bug) -> Result<(), Box<Report>> {
    check.run(
        Outside::default,
        move |outside| app(outside, bug),
        each_booking_takes_effect_once,
    )
}

fn assert_found(check: Check, (bug, symptom): (Bug, &str)) -> Box<Report> {
    let report = run(check, bug).expect_err(symptom);
    println!("{bug:?}: {report}");
    assert!(report.failure.reason.contains(symptom));
    assert!(!report.failure.reason.contains("two runs"));
    assert!((1..=4).contains(&report.faults.list.len()));
    report
}

#[test]
fn the_correct_service_holds() {
    run(Check::new(0..3), Bug::None).unwrap();
}

#[test]
fn a_double_charge_is_found_shrunk_and_replayed() {
    let brief = |seeds| Check::new(seeds).fault_duration(Duration::from_secs(3));
    let report = assert_found(brief(0..20), BUGS[0]);
    let (seed, faults) = (report.failure.seed, report.faults.to_string());
    let replayed = run(
        brief(seed..seed + 1).faults(faults.parse().unwrap()),
        BUGS[0].0,
    )
    .unwrap_err();
    assert_eq!(replayed.to_string(), report.to_string());
}

/// The tutorial's budget is enough for these seeds on two slow cores.
#[test]
#[ignore = "long: .ci/full app"]
fn long_each_bug_is_found_and_shrunk_within_20_seeds() {
    for bug in BUGS {
        assert_found(Check::new(0..20), bug);
    }
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_the_correct_service_holds_for_300_seeds() {
    run(Check::new(0..300), Bug::None).unwrap();
}

/// How many seeds each of 20 searches needs, in ascending order. A search that fails counts as `limit + 1`.
fn seeds_to_find((bug, symptom): (Bug, &str), aims: bool, limit: u64) -> Vec<u64> {
    let (check, counts) = (Check::new(0..1).aim_faults(aims), Mutex::new(Vec::new()));
    let finds = |seed| {
        let outcome = check.run_once(
            seed,
            Outside::default,
            move |outside| app(outside, bug),
            each_booking_takes_effect_once,
        );
        outcome
            .inspect_err(|failure| assert!(failure.reason.contains(symptom), "{bug:?}: {failure}"))
            .is_err()
    };
    Sweep::new(1..21).each(|search| {
        let count = (1..=limit).find(|count| finds(search * 1_000 + count));
        counts.lock().unwrap().push(count.unwrap_or(limit + 1));
        true
    });
    let mut counts = counts.into_inner().unwrap();
    counts.sort_unstable();
    println!("{bug:?}: {counts:?}");
    counts
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_the_median_search_finds_each_bug_within_3_seeds() {
    let counts = BUGS.map(|bug| seeds_to_find(bug, true, 20));
    assert!(
        counts
            .iter()
            .all(|counts| counts[9] + counts[10] <= 2 * 3 && counts[19] <= 20)
    );
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_most_bugs_take_more_seeds_without_aimed_faults() {
    let counts = BUGS.map(|bug| seeds_to_find(bug, false, 8));
    assert!(counts.iter().filter(|counts| counts[9] > 3).count() > BUGS.len() / 2);
}
