//! `sim::check`, on a shop with bugs that can be switched on.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::Request;
use axum::{Router, routing::post};
use funk_cluster::node::runtime::Environment;
use funk_cluster::sim::models::{Counter, CounterOperation::Increment};
use funk_cluster::sim::{Check, History, Report, TestCluster};
use funk_cluster::{App, Entity, Kind, key};

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    MailsTwice,
    CountsInRouter,
}

/// The mails that were sent, by order number.
type Mails = Arc<Mutex<Vec<u64>>>;

fn shop(mails: Mails, bug: Bug) -> App {
    let in_router = Arc::new(AtomicU64::new(0));
    let order = move |mut orders: Entity<u64>| async move {
        *orders += 1;
        if bug == Bug::MailsTwice || !mails.lock().unwrap().contains(&*orders) {
            mails.lock().unwrap().push(*orders);
        }
        Environment::current()
            .sleep(Duration::from_millis(100))
            .await;
        match bug {
            Bug::CountsInRouter => (in_router.fetch_add(1, Ordering::Relaxed) + 1).to_string(),
            _ => orders.to_string(),
        }
    };
    App::new(
        key::path_segment(1),
        Router::new().route("/orders/{user}", post(order)),
    )
    .kind(Kind::<u64>::new("orders"))
}

async fn order_until_healed(cluster: &TestCluster, mails: &Mails) {
    let (history, mut orders) = (History::default(), 0);
    while !cluster.is_healed() {
        let call = cluster
            .http()
            .send(Request::post("/orders/ann").body("").unwrap());
        let call = history.record("ann", call, |response| {
            Increment(response.map(|response| response.body().parse().unwrap()))
        });
        call.await.unwrap();
        orders += 1;
    }
    history.check(&Counter).unwrap();
    let mails = mails.lock().unwrap().clone();
    assert_eq!(BTreeSet::from_iter(&mails).len(), orders);
    assert_eq!(mails.len(), orders, "a mail was sent twice");
}

fn run(check: Check, bug: Bug) -> Result<(), Box<Report>> {
    let check = check.fault_duration(Duration::from_secs(3));
    check.run(
        Mails::default,
        move |mails| shop(mails.clone(), bug),
        order_until_healed,
    )
}

#[test]
fn a_correct_shop_holds() {
    run(Check::new(0..6), Bug::None).unwrap();
}

#[test]
fn a_bug_is_found_shrunk_and_replayed() {
    for (bug, reason) in [
        (Bug::MailsTwice, "sent twice"),
        (Bug::CountsInRouter, "not linearizable"),
    ] {
        let report = run(Check::new(0..20), bug).unwrap_err();
        println!("{report}");
        assert!(report.failure.reason.contains(reason), "{report}");
        assert!((1..=3).contains(&report.faults.list.len()), "{report}");
        let (seed, faults) = (report.failure.seed, report.faults.to_string());
        let replay = Check::new(seed..seed + 1).faults(faults.parse().unwrap());
        assert_eq!(
            run(replay, bug).unwrap_err().to_string(),
            report.to_string()
        );
    }
}

#[test]
fn a_request_is_retried_until_the_nodes_are_back() {
    let faults = "kill n1,n2,n3 at 50ms for 1000ms".parse().unwrap();
    run(Check::new(0..1).faults(faults), Bug::None).unwrap();
}

#[test]
fn a_fault_of_an_unknown_node_is_rejected() {
    let faults = "kill n4 at 50ms for 1000ms".parse().unwrap();
    let report = run(Check::new(0..1).faults(faults), Bug::None).unwrap_err();
    assert!(report.failure.reason.contains("no node n4"), "{report}");
}

#[test]
fn a_run_that_does_not_repeat_fails() {
    static VISITS: AtomicU64 = AtomicU64::new(0);
    let visit = async || VISITS.fetch_add(1, Ordering::Relaxed).to_string();
    let app = move |_: &()| App::new(key::path_segment(1), Router::new().route("/", post(visit)));
    let report = Check::new(0..1).run(
        || (),
        app,
        async |cluster, _| drop(cluster.http().post("/", "").await),
    );
    assert!(report.unwrap_err().failure.reason.contains("HashMap"));
}
