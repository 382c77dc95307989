//! Three nodes in memory under a stepped clock, and a store whose commits a test can interfere with.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::transport::memory::MemoryNetwork;
use funk::{Builder, Client, Cluster, ShardId, StartError, Storage};
use funk_sim::SimDisk;
use funk_state::store::{Batch, Fence, Pending, Scan, Scanned, SimulatedStore, Store};
use funk_state::{Entities, EntitiesBuilder, EntityClient, Error};
use tokio::task::JoinHandle;

use crate::counter::{self, Counter, Run, Step, sleep};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn simulate(test: impl Future<Output = ()>) {
    run(pin!(test));
}

// Not generic, or the runtime would be compiled once for each test.
fn run(test: Pin<&mut dyn Future<Output = ()>>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let test = Environment::simulated(0, 1.0, Duration::ZERO).scope(test);
        tokio::time::timeout(20 * TIMEOUT, test)
            .await
            .expect("the test hangs");
    });
}

/// Waits for something that has no event.
pub(crate) async fn until(mut condition: impl AsyncFnMut() -> bool) {
    while !condition().await {
        sleep(20).await;
    }
}

/// What happens to one commit. The store never responds to it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mishap {
    /// It is applied.
    Unacknowledged,
    /// It is kept for [`Tap::deliver`].
    Delayed,
    /// A later claim erases the fence that would tell whether it was applied, so its shard is reset.
    Overtaken { is_applied: bool },
}

#[derive(Clone, Default)]
pub(crate) struct Tap {
    pub(crate) store: SimulatedStore,
    /// How many keys all scans for timers have returned.
    pub(crate) scanned: Arc<AtomicUsize>,
    /// The size of all values that were sent to the store.
    pub(crate) written: Arc<AtomicUsize>,
    pub(crate) ranges_read: Arc<AtomicUsize>,
    pub(crate) rows_read: Arc<AtomicUsize>,
    pub(crate) commits: Arc<AtomicUsize>,
    /// Scans of ranges find nothing, so messages are not taken in.
    pub(crate) hides_rows: Arc<AtomicBool>,
    /// Loads wait while it is set.
    pub(crate) holds_loads: Arc<AtomicBool>,
    pub(crate) lacks_rows: bool,
    pub(crate) has_indexes: bool,
    pub(crate) delivered: Arc<AtomicUsize>,
    planned: Arc<Mutex<VecDeque<Mishap>>>,
    delayed: Arc<Mutex<Vec<Batch>>>,
}

impl Tap {
    pub(crate) fn plan(&self, mishap: Mishap) {
        self.planned.lock().unwrap().push_back(mishap);
    }

    pub(crate) async fn has_struck(&self) {
        until(async || self.planned.lock().unwrap().is_empty()).await;
    }

    /// Lets the delayed commit arrive. Returns whether the store applied it.
    pub(crate) async fn deliver(&self) -> bool {
        let batches = std::mem::take(&mut *self.delayed.lock().unwrap());
        self.store.commit(&batches).await.unwrap()[0]
    }
}

impl Store for Tap {
    fn open<'a>(&'a self, cluster: &'a str, shards: u32) -> Pending<'a, ()> {
        self.store.open(cluster, shards)
    }

    fn claim<'a>(&'a self, claims: &'a [(ShardId, Fence)]) -> Pending<'a, Vec<bool>> {
        self.store.claim(claims)
    }

    fn commit<'a>(&'a self, batches: &'a [Batch]) -> Pending<'a, Vec<bool>> {
        let values = batches
            .iter()
            .flat_map(|batch| &batch.changes)
            .flat_map(|change| &change.value);
        self.written
            .fetch_add(values.map(Bytes::len).sum(), Relaxed);
        self.commits.fetch_add(1, Relaxed);
        let deliveries = batches.iter().map(|batch| batch.deliveries.len());
        self.delivered.fetch_add(deliveries.sum(), Relaxed);
        let mishap = self.planned.lock().unwrap().pop_front();
        Box::pin(async move {
            match mishap {
                None => return self.store.commit(batches).await,
                Some(Mishap::Unacknowledged) => drop(self.store.commit(batches).await),
                Some(Mishap::Delayed) => self.delayed.lock().unwrap().extend_from_slice(batches),
                Some(Mishap::Overtaken { is_applied }) => {
                    if is_applied {
                        self.store.commit(batches).await?;
                    }
                    let claim = |batch: &Batch| (batch.shard, batch.fence.next().next());
                    let claims = Vec::from_iter(batches.iter().map(claim));
                    self.store.claim(&claims).await?;
                }
            }
            pending().await
        })
    }

    fn load<'a>(&'a self, keys: &'a [(ShardId, Bytes)]) -> Pending<'a, Vec<Option<Bytes>>> {
        Box::pin(async move {
            while self.holds_loads.load(Relaxed) {
                sleep(20).await;
            }
            self.store.load(keys).await
        })
    }

    fn has_rows(&self) -> bool {
        !self.lacks_rows
    }

    fn has_indexes(&self) -> bool {
        self.has_indexes
    }

    fn scan<'a>(&'a self, scans: &'a [Scan]) -> Pending<'a, Vec<Scanned>> {
        assert!(self.has_rows());
        self.ranges_read.fetch_add(scans.len(), Relaxed);
        Box::pin(async move {
            let mut results = self.store.scan(scans).await?;
            for result in &mut results {
                result.rows.retain(|_| !self.hides_rows.load(Relaxed));
                self.rows_read.fetch_add(result.rows.len(), Relaxed);
            }
            Ok(results)
        })
    }

    fn due<'a>(
        &'a self,
        shards: &'a [ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        Box::pin(async move {
            let due = self.store.due(shards, until_ms, limit).await?;
            self.scanned.fetch_add(due.len(), Relaxed);
            Ok(due)
        })
    }

    fn list<'a>(
        &'a self,
        shard: ShardId,
        after: &'a [u8],
        limit: usize,
    ) -> Pending<'a, Vec<Bytes>> {
        self.store.list(shard, after, limit)
    }
}

pub(crate) struct Node {
    pub(crate) cluster: Cluster,
    pub(crate) entities: Entities,
}

pub(crate) struct World {
    /// What the next start of a node uses. `None`: a program without entities.
    pub(crate) entities: Box<dyn Fn(u16) -> Option<EntitiesBuilder>>,
    pub(crate) describe: Box<dyn Fn(u16, Builder) -> Builder>,
    pub(crate) nodes: BTreeMap<u16, Node>,
    pub(crate) client: EntityClient,
    pub(crate) network: MemoryNetwork,
    pub(crate) disks: BTreeMap<u16, SimDisk>,
    starts: u64,
    origin: tokio::time::Instant,
}

pub(crate) fn addr(n: u16) -> SocketAddr {
    ([127, 0, 0, 1], 7_000 + n).into()
}

pub(crate) fn counters() -> EntitiesBuilder {
    Entities::builder().kind(counter::kind())
}

impl World {
    pub(crate) const SHARDS: u32 = 6;

    pub(crate) fn new(entities: impl Fn(u16) -> Option<EntitiesBuilder> + 'static) -> Self {
        let network = MemoryNetwork::new();
        let client = Client::start(
            "test",
            "client",
            network.transport_at(addr(100)).unwrap(),
            (1..=3).map(addr),
        );
        Self {
            entities: Box::new(entities),
            describe: Box::new(|_, builder| builder),
            nodes: BTreeMap::new(),
            client: client.unwrap().into(),
            network,
            disks: BTreeMap::new(),
            starts: 0,
            origin: tokio::time::Instant::now(),
        }
    }

    /// Another cluster with the same time of day, on a network of its own.
    pub(crate) fn beside(&self) -> Self {
        Self {
            origin: self.origin,
            starts: self.starts + 100,
            ..Self::new(|_| None)
        }
    }

    pub(crate) async fn with(entities: impl Fn() -> EntitiesBuilder + 'static) -> Self {
        let mut world = Self::new(move |_| Some(entities()));
        world.start_all().await;
        world
    }

    pub(crate) async fn tapped() -> (Self, Tap) {
        let tap = Tap::default();
        let store = tap.clone();
        (
            Self::with(move || counters().store(store.clone())).await,
            tap,
        )
    }

    pub(crate) async fn start(&mut self, n: u16) {
        self.try_start(n).await.unwrap();
    }

    pub(crate) async fn try_start(&mut self, n: u16) -> Result<(), StartError> {
        self.starts += 1;
        let environment =
            Environment::simulated(self.starts, 1.0, Duration::from_secs(1_000 * self.starts));
        environment
            .set_wall((self.origin.elapsed() + Duration::from_secs(1_000_000)).as_nanos() as u64);
        let builder = Cluster::builder("test", &format!("n{n}"))
            .transport(self.network.transport_at(addr(n)).unwrap())
            .seeds((1..=3).map(addr))
            .bootstrap_expect(if n <= 3 { 3 } else { 0 })
            .shards(Self::SHARDS)
            .storage(Storage::simulated(self.disks.entry(n).or_default().clone()));
        let mut builder = (self.describe)(n, builder);
        let entities = (self.entities)(n).map(EntitiesBuilder::build);
        if let Some(entities) = &entities {
            builder = entities.install(builder);
        }
        let cluster = environment.scope(builder.start()).await?;
        let entities = entities.unwrap_or_else(|| Entities::builder().build());
        self.nodes.insert(n, Node { cluster, entities });
        Ok(())
    }

    pub(crate) async fn start_all(&mut self) {
        for n in 1..=3 {
            self.start(n).await;
        }
        self.settle().await;
    }

    pub(crate) async fn settle(&self) {
        let owns_shards = |cluster: &Cluster| {
            cluster
                .shard_map()
                .owned_by(cluster.instance())
                .next()
                .is_some()
        };
        let is_settled =
            |node: &Node| node.cluster.status().settled().is_ok() && owns_shards(&node.cluster);
        until(async || self.nodes.values().all(is_settled)).await;
    }

    /// Looks like a crash to the others.
    pub(crate) async fn stop(&mut self, n: u16) {
        self.nodes.remove(&n).unwrap().cluster.stop().await;
    }

    pub(crate) async fn stop_all(&mut self) {
        while let Some(&n) = self.nodes.keys().next() {
            self.stop(n).await;
        }
    }

    pub(crate) fn owner(&self, key: &str) -> u16 {
        let shard = funk::key::shard_of(key.as_bytes(), Self::SHARDS);
        let owns =
            |node: &Node| node.cluster.shard_map().owner(shard) == Some(node.cluster.instance());
        *self.nodes.iter().find(|(_, node)| owns(node)).unwrap().0
    }

    pub(crate) fn spawn(
        &self,
        key: &str,
        steps: &[Step],
        deadline: Duration,
    ) -> JoinHandle<Result<<Run as funk::typed::Message>::Reply, Error>> {
        let ask = self
            .client
            .ask(key.to_owned(), Run(steps.to_vec()))
            .deadline(deadline);
        Environment::current().spawn(ask.into_future())
    }

    pub(crate) async fn try_run(
        &self,
        key: &str,
        steps: &[Step],
    ) -> Result<<Run as funk::typed::Message>::Reply, Error> {
        self.spawn(key, steps, TIMEOUT).await.unwrap()
    }

    pub(crate) async fn run(&self, key: &str, steps: &[Step]) -> Counter {
        self.try_run(key, steps).await.unwrap().unwrap()
    }

    /// Unlike a request, this fires no timer.
    pub(crate) async fn stored(&self, key: &str) -> Counter {
        let entity = self.client.get("counter", key.to_owned()).await.unwrap();
        let state = entity.and_then(|entity| entity.state);
        state
            .map(|state| serde_json::from_str(state.get()).unwrap())
            .unwrap_or_default()
    }

    pub(crate) async fn get(&self, key: &str) -> Counter {
        self.run(key, &[]).await
    }
}
