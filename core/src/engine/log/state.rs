//! The protocol's part of the raft state machine: the committed map, the pending proposal and the last leader.
//!
//! Every replica passes the same entries to [`Replicated::apply`] and gets the same [`Change`]s. The effect of a proposal is
//! decided here, when it is *applied*, never when it is proposed (rule P2).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::entry::LogMessage;
use crate::engine::map::encoding::{decode_assignment, decode_map, encode_map};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::cordons::{self, Cordons, MAX_CORDONS};
use crate::types::ids::{Epoch, Instance, LogIndex, ShardId, Term};
use crate::types::orders::Orders;
use crate::types::register::{self, Register};
pub use crate::types::shard_map::StaleEpoch;
use crate::types::shard_map::{Assignment, ShardMap, ack_set};
use crate::types::timing::LeaseSpans;
use crate::types::versions::{FIRST, stored};

/// How many log indices [`force_new_cluster`](crate::recover::force_new_cluster) skips, so that the new cluster's epochs
/// exceed any that the lost nodes issued.
///
/// That holds unless their log was ahead of this one by more than this. If epochs are based on the clock, a plausible clock
/// is used instead.
pub const EPOCH_LEAP: u64 = 1 << 32;

/// A proposal that is neither committed nor superseded.
#[derive(Clone, PartialEq, Debug)]
pub struct Pending {
    /// The proposed map, with epochs derived from the map that was committed when the proposal was applied.
    pub map: Arc<ShardMap>,
    /// Term of the entry.
    pub term: Term,
    /// The incarnations that must acknowledge, or be excused, before it is committed.
    pub ack_set: Arc<BTreeSet<Instance>>,
}

/// The replicated state of the protocol.
#[derive(Clone, PartialEq, Debug)]
pub struct Replicated {
    /// The committed map.
    pub committed: Arc<ShardMap>,
    /// The latest proposal, until it is decided.
    pub pending: Option<Pending>,
    /// The last ready term and who led it (rule L4).
    pub opened: Option<(Term, Instance)>,
    /// The longest durations of leases that may still be valid (rule L4).
    pub spans: LeaseSpans,
    /// The cluster's protocol version. No entry in the log is newer.
    pub version: u8,
    /// The cordoned and drained nodes (rule M9).
    pub cordons: Arc<Cordons>,
    /// The epoch base: a proposal's new epochs are this plus its log index (rule P7).
    pub epochs_after: Epoch,
    /// The operator's standing orders (rules M14, M15).
    pub orders: Arc<Orders>,
    /// Rule P8.
    pub register: Register,
}

impl Default for Replicated {
    fn default() -> Self {
        Self {
            committed: Arc::default(),
            pending: None,
            opened: None,
            spans: LeaseSpans::default(),
            version: FIRST,
            cordons: Arc::default(),
            epochs_after: Epoch(0),
            orders: Arc::default(),
            register: Register::default(),
        }
    }
}

/// The effect of an applied entry.
#[derive(Clone, PartialEq, Debug)]
pub enum Change {
    /// A leader opened its term.
    LeaderOpened {
        /// The new leader.
        leader: Instance,
        /// Leader of the last ready term before this one.
        previous: Option<Instance>,
        /// The longest lease durations of this and earlier terms.
        spans: LeaseSpans,
    },
    /// From now on, only the lease durations of this term's leader count.
    EarlierLeasesLapsed,
    /// A proposal took effect, superseding any pending one.
    Proposed {
        /// The proposal.
        pending: Pending,
        /// The proposal that it superseded.
        superseded: Option<LogIndex>,
        /// The leader's human-readable reason.
        reason: String,
    },
    /// The pending proposal was committed.
    Committed {
        /// The newly committed map.
        map: Arc<ShardMap>,
    },
    /// The cluster's protocol version was raised.
    VersionRaised {
        /// The new version.
        version: u8,
    },
    /// The epoch base was set.
    EpochsBegin {
        /// All later epochs are larger than this.
        after: Epoch,
    },
    /// The entry has no effect, by rule P1 or P2 or because it does not fit the map it is based on.
    Void(VoidReason),
    /// An application's entry, to be applied, or rejected because its epoch is stale.
    App(Result<(), StaleEpoch>),
    /// The cordons after the entry.
    Cordoned(Arc<Cordons>),
    /// The standing orders after the entry.
    Ordered(Arc<Orders>),
    /// The register after the entry.
    Registered(Register),
}

/// Why an entry of the protocol is void.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoidReason {
    /// `ShardMapCommitted` or `EarlierLeasesLapsed` decided by a leader of another term (rule P1).
    OtherTerm,
    /// `ShardMapCommitted` for a proposal that is not the latest (rule P2).
    NotLatest,
    /// A proposal based on a map other than the committed one.
    OtherBase,
    /// A proposal that cannot be decoded or does not fit the cluster.
    Unreadable,
    /// A version that the cluster has reached already.
    OldVersion,
}

/// A snapshot of [`Replicated`] that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the snapshot of the shard maps cannot be read: {0}")]
pub struct ReplicatedDecodeError(String);

#[derive(Serialize, Deserialize)]
struct Encoded {
    committed: Bytes,
    pending: Option<(Bytes, Term, Vec<Instance>)>,
    opened: Option<(Term, Instance)>,
    spans: LeaseSpans,
    version: u8,
    cordons: Cordons,
}

impl Replicated {
    /// Applies the entry at `index`, written in `term`.
    pub fn apply(&mut self, index: LogIndex, term: Term, message: &LogMessage) -> Change {
        let before = self.summary();
        let change = self.apply_message(index, term, message);
        self.check_change(before, index, &change);
        change
    }

    fn apply_message(&mut self, index: LogIndex, term: Term, message: &LogMessage) -> Change {
        match message {
            LogMessage::LeaderOpened { leader, spans } => {
                self.spans = self.spans.longest(*spans);
                if mutated(Mutant::EarlierSpansForgotten) {
                    self.spans = *spans;
                }
                let previous = self
                    .opened
                    .replace((term, leader.clone()))
                    .map(|(_, previous)| previous);
                Change::LeaderOpened {
                    leader: leader.clone(),
                    previous,
                    spans: self.spans,
                }
            }
            LogMessage::ProposedShardMap {
                base,
                assignment,
                reason,
            } => self.apply_proposal(index, term, *base, assignment, reason),
            LogMessage::ShardMapCommitted { map, term: decided } => {
                self.apply_commit(term, *map, *decided)
            }
            LogMessage::VersionRaised { version } if *version <= self.version => {
                Change::Void(VoidReason::OldVersion)
            }
            LogMessage::VersionRaised { version } => {
                self.version = *version;
                Change::VersionRaised { version: *version }
            }
            LogMessage::EpochsBegin { after } => {
                // The base never decreases, so that epochs only rise.
                self.epochs_after = self.epochs_after.max(*after);
                Change::EpochsBegin {
                    after: self.epochs_after,
                }
            }
            LogMessage::App {
                shard: Some(register::SHARD),
                epoch,
                bytes,
            } if self.version >= stored::REGISTER => {
                let swapped = self.register.swap(*epoch, bytes);
                swapped.map_or_else(|stale| Change::App(Err(stale)), Change::Registered)
            }
            LogMessage::App { shard, epoch, .. } => Change::App(self.check_guard(*shard, *epoch)),
            LogMessage::NodeCordoned { node, cordon } => {
                cordons::set(Arc::make_mut(&mut self.cordons), node, *cordon);
                Change::Cordoned(self.cordons.clone())
            }
            LogMessage::Ordered(order) => {
                Arc::make_mut(&mut self.orders).apply(order);
                Change::Ordered(self.orders.clone())
            }
            LogMessage::EarlierLeasesLapsed { term: decided, .. }
                if *decided != term && !mutated(Mutant::LapsedByAnyTerm) =>
            {
                Change::Void(VoidReason::OtherTerm)
            }
            LogMessage::EarlierLeasesLapsed { spans, .. } => {
                self.spans = *spans;
                Change::EarlierLeasesLapsed
            }
        }
    }

    /// Converts the state to that of a recovered cluster whose log continues after `begins_after`.
    ///
    /// Its epochs must exceed all that the old cluster issued, including those of lost entries after `last`. Those cannot be
    /// ahead of `wall`, the time in microseconds (rule P7). If the clock is evidently wrong, this assumes that at most
    /// [`EPOCH_LEAP`] entries were lost.
    pub(crate) fn begin_anew(&mut self, last: LogIndex, begins_after: LogIndex, wall: u64) {
        if self.version == FIRST {
            // In version 1 epochs are log indices, and the log has already skipped ahead.
            return;
        }
        let newest = self.epochs_after.0.saturating_add(last.0);
        let begin = match wall > newest {
            true => wall,
            false => newest.saturating_add(EPOCH_LEAP),
        };
        self.epochs_after = Epoch(begin.saturating_sub(begins_after.0));
    }

    /// The latest proposal that was applied, committed or not; 0 before any.
    pub fn latest(&self) -> LogIndex {
        self.pending
            .as_ref()
            .map_or(self.committed.index(), |pending| pending.map.index())
    }

    fn apply_proposal(
        &mut self,
        index: LogIndex,
        term: Term,
        base: LogIndex,
        assignment: &[u8],
        reason: &str,
    ) -> Change {
        if base != self.committed.index() {
            return Change::Void(VoidReason::OtherBase);
        }
        let Ok(assignment) = decode_assignment(assignment, &self.committed) else {
            return Change::Void(VoidReason::Unreadable);
        };
        let Ok(map) = self.next_map(index, &assignment) else {
            return Change::Void(VoidReason::Unreadable);
        };
        let mut ack_set = ack_set(&self.committed, &map);
        if mutated(Mutant::AckSetWithoutGainers) {
            ack_set.retain(|instance| self.committed.owned_by(instance).next().is_some());
        }
        let ack_set = Arc::new(ack_set);
        let pending = Pending {
            map: Arc::new(map),
            term,
            ack_set,
        };
        let superseded = self
            .pending
            .replace(pending.clone())
            .map(|old| old.map.index());
        Change::Proposed {
            pending,
            superseded,
            reason: reason.to_owned(),
        }
    }

    fn next_map(
        &self,
        index: LogIndex,
        assignment: &Assignment,
    ) -> Result<ShardMap, crate::types::shard_map::AssignmentError> {
        let fresh = Epoch(self.epochs_after.0.saturating_add(index.0));
        // Deliberate fault: epochs as if carried in the entry, computed from the map that the *proposer* saw as pending
        // instead of the one committed when the entry is applied.
        if mutated(Mutant::EpochsFromPending)
            && let Some(pending) = &self.pending
        {
            return pending.map.next(index, fresh, assignment);
        }
        self.committed.next(index, fresh, assignment)
    }

    fn apply_commit(&mut self, term: Term, map: LogIndex, decided: Term) -> Change {
        if decided != term {
            return Change::Void(VoidReason::OtherTerm);
        }
        match self.pending.take() {
            Some(pending) if pending.map.index() == map || mutated(Mutant::CommitsAnyProposal) => {
                self.committed = pending.map.clone();
                Change::Committed { map: pending.map }
            }
            other => {
                self.pending = other;
                Change::Void(VoidReason::NotLatest)
            }
        }
    }

    /// Checks an entry's epoch against the *committed* map, so that a draining owner's entries still pass.
    fn check_guard(&self, shard: Option<ShardId>, given: Epoch) -> Result<(), StaleEpoch> {
        let Some(shard) = shard else { return Ok(()) };
        let current = if shard.0 < self.committed.shards() {
            self.committed.epoch(shard)
        } else {
            Epoch(0)
        };
        if mutated(Mutant::StaleProposalsApplied) {
            return Ok(());
        }
        if current == given && given != Epoch(0) {
            Ok(())
        } else {
            Err(StaleEpoch {
                shard,
                given,
                current,
            })
        }
    }

    /// Encodes the state for a raft snapshot, including the pending proposal (rule P3).
    pub fn encode(&self) -> Bytes {
        let pending = self
            .pending
            .as_ref()
            .filter(|_| !mutated(Mutant::SnapshotWithoutPending));
        let pending = pending.map(|p| {
            (
                encode_map(&p.map),
                p.term,
                p.ack_set.iter().cloned().collect(),
            )
        });
        let encoded = Encoded {
            committed: encode_map(&self.committed),
            pending,
            opened: self.opened.clone(),
            spans: self.spans,
            version: self.version,
            cordons: Cordons::clone(&self.cordons),
        };
        let mut bytes = postcard::to_stdvec(&encoded).expect("plain data always encodes");
        if self.version > FIRST {
            let since_second = (self.epochs_after, &*self.orders);
            bytes = postcard::to_extend(&since_second, bytes).expect("plain data always encodes");
        }
        if self.version >= stored::REGISTER {
            bytes = postcard::to_extend(&self.register, bytes).expect("plain data always encodes");
        }
        bytes.into()
    }

    /// Reads what [`encode`](Self::encode) wrote.
    pub fn decode(bytes: &[u8]) -> Result<Self, ReplicatedDecodeError> {
        let unreadable = |e: &dyn std::fmt::Display| ReplicatedDecodeError(e.to_string());
        let (encoded, rest): (Encoded, _) =
            postcard::take_from_bytes(bytes).map_err(|e| unreadable(&e))?;
        let ((epochs_after, orders), rest): ((Epoch, Orders), _) = if encoded.version > FIRST {
            postcard::take_from_bytes(rest).map_err(|e| unreadable(&e))?
        } else {
            Default::default()
        };
        let register = match encoded.version >= stored::REGISTER {
            true => postcard::from_bytes(rest).map_err(|e| unreadable(&e))?,
            false => Register::default(),
        };
        let committed = Arc::new(decode_map(&encoded.committed).map_err(|e| unreadable(&e))?);
        let pending = match encoded.pending {
            None => None,
            Some((map, term, acks)) => {
                let map = decode_map(&map).map_err(|e| unreadable(&e))?;
                if map.index() <= committed.index() {
                    return Err(unreadable(
                        &"the proposal is not newer than the committed map",
                    ));
                }
                if committed.shards() != 0 && map.shards() != committed.shards() {
                    return Err(unreadable(&"the proposal has a different number of shards"));
                }
                Some(Pending {
                    map: Arc::new(map),
                    term,
                    ack_set: Arc::new(acks.into_iter().collect()),
                })
            }
        };
        if encoded.cordons.len() > MAX_CORDONS {
            return Err(unreadable(&"it exceeds the limit on cordons"));
        }
        if !orders.are_possible() {
            return Err(unreadable(&"it exceeds the limit on orders"));
        }
        Ok(Self {
            committed,
            pending,
            opened: encoded.opened,
            spans: encoded.spans,
            version: encoded.version,
            cordons: Arc::new(encoded.cordons),
            epochs_after,
            orders: Arc::new(orders),
            register,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::engine::map::encoding::encode_assignment;
    use crate::types::cordons::Cordon;
    use crate::types::ids::{NodeId, WorkerId};
    use crate::types::orders::StandingOrder;
    use crate::types::shard_map::tests::member;
    use crate::types::timing::Timing;
    use proptest::prelude::*;

    /// Shards that alternate between two nodes, from the first or from the second.
    fn assignment(shards: usize, first: u16) -> Assignment {
        let owner = |shard: usize| WorkerId((shard as u16 + first) % 2 + 1);
        Assignment {
            members: vec![member("a", 1, 1), member("b", 2, 2)],
            owners: (0..shards).map(owner).collect(),
            weights: None,
        }
    }

    fn propose(replicated: &mut Replicated, index: u64, assignment: &Assignment) {
        let message = LogMessage::ProposedShardMap {
            base: replicated.committed.index(),
            assignment: encode_assignment(assignment, Some(&replicated.committed)),
            reason: String::new(),
        };
        let change = replicated.apply(LogIndex(index), Term(1), &message);
        assert!(matches!(change, Change::Proposed { .. }), "{change:?}");
    }

    /// A map of 9 shards committed by entry 3, a node drained by entry 5, and a map that is proposed in entry 6.
    fn in_a_change() -> Replicated {
        let mut replicated = Replicated::default();
        let leader = member("a", 1, 1).instance;
        let spans = Timing::lan().lease_spans();
        let opened = LogMessage::LeaderOpened { leader, spans };
        replicated.apply(LogIndex(2), Term(1), &opened);
        propose(&mut replicated, 3, &assignment(9, 0));
        let (map, term) = (LogIndex(3), Term(1));
        let commit = LogMessage::ShardMapCommitted { map, term };
        replicated.apply(LogIndex(4), Term(1), &commit);
        let (node, cordon) = (NodeId::new("b").unwrap(), Some(Cordon::Drained));
        let cordoned = LogMessage::NodeCordoned { node, cordon };
        replicated.apply(LogIndex(5), Term(1), &cordoned);
        propose(&mut replicated, 6, &assignment(9, 1));
        replicated
    }

    #[test]
    fn p8_the_register_is_swapped_from_version_5_and_kept_in_snapshots() {
        let mut state = Replicated {
            version: 4,
            ..Replicated::default()
        };
        let swap = |state: &mut Replicated, revision, value: &'static str| {
            let (shard, epoch, bytes) = (Some(register::SHARD), Epoch(revision), value.into());
            match state.apply(
                LogIndex(1),
                Term(1),
                &LogMessage::App {
                    shard,
                    epoch,
                    bytes,
                },
            ) {
                Change::App(Err(stale)) => Err(stale.current.0),
                _ => Ok(()),
            }
        };
        assert_eq!(swap(&mut state, 1, "early"), Err(0));
        state.version = 5;
        assert_eq!(swap(&mut state, 1, "first"), Ok(()));
        assert_eq!(swap(&mut state, 1, "second"), Err(2));
        assert!(state.encode().ends_with(b"\x02\x05first"));
        assert_eq!(Replicated::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn l4_the_longest_promises_count_until_they_have_lapsed_by_a_decision_of_the_same_term() {
        let of = |leader_bound, lease| LeaseSpans {
            leader_bound: Duration::from_millis(leader_bound),
            lease: Duration::from_millis(lease),
        };
        let mut replicated = Replicated::default();
        for (term, own, longest) in [
            (1, of(80, 340), of(80, 340)),
            (2, of(42, 900), of(80, 900)),
            (3, of(80, 340), of(80, 900)),
        ] {
            let leader = member("a", 1, 1).instance;
            let opened = LogMessage::LeaderOpened { leader, spans: own };
            replicated.apply(LogIndex(term), Term(term), &opened);
            assert_eq!(replicated.spans, longest);
        }
        let lapsed = |decided| LogMessage::EarlierLeasesLapsed {
            spans: of(80, 340),
            term: Term(decided),
        };
        let void = replicated.apply(LogIndex(4), Term(3), &lapsed(1));
        assert_eq!(void, Change::Void(VoidReason::OtherTerm));
        assert_eq!(replicated.spans, of(80, 900));
        replicated.apply(LogIndex(5), Term(3), &lapsed(3));
        assert_eq!(replicated.spans, of(80, 340));
    }

    #[test]
    fn p3_a_snapshot_holds_the_undecided_proposal() {
        let replicated = in_a_change();
        assert_eq!(replicated.latest(), LogIndex(6));
        assert_eq!(Replicated::decode(&replicated.encode()), Ok(replicated));
    }

    #[test]
    fn m9_a_snapshot_holds_the_cordons() {
        let mut replicated = in_a_change();
        let decoded = Replicated::decode(&replicated.encode()).unwrap();
        let node = NodeId::new("b").unwrap();
        assert_eq!(decoded.cordons.get(&node), Some(&Cordon::Drained));
        let cordon = None;
        let message = LogMessage::NodeCordoned { node, cordon };
        let change = replicated.apply(LogIndex(7), Term(1), &message);
        assert_eq!(change, Change::Cordoned(Arc::default()));
        assert_ne!(Replicated::decode(&replicated.encode()), Ok(decoded));
    }

    /// A proposal that is not newer than the committed map cannot have been applied after it.
    #[test]
    fn a_snapshot_whose_proposal_is_not_newer_is_refused() {
        let mut replicated = in_a_change();
        let older = ShardMap::empty().apply_assignment(LogIndex(2), &assignment(9, 1));
        let pending = replicated.pending.as_mut().unwrap();
        pending.map = Arc::new(older.unwrap());
        assert!(Replicated::decode(&replicated.encode()).is_err());
        replicated.pending.as_mut().unwrap().map = replicated.committed.clone();
        assert!(Replicated::decode(&replicated.encode()).is_err());
    }

    #[test]
    fn a_snapshot_whose_proposal_has_another_number_of_shards_is_refused() {
        let mut replicated = in_a_change();
        let other = ShardMap::empty().apply_assignment(LogIndex(6), &assignment(8, 1));
        replicated.pending.as_mut().unwrap().map = Arc::new(other.unwrap());
        assert!(Replicated::decode(&replicated.encode()).is_err());
    }

    #[test]
    fn p7_epochs_are_counted_from_where_the_log_says_and_never_fall() {
        let mut replicated = in_a_change();
        let pending = replicated.pending.clone().unwrap().map;
        assert_eq!(pending.epoch(ShardId(0)), Epoch(6), "log indices, at first");
        replicated.apply(
            LogIndex(7),
            Term(1),
            &LogMessage::VersionRaised { version: 2 },
        );
        for (index, after) in [(8, 1_000), (9, 5)] {
            let begin = LogMessage::EpochsBegin {
                after: Epoch(after),
            };
            let change = replicated.apply(LogIndex(index), Term(1), &begin);
            let after = Epoch(1_000);
            assert_eq!(change, Change::EpochsBegin { after });
        }
        let freeze = LogMessage::Ordered(StandingOrder::Freeze(true));
        replicated.apply(LogIndex(10), Term(1), &freeze);
        propose(&mut replicated, 11, &assignment(9, 1));
        let pending = replicated.pending.clone().unwrap();
        assert_eq!(pending.map.epoch(ShardId(0)), Epoch(1_011));
        assert_eq!(pending.ack_set.len(), 2);
        assert_eq!(Replicated::decode(&replicated.encode()), Ok(replicated));
    }

    proptest! {
        #[test]
        fn damaged_snapshots_are_errors_or_come_back(
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
            cut in prop::option::of(any::<prop::sample::Index>()),
        ) {
            let mut bytes = in_a_change().encode().to_vec();
            for (at, byte) in damage {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            bytes.truncate(cut.map_or(bytes.len(), |cut| cut.index(bytes.len())));
            if let Ok(replicated) = Replicated::decode(&bytes) {
                let latest = replicated.latest();
                prop_assert!(replicated.pending.is_none() || latest > replicated.committed.index());
                prop_assert_eq!(Replicated::decode(&replicated.encode()), Ok(replicated));
            }
        }
    }
}
