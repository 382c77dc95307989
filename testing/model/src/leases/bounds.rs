//! The configurations of the model of leases.
//!
//! Each kind of event multiplies the states, so each configuration combines only a few. A deliberate fault names the
//! configuration in which it shows, which keeps that from becoming too small.

use super::Fault;
use super::world::World;
use crate::Report;

/// `B` and `L`, in ticks. `L` must exceed `B` for the cap of rule L1a to matter.
const SHORT: (u8, u8) = (1, 2);
/// With `B` above one tick, a deposed leader can grant after its successor's election.
const LONG: (u8, u8) = (2, 3);

/// What may happen in one run. There are three nodes and one shard.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Its name in reports.
    pub name: &'static str,
    /// How many nodes hold leases and run hooks. The others only lead and ack.
    pub holders: u8,
    /// The pairs of `B` and `L` that a leader may have.
    pub timings: &'static [(u8, u8)],
    /// Elections after the first.
    pub elections: u8,
    /// Proposals after the first map.
    pub proposals: u8,
    /// Changes of a ready leader's timing.
    pub rescalings: u8,
    /// Ticks that clocks may miss, in all. `x*` is `x` plus this.
    pub missed_ticks: u8,
    /// Which entry may reach the log after later steps, or never. One does at most.
    pub late_entry: Late,
    /// Whether holders may lead.
    pub holders_lead: bool,
    /// Whether a run may also begin with the shard on the second node.
    pub starts_elsewhere: bool,
    /// Whether a grant may echo an old pong, and one at a time may be delayed.
    pub late_grants: bool,
    /// Whether `acquire` and drains take time.
    pub slow_hooks: bool,
    /// Whether a holder may skip entries by a snapshot.
    pub snapshots: bool,
    /// Whether the first holder may restart, once.
    pub restarts: bool,
    /// Whether a holder may give up its shard by itself.
    pub releases: bool,
}

/// Kinds of entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Late {
    /// None.
    Nothing,
    /// `EarlierLeasesLapsed`.
    Lapse,
    /// All.
    Any,
}

impl Bounds {
    /// Visits every state, or stops at the first counterexample.
    pub fn search(self, fault: Option<Fault>) -> Report {
        crate::search::search(self.name, World::new(self, fault))
    }
}

/// One leader that proposes one map, and nothing else.
const QUIET: Bounds = Bounds {
    name: "",
    holders: 1,
    timings: &[SHORT],
    elections: 0,
    proposals: 1,
    rescalings: 0,
    missed_ticks: 0,
    late_entry: Late::Nothing,
    holders_lead: true,
    starts_elsewhere: false,
    late_grants: false,
    slow_hooks: false,
    snapshots: false,
    restarts: false,
    releases: false,
};

pub(super) const HAND_OVERS: Bounds = Bounds {
    name: "hand-overs",
    proposals: 3,
    starts_elsewhere: true,
    slow_hooks: true,
    snapshots: true,
    releases: true,
    ..QUIET
};

pub(super) const TWO_TERMS: Bounds = Bounds {
    name: "two-terms",
    timings: &[LONG],
    elections: 1,
    proposals: 2,
    late_grants: true,
    ..QUIET
};

pub(super) const THREE_TERMS: Bounds = Bounds {
    name: "three-terms",
    elections: 2,
    proposals: 2,
    ..QUIET
};

pub(super) const LATE_GRANT: Bounds = Bounds {
    name: "late-grant",
    elections: 2,
    late_grants: true,
    ..QUIET
};

pub(super) const TWO_HOLDERS: Bounds = Bounds {
    name: "two-holders",
    holders: 2,
    starts_elsewhere: true,
    elections: 1,
    ..QUIET
};

pub(super) const RESTART: Bounds = Bounds {
    name: "restart",
    proposals: 2,
    late_grants: true,
    restarts: true,
    starts_elsewhere: true,
    ..QUIET
};

const RESTART_AND_ELECTION: Bounds = Bounds {
    name: "restart-and-election",
    elections: 1,
    late_grants: false,
    ..RESTART
};

pub(super) const CLOCK_ERROR: Bounds = Bounds {
    name: "clock-error",
    timings: &[LONG],
    elections: 2,
    missed_ticks: 1,
    ..QUIET
};

pub(super) const LATE_ENTRY: Bounds = Bounds {
    name: "late-entry",
    elections: 1,
    proposals: 2,
    late_entry: Late::Any,
    ..QUIET
};

pub(super) const TWO_LENGTHS: Bounds = Bounds {
    name: "two-lengths",
    timings: &[SHORT, LONG],
    elections: 2,
    ..QUIET
};

pub(super) const RESCALING: Bounds = Bounds {
    name: "rescaling",
    timings: &[SHORT, LONG],
    elections: 1,
    rescalings: 2,
    late_entry: Late::Lapse,
    ..QUIET
};

pub(super) const LATE_LAPSE: Bounds = Bounds {
    name: "late-lapse",
    rescalings: 1,
    late_entry: Late::Lapse,
    holders_lead: false,
    ..TWO_LENGTHS
};

/// The configurations of the gate.
pub const SMALL: &[Bounds] = &[
    HAND_OVERS,
    TWO_TERMS,
    THREE_TERMS,
    LATE_GRANT,
    TWO_HOLDERS,
    RESTART,
    RESTART_AND_ELECTION,
    CLOCK_ERROR,
    LATE_ENTRY,
    TWO_LENGTHS,
    RESCALING,
    LATE_LAPSE,
];

/// Those of `.ci/full`.
pub const LARGE: &[Bounds] = &[
    Bounds {
        name: "four-terms",
        elections: 3,
        ..TWO_LENGTHS
    },
    Bounds {
        name: "three-terms-rescaling",
        elections: 2,
        ..RESCALING
    },
    Bounds {
        name: "three-terms-two-holders",
        elections: 2,
        proposals: 2,
        ..TWO_HOLDERS
    },
    Bounds {
        name: "late-grant-clock-error",
        late_grants: true,
        ..CLOCK_ERROR
    },
    Bounds {
        name: "late-entry-rescaling",
        late_entry: Late::Any,
        ..RESCALING
    },
    Bounds {
        name: "hand-overs-two-terms",
        elections: 1,
        restarts: true,
        ..HAND_OVERS
    },
    Bounds {
        name: "hand-overs-delayed",
        missed_ticks: 1,
        late_entry: Late::Any,
        late_grants: true,
        ..HAND_OVERS
    },
];
