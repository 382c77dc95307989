//! [`IndexStatus`]: whether an index answers queries, and how far its build has come.

use serde::{Deserialize, Serialize};

/// An index, or the listing of a kind. As JSON it is a line of `funk state indexes --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct IndexStatus {
    /// The name of its kind.
    pub kind: String,
    /// Its name. A listing has none.
    pub name: Option<String>,
    /// Its version. It has none if the program sets its terms one by one.
    pub version: Option<u32>,
    /// Whether it answers queries.
    pub state: IndexState,
    /// While it is built or dropped: how many shards are finished.
    pub shards_done: u32,
    /// While it is built or dropped: how many records have been visited.
    pub visited: u64,
    /// How many entities wait for the program to derive their terms. Counted up to 1,000.
    pub stale: u64,
    /// Why the last attempt to complete it has failed. One that is ready names an entity that it leaves out, if there is one.
    pub last_error: Option<String>,
}

/// An entity that an index leaves out, because its terms cannot be derived.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SkippedEntity {
    /// Its key.
    pub key: bytes::Bytes,
    /// What is wrong with its terms.
    pub reason: String,
}

/// The states of an index. Only one that is `Ready` answers queries.
// Sent between nodes by position: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum IndexState {
    /// It has the terms of all entities.
    Ready,
    /// It is new or has a new version, and not all entities have been visited.
    Building,
    /// The terms of some entities are not known, for example because an older program has changed them.
    Stale,
    /// Its rows are being deleted.
    Dropping,
}
