//! [`ShardGuard`], the proof that this node owns a shard.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use crate::node::Node;
use crate::node::routing::{Entry, ServingTable};
use crate::node::rpc::proposals;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::call::{ProposeError, Proposed};
use crate::types::ids::{Epoch, ShardId};
use crate::types::time::Time;

/// Proof that this node owns a shard. While it is valid, no other node serves the shard.
///
/// While it exists, a hand-over of the shard waits for it: drop it when the work on the shard is done.
///
/// The guard's [`epoch`](Self::epoch) is a fencing token: it grows with every change of owner. Pass it to every store
/// that other owners write to as well, and have that store refuse lower tokens (the idea is Chubby's sequencer). A
/// process that is paused in the middle of a write may finish it after its lease has lapsed.
pub struct ShardGuard {
    lease: LeaseHold,
    entry: Entry,
}

/// The lease under a guard.
struct LeaseHold {
    node: Arc<Node>,
    generation: u64,
    /// Rule S6: a lapse is final.
    lapsed: AtomicBool,
}

impl LeaseHold {
    fn valid_until(&self) -> Option<Time> {
        if self.lapsed.load(Ordering::Relaxed) {
            return None;
        }
        let until = self.node.lease.until(self.generation);
        let until = until.filter(|&until| self.node.environment.now() < until);
        if until.is_none() {
            self.lapsed.store(true, Ordering::Relaxed);
        }
        until
    }

    /// Waits for a lapse, or until `ended`. Looks again at each change: an election, or a sleep of the machine,
    /// makes the lease end earlier than it was to.
    async fn lapsed_or(&self, ended: impl Fn() -> bool) {
        let mut changes = self.node.changes.subscribe();
        while !ended() {
            let environment = &self.node.environment;
            let outlived = mutated(Mutant::FutureOutlivesLease)
                .then(|| environment.now() + Duration::from_secs(1));
            let Some(until) = self.valid_until().or(outlived) else {
                return;
            };
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                () = environment.sleep_until(until) => {}
            }
        }
    }
}

/// What ends a future that the library runs under a guard, seen from outside that future.
pub(crate) struct GuardWatch {
    lease: LeaseHold,
    table: Arc<ServingTable>,
    shard: ShardId,
}

impl GuardWatch {
    /// Whether the lease has not lapsed.
    pub(crate) fn is_valid(&self) -> bool {
        self.lease.valid_until().is_some()
            || mutated(Mutant::LeaseUnchecked)
            || mutated(Mutant::FutureOutlivesLease)
    }

    /// The service has worked for so long on a request of the shard.
    pub(crate) fn record_work(&self, busy: Duration) {
        self.table.record_work(self.shard, busy);
    }

    /// Waits for a lapse, or for a drain that takes too long.
    pub(crate) async fn ended(&self) {
        let cancelled = || self.table.is_cancelled(self.shard);
        self.lease.lapsed_or(cancelled).await;
    }

    async fn ended_owned(self) {
        self.ended().await;
    }
}

impl fmt::Debug for ShardGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ShardGuard({} at {})", self.shard(), self.epoch())
    }
}

impl ShardGuard {
    /// Rule S4: the shard is in the serving set and the lease is valid at this moment.
    #[inline]
    pub(crate) fn take(node: &Arc<Node>, shard: ShardId) -> Option<Self> {
        let (entry, generation) = node
            .lease
            .enter(&node.table.load(), shard, || node.environment.now())?;
        let lease = LeaseHold {
            node: node.clone(),
            generation,
            lapsed: AtomicBool::new(false),
        };
        Some(Self { lease, entry })
    }

    /// The shard that this guard is for.
    pub fn shard(&self) -> ShardId {
        self.entry.shard
    }

    /// The fencing token under which this node owns the shard.
    pub fn epoch(&self) -> Epoch {
        self.entry.epoch
    }

    /// Number of the lease that this guard depends on. It grows with every lapse, and guards of an earlier number are
    /// void for good.
    pub fn lease_generation(&self) -> u64 {
        self.lease.generation
    }

    /// Until when the guard is valid, on this node's lease clock. Renewals of the lease move it on. `None` if the guard
    /// has lapsed, which is final.
    pub fn valid_until(&self) -> Option<Time> {
        self.lease.valid_until()
    }

    /// Whether the guard is valid at this moment.
    pub fn is_valid(&self) -> bool {
        self.valid_until().is_some()
    }

    /// Waits until the guard lapses. While the lease is renewed, that never happens.
    pub async fn lapsed(&self) {
        let environment = self.lease.node.environment.clone();
        environment.scope(self.lease.lapsed_or(|| false)).await;
    }

    /// Waits until the shard is to go to another node, or the guard lapses. Long work, such as a connection that stays open,
    /// should then come to an end and drop the guard: the hand-over waits for it.
    pub async fn draining(&self) {
        let environment = self.lease.node.environment.clone();
        let is_closed = || !self.entry.table().is_open(self.shard());
        environment.scope(self.lease.lapsed_or(is_closed)).await;
    }

    /// Returns a future that completes when work under this guard must end at once: the guard has lapsed, or a hand-over has
    /// waited for it for most of [`drain_timeout`](crate::Timing::drain_timeout).
    ///
    /// The library drops the future of a [`Service`](crate::Service) then. This is for tasks of your own that have the guard.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let (watch, environment) = (self.watch(), self.lease.node.environment.clone());
        async move { environment.scope(watch.ended_owned()).await }
    }

    pub(crate) fn watch(&self) -> GuardWatch {
        GuardWatch {
            lease: LeaseHold {
                node: self.lease.node.clone(),
                generation: self.lease.generation,
                lapsed: AtomicBool::new(false),
            },
            table: self.entry.table().clone(),
            shard: self.shard(),
        }
    }

    /// Replicates an entry that is applied only while this guard's node owns the shard: its token must still be the one
    /// in the committed map. Returns once it is applied on this node.
    ///
    /// An entry has at most [`MAX_APP_ENTRY_BYTES`](crate::limits::MAX_APP_ENTRY_BYTES). See
    /// [`ReplicatedState`](crate::ReplicatedState).
    pub async fn propose(&self, bytes: impl Into<Bytes>) -> Result<Proposed, ProposeError> {
        if !self.is_valid() {
            return Err(ProposeError::Lapsed);
        }
        let guard = Some((self.shard(), self.epoch()));
        let node = &self.lease.node;
        let propose = proposals::propose(node, guard, bytes.into());
        node.environment.scope(propose).await
    }
}
