//! What one node may do, by the rules P, S and L of `docs/internals/protocol.md`.
//!
//! A step that the rules forbid returns the rule. Nothing here says *when* a node takes a step that is allowed: the failure
//! detector, the placement and all timeouts are left open, so safety cannot depend on them.
//!
//! `cx.has(Fault::..)` marks a deliberate fault. Skip those branches when you read the rules.

use std::fmt::Debug;
use std::hash::Hash;
use std::ops::Add;

use super::Fault;

mod leader;
mod log;
mod owner;

pub(crate) use leader::{Follower, Leader};
pub(crate) use log::{Entry, Logged, Map, Place, Replica};
pub(crate) use owner::{Grant, Lease, Slot, Stage};

/// Times, terms, indices and epochs. The checker counts ticks in a byte, and a trace has nanoseconds.
pub(crate) trait Number: Copy + Ord + Default + Hash + Debug + Add<Output = Self> {
    /// `x*`: when one clock has advanced by this much, every other has advanced by at least `self`.
    fn starred(self, error: Self) -> Self;
}

/// An incarnation: a `NodeId` with a `BootId`.
pub(crate) type Peer = u8;

/// The owner of a shard in a map without members.
pub(crate) const NOBODY: Peer = Peer::MAX;

/// The result of a step, or the rule that forbids it.
pub(crate) type Allowed<R = ()> = Result<R, &'static str>;

pub(crate) fn require(holds: bool, rule: &'static str) -> Allowed {
    if holds { Ok(()) } else { Err(rule) }
}

/// The circumstances of a step.
#[derive(Clone, Copy)]
pub(crate) struct Context<T> {
    /// The clock of the node that takes the step.
    pub(crate) now: T,
    /// `e`, as [`Number::starred`] takes it.
    pub(crate) error: T,
    pub(crate) fault: Option<Fault>,
}

impl<T: Number> Context<T> {
    pub(crate) fn has(self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    /// When `span` has passed on every clock, counted from `since` on this one.
    fn certainly_after(self, since: T, span: T) -> T {
        match self.has(Fault::LapseWithoutStar) {
            true => since + span,
            false => since + span.starred(self.error),
        }
    }
}

/// The lengths of leases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Spans<T> {
    /// `B`.
    pub(crate) bound: T,
    /// `L`.
    pub(crate) lease: T,
}

impl<T: Number> Spans<T> {
    pub(crate) fn longest(self, other: Self) -> Self {
        Self {
            bound: self.bound.max(other.bound),
            lease: self.lease.max(other.lease),
        }
    }

    fn shortest(self, other: Self) -> Self {
        Self {
            bound: self.bound.min(other.bound),
            lease: self.lease.min(other.lease),
        }
    }

    pub(crate) fn covers(self, other: Self) -> bool {
        self.longest(other) == self
    }
}

/// One incarnation, in a cluster with at most so many shards and incarnations.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Node<T, const SHARDS: usize, const PEERS: usize> {
    pub(crate) me: Peer,
    /// Whose shards it serves. That is `me`, unless a deliberate fault is on.
    pub(crate) serves_for: Peer,
    /// The newest term that it has seen.
    pub(crate) term: T,
    /// The lengths that it would like to promise as a leader (L7).
    pub(crate) timing: Spans<T>,
    pub(crate) replica: Replica<T, SHARDS>,
    pub(crate) lease: Lease<T>,
    pub(crate) slots: [Slot<T>; SHARDS],
    /// It has given up its shards (S7).
    pub(crate) has_released: bool,
    pub(crate) leader: Option<Leader<T, PEERS>>,
}

impl<T: Number, const SHARDS: usize, const PEERS: usize> Node<T, SHARDS, PEERS> {
    /// S5: a node starts without shards and without a lease.
    pub(crate) fn new(me: Peer, timing: Spans<T>) -> Self {
        Self {
            me,
            serves_for: me,
            term: T::default(),
            timing,
            replica: Replica::new(),
            lease: Lease::default(),
            slots: [Slot::default(); SHARDS],
            has_released: false,
            leader: None,
        }
    }

    /// S5: the next incarnation keeps only its disk.
    pub(crate) fn restart(&mut self, cx: Context<T>, me: Peer) {
        let former = std::mem::replace(self, Self::new(me, self.timing));
        self.replica = former.replica;
        if cx.has(Fault::OwnerWithoutBoot) {
            self.serves_for = former.me;
        }
    }

    /// A newer term deposes a leader.
    pub(crate) fn learn(&mut self, term: T) {
        if term > self.term {
            self.term = term;
            self.leader = None;
        }
    }

    /// Applies the next entry that raft has committed.
    pub(crate) fn apply(&mut self, cx: Context<T>, logged: &Logged<T, SHARDS>) {
        self.learn(logged.term);
        let previous = self.replica.last_leader;
        if !self.replica.apply(cx, logged) {
            return;
        }
        if let Entry::Proposed { .. } | Entry::Committed { .. } = logged.entry {
            self.follow_maps(cx);
        }
        self.lead_after(cx, logged, previous);
    }

    /// P3: a snapshot has the pending proposal too.
    pub(crate) fn install(&mut self, cx: Context<T>, mut snapshot: Replica<T, SHARDS>) {
        if cx.has(Fault::SnapshotWithoutPending) {
            snapshot.pending = None;
        }
        if snapshot.latest() >= self.replica.latest() {
            self.replica = snapshot;
            self.follow_maps(cx);
        }
    }
}
