//! The names and bytes of objects: "Stored format" in `docs/internals/archive.md`.

use std::io::{Read, Write};
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use funk::ShardId;
use funk::ids::ClusterId;
use funk::limits::MAX_SHARDS;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{ArchiveError, Result};
use crate::internal::feed::{Head, Point, Record};
use crate::store::control::Row;
use crate::wire::encode;

const MAGIC: &[u8] = b"funk archive\n";
const FORMAT: u8 = 1;
/// A segment or a part ends with the page with which it reaches this size.
pub(super) const OBJECT_BYTES: usize = 8 << 20;
/// Bounds what an object can make its reader allocate.
const MAX_CONTENT_BYTES: u64 = 4 * OBJECT_BYTES as u64;
/// No object of an archive is larger.
pub const MAX_OBJECT_BYTES: u64 = MAX_CONTENT_BYTES + (1 << 20);
/// Bounds the commits, rows or parts of one object. Each takes far more memory than its shortest encoding.
const MAX_ITEMS: usize = 1 << 20;
pub(super) const TOO_LARGE: &str = "is larger than any that an archiver writes";
/// Exceeds the number of every segment.
pub(super) const END: u64 = 999_999_999_999;

pub(super) const SEGMENTS: &str = "segments";
pub(super) const PARTS: &str = "parts";
pub(super) const BASES: &str = "bases";
const CLUSTERS: &str = "clusters";

/// The name of the object that has the id of a timeline's cluster.
pub(super) fn label(timeline: u64) -> String {
    format!("{CLUSTERS}/{timeline}")
}

/// The name of a segment, or the start of the names of bases and parts.
pub(super) fn numbered(folder: &str, number: u64) -> String {
    format!("{folder}/{number:012}")
}

/// The number with which a name begins.
pub(super) fn first_number(name: &str) -> Option<u64> {
    name.split(['/', '-', '.']).nth(1)?.parse().ok()
}

/// The numbers in a name.
pub(super) fn numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers = name.split_once('/')?.1.split('-');
    let numbers: Option<Vec<_>> = numbers.map(|number| number.parse().ok()).collect();
    numbers?.try_into().ok()
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) cluster: String,
    /// The number of the chain's first segment.
    pub(super) chain: u64,
    pub(super) start: Point,
    pub(super) end: Point,
    /// No commit up to here has a later time, and no further one an earlier time (rule A2).
    pub(super) time_ms: u64,
    /// The size of the chain's commits up to here.
    pub(super) chain_bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) header: Header,
    pub(super) commits: Vec<Record>,
}

impl Segment {
    /// Begins a chain at the end of the feed.
    pub(super) fn first(number: u64, head: &Head, time_ms: u64) -> Self {
        let header = Header {
            cluster: head.cluster.clone(),
            chain: number,
            start: head.end,
            end: head.end,
            time_ms,
            chain_bytes: 0,
        };
        let commits = Vec::new();
        Self { header, commits }
    }
}

/// What the name of a manifest says, so that one listing is enough to choose a base.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Base {
    /// The first segment to apply.
    pub(super) first: u64,
    /// The segment with which the base becomes exact (rule A3).
    pub(super) last: u64,
    pub(super) chain: u64,
    /// The time of that segment.
    pub(super) time_ms: u64,
    pub(super) id: u64,
}

impl Base {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let [first, last, chain, time_ms, id] = numbers(name)?;
        (chain < first && first <= last && last < END).then_some(Self {
            first,
            last,
            chain,
            time_ms,
            id,
        })
    }

    pub(super) fn name(&self) -> String {
        let (first, last) = (numbered(BASES, self.first), self.last);
        format!("{first}-{last}-{}-{}-{}", self.chain, self.time_ms, self.id)
    }

    pub(super) fn part(&self, index: usize) -> String {
        format!("{}-{}-{index}", numbered(PARTS, self.first), self.id)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// Of the segment that precedes the scan.
    pub(super) before: Header,
    pub(super) shards: u32,
    pub(super) bytes: u64,
    pub(super) parts: Vec<RangeInclusive<ShardId>>,
}

impl Manifest {
    /// The indexes of the parts that have a key's shard.
    pub(super) fn parts_with(&self, key: &[u8]) -> Range<usize> {
        let shard = funk::key::shard_of(key, self.shards);
        let start = self.parts.partition_point(|shards| *shards.end() < shard);
        start
            ..self
                .parts
                .partition_point(|shards| *shards.start() <= shard)
    }
}

/// What an object holds.
pub(super) trait Content: DeserializeOwned {
    /// The fields that precede its list, if it has one.
    type Prefix: DeserializeOwned;

    /// Whether its sizes are within what an archiver writes.
    fn is_bounded(&self) -> bool {
        true
    }
}

impl Content for Segment {
    type Prefix = Header;

    fn is_bounded(&self) -> bool {
        let mut sizes = self.commits.iter().map(|commit| commit.bytes.len());
        sizes.all(|bytes| bytes <= OBJECT_BYTES)
    }
}

impl Content for Manifest {
    type Prefix = (Header, u32, u64);

    fn is_bounded(&self) -> bool {
        (1..=MAX_SHARDS).contains(&self.shards)
    }
}

impl Content for Vec<Row> {
    type Prefix = ();
}

/// Whose a timeline is (rule A6).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Label {
    pub(super) cluster: ClusterId,
    /// The fingerprint of its store.
    pub(super) store: Option<u64>,
}

impl Content for Label {
    type Prefix = Self;
}

fn wrap(content: &[u8]) -> Bytes {
    let mut encoder = DeflateEncoder::new([MAGIC, &[FORMAT]].concat(), Compression::fast());
    let written = encoder.write_all(content).and_then(|()| encoder.finish());
    let mut bytes = written.expect("a vector takes anything");
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes.into()
}

pub(super) fn seal(name: &str, content: &impl Serialize) -> Bytes {
    wrap(&encode(&(name, content)))
}

pub(super) fn open<T: Content>(name: &str, object: &[u8]) -> Result<T> {
    let corrupt = || ArchiveError::damaged(name, "is corrupt");
    let checked = object
        .split_last_chunk()
        .filter(|(bytes, sum)| crc32c::crc32c(bytes).to_le_bytes() == **sum)
        .and_then(|(bytes, _)| bytes.strip_prefix(MAGIC)?.split_first());
    let (&FORMAT, compressed) = checked.ok_or_else(corrupt)? else {
        return Err(ArchiveError::Invalid(format!(
            "the object {name} has the format of a newer release; upgrade this program"
        )));
    };
    let mut content = Vec::new();
    let mut decoder = DeflateDecoder::new(compressed).take(MAX_CONTENT_BYTES);
    decoder.read_to_end(&mut content).map_err(|_| corrupt())?;
    let length = postcard::from_bytes::<(&str, T::Prefix, usize)>(&content);
    if decoder.limit() == 0 || length.is_ok_and(|(.., items)| items > MAX_ITEMS) {
        return Err(ArchiveError::damaged(name, TOO_LARGE));
    }
    match postcard::take_from_bytes::<(&str, T)>(&content) {
        Ok(((_, value), [])) if !value.is_bounded() => Err(ArchiveError::damaged(name, TOO_LARGE)),
        Ok(((own, value), [])) if own == name => Ok(value),
        Ok((_, [])) => Err(ArchiveError::damaged(name, "is a copy of another object")),
        _ => Err(corrupt()),
    }
}

/// For the fuzzer: decodes a name and a content, and encodes them again.
pub(crate) fn reencode(content: &[u8]) -> Option<Bytes> {
    let (name, _) = postcard::take_from_bytes::<&str>(content).ok()?;
    let object = wrap(content);
    Some(match name.split_once('/')?.0 {
        SEGMENTS => encode(&(name, open::<Segment>(name, &object).ok()?)),
        PARTS => encode(&(name, open::<Vec<Row>>(name, &object).ok()?)),
        CLUSTERS => encode(&(name, open::<Label>(name, &object).ok()?)),
        _ => encode(&(
            Base::parse(name)?.name(),
            open::<Manifest>(name, &object).ok()?,
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Change;

    const PART: &str = "parts/000000000002-5-0";
    /// Compressed by zlib.
    const OBJECT: &[u8] = b"funk archive\n\x01\x13\x2b\x48\x2c\x2a\x29\xd6\x37\x40\x00\x23\x5d\x53\x5d\x03\x46\x66\xc6\x6c\x46\xc6\x32\x46\x4e\x00\x5b\x6f\x22\x8f";

    fn rows() -> Vec<Row> {
        let row = Change::new("k".into(), Some("v".into()), Some(9));
        vec![(ShardId(3), row)]
    }

    #[test]
    fn golden_names_and_contents() {
        let name = "bases/000000000002-3-1-4-5";
        let base = Base::parse(name).unwrap();
        assert_eq!((base.last, base.chain, base.time_ms), (3, 1, 4));
        assert_eq!([base.name(), base.part(0)], [name, PART]);
        assert_eq!(numbered(SEGMENTS, 7), "segments/000000000007");
        assert_eq!(open::<Vec<Row>>(PART, OBJECT).unwrap(), rows());

        let [start, end] = [3, 5].map(|offset| Point {
            timeline: 2,
            offset,
            sum: 4,
        });
        let header = Header {
            cluster: "shop".to_owned(),
            chain: 1,
            start,
            end,
            time_ms: 6,
            chain_bytes: 7,
        };
        let golden = |rest: &[u8]| [b"\x04shop\x01\x02\x03\x04\x02\x05\x04\x06\x07", rest].concat();
        let manifest = Manifest {
            before: header.clone(),
            shards: 8,
            bytes: 9,
            parts: vec![ShardId(0)..=ShardId(7)],
        };
        assert_eq!(encode(&manifest), golden(b"\x08\x09\x01\x00\x07"));
        let commits = vec![Record {
            end,
            time_ms: 6,
            bytes: "c".into(),
        }];
        let segment = Segment { header, commits };
        assert_eq!(encode(&segment), golden(b"\x01\x02\x05\x04\x06\x01c"));

        let labelled = wrap(b"\x0aclusters/2\xac\x02\x01\x07");
        let (cluster, store) = (ClusterId(300), Some(7));
        assert_eq!(seal(&label(2), &Label { cluster, store }), labelled);
        assert_eq!(
            open(&label(2), &labelled).ok(),
            Some(Label { cluster, store })
        );
    }

    #[test]
    fn an_object_that_would_need_too_much_memory_is_rejected() {
        // Each row of four zero bytes would take about 80 bytes.
        let rows = [
            &encode(&(PART, MAX_ITEMS + 1))[..],
            &vec![0; 4 * (MAX_ITEMS + 1)],
        ]
        .concat();
        for content in [rows, vec![0; MAX_CONTENT_BYTES as usize + 1]] {
            let error = open::<Vec<Row>>(PART, &wrap(&content)).unwrap_err();
            assert!(error.to_string().contains(TOO_LARGE), "{error}");
        }
    }

    #[test]
    fn a4_no_damage_of_an_object_goes_unnoticed() {
        let is_damaged = |name, object: &[u8]| {
            matches!(
                open::<Vec<Row>>(name, object),
                Err(ArchiveError::Damaged(_))
            )
        };
        let whole = seal(PART, &rows());
        assert!(!is_damaged(PART, &whole) && is_damaged("parts/000000000002-5-1", &whole));
        for at in 0..whole.len() {
            let mut flipped = whole.to_vec();
            flipped[at] ^= 1;
            assert!(is_damaged(PART, &whole[..at]) && is_damaged(PART, &flipped));
        }
        let mut newer = [MAGIC, &[FORMAT + 1]].concat();
        newer.extend(crc32c::crc32c(&newer).to_le_bytes());
        let error = open::<Vec<Row>>(PART, &newer).unwrap_err();
        assert!(error.to_string().contains("upgrade"), "{error}");
    }
}
