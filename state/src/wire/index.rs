//! The calls of indexes. All are addressed to a shard.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::index::IndexId;

/// Encoded by position: append only.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum IndexCall {
    /// To any shard. Responds with an [`Answer`].
    Find(Find),
    /// To the catalog's shard, like the next two.
    Declare(IndexId, u32),
    /// Responds with whether the index is declared.
    Drop(IndexId),
    /// Responds with a list of [`IndexStatus`](crate::IndexStatus).
    Status,
    /// One page of a pass. Responds with [`Visited`].
    Visit {
        id: IndexId,
        revision: u64,
        from: Bytes,
    },
    /// Has the program derive the terms of the entity with this key, which has a mark.
    Derive(IndexId, Bytes),
    /// Responds with the version that the node's program has, if that is known.
    ProgramVersion(IndexId),
    /// To the catalog's shard.
    Revert { id: IndexId, newer: u32, older: u32 },
    /// Responds with a page of [`SkippedEntity`](crate::SkippedEntity), from this key on.
    Skipped(IndexId, Bytes),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Find {
    pub(crate) id: IndexId,
    /// `None` accepts any version, and terms that are set one by one.
    pub(crate) version: Option<u32>,
    /// Keys of rows.
    pub(crate) range: Range<Bytes>,
    pub(crate) is_reverse: bool,
    pub(crate) limit: usize,
    pub(crate) has_values: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Page {
        /// The key of each row, and on request its entity's state.
        rows: Vec<(Bytes, Option<Bytes>)>,
        /// The last row that was examined, unless it is the last of the range.
        last: Option<Bytes>,
    },
    /// Why the index cannot answer yet.
    Incomplete(String),
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Visited {
    pub(crate) records: u64,
    /// Where the next page starts, if there is one.
    pub(crate) next: Option<Bytes>,
}
