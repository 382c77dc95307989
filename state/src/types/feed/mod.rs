//! What a reader of the feed asks for, and what it gets. All types are sent by position: append only.

pub(crate) mod position;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::error::Error;
use crate::types::limits::MAX_READER_NAME_BYTES;
use position::Position;

/// Where a reader begins.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Start {
    /// With the oldest change that the feed still has.
    Oldest,
    /// With the changes that follow the first read.
    Now,
    /// With all present values, rows and entries, followed by the changes since the first read.
    State,
    /// After a change or a page.
    After(Position),
}

/// An entity's value, a row or an entry, as it is stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Value {
    /// The version of its type, or 0 if a program behind the proxy has stored it.
    pub version: u32,
    /// JSON, or any bytes if the version is 0.
    pub data: Bytes,
}

/// What has happened to an entity.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Event {
    /// The entity has a new value. `None`: it has lost its value, but still has something else, such as a map or a timer.
    Value(Option<Value>),
    /// A row of a map was set or removed.
    Row {
        /// The map's name.
        map: String,
        /// The row's key.
        item: Bytes,
        /// `None` if the row was removed.
        value: Option<Value>,
    },
    /// An entry was appended to a log.
    Entry {
        /// The log's name.
        log: String,
        /// The entry's index.
        index: u64,
        /// The entry.
        value: Value,
    },
    /// A map has lost all its rows.
    MapCleared {
        /// The map's name.
        map: String,
    },
    /// A log has lost all its entries, and its indexes begin again.
    LogCleared {
        /// The log's name.
        log: String,
    },
    /// A log has lost its oldest entries.
    LogTrimmed {
        /// The log's name.
        log: String,
        /// The lowest index that remains.
        first: u64,
    },
    /// The entity was deleted, with its maps and logs.
    Deleted,
    /// The entity has expired, with its maps and logs.
    Expired,
}

impl Event {
    pub(crate) fn value(&self) -> Option<&Value> {
        match self {
            Self::Value(value) | Self::Row { value, .. } => value.as_ref(),
            Self::Entry { value, .. } => Some(value),
            _ => None,
        }
    }
}

/// One committed change of one entity.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// The place after this change.
    pub position: Position,
    /// When it was committed, in milliseconds since 1970. For [the present state](Start::State), when that was read.
    pub time_ms: u64,
    /// The name of the entity's kind.
    pub kind: String,
    /// The entity's key.
    pub key: Bytes,
    /// What has happened.
    pub event: Event,
}

/// Consecutive changes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Page {
    /// At most [`MAX_PAGE_CHANGES`](crate::limits::MAX_PAGE_CHANGES), oldest first.
    pub changes: Vec<Change>,
    /// The place after this page.
    pub position: Position,
    /// Whether the present state follows this page. Empty your copy.
    pub is_reset: bool,
    /// Whether the reader now has all changes that were acknowledged before it asked for this page.
    pub is_current: bool,
    /// Tells a handler that it has missed changes before this page. Other readers get an error instead.
    pub gap: Option<Gap>,
    /// Grows when a handler moves to another node. An outside store can use it to reject the late writes of the former node.
    pub epoch: funk::Epoch,
}

/// Why the feed does not continue a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Gap {
    /// The reader has fallen behind by more than the retention.
    #[error("the changes after this position were trimmed")]
    Trimmed,
    /// The state was restored or rolled back, another cluster has the store, or the feed was off.
    #[error("the state was restored or replaced since this position, or the feed was off")]
    NewTimeline,
}

/// Why the feed cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// Changes are missing. Begin again with [`Start::State`].
    #[error("the feed has a gap: {0}")]
    Gap(Gap),
    /// No node has switched the feed on.
    #[error(
        "the feed is off; start the nodes with --feed MIB (FUNK_FEED, or `EntitiesBuilder::feed`)"
    )]
    Off,
    /// The cluster has rejected the request, or is unavailable.
    #[error(transparent)]
    Cluster(#[from] Error),
}

/// The feed's size, and its readers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The size of the changes that it has.
    pub bytes: u64,
    /// The size beyond which the oldest are deleted.
    pub retention_bytes: u64,
    /// The time of the oldest commit, in milliseconds since 1970.
    pub oldest_ms: Option<u64>,
    /// Its present end.
    pub position: Position,
    /// The handlers and archivers that have a stored position.
    pub readers: Vec<ReaderStatus>,
}

/// How far a stored position is behind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReaderStatus {
    /// The reader's name.
    pub name: String,
    /// The size of the commits that it has yet to read.
    pub lag_bytes: u64,
    /// The age of the oldest of them.
    pub lag_ms: u64,
    /// Whether it is still reading the present state.
    pub is_scanning: bool,
    /// Why it cannot continue.
    pub gap: Option<Gap>,
}

/// The entities whose changes a reader wants.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Filter {
    /// Empty: all kinds.
    pub(crate) kinds: Vec<String>,
    pub(crate) key: Option<Bytes>,
}

impl Filter {
    pub(crate) fn matches(&self, kind: &str, key: &[u8]) -> bool {
        (self.kinds.is_empty() || self.kinds.iter().any(|wanted| wanted == kind))
            && self.key.as_ref().is_none_or(|wanted| wanted == key)
    }
}

pub(crate) fn check_reader_name(name: &str) -> Result<(), Error> {
    if (1..=MAX_READER_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the name of a reader has 1 to {MAX_READER_NAME_BYTES} bytes, and no control character"
    )))
}
