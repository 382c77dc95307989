//! The value of a row, and its stored form.
//!
//! The first stored byte has two flags. With 1, the time at which the row is due follows, in eight little-endian bytes. With 2, which
//! only format 2 has, the rest is the postcard encoding of a [`Pointer`]. Otherwise the rest is the row's bytes.

use bytes::Bytes;
use redb::ReadableTable;
use serde::{Deserialize, Serialize};

use super::pieces::{self, Pieces, Pointer};
use super::{Result, malformed};
use crate::store::Change;

const IS_DUE: u8 = 1;
const IS_POINTER: u8 = 2;
/// A row of this size takes less than 1.3 times its counted size even in a block that is half empty.
const MAX_SMALL_ROW_BYTES: usize = 200;
/// About the size of a pointer. A shorter value gains nothing from one.
const POINTER_BYTES: usize = 48;
/// What a row or an entry of the due index takes in its block, at most, beside the key and the value of its change.
const ENTRY_OVERHEAD_BYTES: usize = 22;

pub(in crate::store) type Digest = [u8; 16];

pub(in crate::store) fn digest(bytes: &[u8]) -> Digest {
    *blake3::hash(bytes)
        .as_bytes()
        .first_chunk()
        .expect("it has 32 bytes")
}

/// Whether a value is stored with its key. Summaries depend on it, so it is a part of the protocol.
pub(super) fn is_small(key: &[u8], len: usize) -> bool {
    len <= POINTER_BYTES || key.len() + len <= MAX_SMALL_ROW_BYTES
}

/// The most that a new row takes in a file of format 2: blocks with keys may be half empty, and those with pieces an eighth.
pub(crate) fn file_bytes(row: &Change) -> u64 {
    let len = row.value.as_ref().map_or(0, Bytes::len);
    let keys = (row.key.len() + ENTRY_OVERHEAD_BYTES) * (1 + usize::from(row.due_ms.is_some()));
    let leaves = match is_small(&row.key, len) {
        true => 2 * (keys + len),
        false => 2 * (keys + POINTER_BYTES) + len + len.min(4_096) / 7,
    };
    // Branches repeat one key of each block, which counts if keys are long.
    (leaves + leaves / 32 + keys * row.key.len() / 512) as u64
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(in crate::store) struct Value {
    pub(in crate::store) bytes: Bytes,
    pub(in crate::store) due_ms: Option<u64>,
}

/// What a read returns as the bytes of a [`Value`]. Only `Whole` reads its pieces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Detail {
    Whole,
    /// The length in four bytes, and then the bytes of a small value or the digest of a large one. It is the same in all formats.
    Summary,
    Nothing,
}

fn summary(len: u32, content: &[u8]) -> Bytes {
    [&len.to_le_bytes(), content].concat().into()
}

impl Value {
    pub(in crate::store) fn new(bytes: Bytes, due_ms: Option<u64>) -> Self {
        Self { bytes, due_ms }
    }

    pub(in crate::store) fn of(change: &Change) -> Option<Self> {
        Some(Self::new(change.value.clone()?, change.due_ms))
    }

    /// Reduces a whole value.
    pub(in crate::store) fn with(self, detail: Detail, key: &[u8]) -> Self {
        let len = self.bytes.len();
        let bytes = match detail {
            Detail::Whole => self.bytes,
            Detail::Summary if is_small(key, len) => summary(len as u32, &self.bytes),
            Detail::Summary => summary(len as u32, &digest(&self.bytes)),
            Detail::Nothing => Bytes::new(),
        };
        Self::new(bytes, self.due_ms)
    }

    /// The length of the value whose [summary](Detail::Summary) this is.
    pub(in crate::store) fn summarised_len(&self) -> usize {
        u32::from_le_bytes(*self.bytes.first_chunk().expect("it is a summary")) as usize
    }

    /// Returns the stored form. Without `pieces` it has format 1.
    pub(super) fn store(&self, key: &[u8], pieces: Option<&mut Pieces<'_>>) -> Result<Vec<u8>> {
        let mut stored = vec![if self.due_ms.is_some() { IS_DUE } else { 0 }];
        stored.extend(self.due_ms.map(u64::to_le_bytes).into_iter().flatten());
        let Some(pieces) = pieces.filter(|_| !is_small(key, self.bytes.len())) else {
            stored.extend_from_slice(&self.bytes);
            return Ok(stored);
        };
        stored[0] |= IS_POINTER;
        Ok(postcard::to_extend(&pieces.insert(&self.bytes)?, stored)
            .expect("plain data always encodes"))
    }
}

/// A decoded stored form.
pub(super) struct Stored<'a> {
    due_ms: Option<u64>,
    /// The row's bytes, unless it has a pointer.
    rest: &'a [u8],
    pub(super) pointer: Option<Pointer>,
}

impl<'a> Stored<'a> {
    pub(super) fn decode(stored: &'a [u8]) -> Result<Self> {
        let [flags @ 0..=3, rest @ ..] = stored else {
            return Err(malformed());
        };
        let (due, rest) = rest
            .split_at_checked(if flags & IS_DUE == 0 { 0 } else { 8 })
            .ok_or_else(malformed)?;
        let pointer = (flags & IS_POINTER != 0).then(|| postcard::from_bytes(rest));
        Ok(Self {
            due_ms: due.try_into().ok().map(u64::from_le_bytes),
            rest,
            pointer: pointer.transpose().map_err(|_| malformed())?,
        })
    }

    pub(super) fn load(
        &self,
        key: &[u8],
        detail: Detail,
        pieces: Option<&impl ReadableTable<u64, &'static [u8]>>,
    ) -> Result<Value> {
        let bytes = match (&self.pointer, detail) {
            (_, Detail::Nothing) => Bytes::new(),
            (None, _) => {
                return Ok(
                    Value::new(Bytes::copy_from_slice(self.rest), self.due_ms).with(detail, key)
                );
            }
            (Some(pointer), Detail::Summary) => summary(pointer.len, &pointer.digest),
            (Some(pointer), Detail::Whole) => {
                pieces::read(pieces.ok_or_else(malformed)?, pointer)?.into()
            }
        };
        Ok(Value::new(bytes, self.due_ms))
    }
}
