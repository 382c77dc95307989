//! What the log store writes to the log and to raft's snapshots.

use std::borrow::Cow;

use bytes::Bytes;
use funk::ShardId;
use serde::{Deserialize, Serialize};

use crate::store::batch::Stamp;
use crate::store::control::Swap;
use crate::store::table::{Known, Read, Table, batch_rows, keys, swap_rows};
use crate::store::{Batch, Change, Fence, StoreError};

/// The first byte of an entry, and of a snapshot that holds the whole table.
pub(super) const FORMAT: u8 = 1;
/// The first byte of a snapshot that refers to the file. The least end of that follows. Since protocol version 6.
const REFERENCE: u8 = 2;
/// The response to an entry that the table had included already. Otherwise it has a 0 or a 1 for each claim or batch.
pub(super) const SKIPPED: Bytes = Bytes::from_static(&[2]);

#[derive(Serialize, Deserialize)]
pub(super) enum Entry<'a> {
    Claim(Cow<'a, [(ShardId, Fence)]>),
    Commit(Cow<'a, [Batch]>),
    /// Since protocol version 5.
    Swap(Swap),
    /// Batches, and the deliveries of each.
    Deliver(Cow<'a, [Batch]>, Vec<Cow<'a, [(ShardId, Change)]>>),
    /// Like `Deliver`, with the stamp of each batch. Since protocol version 7, like the following.
    Record(
        Cow<'a, [Batch]>,
        Vec<Cow<'a, [(ShardId, Change)]>>,
        Vec<Option<Stamp>>,
    ),
    /// Deletes the feed's records between these offsets.
    Trim(Vec<u64>),
}

impl<'a> Entry<'a> {
    pub(super) fn commit(batches: &'a [Batch]) -> Self {
        if batches.iter().any(|batch| batch.stamp.is_some()) {
            let parts = batches
                .iter()
                .map(|batch| (batch.deliveries[..].into(), batch.stamp.clone()));
            let (deliveries, stamps) = parts.unzip();
            return Self::Record(batches.into(), deliveries, stamps);
        }
        if batches.iter().all(|batch| batch.deliveries.is_empty()) {
            return Self::Commit(batches.into());
        }
        let deliveries = batches.iter().map(|batch| batch.deliveries[..].into());
        Self::Deliver(batches.into(), deliveries.collect())
    }

    /// The rows that it may change.
    pub(super) fn rows(&self) -> impl Iterator<Item = (ShardId, &Bytes)> {
        let (batches, swap): (&[Batch], _) = match self {
            Self::Claim(_) | Self::Trim(_) => (&[], None),
            Self::Commit(batches) | Self::Deliver(batches, _) | Self::Record(batches, ..) => {
                (batches, None)
            }
            Self::Swap(swap) => (&[], Some(swap)),
        };
        batch_rows(batches).chain(swap.into_iter().flat_map(swap_rows))
    }

    /// The offsets of the records that it may add to or delete from a feed with this end.
    pub(super) fn feed_offsets<'b>(&'b self, end: &'b u64) -> &'b [u64] {
        match self {
            Self::Record(..) => std::slice::from_ref(end),
            Self::Trim(boundaries) => boundaries.split_last().map_or(&[], |(_, starts)| starts),
            _ => &[],
        }
    }

    /// What must be read before it is applied. Only a partial table can have other records than its feed's head says.
    pub(super) fn known(&self, table: &Table) -> Read<Known> {
        let end = table.feed_bounds().end.offset;
        let offsets = table.partial().map_or(&[][..], |_| self.feed_offsets(&end));
        let records = Vec::from_iter(offsets.iter().copied().map(keys::record));
        table.known(
            self.rows()
                .chain(records.iter().map(|key| (keys::FEED_SHARD, key))),
        )
    }

    /// The changes that took effect when it was applied with these results, except for the key that a swap compares.
    pub(super) fn writes(&self, results: &[bool]) -> Vec<(ShardId, &Change)> {
        match self {
            Self::Commit(batches) | Self::Deliver(batches, _) | Self::Record(batches, ..) => {
                let applied = batches
                    .iter()
                    .zip(results)
                    .filter(|(_, is_applied)| **is_applied);
                applied.flat_map(|(batch, _)| batch.writes()).collect()
            }
            Self::Swap(swap) if results == [true] => {
                swap.rows.iter().map(|(shard, row)| (*shard, row)).collect()
            }
            Self::Swap(_) | Self::Claim(_) | Self::Trim(_) => Vec::new(),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![FORMAT]).expect("plain data always encodes")
    }

    /// Each batch has its own deliveries and stamp afterwards.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut entry = decode(FORMAT, bytes)?;
        if let Self::Record(batches, _, stamps) = &mut entry {
            for (batch, stamp) in batches.to_mut().iter_mut().zip(stamps.drain(..)) {
                batch.stamp = stamp;
            }
        }
        if let Self::Deliver(batches, deliveries) | Self::Record(batches, deliveries, _) =
            &mut entry
        {
            for (batch, deliveries) in batches.to_mut().iter_mut().zip(deliveries.drain(..)) {
                batch.deliveries = deliveries.into_owned();
            }
        }
        Some(entry)
    }
}

pub(super) fn decode_response(response: &Bytes) -> Result<Vec<bool>, StoreError> {
    if *response == SKIPPED {
        let reason = "the leader was replaced before it could report the outcome";
        return Err(StoreError::Unknown(reason.to_owned()));
    }
    Ok(response.iter().map(|&byte| byte == 1).collect())
}

pub(super) fn encode_reference(end: u64) -> Vec<u8> {
    postcard::to_extend(&end, vec![REFERENCE]).expect("plain data always encodes")
}

pub(super) fn decode_reference(snapshot: &[u8]) -> Option<u64> {
    decode(REFERENCE, snapshot)
}

fn decode<'a, T: Deserialize<'a>>(format: u8, bytes: &'a [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes.strip_prefix(&[format])?) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}
