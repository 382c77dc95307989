//! The one ordered key space of a table, in memory and on disk. Numbers are big-endian, so that keys sort by them.
//!
//! | key | value |
//! | --- | --- |
//! | 0 | the [totals](super::Totals) |
//! | 0, 0 | only while the table is [partial](super::Partial): how far it is |
//! | 1, shard | its fence |
//! | 2, time, shard, key | nothing: the row is due at that time |
//! | 3, shard, key | the row |
//! | 3, the last possible shard, 254, offset | a record of the feed |

use std::ops::Range;

use bytes::Bytes;
use funk::ShardId;

pub(in crate::store) const TOTALS: Bytes = Bytes::from_static(&[0]);
pub(super) const PARTIAL: Bytes = Bytes::from_static(&[0, 0]);
const FENCE: u8 = 1;
const DUE: u8 = 2;
const ROW: u8 = 3;
/// Follows all keys.
pub(in crate::store) const END: Bytes = Bytes::from_static(&[ROW + 1]);
pub(super) const FENCES: Range<Bytes> = Bytes::from_static(&[FENCE])..Bytes::from_static(&[DUE]);

pub(super) fn fence(shard: ShardId) -> Bytes {
    [&[FENCE][..], &shard.0.to_be_bytes()].concat().into()
}

pub(in crate::store) fn row(shard: ShardId, key: &[u8]) -> Bytes {
    [&[ROW][..], &shard.0.to_be_bytes(), key].concat().into()
}

pub(super) fn due(due_ms: u64, shard: ShardId, key: &[u8]) -> Bytes {
    let parts = [
        &[DUE][..],
        &due_ms.to_be_bytes(),
        &shard.0.to_be_bytes(),
        key,
    ];
    parts.concat().into()
}

/// The least key that is greater.
pub(in crate::store) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

pub(in crate::store) fn rows_of(shard: ShardId) -> Range<Bytes> {
    row(shard, b"")..row(ShardId(shard.0.saturating_add(1)), b"")
}

/// Holds the feed after any rows of its own, so that the feed is the last part of [`data`].
pub(in crate::store) const FEED_SHARD: ShardId = ShardId(crate::store::control::SHARD.0 - 1);

/// The key of the feed's record at this offset, within [`FEED_SHARD`].
pub(in crate::store) fn record(offset: u64) -> Bytes {
    [&[254][..], &offset.to_be_bytes()].concat().into()
}

pub(in crate::store) fn record_row(offset: u64) -> Bytes {
    row(FEED_SHARD, &record(offset))
}

/// The part of a range that precedes the feed.
pub(super) fn before_feed(range: Range<Bytes>) -> Range<Bytes> {
    range.start.min(record_row(0))..range.end.min(record_row(0))
}

/// The rows of all shards but the control shard.
pub(in crate::store) fn data() -> Range<Bytes> {
    row(ShardId(0), b"")..row(crate::store::control::SHARD, b"")
}

pub(super) fn due_until(until_ms: u64) -> Range<Bytes> {
    Bytes::from_static(&[DUE])..due(until_ms, ShardId(u32::MAX), b"")
}

fn split_shard(key: &Bytes, at: usize) -> Option<(ShardId, Bytes)> {
    let shard = u32::from_be_bytes(*key.get(at..)?.first_chunk()?);
    Some((ShardId(shard), key.slice(at + 4..)))
}

pub(super) fn parse_fence(key: &Bytes) -> Option<ShardId> {
    Some(split_shard(key, 1)?.0)
}

/// `None` unless it is the key of a row.
pub(in crate::store) fn parse_row(key: &Bytes) -> Option<(ShardId, Bytes)> {
    split_shard(key, 1).filter(|_| key[0] == ROW)
}

pub(super) fn parse_due(key: &Bytes) -> Option<(u64, ShardId, Bytes)> {
    let due_ms = u64::from_be_bytes(*key.get(1..)?.first_chunk()?);
    let (shard, key) = split_shard(key, 9)?;
    Some((due_ms, shard, key))
}
