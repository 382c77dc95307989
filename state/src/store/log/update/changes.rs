//! The rows that have changed since an update compared them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use funk::internal::lock;

use crate::format::feed::OVERHEAD_BYTES;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::{counted_bytes, row_bytes};
use crate::store::log::entry::Entry;
use crate::store::table::keys;

/// With keys of this size, the changes are sent before the comparison continues.
const DRAIN_MEMORY_BYTES: usize = 8 << 20;
/// With keys of this size, the update is abandoned. The next one finds the changes by comparison.
const MAX_MEMORY_BYTES: usize = 64 << 20;

/// Lock the table before this.
#[derive(Default)]
pub(super) struct Changes {
    /// Only keys before this one are recorded.
    limit: Bytes,
    /// The size of each changed row.
    rows: BTreeMap<Bytes, u64>,
    /// Invariant: the sum of these sizes.
    pub(super) bytes: u64,
    memory_bytes: usize,
    /// Where [`take`](Self::take) continues, so that busy keys are not sent again and again.
    next: Bytes,
    /// Whether a change was not recorded.
    pub(super) is_incomplete: bool,
}

impl Changes {
    fn insert(&mut self, key: Bytes, bytes: u64) {
        self.remove(&key);
        self.bytes += bytes;
        self.memory_bytes += row_bytes(&key, b"");
        self.rows.insert(key, bytes);
        if self.memory_bytes > MAX_MEMORY_BYTES {
            self.abandon();
        }
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(bytes) = self.rows.remove(key) {
            self.bytes -= bytes;
            self.memory_bytes -= row_bytes(key, b"");
        }
    }

    fn abandon(&mut self) {
        *self = Self {
            is_incomplete: true,
            ..Self::default()
        };
    }

    /// Records only the keys before `limit`, and forgets the others.
    pub(super) fn set_limit(&mut self, limit: Bytes) {
        while let Some(key) = self
            .rows
            .keys()
            .next_back()
            .filter(|key| **key >= limit)
            .cloned()
        {
            self.remove(&key);
        }
        self.limit = limit;
    }

    pub(super) fn must_be_drained(&self) -> bool {
        self.memory_bytes >= DRAIN_MEMORY_BYTES
    }

    /// Removes and returns the keys of rows of about this size.
    pub(super) fn take(&mut self, bytes: u64) -> Vec<Bytes> {
        let remaining = self.bytes.saturating_sub(bytes);
        let mut taken = Vec::new();
        while self.bytes > remaining {
            let mut rows = self.rows.range(self.next.clone()..).chain(&self.rows);
            let key = rows.next().expect("some row has these bytes").0.clone();
            self.remove(&key);
            self.next = keys::after(&key);
            taken.push(key);
        }
        taken
    }
}

/// The changes of each update that this node is sending.
#[derive(Default)]
pub(in crate::store::log) struct Watchers(Mutex<Vec<Weak<Mutex<Changes>>>>);

impl Watchers {
    pub(super) fn add(&self) -> Arc<Mutex<Changes>> {
        let changes = Arc::default();
        lock(&self.0).push(Arc::downgrade(&changes));
        changes
    }

    fn each(&self, visit: impl Fn(&mut Changes)) {
        lock(&self.0).retain(|changes| {
            changes
                .upgrade()
                .inspect(|changes| visit(&mut lock(changes)))
                .is_some()
        });
    }

    /// Call under the lock of the table to which the entry was applied with these results, and has `appended` to the feed.
    pub(in crate::store::log) fn record(
        &self,
        entry: &Entry<'_>,
        results: &[bool],
        appended: Range<u64>,
    ) {
        self.each(|changes| {
            for key in entry
                .feed_offsets(&appended.start)
                .iter()
                .copied()
                .map(keys::record_row)
            {
                if key < changes.limit {
                    changes.insert(key, (appended.end - appended.start).max(OVERHEAD_BYTES));
                }
            }
            for (shard, change) in entry.writes(results) {
                let key = keys::row(shard, &change.key);
                if key < changes.limit && !mutated(Mutant::UpdateMissesChanges) {
                    changes.insert(key, counted_bytes(change) as u64);
                }
            }
        });
    }

    /// Call under the table's lock when something other than an entry changes the table.
    pub(in crate::store::log) fn abandon(&self) {
        self.each(Changes::abandon);
    }
}
