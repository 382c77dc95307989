//! A table whose rows are being replaced by those of another node (rule D12).

use std::collections::BTreeMap;

use bytes::Bytes;
use funk::ShardId;
use funk::mutants::checks_invariants;
use serde::{Deserialize, Serialize};

use super::{Table, Totals, encode, keys};
use crate::store::disk::Value;
use crate::store::{Change, Fence};

/// Marks a table in which some rows are ahead of its end. The fences and the control shard never are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(in crate::store) struct Partial {
    /// No row is ahead of this end. So the table is exact once it has applied the log that far.
    pub(in crate::store) exact_at: u64,
    /// The most that an update has compared or sent, so that the reported progress survives a new beginning.
    pub(in crate::store) done_bytes: u64,
}

/// All of a table but the rows of its shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::store) struct Ending {
    pub(in crate::store) totals: Totals,
    pub(in crate::store) fences: Vec<(ShardId, Fence)>,
    pub(in crate::store) control: Vec<(Bytes, Value)>,
}

impl Table {
    pub(in crate::store) fn partial(&self) -> Option<Partial> {
        self.partial
    }

    pub(in crate::store) fn set_partial(&mut self, partial: Option<Partial>) {
        let exists = std::mem::replace(&mut self.partial, partial).is_some();
        self.top
            .set(keys::PARTIAL, partial.as_ref().map(encode), exists);
    }

    /// Notes that the entries before `end` are applied.
    pub(in crate::store) fn advance(&mut self, end: u64) {
        debug_assert!(
            !checks_invariants() || end > self.totals.end,
            "an entry is applied once (rule D2)"
        );
        self.totals.end = end;
        self.totals.is_received = false;
        if self.partial.is_some_and(|partial| end >= partial.exact_at) {
            self.set_partial(None);
        }
    }

    pub(in crate::store) fn fences(&self) -> Vec<(ShardId, Fence)> {
        self.fences.clone().into_iter().collect()
    }

    /// Replaces `old`, which are all rows of a range, by `new`. Rows that are equal cost nothing.
    pub(in crate::store) fn merge(&mut self, old: Vec<(Bytes, Value)>, new: &[(Bytes, Value)]) {
        assert!(self.partial.is_some(), "only entries change an exact table");
        let mut old = BTreeMap::from_iter(old);
        let mut set = |row: &Bytes, old: Option<Value>, new: Option<&Value>| {
            if old.as_ref() != new {
                let (shard, key) = keys::parse_row(row).expect("the range has only rows");
                let change = Change::new(
                    key,
                    new.map(|new| new.bytes.clone()),
                    new.and_then(|new| new.due_ms),
                );
                self.replace(shard, &change, row.clone(), old);
            }
        };
        for (row, value) in new {
            set(row, old.remove(row), Some(value));
        }
        for (row, value) in old {
            set(&row, Some(value), None);
        }
    }

    /// The exact table that results from a complete update. `None` if the rows do not add up to the sender's totals, or a fence would fall.
    pub(in crate::store) fn completed(
        mut self,
        own_control: Vec<(Bytes, Value)>,
        ending: &Ending,
    ) -> Option<Self> {
        self.merge(own_control, &ending.control);
        for (shard, fence) in &ending.fences {
            if *fence < self.fence(*shard) {
                return None;
            }
            self.set_fence(*shard, *fence);
        }
        self.set_partial(None);
        self.totals.end = ending.totals.end;
        self.totals.is_received = true;
        let sizes = |totals: &Totals| (totals.bytes, totals.reply_bytes);
        (sizes(&self.totals) == sizes(&ending.totals)).then_some(self)
    }
}
