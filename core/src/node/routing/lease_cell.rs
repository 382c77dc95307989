//! The lease as requests see it: two atomic words that only the driver writes.

use std::sync::atomic::{AtomicU64, Ordering};

use super::atomic::Word;
use super::serving_table::{Entry, TableRef};
use crate::engine::LeaseView;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::ShardId;
use crate::types::time::Time;

/// This node's lease. A reader that races with the writer may see an expired lease, but never one that lasts too long.
#[derive(Default)]
pub(crate) struct LeaseCell<W = AtomicU64> {
    generation: W,
    until: W,
}

impl<W: Word> LeaseCell<W> {
    pub(crate) fn store(&self, view: LeaseView) {
        if view.generation != self.generation.load(Ordering::Relaxed) {
            self.until.store(0, Ordering::SeqCst);
            self.generation.store(view.generation, Ordering::SeqCst);
        }
        self.until.store(view.until.0, Ordering::SeqCst);
    }

    /// Revokes the lease permanently, because the node has stopped.
    pub(crate) fn revoke(&self) {
        self.until.store(0, Ordering::SeqCst);
        self.generation.store(u64::MAX, Ordering::SeqCst);
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// When the lease expires. In the past if this node must not serve.
    pub(crate) fn end(&self) -> Time {
        Time(self.until.load(Ordering::Acquire))
    }

    /// When guards of this generation expire. `None` if the lease has expired since, which invalidates them permanently (rule
    /// S6).
    #[inline]
    pub(crate) fn until(&self, generation: u64) -> Option<Time> {
        let until = Time(self.until.load(Ordering::Acquire));
        // Read the generation second, so that a later lease's expiry is never mistaken for this one's.
        (self.generation.load(Ordering::Acquire) == generation).then_some(until)
    }

    /// Rule S4: enters the shard for one request, if it is in the serving set and the lease is valid. Also returns the lease's
    /// generation.
    #[inline]
    pub(crate) fn enter<T: TableRef<Word = W>>(
        &self,
        table: &T,
        shard: ShardId,
        now: impl FnOnce() -> Time,
    ) -> Option<(Entry<T>, u64)> {
        // Read the generation first. After entering, this thread may be suspended while the lease expires, another node gets
        // the shard, and this node gets a new lease. The new lease must not validate the entry.
        let generation = self.generation.load(Ordering::Acquire);
        let entry = table.enter(shard)?;
        let until = self.until(generation)?;
        (now() < until || mutated(Mutant::LeaseUnchecked)).then_some((entry, generation))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;

    use super::*;
    use crate::node::routing::ServingTable;
    use crate::types::ids::Epoch;

    const SHARD: ShardId = ShardId(0);

    fn view(generation: u64, until: u64) -> LeaseView {
        let until = Time(until);
        LeaseView { generation, until }
    }

    fn serving() -> Arc<ServingTable> {
        let table = Arc::new(ServingTable::new(1, mpsc::unbounded_channel().0));
        table.open(SHARD, Epoch(1));
        table
    }

    #[test]
    fn s4_a_guard_needs_an_open_shard_and_a_valid_lease() {
        let (cell, table) = (LeaseCell::default(), serving());
        let generation = |now| Some(cell.enter(&table, SHARD, || Time(now))?.1);
        assert_eq!(generation(0), None, "there was never a lease");
        cell.store(view(1, 100));
        assert_eq!(generation(99), Some(1));
        assert_eq!(generation(100), None, "valid before its end");
        table.close(SHARD);
        assert_eq!(generation(0), None);
        assert!(table.is_drained(SHARD), "nobody who was refused is left");
    }

    #[test]
    fn s6_a_guard_of_an_earlier_generation_is_void_for_good() {
        let cell = LeaseCell::<AtomicU64>::default();
        cell.store(view(1, 100));
        cell.store(view(1, 150));
        assert_eq!(cell.until(1), Some(Time(150)), "it follows renewals");
        cell.store(view(2, 300));
        assert_eq!(cell.until(1), None);
    }

    #[test]
    fn s5_a_stopped_node_has_no_lease() {
        let (cell, table) = (LeaseCell::default(), serving());
        cell.store(view(1, 100));
        cell.revoke();
        assert!(cell.enter(&table, SHARD, Time::default).is_none());
        assert_eq!(cell.until(1), None);
    }
}
