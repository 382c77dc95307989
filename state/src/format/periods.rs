//! The rows in which a shard keeps the receipts of idempotency keys, in the order of their arrival (rules E34 to E36).

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::format::key_type::KeyType;
use crate::format::record::{Record, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::store::batch::Change;

/// A new owner reads the last period row by row, and one row of each other.
pub(crate) const RECEIPTS_PER_PERIOD: u8 = 128;
/// The directory of so many periods fits one commit, however they are numbered.
pub(crate) const MAX_PERIODS: usize = 1 << 15;
/// Leaves room to count on from any stored number.
const MAX_NUMBER: u64 = 1 << 55;
/// Takes the place of a receipt's index, so that a summary is appended to its period too.
const SUMMARY: u8 = u8::MAX;
const FORMAT: u8 = 1;
/// The value of a row whose receipt was replaced. The row stays, so that a period has no holes.
pub(crate) const REPLACED: Bytes = Bytes::from_static(&[0]);

/// Where a receipt is in its shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
// Packed, because an owner keeps millions in memory.
#[repr(Rust, packed(4))]
pub(crate) struct Place(u64);

impl Place {
    pub(crate) const FIRST: Self = Self(0);
    pub(crate) const END: Self = Self(u64::MAX);

    pub(crate) fn new(period: u64, index: u8) -> Self {
        Self(period << 8 | u64::from(index))
    }

    pub(crate) fn period(self) -> u64 {
        self.0 >> 8
    }

    pub(crate) fn index(self) -> u8 {
        self.0 as u8
    }
}

/// A key of the type [`KeyType::Period`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PeriodKey {
    /// Lists the shard's periods, and is due when the first expires.
    Directory,
    Receipt(Place),
    Summary(u64),
}

impl PeriodKey {
    pub(crate) fn encode(self) -> Bytes {
        const TYPE: &[u8] = &[KeyType::Period as u8];
        let Place(number) = match self {
            Self::Directory => return Bytes::from_static(TYPE),
            Self::Receipt(place) => place,
            Self::Summary(period) => Place::new(period, SUMMARY),
        };
        [TYPE, &number.to_be_bytes()].concat().into()
    }

    /// A change of this row, which is never due.
    pub(crate) fn change(self, value: Option<Bytes>) -> Change {
        Change::new(self.encode(), value, None)
    }
}

fn encode(value: &impl Serialize) -> Bytes {
    let bytes = postcard::to_extend(value, vec![FORMAT]);
    bytes.expect("plain data always encodes").into()
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes.strip_prefix(&[FORMAT])?) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

/// Encodes ascending numbers of periods as ranges.
pub(crate) fn encode_directory(periods: impl IntoIterator<Item = u64>) -> Bytes {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for period in periods {
        match ranges.last_mut() {
            Some(last) if last.end == period => last.end += 1,
            _ => ranges.push(period..period + 1),
        }
    }
    encode(&ranges)
}

pub(crate) fn decode_directory(bytes: &[u8]) -> Option<impl Iterator<Item = u64> + use<>> {
    let ranges: Vec<Range<u64>> = decode(bytes)?;
    let bounds = ranges.iter().flat_map(|range| [range.start, range.end]);
    let lengths = ranges.iter().map(|range| range.end - range.start);
    let is_valid = bounds.chain([MAX_NUMBER]).is_sorted_by(|a, b| a < b)
        && lengths.sum::<u64>() <= MAX_PERIODS as u64;
    is_valid.then(|| ranges.into_iter().flatten())
}

/// Stands for the key of a receipt. Different keys may share one.
pub(crate) type KeyHash = [u8; 4];

pub(crate) fn hash(key: &[u8]) -> KeyHash {
    (xxh3_64(key) as u32).to_be_bytes()
}

/// What an owner must know of a period.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    /// When its last receipt expires.
    pub(crate) expires_ms: u64,
    /// One for each row.
    pub(crate) hashes: Vec<KeyHash>,
}

impl Summary {
    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        decode(bytes).filter(|summary: &Self| summary.hashes.len() <= RECEIPTS_PER_PERIOD.into())
    }
}

/// The value of a receipt's row: the key and the value that it would have as a single record.
#[derive(Deserialize)]
pub(crate) struct StoredReceipt<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) record: &'a [u8],
}

impl<'a> StoredReceipt<'a> {
    pub(crate) fn encode(&self) -> Bytes {
        // Serde would write a slice byte by byte.
        encode(&[self.key, self.record].map(Bytes::copy_from_slice))
    }

    pub(crate) fn decode(value: &'a [u8]) -> Option<Self> {
        decode(value).filter(|row: &Self| KeyType::of(row.key) == Some(KeyType::IdempotencyKey))
    }

    /// The receipt in a row of the type [`KeyType::Period`], if it has one.
    pub(crate) fn in_row(key: &[u8], value: &'a [u8]) -> Option<Self> {
        matches!(key, [_, .., ..RECEIPTS_PER_PERIOD]).then(|| Self::decode(value))?
    }

    /// `None` if its record is corrupt.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        Record::decode(self.record).ok()?.due_ms()
    }

    pub(crate) fn entity(&self) -> Option<RecordKey> {
        RecordKey(Bytes::copy_from_slice(self.key)).receipt_owner()
    }
}

/// Rule E36: a row as a backup has it. A receipt becomes a single record, and the other changes of periods are left out.
pub(crate) fn portable(row: Change) -> Option<Change> {
    if KeyType::of(&row.key) != Some(KeyType::Period) {
        return Some(row);
    }
    let value = row.value.filter(|_| !mutated(Mutant::BackupOmitsPeriods))?;
    let receipt = StoredReceipt::in_row(&row.key, &value)?;
    let [key, record] = [receipt.key, receipt.record].map(|part| value.slice_ref(part));
    Some(Change::new(key, Some(record), receipt.expires_ms()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"\x01\x04cartannk1\x02";
    /// Has one receipt, which expires at 11.
    const RECORD: &[u8] = b"\x01\x00\x00\x01\x01\x05\x01\x06\x0b\x01\x02ok";

    #[test]
    fn golden_bytes_of_periods() {
        let receipt = PeriodKey::Receipt(Place::new(258, 3));
        assert_eq!(PeriodKey::Directory.encode(), &b"\x0e"[..]);
        assert_eq!(receipt.encode(), &b"\x0e\0\0\0\0\0\x01\x02\x03"[..]);
        assert_eq!(
            PeriodKey::Summary(258).encode(),
            &b"\x0e\0\0\0\0\0\x01\x02\xff"[..]
        );

        let directory = b"\x01\x02\x03\x05\x82\x02\x83\x02";
        assert_eq!(encode_directory([3, 4, 258]), &directory[..]);
        assert!(decode_directory(directory).unwrap().eq([3, 4, 258]));

        let summary = Summary {
            expires_ms: 300,
            hashes: vec![hash(b"a")],
        };
        let golden = b"\x01\xac\x02\x01\x1e\x96\x4e\x1f";
        assert_eq!(summary.encode(), &golden[..]);
        assert_eq!(Summary::decode(golden), Some(summary));

        let row = StoredReceipt {
            key: KEY,
            record: RECORD,
        }
        .encode();
        assert_eq!(row, [b"\x01\x0c", KEY, b"\x0d", RECORD].concat());
        assert_eq!(REPLACED, &b"\0"[..]);
        assert_eq!(
            portable(receipt.change(Some(row.clone()))),
            Some(Change::new(KEY.into(), Some(RECORD.into()), Some(11)))
        );
        for (key, value) in [
            (receipt, REPLACED),
            (PeriodKey::Summary(1), row.clone()),
            (PeriodKey::Directory, row),
        ] {
            assert_eq!(portable(key.change(Some(value))), None);
        }
    }

    #[test]
    fn a_directory_is_ordered_and_bounded() {
        for ranges in [
            [(3, 5), (4, 6)],
            [(1, 2), (9, 8)],
            [(0, 1), (2, 1 << 40)],
            [(0, 1), (u64::MAX - 1, u64::MAX)],
        ] {
            assert!(decode_directory(&encode(&ranges.to_vec())).is_none());
        }
        let scattered = (1..=MAX_PERIODS as u64).rev().map(|n| MAX_NUMBER - 2 * n);
        assert!(encode_directory(scattered).len() < crate::types::limits::MAX_COMMIT_BYTES * 3 / 4);
    }
}
