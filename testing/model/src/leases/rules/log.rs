//! The entries of the log, and the state that they build (rules P1, P2 and L4a).

use super::{Context, Fault, NOBODY, Number, Peer, Spans};

/// A shard's owner and its fencing token.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Place<T> {
    pub(crate) owner: Peer,
    pub(crate) epoch: T,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Map<T, const SHARDS: usize> {
    /// The index of its proposal.
    pub(crate) index: T,
    pub(crate) places: [Place<T>; SHARDS],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Entry<T, const SHARDS: usize> {
    /// `LeaderOpened`.
    Opened { leader: Peer, spans: Spans<T> },
    /// `ProposedShardMap`.
    Proposed { base: T, owners: [Peer; SHARDS] },
    /// `ShardMapCommitted`, with the term in which it was decided.
    Committed { map: T, term: T },
    /// `EarlierLeasesLapsed`, likewise.
    Lapsed { spans: Spans<T>, term: T },
}

/// An entry at its position in the log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Logged<T, const SHARDS: usize> {
    pub(crate) index: T,
    /// The term in which raft has written it.
    pub(crate) term: T,
    /// The epoch that belongs to this index (P7).
    pub(crate) epoch: T,
    pub(crate) entry: Entry<T, SHARDS>,
}

/// The state after some prefix of the log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Replica<T, const SHARDS: usize> {
    pub(crate) committed: Map<T, SHARDS>,
    /// The pending proposal, and its term.
    pub(crate) pending: Option<(Map<T, SHARDS>, T)>,
    /// The leader of the last ready term (L4).
    pub(crate) last_leader: Peer,
    /// The longest leases that may still be valid (L4a).
    pub(crate) spans: Spans<T>,
}

impl<T: Number, const SHARDS: usize> Replica<T, SHARDS> {
    pub(crate) fn new() -> Self {
        let (owner, epoch) = (NOBODY, T::default());
        Self {
            committed: Map {
                index: T::default(),
                places: [Place { owner, epoch }; SHARDS],
            },
            pending: None,
            last_leader: NOBODY,
            spans: Spans::default(),
        }
    }

    /// The latest map, committed or not.
    pub(crate) fn latest_map(&self) -> &Map<T, SHARDS> {
        let pending = self.pending.as_ref();
        pending.map_or(&self.committed, |(map, _)| map)
    }

    pub(crate) fn latest(&self) -> T {
        self.latest_map().index
    }

    /// The old and the new owner of each shard that the pending proposal moves. They are its ack set (P2).
    pub(crate) fn moves(&self) -> impl Iterator<Item = (Peer, Peer)> {
        let places = self.committed.places.iter().zip(&self.latest_map().places);
        places
            .filter(|(old, new)| old != new)
            .map(|(old, new)| (old.owner, new.owner))
    }

    /// Returns whether the entry has taken effect.
    pub(crate) fn apply(&mut self, cx: Context<T>, logged: &Logged<T, SHARDS>) -> bool {
        match logged.entry {
            // L4a: the log keeps the longest leases so far.
            Entry::Opened { leader, spans } => {
                self.last_leader = leader;
                self.spans = self.spans.longest(spans);
                if cx.has(Fault::EarlierSpansForgotten) {
                    self.spans = spans;
                }
            }
            // L4a: void unless it was decided in the term in which it was written.
            Entry::Lapsed { spans, term } => {
                if term != logged.term && !cx.has(Fault::LapsedByAnyTerm) {
                    return false;
                }
                self.spans = spans;
            }
            // P2: a proposal supersedes the pending one.
            Entry::Proposed { base, owners } => {
                if base != self.committed.index {
                    return false;
                }
                self.pending = Some((self.next_map(cx, logged, owners), logged.term));
            }
            // P1, P2: only the latest proposal can be committed, and only in the term of the decision.
            Entry::Committed { map, term } => {
                let is_latest = map == self.latest() || cx.has(Fault::CommitsAnyProposal);
                if term != logged.term || !is_latest || self.pending.is_none() {
                    return false;
                }
                self.committed = *self.latest_map();
                self.pending = None;
            }
        }
        true
    }

    /// P2: a shard gets a new epoch if its owner differs from that in the committed map. One without an owner needs none.
    fn next_map(
        &self,
        cx: Context<T>,
        logged: &Logged<T, SHARDS>,
        owners: [Peer; SHARDS],
    ) -> Map<T, SHARDS> {
        let mut map = match cx.has(Fault::EpochsInEntry) {
            true => *self.latest_map(),
            false => self.committed,
        };
        map.index = logged.index;
        for (place, owner) in map.places.iter_mut().zip(owners) {
            if owner == NOBODY {
                place.epoch = T::default();
            } else if place.owner != owner && !cx.has(Fault::EpochNotRaised) {
                place.epoch = logged.epoch;
            }
            place.owner = owner;
        }
        map
    }
}
