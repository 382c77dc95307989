//! Keeps the loaded records within their idle timeout and the node's memory budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::Notify;

use super::Engine;

/// Bounds the cost of sweeps while the records that are in use exceed the budget by themselves.
const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(10);
/// A sweep frees an eighth of the budget more than it must, so that its cost is spread over many loads.
const SLACK_DIVISOR: usize = 8;

/// How far records that cannot be evicted may exceed the budget before changes are rejected.
const OVERDRAFT_BYTES: usize = 64 << 20;

/// The totals of all slots of a node.
pub(super) struct Memory {
    budget: usize,
    slots: AtomicUsize,
    bytes: AtomicUsize,
    exceeded: Notify,
}

impl Memory {
    pub(super) fn new(budget: usize) -> Self {
        Self {
            budget,
            slots: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            exceeded: Notify::new(),
        }
    }

    pub(super) fn totals(&self) -> (usize, usize) {
        (self.slots.load(Relaxed), self.bytes.load(Relaxed))
    }

    pub(super) fn add_slot(&self, bytes: usize) {
        self.slots.fetch_add(1, Relaxed);
        self.resize(0, bytes);
    }

    pub(super) fn remove_slot(&self, bytes: usize) {
        self.slots.fetch_sub(1, Relaxed);
        self.bytes.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn resize(&self, old: usize, new: usize) {
        let difference = new.wrapping_sub(old);
        if self
            .bytes
            .fetch_add(difference, Relaxed)
            .wrapping_add(difference)
            > self.budget
        {
            self.exceeded.notify_one();
        }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes.load(Relaxed) > self.budget.saturating_add(OVERDRAFT_BYTES)
    }

    fn excess(&self) -> usize {
        let bytes = self.bytes.load(Relaxed);
        if bytes > self.budget {
            bytes - self.budget + self.budget / SLACK_DIVISOR
        } else {
            0
        }
    }
}

impl Engine {
    pub(super) async fn evict(self: Arc<Self>) {
        let (environment, idle_timeout) = (&self.node().environment, self.settings.idle_timeout);
        loop {
            environment.sleep(MIN_SWEEP_INTERVAL).await;
            if self.memory.excess() == 0 {
                environment
                    .timeout(idle_timeout / 4, self.memory.exceeded.notified())
                    .await;
            }
            let idle_nanos = u64::try_from(idle_timeout.as_nanos()).unwrap_or(u64::MAX);
            let cutoff = environment
                .now()
                .0
                .saturating_sub(idle_nanos)
                .max(self.cutoff_for(self.memory.excess()).await);
            for shard in self.all_shards() {
                shard.evict(|slot| slot.last_used.load(Relaxed) < cutoff);
                tokio::task::coop::consume_budget().await;
            }
        }
    }

    /// The time before which the evictable records that were last used add up to `excess` bytes.
    async fn cutoff_for(&self, excess: usize) -> u64 {
        if excess == 0 {
            return 0;
        }
        let mut slots = Vec::new();
        for shard in self.all_shards() {
            shard.evict(|slot| {
                slots.push((slot.last_used.load(Relaxed), slot.bytes()));
                false
            });
            tokio::task::coop::consume_budget().await;
        }
        slots.sort_unstable();
        let mut freed = 0;
        let last = slots.iter().find(|(_, bytes)| {
            freed += bytes;
            freed >= excess
        });
        last.or(slots.last())
            .map_or(0, |(last_used, _)| last_used + 1)
    }
}
