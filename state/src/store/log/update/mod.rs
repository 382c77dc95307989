//! Brings a member's table up to date in place (rule D13). The messages are encoded with postcard, by position.
//!
//! | module | job |
//! | --- | --- |
//! | [`sender`] | compares ranges, and sends those that differ |
//! | [`changes`] | the rows that change behind the comparison |
//! | [`receiver`] | writes the ranges into a partial table |

mod changes;
mod receiver;
mod sender;

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::store::batch::row_bytes;
use crate::store::control::SHARD;
use crate::store::disk::{Digest, Value, digest};
use crate::store::table::{Ending, keys};
pub(super) use changes::Watchers;
pub(super) use receiver::Session;
pub(super) use sender::Sender;

/// A page ends with the row with which it reaches this size. Smaller stores have more pages than they need, so that simulations, too,
/// interrupt transfers.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=2 << 20;
const MIN_PAGES: u64 = 8;

/// The size of the pages of a table of this size.
pub(super) fn page_bytes(total_bytes: u64) -> u64 {
    (total_bytes / MIN_PAGES).clamp(*PAGE_BYTES.start(), *PAGE_BYTES.end())
}

type Rows = Vec<(Bytes, Value)>;

#[derive(Serialize, Deserialize)]
enum Request {
    /// Asks for a session, and ends any other.
    Begin {
        total_bytes: u64,
    },
    Continue(Part),
}

#[derive(Serialize, Deserialize)]
struct Part {
    session: u64,
    /// Counts the session's parts, so that a late duplicate is recognised.
    number: u64,
    /// The end of the table from which the part was read.
    end: u64,
    done_bytes: u64,
    total_bytes: u64,
    work: Work,
}

#[derive(Serialize, Deserialize)]
enum Work {
    /// Consecutive groups, of which the first begins at this key.
    Compare(Bytes, Vec<Group>),
    Replace(Vec<Replacement>),
    Finish(Ending),
}

/// A range of about one block of rows.
#[derive(Serialize, Deserialize)]
struct Group {
    end: Bytes,
    rows: u8,
    digest: Digest,
}

/// All rows of a range.
#[derive(Serialize, Deserialize)]
struct Replacement {
    range: Range<Bytes>,
    rows: Rows,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Begun(u64),
    /// Whether each group differs.
    Compared(Vec<bool>),
    Stored,
    /// The member has no such session, or no room for one.
    Declined,
}

/// What a row counts against the limit, without its value.
fn key_bytes(row: &Bytes) -> u64 {
    keys::parse_row(row).map_or(0, |(_, key)| row_bytes(&key, b"") as u64)
}

fn size(rows: &[(Bytes, Value)]) -> u64 {
    rows.iter()
        .map(|(key, value)| key_bytes(key) + value.bytes.len() as u64)
        .sum()
}

fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_stdvec(message)
        .expect("plain data always encodes")
        .into()
}

fn digest_of(summaries: &Rows) -> Digest {
    digest(&encode(summaries))
}

/// Takes rows until they have this size. Also returns where the rest begins, unless there certainly is none.
fn take_rows(found: &mut dyn Iterator<Item = (Bytes, Value)>, bytes: u64) -> (Rows, Option<Bytes>) {
    let mut rows = Rows::new();
    let mut taken = 0;
    for (key, value) in found {
        taken += key_bytes(&key) + value.bytes.len() as u64;
        rows.push((key.clone(), value));
        if taken >= bytes {
            return (rows, Some(keys::after(&key)));
        }
    }
    (rows, None)
}

impl Work {
    /// Whether all keys are in order, and within the rows that the work may change.
    fn is_valid(&self) -> bool {
        let data = keys::data();
        let are_within = |rows: &Rows, range: &Range<Bytes>| {
            rows.is_sorted_by(|a, b| a.0 < b.0)
                && rows
                    .iter()
                    .all(|(key, _)| range.contains(key) && keys::parse_row(key).is_some())
        };
        match self {
            Self::Compare(start, groups) => {
                let ends = groups.iter().map(|group| &group.end);
                [&data.start, start]
                    .into_iter()
                    .chain(ends)
                    .chain([&data.end])
                    .is_sorted()
            }
            Self::Replace(replacements) => {
                replacements.iter().all(|Replacement { range, rows }| {
                    [&data.start, &range.start, &range.end, &data.end].is_sorted()
                        && are_within(rows, range)
                })
            }
            Self::Finish(ending) => are_within(&ending.control, &keys::rows_of(SHARD)),
        }
    }
}
