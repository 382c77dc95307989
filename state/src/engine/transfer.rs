//! Rule E9: the records that were used last move with their shard.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use funk::OwnedShard;
use funk::mutants::{Mutant, mutated};
use serde::{Deserialize, Serialize};

use super::Engine;
use super::service::try_encode;
use super::shard::{Cached, Shard};
use crate::record::{Record, RecordKey};

/// How much one node sends if it loses all its shards. They are not served meanwhile, and this takes a few milliseconds.
const MAX_RECORDS: usize = 4_096;
const MAX_BYTES: usize = 4 << 20;

/// Encoded by position. What a node cannot decode, it ignores.
#[derive(Serialize, Deserialize)]
struct HotRecords {
    /// A node must not serve what comes from another kind of store.
    is_from_log: bool,
    /// Each with its stored value, the most recently used first.
    records: Vec<(RecordKey, Option<Bytes>)>,
}

impl Engine {
    /// To be called once the shard has drained. `None` if there is nothing to send.
    pub(super) fn export_hot_records(&self, owned: OwnedShard) -> Option<Bytes> {
        let shard = self.shard(owned).ok()?;
        let durable = shard.durable()?;
        let held = self.held_shards.load(Relaxed).max(1);
        let mut slots = shard.slots();
        slots.retain(|slot| {
            let is_saved = slot.batch.load(Relaxed) <= durable || mutated(Mutant::TransfersUnsaved);
            is_saved && slot.key.as_entity().is_some()
        });
        slots.sort_by_cached_key(|slot| Reverse(slot.last_used.load(Relaxed)));
        let (mut records, mut room) = (Vec::new(), MAX_BYTES / held);
        for slot in slots.iter().take(MAX_RECORDS.div_ceil(held)) {
            let cached = slot.cached.try_lock().ok();
            let Some(cached) = cached.filter(|cached| cached.is_loaded && cached.corrupt.is_none())
            else {
                continue;
            };
            if let Some(left) = room.checked_sub(slot.key.0.len() + cached.record.memory_bytes()) {
                room = left;
                records.push((slot.key.clone(), cached.record.encode()));
            }
        }
        let is_from_log = self.log.is_some();
        let hot = (!records.is_empty()).then_some(HotRecords {
            is_from_log,
            records,
        })?;
        try_encode(&hot).ok()
    }

    /// Fills a shard that is not in use yet.
    pub(super) fn import_hot_records(&self, shard: &Arc<Shard>, bytes: &[u8]) {
        let hot = postcard::from_bytes::<HotRecords>(bytes).ok();
        let hot = hot.filter(|hot| hot.is_from_log == self.log.is_some());
        let now = self.node().environment.now();
        for (key, value) in hot.into_iter().flat_map(|hot| hot.records) {
            let Ok(record) = value.map_or(Ok(Record::default()), |value| Record::decode(&value))
            else {
                continue;
            };
            let slot = shard.slot(&key, &self.memory);
            slot.last_used.store(now.0, Relaxed);
            slot.account_for(&record);
            if let Ok(mut cached) = slot.cached.try_lock() {
                *cached = Cached {
                    is_loaded: true,
                    record,
                    ..Cached::default()
                };
            }
        }
    }
}
