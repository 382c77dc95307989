//! How a resumable guard moves on to the node's next lease (rule S6b).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use super::Handle;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::ShardId;
use crate::types::time::Time;

/// A renewal that the driver made just before the expiry, and published just after it, wakes no task.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a resumable guard shares with those who watch it.
pub(crate) struct Resumption {
    shard: ShardId,
    /// How long work is held for one expiry.
    max_hold: Duration,
    /// The lease that the guard depends on now.
    generation: AtomicU64,
    /// The guard takes no further lease. Invariant: set before the guard leaves its shard.
    is_final: AtomicBool,
    has_expired: AtomicBool,
}

impl Resumption {
    pub(crate) fn new(shard: ShardId, generation: u64, max_hold: Duration) -> Self {
        Self {
            shard,
            max_hold,
            generation: AtomicU64::new(generation),
            is_final: AtomicBool::new(false),
            has_expired: AtomicBool::new(false),
        }
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    pub(crate) fn is_final(&self) -> bool {
        self.is_final.load(SeqCst)
    }

    /// From now on rule S6 applies: the next expiry is final.
    pub(crate) fn make_final(&self) {
        self.is_final.store(true, SeqCst);
    }

    /// When the guard expires. `None` while it is held, and once it has expired.
    pub(crate) fn valid_until(&self, table: &Handle) -> Option<Time> {
        if self.has_expired.load(SeqCst) {
            return None;
        }
        let node = table.node();
        let until = |generation| {
            let until = node.lease.until(generation);
            until.filter(|&until| node.environment.now() < until)
        };
        if let Some(until) = until(self.generation()) {
            return Some(until);
        }
        let next = self.next_generation(table);
        // Read after the shard was found open. If the guard still exists, the shard has not been released in between.
        if self.is_final() {
            self.has_expired.store(true, SeqCst);
            return None;
        }
        self.generation.fetch_max(next?, SeqCst);
        until(self.generation())
    }

    /// The generation of the node's lease, if a new request could enter the shard now (rule S4).
    fn next_generation(&self, table: &Handle) -> Option<u64> {
        let node = table.node();
        if mutated(Mutant::ResumesClosedShard) {
            return Some(self.generation() + 1).filter(|&next| node.lease.until(next).is_some());
        }
        let now = || node.environment.now();
        Some(node.lease.enter(table, self.shard, now)?.1)
    }

    /// Waits until the guard is valid. Returns `false` if it never will be again. Cancel safe.
    pub(crate) async fn resumed(&self, table: &Handle) -> bool {
        let node = table.node();
        let (mut changes, begun) = (node.changes.subscribe(), node.environment.now());
        while self.valid_until(table).is_none() {
            let left = self
                .max_hold
                .saturating_sub(node.environment.now().since(begun));
            let is_open = table.is_open(self.shard) || mutated(Mutant::ResumesClosedShard);
            // Rule M28: the node may know of the next owner long before its log closes the shard.
            let has_moved = node.routes.load().map.owner(self.shard) != Some(&node.instance)
                && !mutated(Mutant::ResumesClosedShard);
            if self.is_final() || has_moved || !is_open || node.is_stopped() || left.is_zero() {
                self.has_expired.store(true, SeqCst);
                self.make_final();
                return false;
            }
            let changed = changes.changed();
            let _ = node
                .environment
                .timeout(POLL_INTERVAL.min(left), changed)
                .await;
        }
        true
    }
}
