//! The notes that an owner adds to a batch for the feed (rule H7).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::Shard;
use super::batches::BatchId;
use super::durable::Notice;
use crate::format::feed::changes::{Named, Note, Notes, Removal, own_collections};
use crate::format::head::Head;
use crate::format::key_type::KeyType;
use crate::format::keys::Owner;
use crate::format::record::{Content, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::store::batch::{Batch, Change, Stamp};

/// What a batch has removed, as far as a comparison of its first and last state would not show it. Usually empty.
#[derive(Default)]
pub(super) struct Removed {
    /// Rows that were written and then deleted. They still count in the batch's size.
    pub(super) rows: Vec<Change>,
    collections: BTreeMap<RecordKey, Vec<Named<String>>>,
    pub(super) expired: BTreeSet<RecordKey>,
}

impl Removed {
    pub(super) fn add_dropped(&mut self, entity: &RecordKey, dropped: Vec<Named<String>>) {
        if !dropped.is_empty() && !mutated(Mutant::FeedOmitsClear) {
            self.collections
                .entry(entity.clone())
                .or_default()
                .extend(dropped);
        }
    }
}

/// Whether `old` may be an entry that readers of the feed would miss if a deletion simply replaced it.
pub(super) fn may_be_entry(old: &Change) -> bool {
    old.value.is_some()
        && KeyType::of(&old.key) == Some(KeyType::Row)
        && !mutated(Mutant::FeedOmitsTrimmedEntries)
}

/// The collections that a transaction drops.
pub(super) fn dropped(old: &Head, new: &Head) -> Vec<Named<String>> {
    let if_dropped = |(Named { is_log, name, id }, _): (Named<&str>, _)| {
        let remaining = if is_log { &new.logs } else { &new.maps };
        let is_dropped = remaining.get(name).is_none_or(|kept| kept.id != id);
        is_dropped.then(|| Named {
            is_log,
            name: name.to_owned(),
            id,
        })
    };
    own_collections(old).filter_map(if_dropped).collect()
}

/// What a batch does to one entity.
struct Transition<'a> {
    entity: &'a RecordKey,
    old: &'a Content,
    new: &'a Content,
    is_deleted: bool,
}

impl Transition<'_> {
    /// `changes` are sorted by key.
    fn note(&self, changes: &[Change], removed: &mut Removed) -> Option<Note> {
        let Self {
            entity, old, new, ..
        } = *self;
        let find = |key: &Bytes| changes.binary_search_by(|change| change.key.cmp(key));
        let first_half = find(&entity.0).ok();
        // An entity that is created again with the same large value does not write it. Then only its collections have changed.
        let is_deleted = self.is_deleted && first_half.is_some();
        let mut dropped = removed.collections.remove(entity).unwrap_or_default();
        if is_deleted {
            dropped.retain(|collection| {
                let prefix = Owner::of(entity).row(collection.id, b"");
                let (Ok(at) | Err(at)) = find(&prefix);
                changes
                    .get(at)
                    .is_some_and(|change| change.key.starts_with(&prefix))
            });
        }
        let trimmed = new.head().logs.iter().filter(|(name, log)| {
            let earlier = old
                .head()
                .logs
                .get(*name)
                .filter(|earlier| earlier.id == log.id);
            log.first > earlier.map_or(0, |earlier| earlier.first)
        });
        Some(Note {
            change: first_half.or_else(|| find(&entity.part(KeyType::Rest, b"").0).ok())?,
            dropped,
            removal: is_deleted.then(|| match removed.expired.contains(entity) {
                true => Removal::Expired,
                false => Removal::Deleted,
            }),
            has_new_value: new.state.as_ref() != old.state.as_ref().filter(|_| !is_deleted),
            trimmed: trimmed.map(|(_, log)| log.id).collect(),
        })
    }
}

impl Shard {
    /// Marks the batch that was just taken as one that the store must record.
    pub(crate) fn stamp(&mut self, batch: &mut Batch, time_ms: u64) {
        let mut removed = std::mem::take(&mut self.batches.removed_in_flight);
        let mut notes = Notes::default();
        let before = &self.unsaved.before;
        for (at @ (entity, id), (old, notice)) in before {
            if *id != BatchId::sent_with(batch.fence) || entity.as_entity().is_none() {
                continue;
            }
            let later = before.range((Bound::Excluded(at), Bound::Unbounded)).next();
            let later = later
                .filter(|((key, _), _)| key == entity)
                .map(|(_, (content, _))| content);
            let current = self.slots.get(entity).map(|slot| &slot.record.content);
            if let Some(new) = later.or(current) {
                let is_deleted = *notice == Notice::Deleted;
                let transition = Transition {
                    entity,
                    old,
                    new,
                    is_deleted,
                };
                notes
                    .entities
                    .extend(transition.note(&batch.changes, &mut removed));
            }
        }
        notes.overwritten.extend(
            removed
                .rows
                .into_iter()
                .filter_map(|row| Some((row.key, row.value?))),
        );
        let notes = postcard::to_stdvec(&notes)
            .expect("plain data always encodes")
            .into();
        batch.stamp = Some(Stamp { time_ms, notes });
    }
}
