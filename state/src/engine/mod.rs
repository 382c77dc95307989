//! The entities of one node.
//!
//! | module | job |
//! | --- | --- |
//! | [`shard`] | the loaded records of one shard, and its changes that are not durable yet |
//! | [`transaction`] | one request: lock, run the handler, write, wait for the commit |
//! | [`pipeline`] | the tasks that claim, commit and load in batches |
//! | [`timers`], [`eviction`], [`cycles`], [`transfer`] | rules E7, E1, E8 and E9 |
//! | [`service`] | the calls that other nodes and clients make |

mod cycles;
mod eviction;
mod health;
mod locking;
mod metrics;
mod pipeline;
mod queue;
pub(crate) mod service;
mod shard;
mod timers;
pub(crate) mod transaction;
mod transfer;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use funk::extension::Watched;
use funk::moves::{GainedShard, Transferred};
use funk::mutants::{Mutant, mutated};
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk::{Cluster, NodeId, OwnedShard};

use crate::call_ids::CallIds;
use crate::error::{Error, ErrorKind};
use crate::kind::Registry;
use crate::store::log::LogStore;
use crate::store::{Fence, Store};
use eviction::Memory;
use health::Health;
use metrics::Metrics;
use pipeline::Load;
use queue::Queue;
use shard::Shard;
use timers::Schedule;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) idle_timeout: Duration,
    pub(crate) memory_budget: usize,
    pub(crate) keep_idempotency_keys: Duration,
}

/// What the engine knows of its node once that has started.
pub(crate) struct Node {
    name: NodeId,
    /// Weak, because the node holds the engine.
    watched: Watched,
    environment: Environment,
    pub(crate) call_ids: Arc<CallIds>,
    metrics: Metrics,
}

/// Indexed by shard. Readers write to the lock, so it shares no cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shards(RwLock<Vec<Option<Arc<Shard>>>>);

/// Aligned, so that its reference count, which every request changes, has a cache line of its own.
#[repr(align(128))]
pub(crate) struct Engine {
    store: Arc<dyn Store>,
    /// The same store, if it is the log.
    pub(crate) log: Option<LogStore>,
    pub(crate) kinds: Registry,
    settings: Settings,
    node: OnceLock<Node>,
    shards: Shards,
    /// How many shards the node had when it last acquired some.
    held_shards: AtomicUsize,
    /// Above the sequence number of every batch that a closed shard may have sent (rule E5).
    next_claim: AtomicU64,
    claims: Queue<Arc<Shard>>,
    commits: Queue<Arc<Shard>>,
    loads: Queue<Load>,
    health: Health,
    memory: Arc<Memory>,
    schedule: Schedule,
}

impl Engine {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        log: Option<LogStore>,
        kinds: Registry,
        settings: Settings,
    ) -> Self {
        Self {
            store,
            log,
            kinds,
            memory: Arc::new(Memory::new(settings.memory_budget)),
            settings,
            node: OnceLock::new(),
            shards: Shards::default(),
            held_shards: AtomicUsize::new(0),
            next_claim: AtomicU64::new(0),
            claims: Queue::default(),
            commits: Queue::default(),
            loads: Queue::default(),
            health: Health::default(),
            schedule: Schedule::default(),
        }
    }

    /// Only for requests under a guard: the node has acquired a shard by then.
    pub(crate) fn node(&self) -> &Node {
        self.node.get().expect("a shard has been acquired")
    }

    pub(crate) fn cluster(&self) -> Result<Cluster, Error> {
        let cluster = self.node.get().and_then(|node| node.watched.upgrade());
        cluster.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node has stopped"))
    }

    /// Milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.node().environment.wall_nanos() / 1_000_000
    }

    /// The number of loaded records, and their size in bytes.
    pub(crate) fn loaded(&self) -> (usize, usize) {
        self.memory.totals()
    }

    /// Starts the engine's tasks, unless they run already.
    fn attach(self: &Arc<Self>, cluster: &Cluster) {
        let node = Node {
            name: cluster.node_id().clone(),
            watched: cluster.watch(),
            environment: cluster.environment().clone(),
            call_ids: CallIds::new(cluster.environment()),
            metrics: Metrics::new(cluster.node_id()),
        };
        if self.node.set(node).is_err() {
            let is_same = self
                .cluster()
                .is_ok_and(|own| own.instance() == cluster.instance());
            return assert!(
                is_same,
                "an `Entities` belongs to one node: build another for each start"
            );
        }
        if let Some(log) = &self.log {
            log.attach(cluster);
        }
        let mut tasks: Vec<BoxFuture<'static, ()>> = vec![
            Box::pin(self.clone().claim_shards()),
            Box::pin(self.clone().commit_batches()),
            Box::pin(self.clone().fire_timers()),
            Box::pin(self.clone().evict()),
            Box::pin(self.clone().report()),
        ];
        tasks.extend((0..pipeline::LOADERS).map(|_| Box::pin(self.clone().load_records()) as _));
        for task in tasks {
            let ended = cluster.ended();
            cluster.spawn_supervised("a task of the entities", async move {
                tokio::select! {
                    biased;
                    () = task => {}
                    () = ended => {}
                }
            });
        }
    }

    fn all_shards(&self) -> Vec<Arc<Shard>> {
        let shards = self.shards.0.read().unwrap_or_else(PoisonError::into_inner);
        shards.iter().flatten().cloned().collect()
    }

    fn shard(&self, owned: OwnedShard) -> Result<Arc<Shard>, Error> {
        let shards = self.shards.0.read().unwrap_or_else(PoisonError::into_inner);
        let shard = shards
            .get(owned.shard.0 as usize)
            .and_then(Option::as_ref)
            .filter(|shard| shard.claim.epoch == owned.epoch);
        let message =
            "this node has no entities for the shard; pass its builder through `Entities::install`";
        shard.cloned().ok_or_else(|| Error::invalid(message))
    }

    /// Takes shards over. The claim follows in the background, so a store that is down does not make shards move.
    fn acquire(&self, acquired: &[GainedShard]) {
        let mut shards = self
            .shards
            .0
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        for gained in acquired {
            let OwnedShard { shard: id, epoch } = gained.owned;
            let index = id.0 as usize;
            if shards.len() <= index {
                shards.resize(index + 1, None);
            }
            match &shards[index] {
                Some(old) if old.claim.epoch == epoch => continue,
                Some(old) => self.close(old, true),
                None => {}
            }
            let shard = Shard::new(
                id,
                Fence::new(epoch, self.next_claim.load(Ordering::Relaxed)),
                false,
            );
            if let Transferred::Whole(records) = &gained.state {
                self.import_hot_records(&shard, records);
            }
            shards[index] = Some(shard.clone());
            self.claims.push(shard);
        }
        let held = shards.iter().flatten().count();
        self.held_shards.store(held, Ordering::Relaxed);
    }

    fn release(&self, released: &[OwnedShard]) {
        let mut shards = self
            .shards
            .0
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let removed: Vec<_> = released
            .iter()
            .filter_map(|owned| shards.get_mut(owned.shard.0 as usize)?.take())
            .collect();
        removed.iter().for_each(|shard| self.close(shard, true));
        // Their records are freed outside the lock.
        drop(shards);
    }

    /// Rule E5: replaces a shard whose commit has failed by an empty one, which is claimed again.
    fn reclaim(&self, old: &Arc<Shard>, is_in_doubt: bool, was_rejected: bool) {
        let mut shards = self
            .shards
            .0
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let Some(current) = shards[old.id.0 as usize]
            .as_mut()
            .filter(|current| Arc::ptr_eq(current, old))
        else {
            return;
        };
        self.close(old, is_in_doubt);
        let mut sequence = self.next_claim.load(Ordering::Relaxed);
        if mutated(Mutant::ReclaimsWithSameFence) {
            sequence = old.durable().unwrap_or(0);
        }
        *current = Shard::new(old.id, Fence::new(old.claim.epoch, sequence), was_rejected);
        self.claims.push(current.clone());
    }

    /// To be called with `shards` locked for writing.
    fn close(&self, shard: &Shard, is_in_doubt: bool) {
        self.next_claim
            .fetch_max(shard.close(is_in_doubt) + 1, Ordering::Relaxed);
    }
}
