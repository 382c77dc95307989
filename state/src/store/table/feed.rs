//! The feed in a table. Each record is a row, which follows those of all entities.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Known, Read, Table, encode, keys};
use crate::format::feed::control::HEAD_KEY;
use crate::format::feed::{Boundary, Frame, MAX_RAISE_MS};
use crate::format::keys::last_number;
use crate::mutants::{Mutant, mutated};
use crate::store::control::SHARD;
use crate::store::disk::{Detail, Reader, Value};
use crate::store::feed::{Bounds, MAX_STEP_RECORDS, MAX_TRIM_BYTES, Stored};
use crate::store::{Batch, Change};

/// A row begins with the sum before its record and with its time, big-endian.
const PREFIX_BYTES: usize = 12;

/// A copy of the row with [`HEAD_KEY`], so that an append reads nothing. Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    start: u64,
    end: Boundary,
    time_ms: u64,
}

impl Head {
    pub(super) fn decode(value: Option<&Value>) -> Option<Self> {
        value.map_or(Some(Self::default()), |value| {
            postcard::from_bytes(&value.bytes).ok()
        })
    }

    pub(super) fn read(disk: &Reader) -> io::Result<Self> {
        let head = Self::decode(disk.get(&keys::row(SHARD, &HEAD_KEY))?.as_ref());
        head.ok_or_else(|| disk.corrupt("the head of its feed is malformed"))
    }
}

impl Table {
    pub(in crate::store) fn feed_bounds(&self) -> Bounds {
        Bounds {
            start: self.feed.start,
            end: self.feed.end,
            has_more: false,
        }
    }

    /// The totals without the feed, which does not count against the limit (rule H6).
    pub(in crate::store) fn limited_totals(&self) -> super::Totals {
        let mut totals = self.totals;
        if !mutated(Mutant::FeedFillsStore) {
            // A partial table may lack some of the records.
            totals.bytes = totals
                .bytes
                .saturating_sub(self.feed.end.offset - self.feed.start)
                .max(totals.reply_bytes);
        }
        totals
    }

    fn set_head(&mut self, head: Head) {
        let old = (self.feed != Head::default()).then(|| encode(&self.feed));
        let change = Change::new(HEAD_KEY, Some(encode(&head).bytes), None);
        let mut known = Known([(keys::row(SHARD, &HEAD_KEY), old)].into());
        self.write(SHARD, &change, &mut known);
    }

    /// Rule H1. Only in a partial table can the row exist already, and then `known` must have it.
    pub(super) fn append_record(&mut self, batches: &[Batch], results: &[bool], mut known: Known) {
        let applied = batches
            .iter()
            .zip(results)
            .filter(|(_, is_applied)| **is_applied || mutated(Mutant::FeedRecordsRejected));
        let frames = Vec::from_iter(applied.filter_map(|(batch, _)| Frame::of(batch)));
        let Some(mut time_ms) = frames.iter().map(Frame::time_ms).max() else {
            return;
        };
        let head = self.feed;
        if head.time_ms <= time_ms.saturating_add(MAX_RAISE_MS) {
            time_ms = time_ms.max(head.time_ms);
        }
        let mut row = [&head.end.sum.to_be_bytes()[..], &time_ms.to_be_bytes()].concat();
        frames.iter().for_each(|frame| frame.append_to(&mut row));
        row.shrink_to_fit();
        let end = head.end.after(&row[PREFIX_BYTES..]);
        known
            .0
            .entry(keys::record_row(head.end.offset))
            .or_default();
        let change = Change::new(keys::record(head.end.offset), Some(row.into()), None);
        self.write(keys::FEED_SHARD, &change, &mut known);
        self.set_head(Head {
            end,
            time_ms,
            ..head
        });
    }

    /// The boundaries of some of the oldest records that end at or before `until`.
    pub(in crate::store) fn plan_trim(&self, until: u64) -> Read<Vec<u64>> {
        let Head { start, end, .. } = self.feed;
        let until = until.clamp(start, start + MAX_TRIM_BYTES);
        let range = keys::record_row(start)..keys::record_row(until + 1);
        self.range(range, Detail::Nothing, move |found| {
            let boundaries = found.map(|(key, _)| last_number(&key)).chain([end.offset]);
            boundaries
                .filter(|offset| *offset <= until)
                .take(MAX_STEP_RECORDS)
                .collect()
        })
    }

    /// Carries out a [plan](Self::plan_trim), unless another has come first. In a partial table, `known` must have its rows.
    pub(in crate::store) fn trim(&mut self, boundaries: &[u64], mut known: Known) -> bool {
        let &[first, .., start] = boundaries else {
            return false;
        };
        if first != self.feed.start {
            return false;
        }
        for pair in boundaries.windows(2) {
            if self.partial.is_some() {
                self.write(
                    keys::FEED_SHARD,
                    &Change::new(keys::record(pair[0]), None, None),
                    &mut known,
                );
            } else {
                // The offsets give the row's size, so no commit waits while old records are read from the disk.
                self.totals.bytes -= pair[1] - pair[0];
                self.top.set(keys::record_row(pair[0]), None, true);
            }
        }
        self.set_head(Head { start, ..self.feed });
        true
    }

    pub(in crate::store) fn records(&self, offsets: Range<u64>) -> Read<Vec<Stored>> {
        let stored = |(key, Value { bytes, .. }): (Bytes, Value)| {
            let (sum, rest) = bytes.split_first_chunk()?;
            Some(Stored {
                start: Boundary {
                    offset: last_number(&key),
                    sum: u32::from_be_bytes(*sum),
                },
                time_ms: u64::from_be_bytes(*rest.first_chunk()?),
                bytes: bytes.slice(PREFIX_BYTES..),
            })
        };
        let range = keys::record_row(offsets.start)..keys::record_row(offsets.end);
        self.range(range, Detail::Whole, move |found| {
            found.filter_map(stored).collect()
        })
    }
}
