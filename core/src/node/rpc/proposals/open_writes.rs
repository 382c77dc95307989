//! Bookkeeping of open writes, whose outcome is unknown, and of the [`fences`](super::fences) that settle them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;

use crate::node::routing::CallerId;
use crate::runtime::Environment;
use crate::types::ids::{ShardId, Term};
use crate::types::sync::lock;

/// At this many fences, those of earlier terms are dropped.
const FENCE_PRUNE_THRESHOLD: usize = 1_024;

/// The id of a guarded write, or of a fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct WriteId {
    pub(super) proposer: CallerId,
    pub(super) number: u64,
    /// It is appended in this term or not at all.
    pub(super) term: Term,
    /// Whether this is a fence, which rejects all writes with lower numbers.
    pub(super) is_fence: bool,
}

/// A node's open writes and, on the leader, the fences of all proposers.
#[derive(Debug)]
pub(crate) struct OpenWrites {
    pub(super) proposer: CallerId,
    pub(super) next: AtomicU64,
    /// The number of each shard's latest open write.
    open: Mutex<BTreeMap<ShardId, u64>>,
    /// Invariant: the length of `open`. Every request reads it, without the lock.
    count: AtomicUsize,
    /// Held by the task that settles writes. One fence covers all shards.
    pub(super) settling: tokio::sync::Mutex<()>,
    fences: Mutex<BTreeMap<CallerId, Fence>>,
}

/// The number below which a proposer's writes are rejected. Read-locked while one of its writes is appended.
#[derive(Clone, Debug)]
struct Fence {
    term: Term,
    below: Arc<RwLock<u64>>,
}

/// A proposal in flight. If it is dropped while open, it is recorded as an open write.
pub(super) struct Write<'a> {
    writes: &'a OpenWrites,
    shard: Option<ShardId>,
    number: u64,
    /// Whether it may have been applied, or may still be.
    pub(super) is_open: bool,
}

impl OpenWrites {
    pub(crate) fn new(environment: &Environment) -> Self {
        Self {
            proposer: CallerId::random(environment),
            next: AtomicU64::new(0),
            open: Mutex::default(),
            count: AtomicUsize::new(0),
            settling: tokio::sync::Mutex::default(),
            fences: Mutex::default(),
        }
    }

    /// `shard` is `None` for an unguarded write, which never needs settling.
    pub(super) fn begin(&self, shard: Option<ShardId>) -> Write<'_> {
        Write {
            writes: self,
            shard,
            number: 0,
            is_open: false,
        }
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<ShardId, u64>> {
        lock(&self.open)
    }

    pub(super) fn is_settled(&self, shard: ShardId) -> bool {
        self.count.load(Ordering::Acquire) == 0 || !self.open().contains_key(&shard)
    }

    pub(super) fn settled_below(&self, number: u64) {
        let mut open = self.open();
        open.retain(|_, latest| *latest >= number);
        self.count.store(open.len(), Ordering::Release);
    }

    pub(super) fn fence(&self, id: &WriteId) -> Arc<RwLock<u64>> {
        let mut fences = lock(&self.fences);
        if fences.len() >= FENCE_PRUNE_THRESHOLD {
            fences.retain(|_, fence| fence.term >= id.term);
        }
        let new = || Fence {
            term: id.term,
            below: Arc::default(),
        };
        let fence = fences.entry(id.proposer).or_insert_with(new);
        // Numbers keep rising across terms, so an old fence is harmless.
        fence.term = fence.term.max(id.term);
        fence.below.clone()
    }
}

impl Write<'_> {
    /// A new id for the next attempt, in `term`. The previous attempt was not appended, and a fence may reject its number by
    /// now.
    pub(super) fn next_id(&mut self, term: Term) -> WriteId {
        self.number = self.writes.next.fetch_add(1, Ordering::Relaxed);
        WriteId {
            proposer: self.writes.proposer,
            number: self.number,
            term,
            is_fence: false,
        }
    }
}

impl Drop for Write<'_> {
    fn drop(&mut self) {
        if let Some(shard) = self.shard.filter(|_| self.is_open) {
            let mut open = self.writes.open();
            let latest = open.entry(shard).or_default();
            *latest = (*latest).max(self.number);
            self.writes.count.store(open.len(), Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A write waits for a leader while a fence settles another write. The fence must not reject it permanently.
    #[test]
    fn c5_a_fence_refuses_no_later_try_of_a_write() {
        let writes = OpenWrites::new(&Environment::simulated(1, 1.0, Duration::ZERO));
        let mut write = writes.begin(Some(ShardId(1)));
        let first = write.next_id(Term(1)).number;
        let below = writes.next.load(Ordering::Relaxed);
        assert!(first < below, "what was on its way is refused");
        assert!(write.next_id(Term(1)).number >= below);
        write.is_open = true;
        drop(write);
        writes.settled_below(below);
        assert!(!writes.is_settled(ShardId(1)), "the later try is open");
    }
}
