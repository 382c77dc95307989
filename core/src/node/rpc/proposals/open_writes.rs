//! Writes whose fate is open, and the fences that end them: see [`fences`](super::fences).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;

use crate::node::routing::CallerId;
use crate::runtime::Environment;
use crate::types::ids::{ShardId, Term};

/// Fences of earlier terms are dropped when there are so many.
const FENCE_PRUNE_THRESHOLD: usize = 1_024;

/// Identity of a guard's write on its way to the leader, or of the fence that ends such writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct WriteId {
    pub(super) proposer: CallerId,
    pub(super) number: u64,
    /// It is appended in this term or not at all.
    pub(super) term: Term,
    /// It is a fence: no write with a lower number is appended any more.
    pub(super) is_fence: bool,
}

/// A node's writes whose fate is open; and as a leader, the fences of others.
#[derive(Debug)]
pub(crate) struct OpenWrites {
    pub(super) proposer: CallerId,
    pub(super) next: AtomicU64,
    /// By shard: the number of the latest one.
    open: Mutex<BTreeMap<ShardId, u64>>,
    /// Invariant: the length of `open`, as every request looks at it.
    count: AtomicUsize,
    /// Held by whoever settles, for all.
    pub(super) settling: tokio::sync::Mutex<()>,
    fences: Mutex<BTreeMap<CallerId, Fence>>,
}

/// The number below which nothing of a proposer is appended in a term. Read while one of its writes is appended.
#[derive(Clone, Debug)]
struct Fence {
    term: Term,
    below: Arc<RwLock<u64>>,
}

/// A proposal that is under way. Dropped while it is open, it must be settled.
pub(super) struct Write<'a> {
    writes: &'a OpenWrites,
    shard: Option<ShardId>,
    number: u64,
    /// It may be applied, or have been.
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

    /// `None`: a write without a guard, which nobody waits for.
    pub(super) fn begin(&self, shard: Option<ShardId>) -> Write<'_> {
        Write {
            writes: self,
            shard,
            number: 0,
            is_open: false,
        }
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<ShardId, u64>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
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
        let mut fences = self.fences.lock().unwrap_or_else(PoisonError::into_inner);
        if fences.len() >= FENCE_PRUNE_THRESHOLD {
            fences.retain(|_, fence| fence.term >= id.term);
        }
        let new = || Fence {
            term: id.term,
            below: Arc::default(),
        };
        let fence = fences.entry(id.proposer).or_insert_with(new);
        // Numbers go on from term to term, so that an old fence does no harm.
        fence.term = fence.term.max(id.term);
        fence.below.clone()
    }
}

impl Write<'_> {
    /// Its identity for one more try, by the leader of `term`. The try before was certainly not appended, and a fence may
    /// stand by now that refuses its number for good.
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

    /// A write waits for a leader, and meanwhile a fence is put up to settle another one: it must not be refused for good.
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
