//! Which records stay in memory (rule E1), and which move with their shard (rule E9).

use std::cmp::Reverse;

use bytes::Bytes;
use funk::time::Time;

use super::Shard;
use super::batches::Batches;
use super::slot::Slot;
use crate::format::record::RecordKey;
use crate::mutants::{Mutant, mutated};

/// A sweep frees an eighth of the budget more than it must, so that its cost is spread over many loads.
const SLACK_DIVISOR: usize = 8;
/// How far records that cannot be evicted may exceed the budget before changes are rejected.
pub(crate) const OVERDRAFT_BYTES: usize = 64 << 20;
/// How much one node sends if it loses all its shards. They are not served meanwhile, and this takes a few milliseconds.
const MAX_HOT_RECORDS: usize = 4_096;
const MAX_HOT_BYTES: usize = 4 << 20;

/// The time to pass to [`Shard::evict`], given the [evictable](Shard::evictable) records of a node that exceeds its budget.
pub(crate) fn cutoff(mut records: Vec<(Time, usize)>, used: usize, budget: usize) -> Time {
    let (excess, mut freed) = (used.saturating_sub(budget) + budget / SLACK_DIVISOR, 0);
    records.sort_unstable();
    let last = records.iter().find(|(_, bytes)| {
        freed += bytes;
        freed >= excess
    });
    Time(
        last.or(records.last())
            .map_or(0, |(last_used, _)| last_used.0 + 1),
    )
}

pub(super) fn is_evictable(slot: &Slot, batches: &Batches) -> bool {
    !slot.is_in_use() && (batches.is_durable(slot.batch) || mutated(Mutant::EvictsUnsaved))
}

impl Shard {
    /// The number of records in memory, and their size in bytes.
    pub(crate) fn memory(&self) -> (usize, usize) {
        (self.slots.len(), self.bytes + self.unsaved.bytes)
    }

    /// The last use and the size of each record that may be evicted.
    pub(crate) fn evictable(&self) -> impl Iterator<Item = (Time, usize)> {
        let slots = self
            .slots
            .values()
            .filter(|slot| is_evictable(slot, &self.batches));
        slots.map(|slot| (slot.last_used, slot.bytes))
    }

    /// Evicts what may be evicted, and was last used before `cutoff`.
    pub(crate) fn evict(&mut self, cutoff: Time) {
        let evicted = self.slots.extract_if(.., |_, slot| {
            slot.last_used < cutoff && is_evictable(slot, &self.batches)
        });
        self.bytes -= evicted.map(|(_, slot)| slot.bytes).sum::<usize>();
    }

    /// The stored values of the entities that were used last, for a drained shard of a node that has so many `shards`.
    pub(crate) fn hot_records(&self, shards: usize) -> Vec<(RecordKey, Option<Bytes>)> {
        let is_current = |(key, slot): &(&RecordKey, &Slot)| {
            let is_saved = self.batches.is_durable(slot.batch) || mutated(Mutant::TransfersUnsaved);
            let is_readable = slot.is_loaded && slot.corrupt.is_none() && key.as_entity().is_some();
            self.is_claimed()
                && is_saved
                && is_readable
                && slot.split.is_none()
                && !slot.is_in_use()
        };
        let slots = self.slots.iter().map(|(key, slot)| (key, &**slot));
        let mut slots: Vec<_> = slots.filter(is_current).collect();
        slots.sort_by_key(|(_, slot)| Reverse(slot.last_used));
        let (mut records, mut capacity) = (Vec::new(), MAX_HOT_BYTES / shards);
        for (key, slot) in slots.into_iter().take(MAX_HOT_RECORDS.div_ceil(shards)) {
            if let Some(left) = capacity.checked_sub(key.0.len() + slot.record.memory_bytes()) {
                capacity = left;
                records.push((key.clone(), slot.record.encode()));
            }
        }
        records
    }
}
