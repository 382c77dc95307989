//! Adds up the memory of all shards, and has them evict by idle timeout and budget.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::coop::consume_budget;

use super::Shards;
use crate::engine::cache::{self, OVERDRAFT_BYTES};
use crate::engine::receipts::MAX_RECEIPTS_IN_PERIODS;

const DEFAULT_BUDGET_BYTES: usize = 256 << 20;
const LOCAL_STORE_BUDGET_BYTES: usize = 64 << 20;
/// Bounds the cost of sweeps while the records that are in use exceed the budget by themselves.
const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct Memory {
    /// Unused records are evicted above this size.
    budget: usize,
    /// Records that are in use may take this much.
    most: usize,
    records: AtomicUsize,
    bytes: AtomicUsize,
    /// How many receipts the shards have in periods.
    receipts: AtomicUsize,
    exceeded: Notify,
}

impl Memory {
    pub(crate) fn new(budget: Option<usize>, is_store_local: bool) -> Self {
        let default = match is_store_local {
            true => LOCAL_STORE_BUDGET_BYTES,
            false => DEFAULT_BUDGET_BYTES,
        };
        Self {
            budget: budget.unwrap_or(default),
            most: budget
                .unwrap_or(DEFAULT_BUDGET_BYTES)
                .saturating_add(OVERDRAFT_BYTES),
            ..Self::default()
        }
    }

    /// The number of records in memory, and their size in bytes.
    pub(crate) fn totals(&self) -> (usize, usize) {
        (self.records.load(Relaxed), self.bytes.load(Relaxed))
    }

    /// Takes a shard's totals before and after a step.
    pub(super) fn change(&self, old: (usize, usize), new: (usize, usize)) {
        if old == new {
            return;
        }
        let records = self.records.fetch_add(new.0.wrapping_sub(old.0), Relaxed);
        let bytes = self.bytes.fetch_add(new.1.wrapping_sub(old.1), Relaxed);
        debug_assert!(
            records >= old.0 && bytes >= old.1,
            "a shard's memory has changed outside a step"
        );
        if self.is_exceeded() {
            self.exceeded.notify_one();
        }
    }

    pub(super) fn change_receipts(&self, old: usize, new: usize) {
        if old != new {
            self.receipts.fetch_add(new.wrapping_sub(old), Relaxed);
        }
    }

    pub(crate) fn has_room_for_receipts(&self) -> bool {
        self.receipts.load(Relaxed) < MAX_RECEIPTS_IN_PERIODS
    }

    fn is_exceeded(&self) -> bool {
        self.bytes.load(Relaxed) > self.budget
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.bytes.load(Relaxed) > self.most
    }
}

impl Shards {
    pub(crate) async fn evict(self: Arc<Self>) {
        let environment = self.node.environment();
        let memory = &self.tasks.memory;
        let idle_timeout = self.node.settings.idle_timeout;
        loop {
            environment.sleep(MIN_SWEEP_INTERVAL).await;
            if !memory.is_exceeded() {
                environment
                    .timeout(idle_timeout / 4, memory.exceeded.notified())
                    .await;
            }
            let shards = self.matching(|shard| shard.memory().0 > 0);
            let mut cutoff = environment.now() - idle_timeout;
            if memory.is_exceeded() {
                let mut records = Vec::new();
                for shard in &shards {
                    shard.step(|shard| records.extend(shard.evictable()));
                    consume_budget().await;
                }
                cutoff = cutoff.max(cache::cutoff(records, memory.totals().1, memory.budget));
            }
            for shard in shards {
                shard.step(|shard| shard.evict(cutoff));
                consume_budget().await;
            }
        }
    }
}
