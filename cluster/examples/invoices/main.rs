//! Gives each customer's invoices rising numbers, within accounting periods that the leader begins.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use funk_cluster::node::runtime::Environment;
use funk_cluster::node::typed::{Handle, Keeper, Typed};
use funk_cluster::node::{AcquireError, Applied, Builder, Epoch, FencedDir, OwnedShard};
use funk_cluster::node::{ReplicatedState, RestoreError, ServiceRequest, Storage};
use funk_cluster::{BoxError, Bytes, Cluster, Message, config::Config};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

// For the tests of funk itself, which need this file's private items.
#[cfg(test)]
#[path = "../../tests/cluster/invoices/planted_bugs.rs"]
mod planted_bugs;
#[cfg(test)]
mod simulation;

/// Has each customer's last number. It rejects a token that is lower than one which it has seen.
trait Database: Send + Sync + 'static {
    fn load(&self, key: &str, token: Epoch) -> impl Future<Output = Result<u64, String>> + Send;
    fn save(
        &self,
        key: &str,
        token: Epoch,
        n: u64,
    ) -> impl Future<Output = Result<(), String>> + Send;
}

#[derive(Serialize, Deserialize)]
struct Next;

impl Message for Next {
    /// The period and the number.
    type Reply = Result<(u64, u64), String>;
}

struct Invoices<D> {
    database: D,
    period: Period,
}

impl<D: Database> Keeper for Invoices<D> {
    /// Caches the last numbers of a shard's customers.
    type State = Mutex<BTreeMap<String, u64>>;

    async fn open(&self, _: OwnedShard) -> Result<Self::State, AcquireError> {
        Ok(Mutex::default())
    }
}

impl<D: Database> Handle<Next> for Invoices<D> {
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
            None => self.database.load(&customer, token).await? + 1,
        };
        // Before the write, because a write that fails or is cancelled may still take effect.
        cache.insert(customer.to_string(), number);
        self.database.save(&customer, token, number).await?;
        Ok((self.period.0.load(Relaxed), number))
    }
}

const PERIOD: Duration = Duration::from_millis(200);

/// Each entry of the log begins the next period.
#[derive(Clone, Default)]
struct Period(Arc<AtomicU64>);

impl ReplicatedState for Period {
    fn apply(&mut self, _: Applied<'_>) -> Bytes {
        self.0.fetch_add(1, Relaxed);
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        self.0.load(Relaxed).to_string().into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let period = String::from_utf8_lossy(&snapshot).parse();
        self.0.store(
            period.map_err(|error| RestoreError(format!("{error}")))?,
            Relaxed,
        );
        Ok(())
    }
}

async fn begin_periods(cluster: &Cluster) {
    loop {
        Environment::current().sleep(PERIOD).await;
        _ = cluster.propose("next period").await;
    }
}

async fn lead(cluster: Cluster) {
    while let Some(leadership) = cluster.wait_for_leadership().await {
        leadership.run(begin_periods(&cluster)).await;
    }
}

/// Describes a node, for `main` and for the simulation.
fn node(builder: Builder, database: impl Database) -> Builder {
    let period = Period::default();
    let invoices = Typed::new(Invoices {
        database,
        period: period.clone(),
    });
    builder
        .storage(Storage::dir("data/log"))
        .service(invoices.handles::<Next>().transfers_locked_state())
        .state(period)
        .on_start(|cluster| drop(Environment::current().spawn(lead(cluster.clone()))))
}

impl Database for FencedDir {
    async fn load(&self, key: &str, token: Epoch) -> Result<u64, String> {
        let file = self.read(key, token).await?;
        let text = String::from_utf8_lossy(file.as_deref().unwrap_or(b"0"));
        text.parse().map_err(|error| format!("{key}: {error}"))
    }

    async fn save(&self, key: &str, token: Epoch, n: u64) -> Result<(), String> {
        Ok(self.write(key, token, n.to_string()).await?)
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let shared_folder = std::env::args().nth(1);
    let database = FencedDir::open(shared_folder.as_deref().unwrap_or("data/invoices"))?;
    let config = Config {
        // A node without a name takes the one that this directory has recorded.
        data_dir: Some("data/log".into()),
        ..Config::default()
    };
    let prepared = config.load()?.prepare()?;
    let timeout = prepared.shutdown_timeout();
    let cluster = prepared.start(|builder| node(builder, database)).await?;
    println!("ann gets {:?}", cluster.ask("ann", Next).await??);
    cluster.shutdown_signal()?.await;
    cluster.shutdown(timeout).await;
    Ok(())
}
