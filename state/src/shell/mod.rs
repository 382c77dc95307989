//! Drives the [engine](crate::engine) of one node: runs handlers, talks to the store, and reads the clocks.
//!
//! | module | job |
//! | --- | --- |
//! | [`shards`] | each shard behind a mutex of its own; carries out its outputs |
//! | [`locking`] | the engine's waits as futures |
//! | [`transaction`] | one request: lock, run the handler, write, wait for the commit |
//! | [`pipeline`], [`commits`] | the tasks that claim, commit and load for all shards together |
//! | [`timers`], [`memory`], [`metrics`](self::metrics) | the tasks that fire timers, evict and report |
//! | [`survey`] | measures the timers, messages and jobs that wait or fail |
//! | [`custody`] | checks that the store is the cluster's; suspensions, backups and restores |
//! | [`changes`], [`access`], [`reads`], [`messages`], [`publishing`], [`jobs`], [`work`] | rules E14 to E19, and their metrics |
//! | [`indexes`] | queries, and the tasks that build indexes |
//! | [`steps`], [`attempt`] | the steps, waits and signals of jobs: rules W1 to W5 |
//! | [`clock`] | compares the wall clock with those of other nodes |
//! | [`cycles`] | the search of rule E8, from owner to owner |
//! | [`service`] | the calls that other nodes and clients make, and the node's hooks |
//! | [`inspection`], [`import`] | exports and imports of rows, and the repair of an inbox |
//! | [`registry`] | the program's handlers, without their types |

pub(crate) mod access;
pub(crate) mod attempt;
pub(crate) mod changes;
mod clock;
mod commits;
pub(crate) mod custody;
pub(crate) mod cycles;
mod import;
mod indexes;
mod inspection;
mod jobs;
pub(crate) mod locking;
mod memory;
mod messages;
mod metrics;
mod pipeline;
pub(crate) mod publishing;
pub(crate) mod reads;
pub(crate) mod registry;
pub(crate) mod service;
mod shards;
pub(crate) mod steps;
mod survey;
mod timer_errors;
mod timers;
pub(crate) mod transaction;
mod work;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use funk::internal::extension::Watched;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk::{Cluster, NodeId};
use tokio::sync::mpsc::unbounded_channel;

use crate::engine::health::Health;
use crate::engine::{Capacity, Now, ReplyBudget};
use crate::store::Store;
use crate::store::log::LogStore;
use crate::types::error::{Error, ErrorKind};
use crate::wire::call_ids::CallIds;
use clock::Clock;
use memory::Memory;
use metrics::Metrics;
use registry::Registry;
use shards::{Shards, Tasks};

/// How long timers, messages and jobs are held for the lease to return (rule S6b). A node that is cut off never learns that its shards
/// have moved, and its program should soon stop a job that another node has started again.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) awaits_restore: bool,
    pub(crate) idle_timeout: Duration,
    pub(crate) memory_budget: Option<usize>,
    pub(crate) keep_idempotency_keys: Duration,
    pub(crate) timer_concurrency: usize,
    pub(crate) job_concurrency: usize,
    pub(crate) inbox_limit: u64,
}

/// What exists once the node has started.
pub(crate) struct Node {
    name: NodeId,
    /// Weak, because the node holds the shell.
    watched: Watched,
    environment: Environment,
    pub(crate) call_ids: Arc<CallIds>,
    clock: Arc<Clock>,
    indexes: indexes::Indexes,
    metrics: Metrics,
    survey: survey::Survey,
    tasks: Arc<Tasks>,
    work: work::Work,
}

/// Aligned, so that its reference count, which every request changes, has a cache line of its own.
#[repr(align(128))]
pub(crate) struct Shell {
    store: Arc<dyn Store>,
    /// The same store, if it is the log.
    pub(crate) log: Option<LogStore>,
    /// This node's copy of the log store, which it keeps even if it uses another, so that the store can be changed.
    pub(crate) replica: LogStore,
    custody: custody::Custody,
    timer_errors: timer_errors::TimerErrors,
    pub(crate) kinds: Registry,
    pub(crate) settings: Settings,
    node: OnceLock<Node>,
    shards: Shards,
    /// Requests read it only when they have to wait for the store, and when they fail.
    health: Mutex<Health>,
}

impl Shell {
    pub(crate) fn new(
        external: Option<Arc<dyn Store>>,
        replica: LogStore,
        kinds: Registry,
        settings: Settings,
    ) -> Self {
        Self {
            log: external.is_none().then(|| replica.clone()),
            store: external.unwrap_or_else(|| Arc::new(replica.clone())),
            replica,
            custody: Default::default(),
            timer_errors: Default::default(),
            kinds,
            settings,
            node: OnceLock::new(),
            shards: Shards::default(),
            health: Mutex::default(),
        }
    }

    /// Only for those who have found a shard: the node has started by then.
    pub(crate) fn node(&self) -> &Node {
        self.node.get().expect("a shard has been acquired")
    }

    pub(crate) fn cluster(&self) -> Result<Cluster, Error> {
        let cluster = self.node.get().and_then(|node| node.watched.upgrade());
        cluster.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node has stopped"))
    }

    /// Milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.node().clock.now_ms()
    }

    fn now(&self) -> Now {
        Now {
            lease: self.node().environment.now(),
            wall_ms: self.now_ms(),
        }
    }

    fn capacity(&self) -> Capacity {
        let is_store_full = self.store.is_full();
        Capacity {
            is_suspended: self.custody.is_suspended(),
            is_store_full,
            is_memory_exhausted: self.node().tasks.memory.is_exhausted(),
            replies: match self.log.as_ref().map(LogStore::reply_bytes) {
                Some((used, budget)) => ReplyBudget::of(used, budget),
                None if is_store_full => ReplyBudget::Spent,
                None => ReplyBudget::Ample,
            },
        }
    }

    /// Starts the tasks, unless they run already.
    pub(crate) fn attach(self: &Arc<Self>, cluster: &Cluster) {
        let (claims, commits) = (unbounded_channel(), unbounded_channel());
        let (loads, timers) = (unbounded_channel(), unbounded_channel());
        let scans = unbounded_channel();
        let name = cluster.node_id();
        let node = Node {
            name: name.clone(),
            watched: cluster.watch(),
            environment: cluster.environment().clone(),
            call_ids: CallIds::new(cluster.environment()),
            clock: Clock::new(cluster),
            indexes: indexes::Indexes::new(name, self.settings.timer_concurrency),
            metrics: Metrics::new(name),
            survey: survey::Survey::new(name),
            work: work::Work::new(name, self.settings.job_concurrency),
            tasks: Arc::new(Tasks {
                node: name.clone(),
                claims: claims.0,
                commits: commits.0,
                loads: loads.0,
                scans: scans.0,
                timers: timers.0,
                memory: Memory::new(self.settings.memory_budget, self.log.is_some()),
            }),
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
        self.replica
            .attach(cluster, self.log.is_some(), self.wake_on_delivery());
        let tasks: [BoxFuture<'static, ()>; _] = [
            Box::pin(self.clone().keep_custody()),
            Box::pin(self.clone().claim_shards(claims.1)),
            Box::pin(self.clone().commit_batches(commits.1)),
            Box::pin(self.clone().load_records(loads.1)),
            Box::pin(self.clone().scan_ranges(scans.1)),
            Box::pin(self.clone().fire_timers(timers.1)),
            Box::pin(self.clone().compare_clocks()),
            Box::pin(self.clone().evict()),
            Box::pin(self.clone().survey_backlogs()),
            Box::pin(self.clone().report()),
            Box::pin(self.clone().maintain_indexes()),
        ];
        let space = self.log.clone().map(|log| Box::pin(log.watch_space()) as _);
        for task in tasks.into_iter().chain(space) {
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
}
