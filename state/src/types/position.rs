//! Entries of logs, and their positions.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::types::error::Error;
use crate::types::ids::CollectionId;

/// Names one entry of a log. A log that is deleted and filled again, or restored from a backup, has other positions.
///
/// As text it is the `id` of a server-sent event.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Position {
    pub(crate) log: CollectionId,
    pub(crate) index: u64,
}

impl Position {
    /// Precedes the first entry of a log that does not exist yet.
    pub(crate) const UNBORN: Self = Self {
        log: CollectionId(0),
        index: u64::MAX,
    };

    pub(crate) fn new(log: CollectionId, index: u64) -> Self {
        Self { log, index }
    }

    /// How many entries were appended before this one, including those that were trimmed.
    pub fn index(self) -> u64 {
        self.index
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.log.0, self.index)
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = |(log, index): (&str, &str)| {
            Some(Self::new(
                CollectionId(u64::from_str_radix(log, 16).ok()?),
                index.parse().ok()?,
            ))
        };
        let invalid =
            || Error::invalid("this is not a position; use the id of an entry, such as 5f3a9c-17");
        text.split_once('-').and_then(parse).ok_or_else(invalid)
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

/// An entry of a [`Log`](crate::Log).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Entry<T> {
    /// Where it is.
    pub position: Position,
    /// What was appended.
    pub value: T,
}

/// Where a subscription begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Start {
    /// With the oldest entry that the log still has.
    First,
    /// With so many of the newest entries, when it is first polled. With 0, only later entries follow.
    Last(u64),
    /// With the entry that follows this one.
    After(Position),
}
