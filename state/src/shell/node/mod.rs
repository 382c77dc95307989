//! [`Node`]: the name, clocks, settings and metrics of the node that the entities run on.

mod clock;
pub(super) mod counters;
pub(super) mod limits;
pub(super) mod metrics;
mod traffic;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use funk::internal::extension::Watched;
use funk::runtime::Environment;
use funk::{Cluster, NodeId, Request, ShardId};

use crate::engine::Now;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::wire::call_ids::CallIds;
use crate::wire::limits::LimitCall;
use crate::wire::{Call, SERVICE, decode_response};
use clock::Clock;
use counters::Counters;
use limits::LimitNews;
use metrics::Metrics;
use traffic::Traffic;

/// How long timers, messages and jobs are held for the lease to return (rule S6b). A node that is cut off never learns that its shards
/// have moved, and its program should soon stop a job that another node has started again.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(5);
/// How long after the preparation of a move its shard's jobs stay held, because the drain has yet to begin (rule W17).
pub(crate) const DEPARTURE_MARGIN: Duration = Duration::from_secs(1);
/// After this time, a call that admits a step is repeated (rule W20).
pub(crate) const LIMIT_CALL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) awaits_restore: bool,
    pub(crate) store_owner: Option<String>,
    pub(crate) feed_bytes: Option<u64>,
    pub(crate) idle_timeout: Duration,
    pub(crate) memory_budget: Option<usize>,
    pub(crate) keep_idempotency_keys: Duration,
    pub(crate) timer_concurrency: usize,
    pub(crate) job_concurrency: usize,
    pub(crate) inbox_limit: u64,
}

pub(crate) struct Node {
    pub(crate) settings: Settings,
    pub(crate) traffic: Traffic,
    pub(crate) limits: LimitNews,
    started: OnceLock<Started>,
}

/// What exists once the node has started.
struct Started {
    name: NodeId,
    /// Weak, because the cluster holds the shell.
    watched: Watched,
    environment: Environment,
    call_ids: Arc<CallIds>,
    clock: Arc<Clock>,
    metrics: Metrics,
    counters: Counters,
}

impl Node {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            traffic: Traffic::default(),
            limits: LimitNews::default(),
            started: OnceLock::new(),
        }
    }

    /// Binds the entities to a running node. Returns whether this was the first call.
    pub(super) fn start(&self, cluster: &Cluster) -> bool {
        let name = cluster.node_id();
        let started = Started {
            name: name.clone(),
            watched: cluster.watch(),
            environment: cluster.environment().clone(),
            call_ids: CallIds::new(cluster.environment()),
            clock: Clock::new(cluster),
            metrics: Metrics::new(name),
            counters: Counters::new(name),
        };
        let is_first = self.started.set(started).is_ok();
        let is_same = |own: Cluster| own.instance() == cluster.instance();
        assert!(
            is_first || self.cluster().is_ok_and(is_same),
            "an `Entities` belongs to one node: build another for each start"
        );
        is_first
    }

    /// Only for callers that have found a shard: the node has started by then.
    fn started(&self) -> &Started {
        self.started.get().expect("a shard has been acquired")
    }

    pub(crate) fn cluster(&self) -> Result<Cluster, Error> {
        let cluster = self.started.get().and_then(|node| node.watched.upgrade());
        cluster.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node has stopped"))
    }

    /// Makes a call about limits, and ignores its response. It must be safe to repeat.
    pub(crate) async fn call_limits(&self, shard: ShardId, call: LimitCall) -> Result<(), Error> {
        let request = Request::shard(shard, Call::Limits(call).encode()).service(SERVICE);
        let request = request.idempotent().deadline(LIMIT_CALL_TIMEOUT);
        let response = self.cluster()?.call(request).await;
        let response =
            response.map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()))?;
        decode_response(response.body).map(drop)
    }

    pub(super) fn name(&self) -> &NodeId {
        &self.started().name
    }

    /// If a planned move of this shard is being prepared: when its jobs continue here, unless it has moved by then (rule W17).
    pub(crate) fn departure(&self, owned: funk::OwnedShard) -> Option<funk::time::Time> {
        let until = self.cluster().ok()?.departure(owned)? + DEPARTURE_MARGIN;
        let is_current = until > self.environment().now() && !mutated(Mutant::MoveCutsStepsOff);
        is_current.then_some(until)
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.started().environment
    }

    pub(crate) fn call_ids(&self) -> &Arc<CallIds> {
        &self.started().call_ids
    }

    pub(super) fn clock(&self) -> &Clock {
        &self.started().clock
    }

    pub(super) fn metrics(&self) -> &Metrics {
        &self.started().metrics
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.started().counters
    }

    /// Milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock().now_ms()
    }

    pub(super) fn now(&self) -> Now {
        Now {
            lease: self.environment().now(),
            wall_ms: self.now_ms(),
        }
    }

    /// An id for a collection or a job. The time keeps it new in a simulation that restarts a node with the same seed.
    pub(crate) fn new_id(&self) -> u64 {
        let environment = self.environment();
        environment.next_seed() ^ environment.wall_nanos()
    }
}
