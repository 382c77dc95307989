//! Reads of key ranges.

use std::ops::Range;

use bytes::Bytes;
use funk::{Epoch, ShardId};

/// A read of a range of one shard's keys, in byte order.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Scan {
    /// The shard.
    pub shard: ShardId,
    /// The keys. The range is never empty.
    pub range: Range<Bytes>,
    /// Whether to begin with the greatest key.
    pub is_reverse: bool,
    /// If not, each value is returned as empty.
    pub has_values: bool,
    /// The maximum number of rows.
    pub limit: usize,
    /// The scan ends with the row with which the returned keys and values reach this size.
    pub max_bytes: usize,
}

impl Scan {
    /// Creates a forward scan of about 256 KiB.
    pub fn new(shard: ShardId, range: Range<Bytes>, limit: usize) -> Self {
        Self {
            shard,
            range,
            is_reverse: false,
            has_values: true,
            limit,
            max_bytes: 256 << 10,
        }
    }

    pub(crate) fn keys_only(self) -> Self {
        Self {
            has_values: false,
            ..self
        }
    }

    /// Whether the range may have more than these rows.
    pub(crate) fn is_cut_short(&self, rows: &[(Bytes, Bytes)]) -> bool {
        let bytes = rows.iter().map(|(key, value)| key.len() + value.len());
        rows.len() >= self.limit || bytes.sum::<usize>() >= self.max_bytes
    }

    /// The items in the scan's direction.
    pub(crate) fn ordered<I: DoubleEndedIterator>(
        &self,
        mut items: I,
    ) -> impl Iterator<Item = I::Item> + use<I> {
        let is_reverse = self.is_reverse;
        std::iter::from_fn(move || {
            if is_reverse {
                items.next_back()
            } else {
                items.next()
            }
        })
    }

    /// Applies the direction and the limits to all rows of the range.
    pub(crate) fn select(
        &self,
        rows: impl DoubleEndedIterator<Item = (Bytes, Bytes)>,
    ) -> Vec<(Bytes, Bytes)> {
        self.take(self.ordered(rows))
    }

    /// Applies the limits to the rows of the range, which are in the scan's direction.
    pub(crate) fn take(&self, rows: impl Iterator<Item = (Bytes, Bytes)>) -> Vec<(Bytes, Bytes)> {
        let mut bytes = 0;
        let within = |(key, value): (Bytes, Bytes)| {
            let value = if self.has_values { value } else { Bytes::new() };
            let fits = bytes < self.max_bytes;
            bytes += key.len() + value.len();
            fits.then_some((key, value))
        };
        rows.take(self.limit).map_while(within).collect()
    }
}

/// The result of a [`Scan`]. Both fields are read in one atomic step.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Scanned {
    /// The epoch of the shard's fence, or 0 if it has none.
    pub epoch: Epoch,
    /// Keys and values, in the scan's direction.
    pub rows: Vec<(Bytes, Bytes)>,
}

impl Scanned {
    /// Creates a result.
    pub fn new(epoch: Epoch, rows: Vec<(Bytes, Bytes)>) -> Self {
        Self { epoch, rows }
    }
}
