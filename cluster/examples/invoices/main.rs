//! Gives each customer's invoices rising numbers, within accounting periods that the leader begins.
use std::collections::BTreeMap;
use std::time::Duration;

use funk_cluster::node::runtime::Environment;
use funk_cluster::node::typed::{Handle, Keeper, Replicated, StateMachine, Typed};
use funk_cluster::node::{AcquireError, Builder, FencedDir, FencedFiles, OwnedShard};
use funk_cluster::node::{ServiceRequest, Storage};
use funk_cluster::{BoxError, Cluster, Message, config::Config};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

// For the tests of funk itself, which need this file's private items.
#[cfg(test)]
#[path = "../../tests/cluster/invoices/planted_bugs.rs"]
mod planted_bugs;
#[cfg(test)]
mod simulation;

#[derive(Serialize, Deserialize)]
struct Next;

impl Message for Next {
    /// The period and the number.
    type Reply = Result<(u64, u64), String>;
}

struct Invoices<F> {
    /// Has a file with each customer's last number.
    files: F,
    period: Replicated<Period>,
}

impl<F: FencedFiles> Keeper for Invoices<F> {
    /// Caches the last numbers of a shard's customers.
    type State = Mutex<BTreeMap<String, u64>>;

    async fn open(&self, _: OwnedShard) -> Result<Self::State, AcquireError> {
        Ok(Mutex::default())
    }
}

impl<F: FencedFiles> Handle<Next> for Invoices<F> {
    async fn handle(
        &self,
        cache: &Self::State,
        _: Next,
        request: &ServiceRequest,
    ) -> Result<(u64, u64), String> {
        let (customer, token) = (String::from_utf8_lossy(&request.key), request.guard.epoch());
        let mut cache = cache.lock().await;
        let number = match cache.get(&*customer) {
            Some(last) => last + 1,
            None => match self.files.read(&customer, token).await? {
                Some(file) => parse(&file)? + 1,
                None => 1,
            },
        };
        // Before the write, because a write that fails or is cancelled may still take effect.
        cache.insert(customer.to_string(), number);
        let file = number.to_string();
        self.files.write(&customer, token, file).await?;
        Ok((self.period.read(|period| period.0), number))
    }
}

fn parse(file: &[u8]) -> Result<u64, String> {
    let text = String::from_utf8_lossy(file);
    text.parse().map_err(|_| format!("{text:?} is no number"))
}

const PERIOD: Duration = Duration::from_millis(200);

#[derive(Default, Serialize, Deserialize)]
struct Period(u64);

#[derive(Serialize, Deserialize)]
enum Change {
    NextPeriod,
}

impl StateMachine for Period {
    type Entry = Change;
    type Reply = ();

    fn apply(&mut self, Change::NextPeriod: Change) {
        self.0 += 1;
    }
}

async fn begin_periods(cluster: &Cluster, period: &Replicated<Period>) {
    loop {
        Environment::current().sleep(PERIOD).await;
        _ = period.propose(cluster, Change::NextPeriod).await;
    }
}

async fn lead(cluster: Cluster, period: Replicated<Period>) {
    while let Some(leadership) = cluster.wait_for_leadership().await {
        leadership.run(begin_periods(&cluster, &period)).await;
    }
}

/// Describes a node, for `main` and for the simulation.
fn node(builder: Builder, files: impl FencedFiles) -> Builder {
    let period = Replicated::default();
    let invoices = Typed::new(Invoices {
        files,
        period: period.clone(),
    });
    builder
        .storage(Storage::dir("data/log"))
        .service(invoices.handles::<Next>().transfers_locked_state())
        .state(period.clone())
        .on_start(|cluster| drop(Environment::current().spawn(lead(cluster.clone(), period))))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let shared_folder = std::env::args().nth(1);
    let files = FencedDir::open(shared_folder.as_deref().unwrap_or("data/invoices"))?;
    let config = Config {
        // A node without a name takes the one that this directory has recorded.
        data_dir: Some("data/log".into()),
        ..Config::default()
    };
    let prepared = config.load()?.prepare()?;
    let timeout = prepared.shutdown_timeout();
    let cluster = prepared.start(|builder| node(builder, files)).await?;
    println!("ann gets {:?}", cluster.ask("ann", Next).await??);
    cluster.shutdown_signal()?.await;
    cluster.shutdown(timeout).await;
    Ok(())
}
