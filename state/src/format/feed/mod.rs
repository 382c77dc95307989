//! The records of the feed: "Stored format" in `docs/internals/history.md`.
//!
//! A record is one frame for each batch. A frame is [`FORMAT`], the length and the CRC-32C of its body as four little-endian bytes each, and a [`Frame`].

pub(crate) mod changes;
pub(crate) mod control;
pub(crate) mod jobs;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use bytes::Bytes;
use funk::ShardId;
use serde::{Deserialize, Serialize};

use crate::store::batch::{Batch, Change, Fence, Stamp};
use crate::types::error::{Error, ErrorKind};
use crate::types::feed::position::Point;

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 9;
/// What a record adds to the offset beside its frames. Its row in the log store takes exactly that.
pub(crate) const OVERHEAD_BYTES: u64 = 149;
/// A record's time is raised to that of the previous record by at most this.
pub(crate) const MAX_RAISE_MS: u64 = 60_000;

/// A place between two records of a store, which knows no timelines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Boundary {
    pub(crate) offset: u64,
    pub(crate) sum: u32,
}

impl Boundary {
    /// The end of a record that starts here.
    pub(crate) fn after(self, record: &[u8]) -> Self {
        Self {
            offset: self.offset + record.len() as u64 + OVERHEAD_BYTES,
            sum: self.sum.wrapping_add(sum_of(record)),
        }
    }

    pub(crate) fn on(self, timeline: u64) -> Point {
        let Self { offset, sum } = self;
        Point {
            timeline,
            offset,
            sum,
        }
    }
}

/// One applied batch. Stored by position.
#[derive(Serialize, Deserialize)]
pub(crate) struct Frame<'a> {
    pub(crate) shard: ShardId,
    pub(crate) fence: Fence,
    changes: Cow<'a, [Change]>,
    deliveries: Cow<'a, [(ShardId, Change)]>,
    stamp: Stamp,
}

impl<'a> Frame<'a> {
    /// `None` if the batch is not to be recorded.
    pub(crate) fn of(batch: &'a Batch) -> Option<Self> {
        Some(Self {
            stamp: batch.stamp.clone()?,
            shard: batch.shard,
            fence: batch.fence,
            changes: batch.changes[..].into(),
            deliveries: batch.deliveries[..].into(),
        })
    }

    pub(crate) fn time_ms(&self) -> u64 {
        self.stamp.time_ms
    }

    pub(crate) fn append_to(&self, record: &mut Vec<u8>) {
        let start = record.len();
        record.extend([FORMAT; HEADER_BYTES]);
        postcard::to_io(self, &mut *record).expect("plain data always encodes");
        let (header, body) = record[start..].split_at_mut(HEADER_BYTES);
        header[1..5].copy_from_slice(&(body.len() as u32).to_le_bytes());
        header[5..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    }
}

/// Removes the first frame, and returns its checksum and its body.
fn take_frame<'a>(record: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (length, rest) = record.strip_prefix(&[FORMAT])?.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *record = rest;
    Some((u32::from_le_bytes(*checksum), body))
}

/// The sum of the checksums of these frames.
pub(crate) fn sum_of(mut record: &[u8]) -> u32 {
    std::iter::from_fn(|| take_frame(&mut record))
        .fold(0, |sum, (checksum, _)| sum.wrapping_add(checksum))
}

pub(crate) fn corrupt() -> Error {
    Error::new(
        ErrorKind::Unreadable,
        "a record of the feed is corrupt, or has the format of a newer release",
    )
}

/// The batches that a store has applied in one atomic step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The place after it.
    pub end: Point,
    /// Milliseconds since 1970, not later than its acknowledgement.
    pub time_ms: u64,
    /// Its frames.
    pub bytes: Bytes,
}

impl Record {
    /// The place before it.
    pub fn start(&self) -> Point {
        Point {
            offset: self
                .end
                .offset
                .saturating_sub(self.bytes.len() as u64 + OVERHEAD_BYTES),
            sum: self.end.sum.wrapping_sub(sum_of(&self.bytes)),
            ..self.end
        }
    }

    pub(crate) fn frames(&self) -> Result<Vec<Frame<'static>>, Error> {
        let mut rest = &self.bytes[..];
        let mut frames = Vec::new();
        while !rest.is_empty() {
            let frame =
                take_frame(&mut rest).filter(|(checksum, body)| *checksum == crc32c::crc32c(body));
            match frame.map(|(_, body)| postcard::take_from_bytes(body)) {
                Some(Ok((frame, []))) => frames.push(frame),
                _ => return Err(corrupt()),
            }
        }
        Ok(frames)
    }

    /// The shard and the fence of each batch.
    pub fn fences(&self) -> Result<Vec<(ShardId, Fence)>, Error> {
        Ok(self
            .frames()?
            .iter()
            .map(|frame| (frame.shard, frame.fence))
            .collect())
    }

    /// The rows that it writes, in order.
    pub fn rows(&self) -> Result<Vec<(ShardId, Change)>, Error> {
        let mut rows = Vec::new();
        for frame in self.frames()? {
            rows.extend(std::iter::repeat(frame.shard).zip(frame.changes.into_owned()));
            rows.extend(frame.deliveries.into_owned());
        }
        Ok(rows)
    }
}
