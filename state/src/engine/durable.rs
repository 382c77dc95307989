//! What is durable, for readers without a lock: expiry, snapshots, and news for subscribers (rules E15, E16 and E18).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batches::{BatchId, Batches};
use super::grant::{Deletions, Life};
use super::notes::dropped;
use super::rows::consequences;
use super::{Capacity, Hold, Now, Output, Reset, Shard, Ticket};
use crate::format::record::{Content, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::store::batch::{Change, Fence};
use crate::types::error::Error;

/// A watcher that has missed more changes of a shard reads all its logs again.
const MAX_NEWS: usize = 256;

/// What distinguishes a shard's accepted state from its durable state.
#[derive(Default)]
pub(super) struct Unsaved {
    /// Each row with the batch of its last change.
    pub(super) rows: BTreeMap<Bytes, (BatchId, Option<Bytes>)>,
    /// The size of `rows`.
    pub(super) bytes: usize,
    /// An entity's content before a batch, and what the batch means to subscribers.
    pub(super) before: BTreeMap<(RecordKey, BatchId), (Content, Notice)>,
}

/// What subscribers have to learn of a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notice {
    None,
    /// The entity's logs or jobs have changed, or a job has got a signal.
    Changed,
    Deleted,
}

fn row_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len) + 3 * size_of::<Change>()
}

impl Unsaved {
    pub(super) fn add_row(&mut self, batch: BatchId, key: Bytes, value: Option<Bytes>) {
        self.bytes += row_bytes(&key, value.as_ref());
        if let Some((_, old)) = self.rows.insert(key.clone(), (batch, value)) {
            self.bytes -= row_bytes(&key, old.as_ref());
        }
    }

    pub(super) fn add_content(
        &mut self,
        batch: BatchId,
        key: &RecordKey,
        old: Content,
        notice: Notice,
    ) {
        let entry = self.before.entry((key.clone(), batch));
        let (_, strongest) = entry.or_insert((old, notice));
        *strongest = notice.max(*strongest);
    }

    /// Returns how many entries it has visited.
    pub(super) fn check_invariants(&self, batches: &Batches) -> usize {
        let rows = self.rows.values().map(|(batch, _)| batch);
        for batch in rows.chain(self.before.keys().map(|(_, batch)| batch)) {
            assert!(
                batches.is_outstanding(*batch),
                "E14, E16: a change of {batch:?} counts as unsaved, but that is durable or does not exist"
            );
        }
        let rows = self.rows.iter();
        let sizes = rows.map(|(key, (_, value))| row_bytes(key, value.as_ref()));
        let bytes: usize = sizes.sum();
        assert_eq!(self.bytes, bytes, "the size of unsaved rows is out of date");
        self.rows.len() + self.before.len()
    }
}

/// The [topics](RecordKey::topic) of the entities whose logs or jobs have changed durably under this claim, or that were deleted.
#[derive(Default)]
pub(super) struct News {
    latest: VecDeque<u16>,
    count: u64,
    deletions: Deletions,
}

/// How much of a shard's news a watcher has seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(super) claim: Fence,
    pub(super) count: u64,
}

pub(crate) enum Snapshot {
    Ready(Result<Content, Error>),
    /// Ask again after this wait.
    After(Ticket),
}

impl Shard {
    /// A batch has become durable.
    pub(super) fn retire(&mut self, durable: BatchId) {
        let (unsaved, news) = (&mut self.unsaved, &mut self.news);
        for (key, (_, value)) in unsaved
            .rows
            .extract_if(.., |_, (batch, _)| *batch <= durable)
        {
            unsaved.bytes -= row_bytes(&key, value.as_ref());
        }
        let (saved, count) = (
            unsaved
                .before
                .extract_if(.., |(_, batch), _| *batch <= durable),
            news.count,
        );
        for ((key, _), (_, notice)) in saved.filter(|(_, (_, notice))| *notice != Notice::None) {
            if news.latest.len() == MAX_NEWS {
                news.latest.pop_back();
            }
            news.latest.push_front(key.topic());
            news.count += 1;
            if notice == Notice::Deleted {
                news.deletions.add(&key, news.count);
            }
        }
        if news.count > count {
            self.outputs.push(Output::News);
        }
    }

    /// All news so far.
    pub(crate) fn seen(&self) -> Seen {
        let (claim, count) = (self.batches.claim, self.news.count);
        Seen { claim, count }
    }

    /// When an entity was last deleted, as far as that is durable.
    pub(crate) fn life(&self, key: &RecordKey, exists: bool) -> Life {
        self.news.deletions.life(key, self.seen(), exists)
    }

    /// The topics that have changed since `seen`, which is brought up to date. `None`: any may have.
    pub(crate) fn news(&self, seen: &mut Seen) -> Option<Vec<u16>> {
        let old = std::mem::replace(seen, self.seen());
        let Seen { claim, count } = *seen;
        if old.claim != claim {
            return (mutated(Mutant::SubscribersMissTakeover) && old != Seen::default())
                .then(Vec::new);
        }
        let missed = usize::try_from(count.checked_sub(old.count)?).ok()?;
        (missed <= self.news.latest.len())
            .then(|| self.news.latest.range(..missed).copied().collect())
    }

    /// Deletes the entity if it has expired. If another request has its lock, that can no longer commit, and runs again.
    pub(super) fn expire(&mut self, hold: &Hold, now_ms: u64) {
        let slot = self
            .slots
            .get_mut(&hold.key)
            .filter(|slot| slot.record.content.is_expired(now_ms));
        let Some(slot) = slot.filter(|_| !mutated(Mutant::ServesExpired)) else {
            return;
        };
        slot.revoke_unless(hold.ticket);
        let old = std::mem::take(&mut slot.record.content);
        let mut changes = slot.changes(&hold.key);
        changes.extend(consequences(
            &hold.key,
            old.head(),
            slot.record.content.head(),
            now_ms,
        ));
        let terms = self
            .catalog
            .deliveries(&hold.key, &old, &Content::default());
        let batch = self.append_with(changes, terms);
        let removed = self.batches.removed();
        removed.add_dropped(&hold.key, dropped(old.head(), Content::default().head()));
        removed.expired.insert(hold.key.clone());
        self.unsaved
            .add_content(batch, &hold.key, old, Notice::Deleted);
    }

    /// Rule E15a: the holder of this lock is a program, which cannot simply run again.
    #[cfg(feature = "http")]
    pub(crate) fn delay_expiry(&mut self, lock: &Hold) {
        if let Ok(slot) = self.held(lock)
            && !mutated(Mutant::ExpiryInterruptsProgram)
        {
            slot.program_lock = Some(lock.ticket);
        }
    }

    /// Whether the entity has expired under such a lock.
    pub(crate) fn is_expiry_delayed(&self, key: &RecordKey, now: Now) -> bool {
        self.slots.get(key).is_some_and(|slot| {
            slot.is_locked_by_program() && slot.record.content.is_expired(now.wall_ms)
        })
    }

    /// Whether the entity was deleted under this lock, because it had expired.
    #[cfg(feature = "http")]
    pub(crate) fn has_expired_under(&self, lock: &Hold) -> bool {
        let slot = self.slots.get(&lock.key);
        slot.is_some_and(|slot| slot.is_revoked(lock.ticket))
    }

    /// A suspended store cannot make the deletion durable, and the failed commit would reset the whole shard.
    pub(super) fn expire_for_read(
        &mut self,
        hold: &Hold,
        capacity: Capacity,
        now: Now,
    ) -> Result<(), Error> {
        if capacity.is_suspended && self.slots[&hold.key].record.content.is_expired(now.wall_ms) {
            return Err(Error::suspended());
        }
        self.expire(hold, now.wall_ms);
        Ok(())
    }

    /// An entity's last durable content. Takes a hold of [`Access::Read`](super::Access::Read), and fails if the record was evicted since.
    pub(crate) fn snapshot(
        &mut self,
        hold: &Hold,
        capacity: Capacity,
        now: Now,
    ) -> Result<Snapshot, Reset> {
        let key = &hold.key;
        if hold.generation != self.outputs.generation
            || !self.slots.get(key).is_some_and(|slot| slot.is_loaded)
        {
            return Err(Reset::default());
        }
        if let Err(error) = self.expire_for_read(hold, capacity, now) {
            return Ok(Snapshot::Ready(Err(error)));
        }
        let slot = &self.slots[key];
        let mut unsaved = self
            .unsaved
            .before
            .range((key.clone(), BatchId(0))..=(key.clone(), BatchId(u64::MAX)));
        Ok(
            match unsaved
                .next()
                .filter(|_| !mutated(Mutant::SnapshotSeesUnsaved))
            {
                // Whether it is gone or renewed is not durable yet.
                Some((&(_, batch), (content, _))) if content.is_expired(now.wall_ms) => {
                    Snapshot::After(self.sync_batch(batch))
                }
                Some((_, (content, _))) => Snapshot::Ready(Ok(content.clone())),
                None => Snapshot::Ready(slot.record(key).map(|record| record.content.clone())),
            },
        )
    }
}
