//! How long a program's permission to follow a log lasts: until the entity is deleted (rule E24).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::durable::Seen;
use crate::format::record::RecordKey;
use crate::mutants::{Mutant, mutated};
use crate::types::ids::CollectionId;

/// A stream whose log is created or cleared after more deletions in its shard has to be authorised again.
const MAX_DELETIONS: usize = 256;

/// The entities that were deleted last under a shard's claim. Each deletion has the number of its news.
#[derive(Default)]
pub(super) struct Deletions {
    /// The hash of each key, oldest first.
    latest: VecDeque<(u64, u64)>,
    /// The number of the last deletion that was dropped from `latest`, or 0.
    forgotten: u64,
}

impl Deletions {
    pub(super) fn add(&mut self, key: &RecordKey, number: u64) {
        if self.latest.len() == MAX_DELETIONS {
            self.forgotten = self.latest.pop_front().map_or(0, |(_, number)| number);
        }
        self.latest.push_back((xxh3_64(&key.0), number));
    }

    pub(super) fn life(&self, key: &RecordKey, now: Seen, exists: bool) -> Life {
        let hash = xxh3_64(&key.0);
        let last = self.latest.iter().rfind(|(deleted, _)| *deleted == hash);
        Life {
            now,
            exists,
            deleted: last.map_or(0, |(_, number)| *number),
            forgotten: self.forgotten,
        }
    }
}

/// What an owner knows about the deletions of one entity. Sent between nodes by position.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Life {
    now: Seen,
    exists: bool,
    /// The number of its last deletion under this claim, or 0.
    deleted: u64,
    /// Deletions up to this number may be missing.
    forgotten: u64,
}

impl Life {
    /// Whether the entity was deleted after `since`. `None` if the owner cannot tell.
    pub(crate) fn is_deleted_since(&self, since: Seen) -> Option<bool> {
        match self.now.claim == since.claim {
            true if self.deleted > since.count => Some(true),
            true => (self.forgotten <= since.count).then_some(false),
            false => (self.deleted > 0).then_some(true),
        }
    }
}

/// The last evidence that an entity is still the one that the program has authorised. Sent between nodes by position.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Grant {
    /// The id of the followed log, if that existed.
    log: Option<CollectionId>,
    /// `None` for a response that was recorded without a grant.
    seen: Option<Seen>,
    /// Whether the entity did not exist. The grant then lasts until one is created.
    is_vacant: bool,
}

/// What a later report of the owner means for a reader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Renewal {
    Holds,
    /// The key was empty, and now has an entity. The reader stays with that one, but has to be authorised for it.
    Created,
    /// The entity was deleted, or may have been.
    Ended,
}

impl Grant {
    pub(crate) fn new(log: Option<CollectionId>, life: Option<&Life>) -> Self {
        Self {
            log,
            seen: life.map(|life| life.now),
            is_vacant: life.is_some_and(|life| !life.exists),
        }
    }

    /// For a key that was empty at this point.
    #[cfg(feature = "http")]
    pub(crate) fn vacant(seen: Seen) -> Self {
        Self {
            log: None,
            seen: Some(seen),
            is_vacant: true,
        }
    }

    /// Whether the log that it was given for has been cleared.
    pub(crate) fn has_lost_log(&self, log: Option<CollectionId>) -> bool {
        self.log.is_some() && self.log != log
    }

    /// Takes a later report of the owner.
    pub(crate) fn renew(&mut self, log: Option<CollectionId>, life: Option<&Life>) -> Renewal {
        let holds = match life.zip(self.seen) {
            _ if mutated(Mutant::GrantOutlivesEntity) => true,
            // The life is read after the log, so it may know of a deletion that the log does not show yet.
            Some((life, seen)) if life.is_deleted_since(seen) == Some(true) => false,
            // No log outlives its entity.
            _ if self.log.is_some() && self.log == log => true,
            Some((life, seen)) => life
                .is_deleted_since(seen)
                .map_or(self.is_vacant, |is_deleted| !is_deleted),
            None => self.log.is_none() && (self.seen.is_none() || self.is_vacant),
        };
        if !holds {
            return Renewal::Ended;
        }
        let was_vacant = self.is_vacant;
        *self = Self {
            is_vacant: was_vacant && log.is_none() && life.is_none_or(|life| !life.exists),
            ..Self::new(log, life)
        };
        match was_vacant && !self.is_vacant && !mutated(Mutant::VacantGrantCoversEntity) {
            true => Renewal::Created,
            false => Renewal::Holds,
        }
    }
}

/// Which entity a program's own read of a log stays with. Part of the cursors that programs hold, by position.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Binding {
    /// Like the next, but it ends before its log exists only if a deletion since this point is known.
    Own(Option<Seen>),
    /// The one that its first read finds.
    First,
    /// The one that had the key at this point.
    Since(Seen),
    Granted(Grant),
}

impl Binding {
    /// Takes a report of the owner.
    pub(crate) fn renew(&mut self, log: Option<CollectionId>, life: Option<&Life>) -> Renewal {
        let is_deleted = |seen: Seen| life.and_then(|life| life.is_deleted_since(seen));
        *self = match self {
            Self::Own(_) if mutated(Mutant::SubscriptionOutlivesEntity) => return Renewal::Holds,
            Self::Granted(grant) => return grant.renew(log, life),
            Self::Own(Some(seen)) if is_deleted(*seen) == Some(true) => return Renewal::Ended,
            Self::Since(seen) if is_deleted(*seen) != Some(false) => return Renewal::Ended,
            Self::Own(_) if log.is_none() => Self::Own(life.map(|life| life.now)),
            Self::Own(_) | Self::First | Self::Since(_) => Self::Granted(Grant::new(log, life)),
        };
        Renewal::Holds
    }
}

#[cfg(test)]
mod tests {
    use funk::Epoch;

    use super::Renewal::{Created, Ended, Holds};
    use super::*;
    use crate::store::batch::Fence;

    fn key(name: &str) -> RecordKey {
        RecordKey::entity("room", name.as_bytes()).unwrap()
    }

    /// What the owner of this epoch reports about the room "a" after these deletions.
    fn life(epoch: u64, deleted: &[&str], exists: bool) -> Life {
        let mut deletions = Deletions::default();
        for (number, name) in (1..).zip(deleted) {
            deletions.add(&key(name), number);
        }
        let now = Seen {
            claim: Fence::new(Epoch(epoch), 1),
            count: deleted.len() as u64,
        };
        deletions.life(&key("a"), now, exists)
    }

    #[test]
    fn e24_a_grant_holds_only_while_a_deletion_is_ruled_out() {
        let hidden = [&["a", "a"][..], &["b"; MAX_DELETIONS]].concat();
        // For a log that exists and stays, one that is created, and an entity that is created.
        for (later, expected) in [
            (Some(life(1, &["a", "b"], true)), [Holds, Holds, Created]),
            (Some(life(1, &["a", "a"], true)), [Ended, Ended, Ended]),
            (Some(life(1, &hidden, true)), [Holds, Ended, Created]),
            (Some(life(2, &[], true)), [Holds, Ended, Created]),
            (Some(life(2, &["a"], true)), [Ended, Ended, Ended]),
            (None, [Holds, Ended, Created]),
        ] {
            let holds = [(Some(CollectionId(7)), true), (None, true), (None, false)].map(
                |(log, exists)| {
                    Grant::new(log, Some(&life(1, &["a"], exists)))
                        .renew(Some(CollectionId(7)), later.as_ref())
                },
            );
            assert_eq!(holds, expected, "{later:?}");
        }
    }

    #[test]
    fn e24_the_grant_of_an_earlier_release_ends_with_its_first_log() {
        let mut grant = Grant::new(None, None);
        let logs = [None, Some(CollectionId(7)), Some(CollectionId(8)), None];
        let renewals = logs.map(|log| grant.renew(log, None));
        assert_eq!(renewals, [Holds, Holds, Ended, Ended]);
    }
}
