//! What an entry may do to the replicated state. See `engine::invariants`.

use super::state::{Change, Pending, Replicated};
use crate::testing::mutants::checks_invariants;
use crate::types::cordons::MAX_CORDONS;
use crate::types::ids::{Epoch, LogIndex, ShardId};
use crate::types::timing::LeaseSpans;

/// Checking more shards of a proposal would make a debug build miss its peers' timeouts.
const MAX_CHECKED_SHARDS: u32 = 4_096;

/// What the checks compare before and after an entry.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Summary {
    committed: LogIndex,
    pending: Option<LogIndex>,
    spans: LeaseSpans,
    version: u8,
    epochs_after: Epoch,
}

impl Replicated {
    pub(super) fn summary(&self) -> Summary {
        Summary {
            committed: self.committed.index(),
            pending: self.pending.as_ref().map(|pending| pending.map.index()),
            spans: self.spans,
            version: self.version,
            epochs_after: self.epochs_after,
        }
    }

    /// Asserts that the entry at `index` has changed what `change` reports, and nothing else.
    pub(super) fn check_change(&self, before: Summary, index: LogIndex, change: &Change) {
        if !checks_invariants() {
            return;
        }
        let mut expected = before;
        match change {
            Change::LeaderOpened { spans, .. } => expected.spans = before.spans.longest(*spans),
            Change::EarlierLeasesLapsed => expected.spans = self.spans,
            Change::Proposed { pending, .. } => {
                expected.pending = Some(index);
                self.check_proposal(index, pending);
            }
            Change::Committed { map } => {
                assert_eq!(
                    Some(map.index()),
                    before.pending,
                    "P2: another map than the pending one is committed"
                );
                (expected.committed, expected.pending) = (map.index(), None);
            }
            Change::VersionRaised { version } => expected.version = before.version.max(*version),
            Change::EpochsBegin { after } => {
                expected.epochs_after = before.epochs_after.max(*after)
            }
            Change::Cordoned(cordons) => assert!(cordons.len() <= MAX_CORDONS, "too many cordons"),
            Change::Ordered(orders) => assert!(orders.are_possible(), "too many orders"),
            Change::Void(_) | Change::App(_) | Change::Registered(_) => {}
        }
        assert_eq!(
            self.summary(),
            expected,
            "entry {index} has other effects than it reports"
        );
    }

    fn check_proposal(&self, index: LogIndex, pending: &Pending) {
        let (old, new) = (&self.committed, &pending.map);
        assert!(
            old.shards() == 0 || old.shards() == new.shards(),
            "P2: the number of shards changes"
        );
        let fresh = Epoch(self.epochs_after.0.saturating_add(index.0));
        for shard in (0..new.shards().min(MAX_CHECKED_SHARDS)).map(ShardId) {
            let owners = [old.owner(shard), new.owner(shard)];
            if owners[0] == owners[1] && new.epoch(shard) == old.epoch(shard) {
                continue;
            }
            assert_eq!(
                new.epoch(shard),
                fresh,
                "I3: shard {shard} changes its owner without a new epoch"
            );
            // Only a forged snapshot has this epoch already.
            let mut owners = owners.into_iter().flatten();
            assert!(
                owners.all(|owner| pending.ack_set.contains(owner)) || old.epoch(shard) == fresh,
                "I4: shard {shard} can move without an acknowledgement of its old or new owner"
            );
        }
    }
}
