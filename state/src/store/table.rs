//! A store's content in memory, for the log and for simulations.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use funk::ShardId;
use funk::mutants::{Mutant, mutated};
use serde::{Deserialize, Serialize};

use super::batch::row_bytes;
use super::chunks::Chunks;
use super::control::{Inspection, MAX_PAGE_ROWS, Position, Row, SHARD, Snapshot, Swap};
use super::{Batch, Change, Fence, Pending, Scan, Scanned, StoreError};
use crate::format::record::budgeted_bytes;

#[derive(Clone, Default, Serialize, Deserialize)]
struct ShardRows {
    fence: Fence,
    /// The value of each key, and when it is due.
    rows: Chunks<(Bytes, Option<u64>)>,
}

/// The part that a snapshot holds. Cheap to clone: a chunk of rows is copied when it is next written.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Shards(BTreeMap<ShardId, Arc<ShardRows>>);

#[derive(Clone, Default)]
pub(super) struct Table {
    pub(super) shards: Shards,
    due: BTreeSet<(u64, ShardId, Bytes)>,
    pub(super) bytes: usize,
    /// The part of `bytes` that recorded replies take.
    pub(super) reply_bytes: usize,
    cluster: Option<(String, u32)>,
}

/// The error for a store that another cluster has opened.
pub(super) fn other_cluster(name: &str, shards: u32) -> StoreError {
    StoreError::NotApplied(format!(
        "the store belongs to the cluster {name:?} with {shards} shards; use these settings, or an empty store"
    ))
}

impl Shards {
    fn rows_after<'a>(&'a self, (first, after): &'a Position) -> impl Iterator<Item = Row> + 'a {
        self.0.range(first..).flat_map(move |(shard, rows)| {
            let start = Bound::Excluded(if shard == first { &after[..] } else { &[] });
            let rows = rows.rows.range(start, Bound::Unbounded);
            rows.map(|(key, (value, due_ms))| {
                (
                    *shard,
                    Change::new(key.clone(), Some(value.clone()), *due_ms),
                )
            })
        })
    }
}

impl Snapshot for Shards {
    fn page(&self, after: Position, bytes: usize) -> Pending<'_, Vec<Row>> {
        let rows = self
            .rows_after(&after)
            .take(MAX_PAGE_ROWS)
            .scan(0, |total, row| {
                let is_wanted = *total < bytes;
                *total += row.1.bytes();
                is_wanted.then_some(row)
            });
        Box::pin(std::future::ready(Ok(rows.collect())))
    }
}

/// The methods of [`Control`](super::control::Control).
impl Table {
    pub(super) fn inspect(&self, shards: &[ShardId], now_ms: u64) -> Inspection {
        let start = (SHARD, Bytes::new());
        let rows = self
            .shards
            .rows_after(&start)
            .filter_map(|(_, row)| Some((row.key, row.value?)))
            .collect();
        let fences = shards.iter().map(|shard| {
            self.shards
                .0
                .get(shard)
                .map(|rows| rows.fence)
                .unwrap_or_default()
        });
        Inspection {
            rows,
            fences: fences.collect(),
            now_ms,
        }
    }

    pub(super) fn swap(&mut self, swap: Swap) -> bool {
        if self.load(&[(SHARD, swap.key.clone())]) != [swap.old] {
            return false;
        }
        for (shard, change) in swap
            .rows
            .into_iter()
            .chain([(SHARD, Change::new(swap.key, Some(swap.new), None))])
        {
            let fence = self.shards.0.entry(shard).or_default().fence;
            self.apply(&Batch::new(shard, fence, vec![change]));
            Arc::make_mut(self.shards.0.entry(shard).or_default()).fence = fence;
        }
        true
    }

    pub(super) fn positions(&self, after: &Position, limit: usize) -> Vec<Position> {
        let rows = self
            .shards
            .rows_after(after)
            .take_while(|(shard, _)| *shard != SHARD);
        rows.take(limit)
            .map(|(shard, row)| (shard, row.key))
            .collect()
    }
}

impl Table {
    pub(super) fn of(shards: Shards) -> Self {
        let mut table = Self::default();
        for (shard, rows) in &shards.0 {
            for (key, (value, due_ms)) in rows.rows.iter() {
                table.bytes += row_bytes(key, value);
                table.reply_bytes += budgeted_bytes(key, value);
                table
                    .due
                    .extend(due_ms.map(|due_ms| (due_ms, *shard, key.clone())));
            }
        }
        Self { shards, ..table }
    }

    pub(super) fn is_unused(&self) -> bool {
        self.shards.0.is_empty()
    }

    pub(super) fn open(&mut self, cluster: &str, shards: u32) -> Result<(), StoreError> {
        match self
            .cluster
            .get_or_insert_with(|| (cluster.to_owned(), shards))
        {
            (name, count) if name == cluster && *count == shards => Ok(()),
            (name, count) => Err(other_cluster(name, *count)),
        }
    }

    pub(super) fn claim(&mut self, claims: &[(ShardId, Fence)]) -> Vec<bool> {
        let claim = |&(shard, fence): &(ShardId, Fence)| {
            let rows = Arc::make_mut(self.shards.0.entry(shard).or_default());
            rows.fence = rows.fence.max(fence);
            rows.fence == fence
        };
        claims.iter().map(claim).collect()
    }

    pub(super) fn commit(&mut self, batches: &[Batch]) -> Vec<bool> {
        batches.iter().map(|batch| self.apply(batch)).collect()
    }

    fn apply(&mut self, batch: &Batch) -> bool {
        let Some(rows) = self.shards.0.get_mut(&batch.shard).map(Arc::make_mut) else {
            return false;
        };
        let is_applied = rows.fence == batch.fence || mutated(Mutant::StoreIgnoresFence);
        if rows.fence == batch.fence {
            rows.fence = batch.fence.next();
        }
        if is_applied {
            self.write(batch.shard, &batch.changes);
        }
        if is_applied || mutated(Mutant::SendsUnfenced) {
            for (shard, change) in &batch.deliveries {
                self.write(*shard, std::slice::from_ref(change));
            }
        }
        is_applied
    }

    fn write(&mut self, shard: ShardId, changes: &[Change]) {
        let rows = Arc::make_mut(self.shards.0.entry(shard).or_default());
        for change in changes {
            let key = &change.key;
            let old = match &change.value {
                Some(value) => rows
                    .rows
                    .insert(key.clone(), (value.clone(), change.due_ms)),
                None => rows.rows.remove(key),
            };
            if let Some((value, due_ms)) = old {
                self.bytes -= row_bytes(key, &value);
                self.reply_bytes -= budgeted_bytes(key, &value);
                if let Some(due_ms) = due_ms {
                    self.due.remove(&(due_ms, shard, key.clone()));
                }
            }
            if let Some(value) = &change.value {
                self.bytes += row_bytes(key, value);
                self.reply_bytes += budgeted_bytes(key, value);
                self.due
                    .extend(change.due_ms.map(|due_ms| (due_ms, shard, key.clone())));
            }
        }
    }

    pub(super) fn scan(&self, scans: &[Scan]) -> Vec<Scanned> {
        let read = |scan: &Scan| {
            let shard = self.shards.0.get(&scan.shard)?;
            let rows = shard
                .rows
                .range(
                    Bound::Included(&scan.range.start),
                    Bound::Excluded(&scan.range.end),
                )
                .map(|(key, (value, _))| (key.clone(), value.clone()));
            Some(Scanned::new(shard.fence.epoch, scan.select(rows)))
        };
        scans
            .iter()
            .map(|scan| read(scan).unwrap_or_default())
            .collect()
    }

    pub(super) fn load(&self, keys: &[(ShardId, Bytes)]) -> Vec<Option<Bytes>> {
        let load = |(shard, key): &(ShardId, Bytes)| {
            Some(self.shards.0.get(shard)?.rows.get(key)?.0.clone())
        };
        keys.iter().map(load).collect()
    }

    pub(super) fn due(
        &self,
        shards: &[ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Vec<(u64, ShardId, Bytes)> {
        let due = self
            .due
            .iter()
            .take_while(|(due_ms, ..)| *due_ms <= until_ms);
        let ours = due.filter(|(_, shard, _)| shards.binary_search(shard).is_ok());
        ours.take(limit).cloned().collect()
    }

    pub(super) fn list(&self, shard: ShardId, after: &[u8], limit: usize) -> Vec<Bytes> {
        let rows = self.shards.0.get(&shard).into_iter();
        let rows = rows.flat_map(|rows| rows.rows.range(Bound::Excluded(after), Bound::Unbounded));
        rows.take(limit).map(|(key, _)| key.clone()).collect()
    }
}
