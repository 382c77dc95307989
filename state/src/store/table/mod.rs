//! A store's content, for the log and for simulations: changes in memory, on top of a file if the node has one.
//!
//! | module | job |
//! | --- | --- |
//! | [`keys`] | the key space that all layers share |
//! | [`layers`], [`chunks`] | the layers, and their merged view |
//! | [`reads`], [`due`] | loads and scans |
//! | [`feed`] | the records of the feed |
//! | [`partial`] | rows that come from another node instead of the log |
//! | [`inline`] | the encoding of a whole table in a snapshot |

mod chunks;
mod due;
mod feed;
mod inline;
pub(super) mod keys;
mod layers;
mod partial;
mod reads;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use funk::ShardId;
use funk::mutants::checks_invariants;
use serde::{Deserialize, Serialize};

use super::batch::row_bytes;
use super::control::{SHARD, Swap};
use super::disk::{Detail, Reader, Value};
use super::{Batch, Change, Fence};
use crate::format::feed::control::HEAD_KEY;
use crate::format::record::budgeted_bytes;
use crate::mutants::{Mutant, mutated};
use layers::Layer;
pub(super) use layers::{Base, View};
pub(super) use partial::{Ending, Partial};
pub(super) use reads::Read;

/// Stored with each checkpoint, so that a start need not count. How a row is counted is therefore a part of the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Totals {
    /// The table includes the log's entries before this index.
    pub(super) end: u64,
    pub(super) bytes: u64,
    /// The part of `bytes` that recorded replies take.
    pub(super) reply_bytes: u64,
    /// The most that `bytes` has been in this file. Nothing reads it, but it is part of the stored format.
    pub(super) peak_bytes: u64,
    /// Whether it came from another node, and may therefore be ahead of this one's log.
    pub(super) is_received: bool,
}

fn encode(value: &impl Serialize) -> Value {
    let bytes = postcard::to_extend(value, Vec::new());
    Value::new(bytes.expect("plain data always encodes").into(), None)
}

impl Totals {
    /// Counts a new row.
    pub(super) fn add(&mut self, key: &[u8], value: &Value) {
        self.bytes += row_bytes(key, &value.bytes) as u64;
        self.reply_bytes += budgeted_bytes(key, &value.bytes) as u64;
        self.peak_bytes = self.peak_bytes.max(self.bytes);
    }

    pub(super) fn decode(value: &Value) -> Option<Self> {
        postcard::from_bytes(&value.bytes).ok()
    }
}

/// The current values of the rows that a write changes. They are read beforehand, so that no write waits for the disk under the lock.
#[derive(Default)]
pub(super) struct Known(BTreeMap<Bytes, Option<Value>>);

#[derive(Clone, Default)]
pub(super) struct Table {
    top: Layer,
    base: Arc<Base>,
    /// Of each shard that was ever claimed or written. The layers have them, too.
    fences: BTreeMap<ShardId, Fence>,
    pub(super) totals: Totals,
    /// As of `base`.
    base_totals: Totals,
    partial: Option<Partial>,
    feed: feed::Head,
}

/// The rows that these batches may change.
pub(super) fn batch_rows(batches: &[Batch]) -> impl Iterator<Item = (ShardId, &Bytes)> {
    let writes = batches.iter().flat_map(Batch::writes);
    writes.map(|(shard, change)| (shard, &change.key))
}

/// The rows that a swap may change.
pub(super) fn swap_rows(swap: &Swap) -> impl Iterator<Item = (ShardId, &Bytes)> {
    let rows = swap.rows.iter().map(|(shard, row)| (*shard, &row.key));
    rows.chain([(SHARD, &swap.key)])
}

impl Table {
    pub(super) fn is_unused(&self) -> bool {
        self.fences.is_empty()
    }

    fn fence(&self, shard: ShardId) -> Fence {
        self.fences.get(&shard).copied().unwrap_or_default()
    }

    fn set_fence(&mut self, shard: ShardId, fence: Fence) {
        debug_assert!(fence >= self.fence(shard), "a fence never falls (rule E4)");
        let exists = self.fences.insert(shard, fence).is_some();
        self.top
            .set(keys::fence(shard), Some(encode(&fence)), exists);
    }

    pub(super) fn claim(&mut self, claims: &[(ShardId, Fence)]) -> Vec<bool> {
        let claim = |&(shard, fence): &(ShardId, Fence)| {
            let greater = self.fence(shard).max(fence);
            self.set_fence(shard, greater);
            greater == fence
        };
        claims.iter().map(claim).collect()
    }

    /// `known` must have the [`batch_rows`].
    pub(super) fn commit(&mut self, batches: &[Batch], mut known: Known) -> Vec<bool> {
        let apply = |batch| self.apply(batch, &mut known);
        let results = Vec::from_iter(batches.iter().map(apply));
        self.append_record(batches, &results, known);
        results
    }

    /// `known` must have the [`swap_rows`].
    pub(super) fn swap(&mut self, swap: Swap, mut known: Known) -> bool {
        let current = &known.0[&keys::row(SHARD, &swap.key)];
        if current.as_ref().map(|value| &value.bytes) != swap.old.as_ref() {
            return false;
        }
        let swapped = (SHARD, Change::new(swap.key, Some(swap.new), None));
        for (shard, change) in swap.rows.into_iter().chain([swapped]) {
            self.write(shard, &change, &mut known);
        }
        true
    }

    fn apply(&mut self, batch: &Batch, known: &mut Known) -> bool {
        let Some(&fence) = self.fences.get(&batch.shard) else {
            return false;
        };
        let is_applied = fence == batch.fence || mutated(Mutant::StoreIgnoresFence);
        if fence == batch.fence {
            self.set_fence(batch.shard, fence.next());
        }
        if is_applied {
            for change in &batch.changes {
                self.write(batch.shard, change, known);
            }
        }
        if is_applied || mutated(Mutant::SendsUnfenced) {
            for (shard, change) in &batch.deliveries {
                self.write(*shard, change, known);
            }
        }
        is_applied
    }

    fn write(&mut self, shard: ShardId, change: &Change, known: &mut Known) {
        if !self.fences.contains_key(&shard) {
            self.set_fence(shard, Fence::default());
        }
        let row = keys::row(shard, &change.key);
        let current = known.0.get_mut(&row).expect("it was read beforehand");
        let old = std::mem::replace(current, Value::of(change));
        self.replace(shard, change, row, old);
    }

    fn replace(&mut self, shard: ShardId, change: &Change, row: Bytes, old: Option<Value>) {
        let (key, new, totals) = (&change.key, Value::of(change), &mut self.totals);
        if let Some(old) = &old {
            totals.bytes -= row_bytes(key, &old.bytes) as u64;
            totals.reply_bytes -= budgeted_bytes(key, &old.bytes) as u64;
        }
        if let Some(new) = &new {
            totals.add(key, new);
        }
        debug_assert!(totals.reply_bytes <= totals.bytes, "replies are rows, too");
        let [was_due, is_due] = [&old, &new].map(|value| value.as_ref()?.due_ms);
        if was_due != is_due {
            if let Some(due_ms) = was_due {
                self.top.set(keys::due(due_ms, shard, key), None, true);
            }
            if let Some(due_ms) = is_due {
                let nothing = Some(Value::default());
                self.top.set(keys::due(due_ms, shard, key), nothing, false);
            }
        }
        if shard == SHARD && *key == HEAD_KEY {
            self.feed = feed::Head::decode(new.as_ref()).unwrap_or_default();
        }
        self.top.set(row, new, old.is_some());
    }
}

/// Checkpoints and copies.
impl Table {
    /// The table that a file holds. It reads only the totals and the fences. Blocks.
    pub(super) fn on(disk: Reader) -> io::Result<Self> {
        let malformed = || disk.corrupt("its totals or fences are malformed");
        let totals = disk.get(&keys::TOTALS)?.as_ref().and_then(Totals::decode);
        let totals = totals.ok_or_else(malformed)?;
        let mut fences = BTreeMap::new();
        for row in disk.range(&keys::FENCES, Detail::Whole)? {
            let (key, value) = row?;
            let fence = keys::parse_fence(&key).zip(postcard::from_bytes(&value.bytes).ok());
            fences.extend([fence.ok_or_else(malformed)?]);
        }
        let partial = disk
            .get(&keys::PARTIAL)?
            .map(|value| postcard::from_bytes(&value.bytes));
        let partial = partial.transpose().map_err(|_| malformed())?;
        let feed = feed::Head::read(&disk)?;
        let (frozen, disk) = (Layer::default(), Some(disk));
        Ok(Self {
            feed,
            partial,
            top: Layer::default(),
            base: Base::new(frozen, disk),
            fences,
            totals,
            base_totals: totals,
        })
    }

    pub(super) fn base(&self) -> &Arc<Base> {
        &self.base
    }

    /// The size of the changes for which no checkpoint has begun.
    pub(super) fn changed_bytes(&self) -> usize {
        self.top.bytes()
    }

    /// The free space that a checkpoint of the changes may need.
    pub(super) fn changed_cost(&self) -> u64 {
        self.top.cost()
    }

    /// By how much it has shrunk since the latest checkpoint began.
    pub(super) fn freed_bytes(&self) -> u64 {
        self.base_totals.bytes.saturating_sub(self.totals.bytes)
    }

    /// Whether it includes an entry or a change for which no checkpoint has begun.
    pub(super) fn has_changed(&self) -> bool {
        self.totals.end > self.base_totals.end || self.top.bytes() > 0
    }

    /// Whether a checkpoint has begun, and not ended.
    pub(super) fn is_frozen(&self) -> bool {
        self.base.frozen.bytes() > 0
    }

    /// Begins a checkpoint, which writes the returned layer. None may be in flight.
    pub(super) fn freeze(&mut self) -> Arc<Base> {
        assert!(!self.is_frozen(), "the frozen changes would be lost");
        self.top.set(keys::TOTALS, Some(encode(&self.totals)), true);
        let (frozen, disk) = (std::mem::take(&mut self.top), self.base.disk.clone());
        self.base = Base::new(frozen, disk);
        self.base_totals = self.totals;
        self.base.clone()
    }

    /// Ends the checkpoint, with the file that now has its changes.
    pub(super) fn thaw(&mut self, disk: Reader) {
        debug_assert!(
            !checks_invariants() || self.is_frozen(),
            "no checkpoint has begun"
        );
        let (frozen, disk) = (Layer::default(), Some(disk));
        self.base = Base::new(frozen, disk);
    }

    /// The whole table as it is now.
    pub(super) fn view(&self) -> View {
        self.view_of(&(keys::TOTALS..keys::END))
    }

    /// A range of the table as it is now.
    pub(super) fn view_of(&self, range: &std::ops::Range<Bytes>) -> View {
        View::new(&self.top, &self.base, range)
    }
}

impl View {
    /// As a new file stores it.
    pub(super) fn with_totals(mut self, totals: Totals) -> Self {
        let peak_bytes = totals.bytes;
        self.set(
            keys::TOTALS,
            encode(&Totals {
                peak_bytes,
                ..totals
            }),
        );
        self
    }
}
