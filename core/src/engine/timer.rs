//! What the engine waits for: each time at which it wants to be woken has a name.

use std::cell::Cell;

use crate::types::time::Time;

/// What is due at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum Timer {
    /// Gossip sends, asks or sweeps.
    Gossip,
    /// The founding of a cluster goes on.
    Bootstrap,
    /// This node's lease lapses.
    LeaseExpiry,
    /// A shard that could not be acquired is tried again.
    AcquireRetry,
    /// The replicated state has been behind the log for too long.
    CatchUpTimeout,
    /// A node that leaves goes without being dismissed.
    ExitAlone,
    /// Services have not been ready for so long that it is told.
    ReportUnready,
    /// It is time to say what the node waits for.
    StallCheck,
    /// A node of a replaced cluster has told the others, and stops.
    StopReplacedNode,
    /// The leader pings.
    Ping,
    /// An entry of the leader's seems lost.
    ProposalRetry,
    /// The raft group may be changed again.
    MemberChangeRetry,
    /// Leases that earlier leaders granted have lapsed.
    EarlierLeasesExpiry,
    /// A silent node may be excused.
    SilentNodeLeaseExpiry,
    /// A node counts as dead if it stays silent.
    LivenessTimeout,
    /// A node has had its time to apply a proposal.
    ApplyTimeout,
    /// A node has had its time to drain.
    DrainTimeout,
    /// Changes that came shortly after one another become one map.
    SettleDelay,
    /// A node that came and went too often may have shards again.
    FlapBackoff,
    /// A hand-over has had its time.
    HandOverTimeout,
    /// A shard may leave, or come back to, where it was held or kept away.
    PinExpiry,
}

/// The earliest of several timers, collected while questions are answered whose answer time alone will change.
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

/// Of timers that are due at once, the first in the order of [`Timer`].
pub(super) fn earliest(
    timers: impl IntoIterator<Item = Option<(Time, Timer)>>,
) -> Option<(Time, Timer)> {
    timers.into_iter().flatten().min()
}
