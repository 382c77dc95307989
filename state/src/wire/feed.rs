//! The calls of the feed's readers.

use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::ids::ClusterId;
use serde::{Deserialize, Serialize};

use crate::format::feed::Record;
use crate::store::batch::Change;
use crate::types::feed::position::Point;
use crate::types::feed::{Filter, Start};

/// Each response is a `Result` with a [`FeedError`](crate::feed::FeedError). Encoded by position: append only.
#[derive(Serialize, Deserialize)]
pub(crate) enum FeedCall {
    /// Responds with the [`Head`].
    Head,
    /// Responds with [`Records`].
    Records {
        after: Point,
        max_bytes: usize,
        wait: Duration,
    },
    /// Responds with [`Rows`].
    Rows {
        since: Point,
        after: Option<(ShardId, Bytes)>,
        max_bytes: usize,
    },
    /// Responds with a [`Page`](crate::feed::Page).
    Page {
        start: Start,
        filter: Filter,
        wait: Duration,
    },
    /// Stores a reader's position.
    Save(String, Point),
    /// Deletes a reader's position, and responds with whether it had one.
    Forget(String),
    /// Responds with the [`Status`](crate::feed::Status).
    Status,
    /// Deletes some of the records up to this point that all stored readers have passed, and responds with whether there were any.
    Trim(Point),
    /// Responds with the [`Identity`].
    Identity,
    /// Reports that the cluster's clock has stepped, so that an archive has a gap.
    ClockStep { from_ms: u64, to_ms: u64 },
    /// Responds with a [`HandlerFailure`] for each handler that is failing.
    Failures,
    /// Responds with what is [`Recent`] for an entity. Without `from` it begins at the feed's end.
    Recent {
        kind: String,
        key: Bytes,
        from: Option<Backwards>,
    },
    /// Responds with the [`JobCommits`] of an entity in the stretch before this offset.
    JobCommits {
        kind: String,
        key: Bytes,
        before: u64,
    },
}

/// What a stretch of the feed has about the jobs of one entity.
#[derive(Serialize, Deserialize)]
pub(crate) struct JobCommits {
    /// The time of each, and its [rows](crate::format::feed::jobs::rows_of_jobs). Oldest first.
    pub(crate) commits: Vec<(u64, Vec<Change>)>,
    /// The time of the oldest record that was read.
    pub(crate) since_ms: Option<u64>,
    /// Where the stretch begins, unless the feed begins there.
    pub(crate) before: Option<u64>,
}

/// Where a read towards the feed's start continues.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Backwards {
    /// The records that start before this offset are left.
    pub(crate) before: u64,
    /// So many of the entity's changes in the newest of them have been read.
    pub(crate) skipped: usize,
}

/// What a stretch of the feed has about one entity, newest first.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Recent {
    pub(crate) changes: Vec<crate::types::feed::Change>,
    /// The [id](row_id) of each row that was written, with the time. Unlike the changes, these include the rows of jobs.
    pub(crate) writes: Vec<(String, u64)>,
    /// The time of the oldest record that was read.
    pub(crate) since_ms: Option<u64>,
    pub(crate) next: Option<Backwards>,
}

/// Stands for the key of a row.
pub(crate) fn row_id(key: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(key))
}

/// What shows whether an archive belongs to a cluster (rule A6).
#[derive(Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) cluster: ClusterId,
    /// `None` while the feed is off or starting.
    pub(crate) timeline: Option<u64>,
    /// The stored positions of all readers.
    pub(crate) positions: Vec<Point>,
    pub(crate) has_rows: bool,
    /// The fingerprint of the store, if it has one.
    pub(crate) store: Option<u64>,
}

/// A handler of changes whose last page has failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HandlerFailure {
    /// The handler's name.
    pub name: String,
    /// How often it has failed in a row, on its present node.
    pub failures: u32,
    /// Why it has failed last.
    pub last_error: String,
}

/// The extent of the feed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Head {
    /// The cluster's name.
    pub cluster: String,
    /// Its number of shards.
    pub shards: u32,
    /// The place before the oldest record.
    pub oldest: Point,
    /// Follows all that any node could read before the call.
    pub end: Point,
    /// All that was acknowledged before this time precedes `end`.
    pub time_ms: u64,
    /// The size beyond which records are trimmed.
    pub retention_bytes: u64,
}

/// Consecutive records.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Records {
    /// Oldest first.
    pub records: Vec<Record>,
    /// The place after them.
    pub next: Point,
    /// Set if they reach the feed's end: all that was acknowledged before this time precedes `next`.
    pub complete_ms: Option<u64>,
}

/// A page of a plain scan of the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Rows {
    /// In the order of shard and key. Empty at the end of the scan.
    pub rows: Vec<(ShardId, Change)>,
    /// The rows contain nothing that follows this point.
    pub end: Point,
    /// The time after `end` was read.
    pub time_ms: u64,
}
