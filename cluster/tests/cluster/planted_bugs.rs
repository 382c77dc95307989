//! A shop with four bugs that can be switched on. `sim::check` must find each, and shrink it to a few faults.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::Path;
use axum::{Router, routing::post};
use funk_cluster::node::runtime::Environment;
use funk_cluster::sim::{Check, Report, TestCluster};
use funk_cluster::{App, BoxError, Entity, Job, Kind, Message, key};
use futures_util::future::join_all;

/// Of the bank and of the mail server.
const LATENCY: Duration = Duration::from_millis(200);
/// At first each node owns one of these keys, so a fault of any node hits an order.
const CUSTOMERS: [&str; 3] = ["ann", "hal", "dan"];

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    JobChargesTwice,
    HandlerMailsTwice,
    AskWithoutCompensation,
    CounterInRouter,
}

/// A service outside the cluster. It remembers what it has done for which order.
#[derive(Clone, Default)]
struct Provider(Arc<Mutex<Vec<String>>>);

impl Provider {
    /// With an idempotency key, it ignores a repeat.
    async fn call(&self, order: String, has_idempotency_key: bool) {
        if !(has_idempotency_key && self.orders().contains(&order)) {
            self.0.lock().unwrap().push(order);
        }
        Environment::current().sleep(LATENCY).await;
    }

    fn orders(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

#[derive(Clone, Default)]
struct Outside {
    bank: Provider,
    mail: Provider,
}

/// Adds to the number of items sold, and returns it.
#[derive(serde::Serialize, serde::Deserialize)]
struct Sell(usize);

impl Message for Sell {
    type Reply = usize;
}

/// An order gets its customer's next number. It is confirmed by mail, charged, and counted as a sale.
fn shop(Outside { bank, mail }: Outside, bug: Option<Bug>) -> App {
    let in_router = Arc::new(Mutex::new(BTreeMap::<String, usize>::new()));
    let order = move |Path(customer): Path<String>, mut orders: Entity<usize>| async move {
        *orders += 1;
        let order = format!("{customer}/{}", *orders);
        orders.start_job(&order);
        match bug {
            // The sale stays if this handler is cut off.
            Some(Bug::AskWithoutCompensation) => drop(orders.ask("figs", Sell(1)).await),
            _ => orders.send("figs", Sell(1)),
        }
        mail.call(order, bug != Some(Bug::HandlerMailsTwice)).await;
        if bug == Some(Bug::CounterInRouter) {
            let mut counts = in_router.lock().unwrap();
            let count = counts.entry(customer).or_default();
            *count += 1;
            return count.to_string();
        }
        orders.to_string()
    };
    let charge = move |job: Job<usize>| {
        let bank = bank.clone();
        async move {
            let order = job.name().to_owned();
            bank.call(order, bug != Some(Bug::JobChargesTwice)).await;
            Ok::<_, BoxError>(())
        }
    };
    let sell = async |mut sold: Entity<Sold>, Sell(items)| {
        sold.0 += items;
        sold.0
    };
    let routes = Router::new().route("/orders/{customer}", post(order));
    App::new(key::path_segment(1), routes)
        .kind(Kind::new("orders").on_job(charge))
        .kind(Kind::new("sold").on(sell))
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Sold(usize);

/// Orders until the faults have ended, and then once more. Returns the number of orders.
async fn order_until_healed(cluster: &TestCluster, customer: &str) -> usize {
    let (path, mut orders) = (format!("/orders/{customer}"), 0);
    loop {
        let is_last = cluster.is_healed();
        orders += 1;
        let number = cluster.http().post(&path, "").await.into_body();
        assert_eq!(number, orders.to_string(), "orders are numbered in turn");
        if is_last {
            return orders;
        }
    }
}

async fn each_order_takes_effect_once(cluster: &TestCluster, Outside { bank, mail }: &Outside) {
    let customers = CUSTOMERS.map(|customer| order_until_healed(cluster, customer));
    let orders: usize = join_all(customers).await.into_iter().sum();
    let sold = async || cluster.client().ask("figs", Sell(0)).await.unwrap();
    // If a job or a message is lost, the run times out.
    while bank.orders().len() < orders || sold().await < orders {
        cluster.sleep(LATENCY).await;
    }
    assert_eq!(mail.orders().len(), orders, "one mail for each order");
    assert_eq!(bank.orders().len(), orders, "one charge for each order");
    assert_eq!(sold().await, orders, "one sale for each order");
}

fn run(check: Check, bug: Option<Bug>) -> Result<(), Box<Report>> {
    let app = move |outside: &Outside| shop(outside.clone(), bug);
    check.run(Outside::default, app, each_order_takes_effect_once)
}

/// Two seconds of faults in place of five, to save time.
fn brief(seeds: Range<u64>) -> Check {
    Check::new(seeds).fault_duration(Duration::from_secs(2))
}

fn assert_found(check: Check, bug: Bug) -> Box<Report> {
    let report = run(check, Some(bug)).unwrap_err();
    println!("{report}");
    let reason = match bug {
        Bug::JobChargesTwice => "one charge",
        Bug::HandlerMailsTwice => "one mail",
        Bug::AskWithoutCompensation => "one sale",
        Bug::CounterInRouter => "numbered in turn",
    };
    assert!(report.failure.reason.contains(reason));
    assert!(!report.failure.reason.contains("two runs"));
    assert!((1..=3).contains(&report.faults.list.len()));
    report
}

#[test]
fn the_correct_shop_holds() {
    run(brief(0..3), None).unwrap();
}

#[test]
fn a_job_that_charges_twice_is_found() {
    assert_found(brief(0..20), Bug::JobChargesTwice);
}

#[test]
fn a_handler_that_mails_twice_is_found() {
    assert_found(brief(0..20), Bug::HandlerMailsTwice);
}

#[test]
fn an_ask_without_compensation_is_found() {
    assert_found(brief(0..20), Bug::AskWithoutCompensation);
}

#[test]
fn a_counter_in_the_router_is_found_and_replayed() {
    let report = assert_found(brief(0..20), Bug::CounterInRouter);
    let (seed, faults) = (report.failure.seed, report.faults.to_string());
    let replay = brief(seed..seed + 1).faults(faults.parse().unwrap());
    let replayed = run(replay, Some(Bug::CounterInRouter)).unwrap_err();
    assert_eq!(replayed.to_string(), report.to_string());
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_each_bug_is_found_with_the_default_options() {
    use Bug::*;
    for bug in [
        JobChargesTwice,
        HandlerMailsTwice,
        AskWithoutCompensation,
        CounterInRouter,
    ] {
        assert_found(Check::new(0..20), bug);
    }
}

#[test]
#[ignore = "long: .ci/full app"]
fn long_the_correct_shop_holds_for_200_seeds() {
    run(Check::new(0..200), None).unwrap();
}
