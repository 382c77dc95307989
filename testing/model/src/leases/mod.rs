//! The model of leases and hand-overs.
//!
//! - `rules`: what one node may do. Both of the following run this same code.
//! - `world`: a few such nodes with raft, clocks and a network, for the checker. [`bounds`] keeps it finite.
//! - [`trace`]: one such node beside each real engine of the simulator.

pub mod bounds;
mod rules;
pub mod trace;
mod world;

use bounds::{
    CLOCK_ERROR, HAND_OVERS, LATE_ENTRY, LATE_GRANT, LATE_LAPSE, RESCALING, RESTART, THREE_TERMS,
    TWO_HOLDERS, TWO_LENGTHS, TWO_TERMS,
};

crate::declare_faults! {
    // Rules P.
    ServesBeforeReady = "serves-before-ready" in TWO_TERMS,
    GrantsBeforeReady = "grants-before-ready" in TWO_HOLDERS,
    CommitsAnyProposal = "commits-any-proposal" in LATE_ENTRY,
    EpochsInEntry = "epochs-in-entry" in HAND_OVERS,
    EpochNotRaised = "epoch-not-raised" in HAND_OVERS,
    AckSetWithoutGainers = "ack-set-without-gainers" in HAND_OVERS,
    SnapshotWithoutPending = "snapshot-without-pending" in HAND_OVERS,
    AnyAckCounts = "any-ack-counts" in HAND_OVERS,
    // Rules S.
    ServesLostUntilCommit = "serves-lost-until-commit" in HAND_OVERS,
    AckBeforeDrain = "ack-before-drain" in HAND_OVERS,
    EarlierDrainsForgotten = "earlier-drains-forgotten" in HAND_OVERS,
    ServesBeforeCommit = "serves-before-commit" in HAND_OVERS,
    AcquiredUnchecked = "acquired-unchecked" in HAND_OVERS,
    LeaseUnchecked = "lease-unchecked" in HAND_OVERS,
    OwnerWithoutBoot = "owner-without-boot" in RESTART,
    RenewalRevivesLapsed = "renewal-revives-lapsed" in HAND_OVERS,
    FutureOutlivesLease = "future-outlives-lease" in HAND_OVERS,
    // Rules L.
    ClockStopsInSleep = "clock-stops-in-sleep" in HAND_OVERS,
    LeaseFromReceipt = "lease-from-receipt" in TWO_TERMS,
    OwnLeaseLength = "own-lease-length" in TWO_LENGTHS,
    GrantOfOldTerm = "grant-of-old-term" in LATE_GRANT,
    BootIgnoredInGrant = "boot-ignored-in-grant" in RESTART,
    GrantCountsAtOnce = "grant-counts-at-once" in HAND_OVERS,
    WaitingGrantsKept = "waiting-grants-kept" in THREE_TERMS,
    LeaderKeepsGrants = "leader-keeps-grants" in THREE_TERMS,
    LapseWithoutStar = "lapse-without-star" in CLOCK_ERROR,
    CommitWithoutLeaseWait = "commit-without-lease-wait" in HAND_OVERS,
    GrantWithoutQuorum = "grant-without-quorum" in TWO_TERMS,
    QuorumWhenAnswered = "quorum-when-answered" in TWO_TERMS,
    InheritedLeasesForgotten = "inherited-leases-forgotten" in TWO_TERMS,
    InheritedLeasesTooShort = "inherited-leases-too-short" in TWO_TERMS,
    EarlierSpansForgotten = "earlier-spans-forgotten" in TWO_LENGTHS,
    LapsedAtOnce = "lapsed-at-once" in TWO_LENGTHS,
    LapsedByAnyTerm = "lapsed-by-any-term" in LATE_LAPSE,
    GrantsToTheExcused = "grants-to-the-excused" in LATE_ENTRY,
    LongerLeasesUnsaid = "longer-leases-unsaid" in RESCALING,
}
