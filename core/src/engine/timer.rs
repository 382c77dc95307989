//! The engine's timers. Each has a name, so that a trace shows why the engine was woken.

use std::cell::Cell;

use crate::types::time::Time;

/// The purpose of a timer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum Timer {
    /// A gossip timer is due.
    Gossip,
    /// A bootstrap timer is due.
    Bootstrap,
    /// This node's lease expires.
    LeaseExpiry,
    /// A failed `acquire` hook is retried.
    AcquireRetry,
    /// The application has lagged behind the log for too long.
    CatchUpTimeout,
    /// A leaving node may exit without being dismissed.
    ExitAlone,
    /// The services have not been ready for `unready_after`.
    ReportUnready,
    /// A stalled node probes its peers or diagnoses the cause.
    StallCheck,
    /// A node of a replaced cluster has notified the others, and stops.
    StopReplacedNode,
    /// The leader pings.
    Ping,
    /// An entry that the leader proposed is presumed lost.
    ProposalRetry,
    /// A rejected change of the raft configuration may be retried.
    MemberChangeRetry,
    /// The leases of earlier leaders have expired.
    EarlierLeasesExpiry,
    /// A silent node's lease has expired, so it may be excused.
    SilentNodeLeaseExpiry,
    /// A node counts as dead unless it has responded by then.
    LivenessTimeout,
    /// A node has not applied a proposal within `ack_timeout`.
    ApplyTimeout,
    /// A node has not drained within `drain_timeout`.
    DrainTimeout,
    /// The delay that batches changes into one map has passed.
    SettleDelay,
    /// A flapping node may have shards again.
    FlapBackoff,
    /// The leader stops waiting for new owners to serve their shards.
    HandOverTimeout,
    /// A pin, a bench or an avoidance expires.
    PinExpiry,
    /// The leader stops waiting for nodes to prepare shards.
    PrepareTimeout,
    /// The leader stops waiting for the next step of a rollout.
    RolloutTimeout,
}

/// Collects the earliest timer while the leader evaluates conditions that depend on time.
#[derive(Debug, Default)]
pub(super) struct Alarm(Cell<Option<(Time, Timer)>>);

impl Alarm {
    pub(super) fn set(&self, at: impl Into<Option<Time>>, timer: Timer) {
        let new = at.into().map(|at| (at, timer));
        self.0.set(earliest([self.0.get(), new]));
    }

    pub(super) fn next(&self) -> Option<(Time, Timer)> {
        self.0.get()
    }
}

/// The earliest timer. Ties are broken by the order of [`Timer`].
pub(super) fn earliest(
    timers: impl IntoIterator<Item = Option<(Time, Timer)>>,
) -> Option<(Time, Timer)> {
    timers.into_iter().flatten().min()
}
