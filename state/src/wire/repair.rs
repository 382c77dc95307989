//! The conditional import of one entity (rule O8a).

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Import;
use crate::format::head::StoredMessage;
use crate::format::record::Content;
use crate::types::error::Error;

/// Hashes of all that an import can replace.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Revision {
    pub(crate) record: u64,
    pub(crate) messages: u64,
    /// Of the rows of all maps. The owner must read them for it, so it is optional.
    pub(crate) rows: Option<u64>,
}

impl Revision {
    /// Whether the record is still that of `earlier`, and the rows too if that covers them.
    pub(crate) fn has_entity_of(&self, earlier: &Self) -> bool {
        self.record == earlier.record && (earlier.rows.is_none() || self.rows == earlier.rows)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}", self.record, self.messages)?;
        self.rows.map_or(Ok(()), |rows| write!(f, "-{rows:016x}"))
    }
}

impl FromStr for Revision {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let hash = |hex: &str| {
            u64::from_str_radix(hex, 16)
                .ok()
                .filter(|_| hex.len() == 16)
        };
        let hashes: Option<Vec<u64>> = text.split('-').map(hash).collect();
        match hashes.as_deref() {
            Some(&[record, messages, ref rows @ ..]) if rows.len() <= 1 => Ok(Self {
                record,
                messages,
                rows: rows.first().copied(),
            }),
            _ => Err(Error::invalid(
                "its `revision` is not one that `funk state get` prints; leave that field as it was",
            )),
        }
    }
}

/// A waiting message, and until when it is delayed.
pub(crate) type Waiting = (Option<u64>, StoredMessage);

/// What differs between an entity and the lines of a file.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Repair {
    pub(crate) expected: Revision,
    /// `None` leaves the entity as it is.
    pub(crate) entity: Option<EntityRepair>,
    /// These replace all waiting messages. `None` keeps them.
    pub(crate) messages: Option<Vec<Waiting>>,
}

/// The changes of one transaction.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EntityRepair {
    pub(crate) content: Content,
    /// The bytes of [`Head::encode`](crate::format::head::Head::encode).
    pub(crate) head: Bytes,
    /// Rows of maps and entries of logs.
    pub(crate) parts: Vec<Import>,
    /// The rows to delete, each with the name of its map.
    pub(crate) removed: Vec<(String, Bytes)>,
}
