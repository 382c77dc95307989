//! The shards that this node serves, as requests see them: one atomic word per shard, and no lock.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;

use super::atomic::Word;
use crate::telemetry::traffic::ShardLoad;
use crate::types::ids::{Epoch, ShardId};

/// Guards may be handed out.
const OPEN: u64 = 1 << 63;
/// The drain timed out, so futures that the library runs on the shard are cancelled.
const CANCELLED: u64 = 1 << 62;
/// The other bits count the guards in flight.
const GUARDS: u64 = CANCELLED - 1;

const CELL_BYTES: usize = size_of::<Cell<AtomicU64>>();
/// Cells in three cache lines: a processor also prefetches the line after the one that it reads, and fetches lines in pairs.
const MAX_STRIDE: usize = 192 / CELL_BYTES;
/// Cells move closer together rather than take more than this. With so many, two threads rarely work on neighbours.
const MAX_SPACED_BYTES: usize = 1_536 << 10;

#[derive(Default)]
struct Cell<W> {
    /// [`OPEN`], [`CANCELLED`], and how many guards are in flight.
    word: W,
    /// Written while closed and free of guards, read by guards only.
    epoch: W,
    /// The cost of the shard's requests.
    work: ShardLoad,
}

/// The serving set with the guards in flight. Written by the driver, read by every request.
pub(crate) struct ServingTable<W = AtomicU64> {
    cells: Box<[Cell<W>]>,
    /// Distance between the cells of two shards, so that their requests do not share a cache line.
    stride: usize,
    /// Notified when the last guard of a closed shard is dropped.
    drained: mpsc::UnboundedSender<ShardId>,
}

impl<W: Word> ServingTable<W> {
    pub(crate) fn new(shards: u32, drained: mpsc::UnboundedSender<ShardId>) -> Self {
        let stride = match shards as usize {
            0 | 1 => 1,
            shards => (MAX_SPACED_BYTES / CELL_BYTES / shards).clamp(1, MAX_STRIDE),
        };
        Self {
            cells: (0..shards as usize * stride)
                .map(|_| Cell::default())
                .collect(),
            stride,
            drained,
        }
    }

    pub(crate) fn shards(&self) -> u32 {
        (self.cells.len() / self.stride) as u32
    }

    #[inline]
    fn cell(&self, shard: ShardId) -> Option<&Cell<W>> {
        self.cells.get((shard.0 as usize).checked_mul(self.stride)?)
    }

    /// Starts to serve. The shard must be closed and drained.
    pub(crate) fn open(&self, shard: ShardId, epoch: Epoch) {
        let Some(cell) = self.cell(shard) else {
            return;
        };
        debug_assert_eq!(
            cell.word.load(Ordering::SeqCst) & OPEN,
            0,
            "shard {shard} is opened twice"
        );
        cell.epoch.store(epoch.0, Ordering::Relaxed);
        cell.word.fetch_and(GUARDS, Ordering::Relaxed);
        cell.word.fetch_or(OPEN, Ordering::Release);
    }

    /// Stops handing out guards. When the last one is dropped, `drained` is notified, possibly more than once.
    pub(crate) fn close(&self, shard: ShardId) {
        if let Some(cell) = self.cell(shard)
            && cell.word.fetch_and(!OPEN, Ordering::AcqRel) & GUARDS == 0
        {
            self.notify_drained(shard);
        }
    }

    /// Cancels the futures that the library runs on a closed shard.
    pub(crate) fn cancel(&self, shard: ShardId) {
        if let Some(cell) = self.cell(shard) {
            cell.word.fetch_or(CANCELLED, Ordering::AcqRel);
        }
    }

    /// Whether the drain of a closed shard has timed out.
    pub(crate) fn is_cancelled(&self, shard: ShardId) -> bool {
        let cell = self.cell(shard);
        cell.is_some_and(|cell| cell.word.load(Ordering::Acquire) & CANCELLED != 0)
    }

    /// Whether the shard is closed and no guard is in flight on it.
    pub(crate) fn is_drained(&self, shard: ShardId) -> bool {
        self.cell(shard)
            .is_none_or(|cell| cell.word.load(Ordering::Acquire) & (OPEN | GUARDS) == 0)
    }

    /// Whether guards are handed out for the shard.
    pub(crate) fn is_open(&self, shard: ShardId) -> bool {
        let cell = self.cell(shard);
        cell.is_some_and(|cell| cell.word.load(Ordering::Acquire) & OPEN != 0)
    }

    /// Records a completed request and the time that the service spent on it.
    pub(crate) fn record_work(&self, shard: ShardId, busy: Duration) {
        if let Some(cell) = self.cell(shard) {
            cell.work.add(busy);
        }
    }

    /// The request count and busy time of each shard.
    pub(crate) fn work(&self) -> impl Iterator<Item = (ShardId, u64, Duration)> {
        let shards = (0..)
            .map(ShardId)
            .zip(self.cells.iter().step_by(self.stride));
        shards.map(|(shard, cell)| {
            let (requests, busy) = cell.work.totals();
            (shard, requests, busy)
        })
    }

    fn exit(&self, shard: ShardId) {
        let before = self.cells[shard.0 as usize * self.stride]
            .word
            .fetch_sub(1, Ordering::AcqRel);
        if before & OPEN == 0 && before & GUARDS == 1 {
            self.notify_drained(shard);
        }
    }

    fn notify_drained(&self, shard: ShardId) {
        // The receiver is gone once the node has stopped, and then nothing waits for a drain.
        let _ = self.drained.send(shard);
    }
}

/// A shared pointer to a table.
pub(crate) trait TableRef: Clone + Deref<Target = ServingTable<Self::Word>> {
    type Word: Word;

    /// Enters the shard for one request, if it is served here. The caller checks the lease afterwards.
    #[inline]
    fn enter(&self, shard: ShardId) -> Option<Entry<Self>> {
        let cell = self.cell(shard)?;
        if cell.word.load(Ordering::Relaxed) & OPEN == 0 {
            return None;
        }
        // Count the guard and check the flag in one operation: a concurrent close either rejects this request or waits for it.
        if cell.word.fetch_add(1, Ordering::AcqRel) & OPEN == 0 {
            self.exit(shard);
            return None;
        }
        let epoch = Epoch(cell.epoch.load(Ordering::Relaxed));
        Some(Entry {
            table: self.clone(),
            shard,
            epoch,
        })
    }
}

impl<W: Word, T: Clone + Deref<Target = ServingTable<W>>> TableRef for T {
    type Word = W;
}

/// One request in flight on a shard. The shard cannot drain until it is dropped.
pub(crate) struct Entry<T: TableRef> {
    pub(crate) table: T,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
}

impl<T: TableRef> Entry<T> {
    /// Another entry, even if the shard is closed: this one keeps it from having drained.
    pub(crate) fn share(&self) -> Self {
        if let Some(cell) = self.table.cell(self.shard) {
            cell.word.fetch_add(1, Ordering::AcqRel);
        }
        Self {
            table: self.table.clone(),
            shard: self.shard,
            epoch: self.epoch,
        }
    }
}

impl<T: TableRef> Drop for Entry<T> {
    #[inline]
    fn drop(&mut self) {
        self.table.exit(self.shard);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn table() -> (Arc<ServingTable>, mpsc::UnboundedReceiver<ShardId>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Arc::new(ServingTable::new(4, sender)), receiver)
    }

    #[test]
    fn s2_a_closed_shard_is_drained_when_its_last_guard_goes() {
        let (table, mut drained) = table();
        let shard = ShardId(2);
        assert!(table.enter(shard).is_none(), "closed from the start");
        assert!(drained.try_recv().is_err(), "nothing was ever in flight");
        table.open(shard, Epoch(7));
        let (a, b) = (table.enter(shard).unwrap(), table.enter(shard).unwrap());
        assert_eq!(a.epoch, Epoch(7));
        table.close(shard);
        assert!(table.enter(shard).is_none());
        drop(a);
        while drained.try_recv().is_ok() {
            assert!(!table.is_drained(shard), "told too early: {shard}");
        }
        drop(b);
        assert_eq!(drained.try_recv(), Ok(shard));
        assert!(table.is_drained(shard));
    }

    #[test]
    fn cells_are_spaced_only_within_the_budget() {
        for (shards, bytes_each) in [(1_024, 192), (8_192, 192), (10_000, 128), (1 << 20, 32)] {
            let table = ServingTable::<AtomicU64>::new(shards, mpsc::unbounded_channel().0);
            assert_eq!(table.shards(), shards);
            assert_eq!(size_of_val(&*table.cells), shards as usize * bytes_each);
        }
    }

    #[test]
    fn a_shard_without_guards_is_drained_at_once() {
        let (table, mut drained) = table();
        table.open(ShardId(0), Epoch(1));
        table.close(ShardId(0));
        assert_eq!(drained.try_recv(), Ok(ShardId(0)));
    }

    #[test]
    fn only_guards_of_the_slow_drain_are_cancelled() {
        let (table, _drained) = table();
        table.open(ShardId(0), Epoch(1));
        let slow = table.enter(ShardId(0)).unwrap();
        table.close(ShardId(0));
        table.cancel(ShardId(0));
        assert!(table.is_cancelled(ShardId(0)));
        assert!(!table.is_cancelled(ShardId(1)));
        drop(slow);
        table.open(ShardId(0), Epoch(2));
        assert!(!table.is_cancelled(ShardId(0)));
    }
}
