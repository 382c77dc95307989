//! The cluster that is measured, and the load on it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use funk::transport::{BoxFuture, Transport};
use funk::typed::Message;
use funk::{Cluster, NodeId, Service, ServiceError, ServiceRequest, Storage, Timing};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use funk_state::{BoxError, Entities, EntitiesBuilder, Entity, EntityClient, Kind};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
const MEMORY_BUDGET: usize = 64 << 20;

/// How often the timers' handler has run.
pub(crate) static FIRED: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
pub(crate) enum Count {
    Read,
    Increment,
    IncrementAt(SystemTime),
}

impl Message for Count {
    type Reply = u64;
}

async fn count(mut counter: Entity<u64>, message: Count) -> u64 {
    match message {
        Count::Read => {}
        Count::Increment => *counter += 1,
        Count::IncrementAt(time) => counter.set_timer_at("increment", time),
    }
    *counter
}

async fn fire(mut counter: Entity<u64>, _: String) -> Result<(), BoxError> {
    *counter += 1;
    FIRED.fetch_add(1, Relaxed);
    Ok(())
}

struct Echo;

impl Service for Echo {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(request.body)
    }
}

/// Adds the kinds and settings of one benchmark.
type Configure = fn(EntitiesBuilder) -> EntitiesBuilder;

/// Three nodes with data directories.
#[derive(Clone)]
pub(crate) struct Nodes {
    pub(crate) clusters: Vec<Cluster>,
    pub(crate) clients: Vec<EntityClient>,
    authority: Arc<Authority>,
    store: String,
    dir: PathBuf,
    configure: Configure,
}

impl Nodes {
    pub(crate) async fn start(store: &str, dir: &Path) -> Result<Arc<Self>, BoxError> {
        Self::start_with(store, dir, |entities| entities).await
    }

    pub(crate) async fn start_with(
        store: &str,
        dir: &Path,
        configure: Configure,
    ) -> Result<Arc<Self>, BoxError> {
        let mut nodes = Self {
            clusters: Vec::new(),
            clients: Vec::new(),
            authority: Arc::new(Authority::new()?),
            store: store.to_owned(),
            dir: dir.to_owned(),
            configure,
        };
        for name in ["n1", "n2", "n3"] {
            nodes.add(name).await?;
        }
        nodes.settled().await
    }

    /// The same cluster, after a node that has stopped has started again.
    pub(crate) async fn restart(&self, index: usize) -> Result<Arc<Self>, BoxError> {
        let mut nodes = self.clone();
        let stopped = nodes.clusters.remove(index);
        nodes.clients.remove(index);
        nodes.add(stopped.node_id().as_str()).await?;
        nodes.settled().await
    }

    async fn add(&mut self, name: &str) -> Result<(), BoxError> {
        let credentials = self.authority.node_credentials(&NodeId::new(name)?)?;
        let transport =
            QuicTransport::bind("127.0.0.1:0".parse()?, credentials, QuicConfig::default())?;
        let seeds: Vec<_> = self
            .clusters
            .iter()
            .map(Cluster::local_addr)
            .chain([transport.local_addr()])
            .collect();
        let entities = Entities::builder().kind(Kind::new("counter").on(count).on_timer(fire));
        let entities = (self.configure)(entities)
            .kind(super::rooms::kind())
            .kind(super::transfers::kind())
            .store_url(&self.store)?
            .memory_budget(MEMORY_BUDGET)
            .build();
        let builder = Cluster::builder("bench", name)
            .transport(transport)
            .seeds(seeds)
            .timing(Timing::auto())
            .bootstrap_expect(3)
            .storage(Storage::dir(self.dir.join(name)))
            .service(Echo);
        let cluster = entities.install(builder).start().await?;
        self.clients.push(cluster.clone().into());
        self.clusters.push(cluster);
        Ok(())
    }

    async fn settled(self) -> Result<Arc<Self>, BoxError> {
        let is_settled = |node: &Cluster| {
            node.status().settled().is_ok() && node.shard_map().members().len() == 3
        };
        let begun = Instant::now();
        while !self.clusters.iter().all(is_settled) {
            if begun.elapsed() > DEADLINE {
                self.stop().await;
                return Err("the nodes do not settle; is the machine idle?".into());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(Arc::new(self))
    }

    pub(crate) async fn ask(
        &self,
        lane: u64,
        key: u64,
        message: impl Fn() -> Count,
    ) -> Result<u64, BoxError> {
        self.ask_key(lane, key.to_string(), message).await
    }

    /// Retries what was not executed, as a client would.
    pub(crate) async fn ask_key<M: Message>(
        &self,
        lane: u64,
        key: String,
        message: impl Fn() -> M,
    ) -> Result<M::Reply, BoxError> {
        let key = Bytes::from(key);
        let (client, begun) = (&self.clients[lane as usize % 3], Instant::now());
        loop {
            let ask = client.ask(key.clone(), message()).deadline(DEADLINE);
            match ask.await {
                Err(error) if error.is_retryable() && begun.elapsed() < DEADLINE => {}
                result => return Ok(result?),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn operation(
        self: &Arc<Self>,
        message: impl Fn() -> Count + Copy + Send + Sync + 'static,
    ) -> Operation {
        let nodes = self.clone();
        Arc::new(move |lane, key| {
            let nodes = nodes.clone();
            Box::pin(async move { nodes.ask(lane, key, message).await.map(drop) })
        })
    }

    pub(crate) async fn stop(&self) {
        for node in &self.clusters {
            node.stop().await;
        }
    }
}

/// One request, by the number of its lane and its key.
pub(crate) type Operation =
    Arc<dyn Fn(u64, u64) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// Keeps `lanes` requests in flight for as long as `key` has one for each request's number. Returns requests per second.
pub(crate) async fn load(
    operation: &Operation,
    lanes: u64,
    key: impl Fn(u64) -> Option<u64> + Copy + Send + 'static,
) -> Result<f64, BoxError> {
    let (begun, next) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let tasks = (0..lanes).map(|lane| {
        let (operation, next) = (operation.clone(), next.clone());
        tokio::spawn(async move {
            while let Some(key) = key(next.fetch_add(1, Relaxed)) {
                operation(lane, key).await?;
            }
            Ok::<_, BoxError>(())
        })
    });
    try_join_all(tasks)
        .await?
        .into_iter()
        .collect::<Result<(), _>>()?;
    Ok((next.load(Relaxed) - lanes) as f64 / begun.elapsed().as_secs_f64())
}
