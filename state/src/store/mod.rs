//! Where entities are kept: the [`Store`] trait, its implementations, and a [conformance suite](conformance).
//!
//! A store maps keys to values, by shard, and does not look into either. It keeps a [`Fence`] for each shard, by which it rejects the
//! writes of former owners (rules E4 and E5 in `docs/internals/entities.md`).

pub(crate) mod batch;
pub mod conformance;
pub(crate) mod control;
pub(crate) mod disk;
mod due;
pub(crate) mod feed;
pub(crate) mod log;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod scan;
mod simulated;
mod table;

use bytes::Bytes;
use funk::ShardId;
use funk::transport::BoxFuture;

use crate::format::keys::ARRIVAL;
pub use batch::{Batch, Change, Fence};
pub use due::DueScan;
pub use log::inspect::{StoredEntities, inspect};
#[cfg(feature = "postgres")]
pub use postgres::PostgresStore;
pub use scan::{Scan, Scanned};
pub use simulated::{SimulatedStore, StoreFaults};

/// How many keys the default of [`Store::due_among`] chooses from.
const MAX_UNSELECTED_KEYS: usize = 16_384;

/// What a method of [`Store`] returns.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// Why a request to a store failed. The text is logged and shown in the node's status: keep passwords out of it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The request had no effect, and never will.
    #[error("{0}")]
    NotApplied(String),
    /// The request may have been applied, or may be later.
    #[error("{0}")]
    Unknown(String),
}

impl Batch {
    /// The deliveries that are messages.
    pub(crate) fn arrivals(&self) -> impl Iterator<Item = &(ShardId, Change)> {
        let deliveries = self.deliveries.iter();
        deliveries.filter(|(_, change)| change.key.first() == Some(&ARRIVAL))
    }
}

/// The error for a store that another cluster has opened.
fn other_cluster(name: &str, shards: u32) -> StoreError {
    StoreError::NotApplied(format!(
        "the store belongs to the cluster {name:?} with {shards} shards; use these settings, or an empty store"
    ))
}

/// A durable home for entities, shared by all nodes.
///
/// What a method has reported must survive any failure, and be visible to every later request from any node. A node calls the methods
/// concurrently, and drops a future that takes longer than five seconds. Each slice names a shard at most once, except in `load` and `scan`.
pub trait Store: Send + Sync + 'static {
    /// Prepares the store. Each node calls it before anything else, and again after an error.
    ///
    /// The first call records the cluster's name and its number of shards. Later calls fail if either differs.
    fn open<'a>(&'a self, cluster: &'a str, shards: u32) -> Pending<'a, ()>;

    /// Only the built-in stores have it. Its types are private.
    #[doc(hidden)]
    fn control(&self) -> Option<&dyn control::Control> {
        None
    }

    /// Raises each shard's fence to the given one if it is lower. Returns, for each, whether the fence now equals the given one.
    fn claim<'a>(&'a self, claims: &'a [(ShardId, Fence)]) -> Pending<'a, Vec<bool>>;

    /// Applies each batch whose fence equals that of its shard, and sets that to the [next](Fence::next) in the same atomic step.
    /// Returns, for each, whether it was applied.
    fn commit<'a>(&'a self, batches: &'a [Batch]) -> Pending<'a, Vec<bool>>;

    /// Returns the value of each key.
    fn load<'a>(&'a self, keys: &'a [(ShardId, Bytes)]) -> Pending<'a, Vec<Option<Bytes>>>;

    /// Returns the first `limit` keys of these shards that are due at or before `until_ms`, with their times, earliest first. `shards` is
    /// sorted.
    fn due<'a>(
        &'a self,
        shards: &'a [ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Pending<'a, Vec<(u64, ShardId, Bytes)>>;

    /// Returns some of the due keys, with their times, in the scan's direction. A node asks for them while it has a backlog, to find
    /// the work that this hides.
    ///
    /// The default chooses from the 16,384 earliest. Behind a larger backlog, work then waits for its turn, and is not reported as late.
    fn due_among<'a>(&'a self, scan: &'a DueScan) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        Box::pin(async move {
            let until_ms = *scan.times_ms.end();
            let mut due = self
                .due(&scan.shards, until_ms, MAX_UNSELECTED_KEYS)
                .await?;
            if scan.is_reverse {
                due.reverse();
            }
            Ok(scan.select(due.into_iter()))
        })
    }

    /// Returns the first `limit` keys of a shard that are greater than `after`, in byte order.
    fn list<'a>(&'a self, shard: ShardId, after: &'a [u8], limit: usize)
    -> Pending<'a, Vec<Bytes>>;

    /// Whether the store implements [`scan`](Self::scan) and applies [`Batch::deliveries`]. Collections, expiry, durable messages and
    /// jobs need that. Not by default.
    fn has_rows(&self) -> bool {
        false
    }

    /// Returns the result of each scan. Its cost must not depend on the number of rows that it does not return.
    fn scan<'a>(&'a self, _scans: &'a [Scan]) -> Pending<'a, Vec<Scanned>> {
        Box::pin(async {
            Err(StoreError::NotApplied(
                "the store does not implement `scan`".to_owned(),
            ))
        })
    }

    /// Whether the store can hold listings and indexes. Not by default. It must [have rows](Self::has_rows), and:
    ///
    /// - let a [delivery](Batch::deliveries) replace or delete a row, with a key of up to
    ///   [`MAX_INDEX_KEY_BYTES`](crate::limits::MAX_INDEX_KEY_BYTES);
    /// - read all ranges of one `scan` at one point in time, and likewise all keys of one `load`.
    fn has_indexes(&self) -> bool {
        false
    }

    /// Whether changes that enlarge the state are to be rejected for now. Never by default.
    fn is_full(&self) -> bool {
        false
    }
}
