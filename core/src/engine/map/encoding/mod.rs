//! The encoding of maps and assignments in the log, in snapshots and on the wire.
//!
//! Owners are written as positions in the member list, in chunks of 1,024 shards. Each chunk is run-length encoded or
//! bit-packed, whichever is smaller. An assignment may be written as a delta, which holds only the runs that differ from the
//! committed map. All numbers are LEB128 varints. Malformed input is an error, and allocations are bounded by
//! [`MAX_SHARDS`](crate::limits::MAX_SHARDS) and [`MAX_WORKERS`](crate::limits::MAX_WORKERS).

mod delta;
mod parts;
mod symbols;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::types::ids::{Epoch, LogIndex};
use crate::types::shard_map::{Assignment, AssignmentError, ShardMap};
use crate::types::versions::{FIRST, stored};
use parts::{put_members, put_owners, put_weights};
use symbols::{Reader, put_dictionary, put_number};

/// Tag of a complete assignment.
const FULL: u8 = 0;
/// Tag of an assignment whose owners are a delta.
const DELTA: u8 = 1;
/// Tag of an assignment whose owners and members are deltas.
const SHORT_DELTA: u8 = 2;

/// Why a map or assignment cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MapDecodeError {
    /// The input is truncated.
    #[error("the encoded map is truncated")]
    CutOff,
    /// Bytes follow the map.
    #[error("{0} bytes follow the encoded map")]
    Trailing(usize),
    /// A number exceeds its bound.
    #[error("the encoded map has {found} as its {what}; the maximum is {max}")]
    TooLarge {
        /// What the number is.
        what: &'static str,
        /// The number.
        found: u64,
        /// Its bound.
        max: u64,
    },
    /// A tag byte that this version does not know.
    #[error("the encoded map has tag {found} for its {what}")]
    UnknownTag {
        /// What the tag describes.
        what: &'static str,
        /// The tag.
        found: u8,
    },
    /// A node name is invalid.
    #[error("the encoded map has an invalid node name: {0}")]
    Name(String),
    /// A delta against another map.
    #[error("the delta is based on map {found}, but the committed map is {expected}")]
    OtherBase {
        /// Base of the delta.
        found: LogIndex,
        /// The committed map.
        expected: LogIndex,
    },
    /// The parts do not fit together.
    #[error("the encoded map is inconsistent: {0}")]
    Inconsistent(#[from] AssignmentError),
}

/// Encodes an assignment for nodes of any version: in full, or as a delta against `base` if that is shorter.
pub fn encode_assignment(assignment: &Assignment, base: Option<&ShardMap>) -> Bytes {
    encode_assignment_in(FIRST, assignment, base)
}

/// Like [`encode_assignment`], with the forms that this protocol version allows (rule V1).
pub fn encode_assignment_in(
    version: u8,
    assignment: &Assignment,
    base: Option<&ShardMap>,
) -> Bytes {
    let fits = |base: &&ShardMap| {
        base.owners().len() == assignment.owners.len()
            && base.weights() == assignment.weights.as_ref()
    };
    let is_short = version >= stored::SHORT_DELTAS;
    let delta = base
        .filter(fits)
        .map(|base| delta::encode(assignment, base, is_short));
    let mut full = vec![FULL];
    put_members(&mut full, &assignment.members);
    // Usually the members alone are longer than the delta, which saves encoding all owners just to compare the sizes.
    if delta.as_ref().is_none_or(|delta| delta.len() >= full.len()) {
        put_owners(&mut full, assignment);
        put_weights(&mut full, assignment.weights.as_deref());
    }
    delta
        .filter(|delta| delta.len() < full.len())
        .unwrap_or(full)
        .into()
}

/// The first protocol version that can read an encoded assignment.
pub(crate) fn version_of(assignment: &[u8]) -> u8 {
    match assignment.first() {
        Some(&SHORT_DELTA) => stored::SHORT_DELTAS,
        _ => FIRST,
    }
}

/// Decodes an assignment; a delta is applied to `base`, which must be the map that it was made against.
pub fn decode_assignment(bytes: &[u8], base: &ShardMap) -> Result<Assignment, MapDecodeError> {
    let mut reader = Reader::new(bytes);
    let assignment = match reader.byte()? {
        FULL => {
            let members = reader.members()?;
            let owners = reader.owners(&members)?;
            let weights = reader.weights(owners.len())?;
            Assignment {
                members,
                owners,
                weights,
            }
        }
        DELTA => reader.delta(base, false)?,
        SHORT_DELTA => reader.delta(base, true)?,
        found => {
            return Err(MapDecodeError::UnknownTag {
                what: "form",
                found,
            });
        }
    };
    reader.finish()?;
    Ok(assignment)
}

/// Encodes a whole map with its epochs.
pub fn encode_map(map: &ShardMap) -> Bytes {
    let mut out = Vec::new();
    put_number(&mut out, map.index().0);
    let assignment = map.assignment();
    put_members(&mut out, &assignment.members);
    put_owners(&mut out, &assignment);
    put_weights(&mut out, assignment.weights.as_deref());
    let epochs: Vec<u64> = map.epochs().iter().map(|epoch| epoch.0).collect();
    put_dictionary(&mut out, &epochs);
    out.into()
}

/// Decodes what [`encode_map`] wrote.
pub fn decode_map(bytes: &[u8]) -> Result<ShardMap, MapDecodeError> {
    let mut reader = Reader::new(bytes);
    let index = LogIndex(reader.number()?);
    let members = reader.members()?;
    let owners = reader.owners(&members)?;
    let weights = reader.weights(owners.len())?;
    let epochs = reader
        .dictionary(owners.len())?
        .into_iter()
        .map(Epoch)
        .collect();
    reader.finish()?;
    Ok(ShardMap::from_parts(
        index,
        Assignment {
            members,
            owners,
            weights,
        },
        epochs,
    )?)
}
