//! [`ShardGuard`], the proof that this node owns a shard.

use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use crate::node::Node;
use crate::node::routing::{Entry, Handle, Resumption, TableRef};
use crate::node::rpc::proposals;
use crate::raft::Urgency;
use crate::telemetry::simulated;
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
/// process that is suspended in the middle of a write may finish it after its lease has expired.
///
/// A guard excludes other nodes, not other tasks: this node can hold any number of guards for one shard.
///
/// # Example
///
/// A [`Service`](crate::Service) receives a guard with each request. Background work takes one from
/// [`Cluster::guard`](crate::Cluster::guard):
///
/// ```
/// use funk::{Cluster, Epoch, ShardId};
///
/// # async fn delete_old_rows(_: ShardId, _: Epoch) {}
/// async fn clean_up(cluster: &Cluster, shard: ShardId) {
///     let Some(guard) = cluster.guard(shard) else {
///         return; // This node does not serve the shard.
///     };
///     tokio::select! {
///         // The database rejects the write if it has seen a higher token.
///         () = delete_old_rows(guard.shard(), guard.epoch()) => {}
///         // Give way to a hand-over, and stop if the lease expires.
///         () = guard.draining() => {}
///     }
/// }
/// ```
///
/// # Which future to await
///
/// | Method | Completes when the guard expires, or | Then |
/// | --- | --- | --- |
/// | [`draining`](Self::draining) | a hand-over begins | finish soon, and drop the guard |
/// | [`ended`](Self::ended) | a hand-over has waited too long | stop at once |
/// | [`lapsed`](Self::lapsed) | (nothing else) | stop at once: another node may own the shard |
pub struct ShardGuard {
    lease: LeaseHold,
    entry: Entry<Handle>,
}

impl Drop for ShardGuard {
    #[inline]
    fn drop(&mut self) {
        // Its watches do not keep the shard from being released.
        if let LeaseHold::Resumable(resumption) = &self.lease {
            resumption.make_final();
        }
    }
}

/// The lease under a guard.
enum LeaseHold {
    /// Rule S6: expiry is final.
    Fixed {
        generation: u64,
        expired: AtomicBool,
    },
    /// Rule S6b: the guard is held while the lease is out.
    Resumable(Arc<Resumption>),
}

impl LeaseHold {
    fn new(generation: u64) -> Self {
        Self::Fixed {
            generation,
            expired: AtomicBool::new(false),
        }
    }

    fn generation(&self) -> u64 {
        match self {
            Self::Fixed { generation, .. } => *generation,
            Self::Resumable(resumption) => resumption.generation(),
        }
    }

    fn valid_until(&self, table: &Handle) -> Option<Time> {
        let (generation, expired) = match self {
            Self::Fixed {
                generation,
                expired,
            } => (*generation, expired),
            Self::Resumable(resumption) => return resumption.valid_until(table),
        };
        if expired.load(Ordering::Relaxed) {
            return None;
        }
        let node = table.node();
        let until = node.lease.until(generation);
        let until = until.filter(|&until| node.environment.now() < until);
        if until.is_none() {
            expired.store(true, Ordering::Relaxed);
        }
        until
    }

    /// To be called after an expiry. Waits until the guard is valid again, and returns `false` if it never will be.
    async fn resumed(&self, table: &Handle) -> bool {
        match self {
            Self::Fixed { .. } => false,
            // Boxed, to keep the future of every request small.
            Self::Resumable(resumption) => Box::pin(resumption.resumed(table)).await,
        }
    }

    /// Waits until the guard has expired or `ended` returns `true`. Checks again at each change: an election or a suspension of the
    /// machine can make the lease expire earlier than planned.
    async fn expired_or(&self, table: &Handle, ended: impl Fn() -> bool) {
        let node = table.node();
        let mut changes = node.changes.subscribe();
        while !ended() {
            let environment = &node.environment;
            let outlived = mutated(Mutant::FutureOutlivesLease)
                .then(|| environment.now() + Duration::from_secs(1));
            let Some(until) = self.valid_until(table).or(outlived) else {
                match self.resumed(table).await {
                    true => continue,
                    false => return,
                }
            };
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                () = environment.sleep_until(until) => {}
            }
        }
    }
}

/// Detects, from outside, when a future that the library runs under a guard must be cancelled.
pub(crate) struct GuardWatch {
    lease: LeaseHold,
    table: Handle,
    shard: ShardId,
}

impl GuardWatch {
    /// Whether the lease is valid.
    fn is_valid(&self) -> bool {
        self.lease.valid_until(&self.table).is_some()
            || (mutated(Mutant::HeldWorkRuns) && matches!(self.lease, LeaseHold::Resumable(_)))
            || mutated(Mutant::LeaseUnchecked)
            || mutated(Mutant::FutureOutlivesLease)
    }

    /// Records the time that the service spent on a request for the shard.
    pub(crate) fn record_work(&self, busy: Duration) {
        self.table.record_work(self.shard, busy);
    }

    /// Waits until the lease expires or a drain takes too long.
    pub(crate) async fn ended(&self) {
        let cancelled = || self.table.is_cancelled(self.shard);
        self.lease.expired_or(&self.table, cancelled).await;
    }

    /// Polls a future only while the lease is valid. Returns `None` once the guard has [ended](Self::ended).
    pub(crate) async fn run<F: Future>(&self, mut future: Pin<&mut F>) -> Option<F::Output> {
        loop {
            // Checked before every poll: a suspended process may resume long after the expiry, and before its timers fire.
            let poll = |cx: &mut Context<'_>| match self.is_valid() {
                true => future.as_mut().poll(cx).map(Some),
                false => Poll::Ready(None),
            };
            let output = tokio::select! {
                biased;
                output = poll_fn(poll) => output,
                () = self.ended() => return None,
            };
            if output.is_some() || !self.lease.resumed(&self.table).await {
                return output;
            }
        }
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
        node.usage.record();
        let enter = |handle: &Handle| node.lease.enter(handle, shard, || node.environment.now());
        let (entry, generation) = node.handles.with(enter)?;
        let lease = LeaseHold::new(generation);
        Some(Self { lease, entry })
    }

    fn node(&self) -> &Arc<Node> {
        self.entry.table.node()
    }

    /// The shard that this guard is for.
    pub fn shard(&self) -> ShardId {
        self.entry.shard
    }

    /// The fencing token under which this node owns the shard.
    #[doc(alias("fencing_token", "token"))]
    pub fn epoch(&self) -> Epoch {
        self.entry.epoch
    }

    /// Generation of the lease that this guard depends on. It increases whenever the lease expires, and guards of an earlier
    /// generation never become valid again.
    pub fn lease_generation(&self) -> u64 {
        self.lease.generation()
    }

    /// When the guard expires, on this node's lease clock. Lease renewals extend it. `None` if the guard has expired, which is
    /// final.
    pub fn valid_until(&self) -> Option<Time> {
        self.lease.valid_until(&self.entry.table)
    }

    /// Whether the guard is valid at this moment.
    pub fn is_valid(&self) -> bool {
        self.valid_until().is_some()
    }

    /// Waits until the guard expires. While the lease is renewed, that never happens.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    #[doc(alias = "expired")]
    pub async fn lapsed(&self) {
        let environment = self.node().environment.clone();
        environment
            .scope(self.lease.expired_or(&self.entry.table, || false))
            .await;
    }

    /// Waits until a hand-over of the shard begins, or the guard expires. Long-running work, such as an open connection,
    /// should then finish and drop the guard: the hand-over waits for it.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    pub async fn draining(&self) {
        let environment = self.node().environment.clone();
        let is_closed = || !self.entry.table.is_open(self.shard());
        environment
            .scope(self.lease.expired_or(&self.entry.table, is_closed))
            .await;
    }

    /// Returns a future that completes when work under this guard must stop at once: the guard has expired, or a hand-over has
    /// waited for it for most of [`drain_timeout`](crate::Timing::drain_timeout).
    ///
    /// The library drops the future of a [`Service`](crate::Service) then. Use this in your own tasks that hold a guard.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    #[doc(alias = "cancelled")]
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let (watch, environment) = (self.watch(), self.node().environment.clone());
        async move { environment.scope(watch.ended_owned()).await }
    }

    /// Rule S6a: waits until this node has a lease, and returns a new guard with the same epoch. Returns `None` as soon as the
    /// shard is closed or the node stops. This guard stays expired.
    #[doc(hidden)]
    pub async fn successor(&self) -> Option<Self> {
        /// A renewal that the driver made just before the expiry, and published just after it, wakes no task.
        const POLL_INTERVAL: Duration = Duration::from_millis(500);
        let node = self.node();
        let mut changes = node.changes.subscribe();
        // While this guard exists the shard cannot be released. So if it is open, it has been open throughout.
        while self.entry.table.is_open(self.shard()) && !node.is_stopped() {
            if let Some(guard) = Self::take(node, self.shard()) {
                return (guard.epoch() == self.epoch()).then_some(guard);
            }
            let changed = node.environment.timeout(POLL_INTERVAL, changes.changed());
            changed.await.transpose().ok()?;
        }
        None
    }

    pub(crate) fn watch(&self) -> GuardWatch {
        GuardWatch {
            lease: match &self.lease {
                LeaseHold::Fixed { generation, .. } => LeaseHold::new(*generation),
                LeaseHold::Resumable(resumption) => LeaseHold::Resumable(resumption.clone()),
            },
            table: self.entry.table.clone(),
            shard: self.shard(),
        }
    }

    /// Replicates an entry that is applied only while this guard's node owns the shard: its token must still be the one
    /// in the committed map. Returns once it is applied on this node.
    ///
    /// An entry has at most [`MAX_APP_ENTRY_BYTES`](crate::limits::MAX_APP_ENTRY_BYTES). See
    /// [`ReplicatedState`](crate::ReplicatedState).
    ///
    /// # Errors
    ///
    /// After [`ProposeError::Ambiguous`] and [`ProposeError::Stopped`] the entry may be applied. After any other error it is
    /// never applied. [`ProposeError::Lapsed`] and [`ProposeError::Stale`] mean that the guard is no longer valid: drop it.
    ///
    /// A service that returns this error as its own should tell its caller whether the entry may be applied:
    /// [`CallError::Service`](crate::CallError::Service) does not.
    ///
    /// # Panics
    ///
    /// If the node's state is a [`Replicated`](crate::typed::Replicated) that cannot read the entry. Nothing is proposed then.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: if the future is dropped, the entry may still be applied. The node serves the next request for the shard
    /// only once that is decided.
    pub async fn propose(&self, bytes: impl Into<Bytes>) -> Result<Proposed, ProposeError> {
        if !self.is_valid() {
            return Err(ProposeError::Lapsed);
        }
        let guard = Some((self.shard(), self.epoch()));
        let (node, entry) = (self.node(), bytes.into());
        proposals::assert_readable(node, &entry);
        let trace = simulated::begin_proposal(guard, &entry, node.reader);
        let propose = proposals::propose(node, guard, entry, Urgency::Immediate);
        let result = node.environment.scope(propose).await;
        simulated::end_proposal(&trace, &result);
        result
    }
}

/// Rule S6b: guards that the library holds for work that it can pause.
///
/// While the lease is out, a resumable guard is *held*: it is not valid, and has not expired. [`draining`](Self::draining),
/// [`ended`](Self::ended) and [`lapsed`](Self::lapsed) count it as expired only once it cannot become valid again.
#[doc(hidden)]
impl ShardGuard {
    /// A resumable guard for a shard that is open. It is held if the node has no lease.
    pub(crate) fn take_resumable(
        node: &Arc<Node>,
        shard: ShardId,
        max_hold: Duration,
    ) -> Option<Self> {
        let held = || {
            let entry = node.handles.with(|handle| handle.enter(shard))?;
            // There is no lease of this generation.
            let lease = LeaseHold::new(0);
            Some(Self { lease, entry })
        };
        Some(Self::take(node, shard).or_else(held)?.resumable(max_hold))
    }

    /// Makes a new guard resumable. It expires if the lease stays out for `max_hold`.
    pub fn resumable(mut self, max_hold: Duration) -> Self {
        if let LeaseHold::Fixed { generation, .. } = self.lease
            && !mutated(Mutant::LapseCancelsWork)
        {
            let resumption = Resumption::new(self.shard(), generation, max_hold);
            self.lease = LeaseHold::Resumable(Arc::new(resumption));
        }
        self
    }

    /// Subjects the guard, and the work under it, to rule S6. To be called before an application gets it.
    pub fn make_final(&self) {
        if let LeaseHold::Resumable(resumption) = &self.lease
            && !resumption.is_final()
            && !mutated(Mutant::LentGuardResumes)
        {
            // It may not have noticed the present lease yet.
            resumption.valid_until(&self.entry.table);
            resumption.make_final();
        }
    }

    /// Another guard for the shard, even if that is draining. Its expiry is final, and it has expired if this one is not valid.
    pub fn fixed(&self) -> Self {
        let expired = AtomicBool::new(!self.is_valid());
        let generation = self.lease.generation();
        Self {
            lease: LeaseHold::Fixed {
                generation,
                expired,
            },
            entry: self.entry.share(),
        }
    }

    /// Waits until the guard is valid. Returns `false` if it has expired. Cancel safe.
    pub async fn resumed(&self) -> bool {
        self.is_valid() || self.lease.resumed(&self.entry.table).await
    }

    /// Polls a future only while the guard is valid. Returns `None` once the guard has [ended](Self::ended).
    pub async fn run<F: Future>(&self, future: F) -> Option<F::Output> {
        let (watch, future) = (self.watch(), pin!(future));
        watch.run(future).await
    }
}
