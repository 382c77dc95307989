//! An external database for simulations.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::internal::lock;
use funk::runtime::Environment;

use super::control::{Control, Inspection, Position, Row, SHARD, Snapshot, Swap};
use super::feed::{Bounds, FeedStore, Stored};
use super::table::{Table, View, batch_rows, swap_rows};
use super::{Batch, DueScan, Fence, Pending, Scan, Scanned, Store, StoreError, other_cluster};

/// How long a request to a store that cannot be reached takes to fail.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// How a [`SimulatedStore`] misbehaves. Probabilities are per request, from 0 to 1. The default is a fast and reliable store.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
#[non_exhaustive]
pub struct StoreFaults {
    /// The longest time that a request takes to arrive, and its response to return.
    pub latency: Duration,
    /// The request is rejected. At 1 the store is down.
    pub rejected: f64,
    /// The request is applied, and its acknowledgement is lost.
    pub unacknowledged: f64,
    /// The request is reported as failed, and applied after up to 30 later requests.
    pub late: f64,
}

impl StoreFaults {
    /// A slow store in which three requests in a hundred go wrong.
    pub fn unreliable() -> Self {
        Self {
            latency: Duration::from_millis(8),
            rejected: 0.01,
            unacknowledged: 0.01,
            late: 0.01,
        }
    }

    /// A store that rejects every request.
    pub fn down() -> Self {
        Self {
            rejected: 1.0,
            ..Self::default()
        }
    }
}

/// A store in memory that can be slow, fail, lose acknowledgements and apply writes late. Clones are the same store: give one to each
/// node of a simulation. Its delays and faults follow from the seed.
#[derive(Clone, Default)]
pub struct SimulatedStore {
    shared: Arc<Mutex<Shared>>,
    is_unreachable: Arc<AtomicBool>,
}

type LateWrite = Box<dyn FnOnce(&mut Content) + Send>;

#[derive(Clone, Default)]
struct Content {
    table: Table,
    /// The name of the cluster that has opened it, and its number of shards.
    cluster: Option<(String, u32)>,
}

impl Content {
    fn open(&mut self, cluster: String, shards: u32) -> Result<(), StoreError> {
        match self
            .cluster
            .get_or_insert_with(|| (cluster.clone(), shards))
        {
            (name, count) if *name == cluster && *count == shards => Ok(()),
            (name, count) => Err(other_cluster(name, *count)),
        }
    }
}

impl Snapshot for View {
    fn page(&self, after: Position, bytes: usize) -> Pending<'_, Vec<Row>> {
        Box::pin(std::future::ready(Ok(self.page(&after, bytes).in_memory())))
    }
}

#[derive(Default)]
struct Shared {
    content: Content,
    /// How many backups lie between the first store and this one.
    generation: u64,
    faults: StoreFaults,
    requests: u64,
    loads: u64,
    /// A simulation has no common clock, so the store follows the caller that is furthest ahead.
    now_ms: u64,
    /// With the number of the request before which each arrives.
    late: Vec<(u64, LateWrite)>,
}

impl fmt::Debug for SimulatedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimulatedStore({:?})", lock(&self.shared).faults)
    }
}

impl SimulatedStore {
    /// Creates an empty store.
    pub fn new(faults: StoreFaults) -> Self {
        let store = Self::default();
        store.set_faults(faults);
        store
    }

    /// Changes how the store misbehaves from now on.
    pub fn set_faults(&self, faults: StoreFaults) {
        lock(&self.shared).faults = faults;
    }

    /// Returns the same store over a connection of its own, which [`set_reachable`](Self::set_reachable) can cut for one node.
    pub fn connect(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            is_unreachable: Arc::default(),
        }
    }

    /// Cuts or restores this [connection](Self::connect), which clones share. While it is cut, requests and responses are lost, and
    /// each request fails after a second.
    pub fn set_reachable(&self, is_reachable: bool) {
        self.is_unreachable.store(!is_reachable, Relaxed);
    }

    /// Returns a separate store with a copy of the present content.
    pub fn backup(&self) -> Self {
        let backup = Self::default();
        lock(&backup.shared).generation = lock(&self.shared).generation + 1;
        backup.restore(self);
        backup
    }

    /// Replaces the content, fences included, without telling any node. An earlier [`backup`](Self::backup) simulates a failover to a
    /// replica that lags, and a new store a database that was replaced.
    pub fn restore(&self, backup: &Self) {
        let content = lock(&backup.shared).content.clone();
        let mut shared = lock(&self.shared);
        shared.content = content;
        shared.late.clear();
    }

    /// How many keys have been loaded.
    pub fn loads(&self) -> u64 {
        lock(&self.shared).loads
    }

    /// The memory that the stored keys and values take, in bytes, without the feed.
    pub fn bytes(&self) -> usize {
        lock(&self.shared).content.table.limited_totals().bytes as usize
    }

    async fn check_reachable(&self) -> Result<(), StoreError> {
        if !self.is_unreachable.load(Relaxed) {
            return Ok(());
        }
        Environment::current().sleep(UNREACHABLE_TIMEOUT).await;
        Err(StoreError::Unknown(
            "the simulated store cannot be reached".to_owned(),
        ))
    }

    fn request<T: Send>(
        &self,
        apply: impl FnOnce(&mut Content) -> T + Send + 'static,
    ) -> Pending<'_, T> {
        Box::pin(async move {
            let (environment, faults) = (Environment::current(), lock(&self.shared).faults);
            let fraction = || (environment.next_seed() >> 11) as f64 / (1_u64 << 53) as f64;
            environment.sleep(faults.latency.mul_f64(fraction())).await;
            self.check_reachable().await?;
            let result = {
                let Shared {
                    content,
                    requests,
                    late,
                    ..
                } = &mut *lock(&self.shared);
                *requests += 1;
                late.extract_if(.., |(at, _)| at <= requests)
                    .for_each(|(_, write)| write(content));
                if fraction() < faults.rejected {
                    Err(StoreError::NotApplied(
                        "the simulated store is down".to_owned(),
                    ))
                } else if fraction() < faults.late {
                    let at = *requests + 1 + environment.next_seed() % 30;
                    late.push((at, Box::new(|content| drop(apply(content)))));
                    Err(StoreError::Unknown(
                        "the simulated store timed out".to_owned(),
                    ))
                } else {
                    Ok(apply(content))
                }
            };
            environment.sleep(faults.latency.mul_f64(fraction())).await;
            self.check_reachable().await?;
            if result.is_ok() && fraction() < faults.unacknowledged {
                return Err(StoreError::Unknown(
                    "the simulated store closed the connection".to_owned(),
                ));
            }
            result
        })
    }
}

impl Store for SimulatedStore {
    fn open<'a>(&'a self, cluster: &'a str, shards: u32) -> Pending<'a, ()> {
        let cluster = cluster.to_owned();
        Box::pin(async move {
            self.request(move |content| content.open(cluster, shards))
                .await?
        })
    }

    fn control(&self) -> Option<&dyn Control> {
        Some(self)
    }

    fn claim<'a>(&'a self, claims: &'a [(ShardId, Fence)]) -> Pending<'a, Vec<bool>> {
        let claims = claims.to_vec();
        self.request(move |content| content.table.claim(&claims))
    }

    fn commit<'a>(&'a self, batches: &'a [Batch]) -> Pending<'a, Vec<bool>> {
        let batches = batches.to_vec();
        self.request(move |Content { table, .. }| {
            table.commit(&batches, table.known(batch_rows(&batches)).in_memory())
        })
    }

    fn load<'a>(&'a self, keys: &'a [(ShardId, Bytes)]) -> Pending<'a, Vec<Option<Bytes>>> {
        lock(&self.shared).loads += keys.iter().filter(|(shard, _)| *shard != SHARD).count() as u64;
        let keys = keys.to_vec();
        self.request(move |content| content.table.load(&keys).in_memory())
    }

    fn has_rows(&self) -> bool {
        true
    }

    fn has_indexes(&self) -> bool {
        true
    }

    fn scan<'a>(&'a self, scans: &'a [Scan]) -> Pending<'a, Vec<Scanned>> {
        let scans = scans.to_vec();
        self.request(move |content| content.table.scan(&scans).in_memory())
    }

    fn due<'a>(
        &'a self,
        shards: &'a [ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        let shards = shards.to_vec();
        self.request(move |content| content.table.due(&shards, until_ms, limit).in_memory())
    }

    fn due_among<'a>(&'a self, scan: &'a DueScan) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        let scan = scan.clone();
        self.request(move |content| content.table.due_among(&scan).in_memory())
    }

    fn list<'a>(
        &'a self,
        shard: ShardId,
        after: &'a [u8],
        limit: usize,
    ) -> Pending<'a, Vec<Bytes>> {
        let after = after.to_vec();
        self.request(move |content| content.table.list(shard, &after, limit).in_memory())
    }
}

impl FeedStore for SimulatedStore {
    fn peek(&self) -> Pending<'_, Bounds> {
        self.request(|content| content.table.feed_bounds())
    }

    fn publish(&self) -> Pending<'_, Bounds> {
        self.peek()
    }

    fn records(&self, offsets: std::ops::Range<u64>) -> Pending<'_, Vec<Stored>> {
        self.request(|content| content.table.records(offsets).in_memory())
    }

    fn trim(&self, until: u64) -> Pending<'_, bool> {
        self.request(move |Content { table, .. }| {
            table.trim(&table.plan_trim(until).in_memory(), Default::default())
        })
    }

    fn rows(&self, after: Position, bytes: usize) -> Pending<'_, Vec<Row>> {
        self.request(move |content| content.table.view().page(&after, bytes).in_memory())
    }
}

impl Control for SimulatedStore {
    fn fingerprint(&self) -> Pending<'_, Option<u64>> {
        let generation = lock(&self.shared).generation;
        Box::pin(std::future::ready(Ok(Some(generation))))
    }

    fn prepare<'a>(&'a self, cluster: &'a str, shards: u32, _: bool) -> Pending<'a, ()> {
        self.open(cluster, shards)
    }

    fn inspect<'a>(&'a self, shards: &'a [ShardId]) -> Pending<'a, Inspection> {
        let mut shared = lock(&self.shared);
        shared.now_ms = shared
            .now_ms
            .max(Environment::current().wall_nanos() / 1_000_000);
        let (shards, now_ms) = (shards.to_vec(), shared.now_ms);
        self.request(move |content| content.table.inspect(&shards, now_ms).in_memory())
    }

    fn swap(&self, swap: Swap) -> Pending<'_, bool> {
        self.request(move |Content { table, .. }| {
            let known = table.known(swap_rows(&swap)).in_memory();
            table.swap(swap, known)
        })
    }

    fn positions(&self, after: Position, limit: usize) -> Pending<'_, Vec<Position>> {
        self.request(move |content| content.table.positions(&after, limit).in_memory())
    }

    fn snapshot(&self) -> Pending<'_, Box<dyn Snapshot>> {
        self.request(|content| Box::new(content.table.view()) as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the store accepts an owner of this epoch.
    async fn claim(store: &SimulatedStore, epoch: u64) -> Result<bool, StoreError> {
        let claims = [(ShardId(0), Fence::new(funk::Epoch(epoch), 0))];
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        Ok(environment.scope(store.claim(&claims)).await?[0])
    }

    #[tokio::test(start_paused = true)]
    async fn one_connection_can_be_cut_alone() {
        let store = SimulatedStore::default();
        let cut = store.connect();
        cut.set_reachable(false);
        assert!(claim(&cut, 9).await.is_err());
        assert_eq!(claim(&store, 2).await, Ok(true));
        cut.set_reachable(true);
        assert_eq!(claim(&cut, 1).await, Ok(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_can_be_rolled_back_and_replaced() {
        let store = SimulatedStore::default();
        assert_eq!(claim(&store, 2).await, Ok(true));
        let backup = store.backup();
        assert_eq!(claim(&store, 9).await, Ok(true));
        store.connect().restore(&backup);
        assert_eq!(claim(&store, 1).await, Ok(false));
        assert_eq!(claim(&store, 3).await, Ok(true));
        store.restore(&SimulatedStore::default());
        assert_eq!(claim(&store, 1).await, Ok(true));
    }

    #[tokio::test(start_paused = true)]
    async fn the_simulated_store_conforms() {
        let latency = Duration::from_millis(5);
        let store = SimulatedStore::new(StoreFaults {
            latency,
            ..StoreFaults::default()
        });
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        environment
            .scope(crate::store::conformance::check(&store))
            .await;
    }
}
