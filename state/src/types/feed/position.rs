//! Places in the feed (rule H5).

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use funk::ShardId;
use serde::{Deserialize, Serialize};

use crate::types::error::Error;

const FORMAT: u8 = 1;

/// A place between two records of a timeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Point {
    /// The timeline's random id.
    pub timeline: u64,
    /// The size of all earlier records, also of earlier timelines.
    pub offset: u64,
    /// The sum of their checksums.
    pub sum: u32,
}

/// How far a scan of the present state has come (rule H8). Stored by position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ScanCursor {
    pub(crate) shard: ShardId,
    /// The last key that was visited.
    pub(crate) key: Bytes,
    /// The key after which the rows of that entity continue, unless all were read.
    pub(crate) row: Option<Bytes>,
}

/// Stored by position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Progress {
    /// So many changes of the record after the point were read.
    Changes(u32),
    /// The rest of a scan comes before the records.
    Scan(ScanCursor),
}

/// A place in the feed, from which a reader can continue. It is opaque, and converts to and from text.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Position {
    pub(crate) point: Point,
    pub(crate) progress: Progress,
}

impl Position {
    /// The start of a scan, after which the feed continues at this point (rule H8).
    pub(crate) fn before_scan(point: Point) -> Self {
        // No key is empty, so this precedes all rows.
        let (shard, key, row) = (ShardId(0), Bytes::new(), None);
        let progress = Progress::Scan(ScanCursor { shard, key, row });
        Self { point, progress }
    }
}

impl From<Point> for Position {
    fn from(point: Point) -> Self {
        let progress = Progress::Changes(0);
        Self { point, progress }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = postcard::to_extend(&(self.point, &self.progress), vec![FORMAT]);
        let mut bytes = bytes.expect("plain data always encodes");
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        f.pad(&BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Position({self})")
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
            let (content, checksum) = bytes.split_last_chunk()?;
            let (point, progress) = postcard::from_bytes(content.strip_prefix(&[FORMAT])?).ok()?;
            (crc32c::crc32c(content).to_le_bytes() == *checksum).then_some(Self { point, progress })
        };
        parse().ok_or_else(|| {
            Error::bad_request("this is no position of the feed; pass the `position` of a change")
        })
    }
}

impl From<Position> for String {
    fn from(position: Position) -> Self {
        position.to_string()
    }
}

impl TryFrom<String> for Position {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}
