//! Counts the restarts of members. One that restarts may have lost entries, which invalidates its replies in flight (rule R2).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use crate::types::ids::RaftId;
use crate::types::sync::lock;

/// One counter for each member that this node has a client for. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Reversions(Arc<Mutex<BTreeMap<RaftId, Weak<AtomicU64>>>>);

/// How often one member may have lost entries. An acknowledgement counts only if this did not change while it was in flight.
#[derive(Clone)]
pub(super) struct ReversionCount(Arc<AtomicU64>);

impl Reversions {
    pub(super) fn of(&self, member: &RaftId) -> ReversionCount {
        let mut counters = lock(&self.0);
        let shared = counters.get(member).and_then(Weak::upgrade);
        ReversionCount(shared.unwrap_or_else(|| {
            counters.retain(|_, counter| counter.strong_count() > 0);
            let counter = Arc::default();
            counters.insert(member.clone(), Arc::downgrade(&counter));
            counter
        }))
    }
}

impl ReversionCount {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    pub(super) fn increment(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}
