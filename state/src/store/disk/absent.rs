//! [`Absent`]: ranges of keys that a file is known to lack (rule D11).
//!
//! New receipts, entries of logs and terms of indexes fall into the same few ranges again and again.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use bytes::Bytes;

use crate::store::batch::row_bytes;

const MAX_BYTES: usize = 1 << 20;

/// Belongs to one [`Reader`](super::Reader), whose content never changes.
#[derive(Default)]
pub(super) struct Absent {
    /// The start of each range, by its end. An end is a key of the file, so the ranges do not overlap.
    starts: BTreeMap<Bytes, Bytes>,
    /// Counts replaced ranges too, which bounds the reads that are spent on random keys.
    inserted_bytes: usize,
}

impl Absent {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let mut later = self
            .starts
            .range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        later.next().is_some_and(|(_, start)| &start[..] <= key)
    }

    pub(super) fn is_full(&self) -> bool {
        self.inserted_bytes >= MAX_BYTES
    }

    pub(super) fn insert(&mut self, range: Range<Bytes>) {
        self.inserted_bytes += row_bytes(&range.start, &range.end);
        self.starts.insert(range.end, range.start);
    }
}
