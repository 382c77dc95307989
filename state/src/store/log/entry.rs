//! What the log store writes to the log and to raft's snapshots.

use std::borrow::Cow;

use bytes::Bytes;
use funk::ShardId;
use serde::{Deserialize, Serialize};

use crate::store::control::Swap;
use crate::store::table::{batch_rows, swap_rows};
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
}

impl<'a> Entry<'a> {
    pub(super) fn commit(batches: &'a [Batch]) -> Self {
        if batches.iter().all(|batch| batch.deliveries.is_empty()) {
            return Self::Commit(batches.into());
        }
        let deliveries = batches.iter().map(|batch| batch.deliveries[..].into());
        Self::Deliver(batches.into(), deliveries.collect())
    }

    /// The rows that it may change.
    pub(super) fn rows(&self) -> impl Iterator<Item = (ShardId, &Bytes)> {
        let (batches, swap): (&[Batch], _) = match self {
            Self::Claim(_) => (&[], None),
            Self::Commit(batches) | Self::Deliver(batches, _) => (batches, None),
            Self::Swap(swap) => (&[], Some(swap)),
        };
        batch_rows(batches).chain(swap.into_iter().flat_map(swap_rows))
    }

    /// The changes that took effect when it was applied with these results, except for the key that a swap compares.
    pub(super) fn writes(&self, results: &[bool]) -> Vec<(ShardId, &Change)> {
        match self {
            Self::Commit(batches) | Self::Deliver(batches, _) => {
                let applied = batches
                    .iter()
                    .zip(results)
                    .filter(|(_, is_applied)| **is_applied);
                applied.flat_map(|(batch, _)| batch.writes()).collect()
            }
            Self::Swap(swap) if results == [true] => {
                swap.rows.iter().map(|(shard, row)| (*shard, row)).collect()
            }
            Self::Swap(_) | Self::Claim(_) => Vec::new(),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![FORMAT]).expect("plain data always encodes")
    }

    /// Each batch has its own deliveries afterwards.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut entry = decode(FORMAT, bytes)?;
        if let Self::Deliver(batches, deliveries) = &mut entry {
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
