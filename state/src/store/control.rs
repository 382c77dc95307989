//! What the built-in stores offer beyond [`Store`](super::Store), for rules O1 to O7 of `docs/internals/entities.md`.

use bytes::Bytes;
use funk::ShardId;
use funk::limits::MAX_SHARDS;

use super::{Change, Fence, Pending};

/// Holds the control record and the nodes' leases. No cluster has this shard.
pub(crate) const SHARD: ShardId = ShardId(MAX_SHARDS);
/// The key of the control record. Leases have longer keys with this prefix.
pub(crate) const KEY: Bytes = Bytes::from_static(b"\xff");
pub(crate) const MAX_PAGE_ROWS: usize = 4_096;

/// Rows are ordered by this.
pub(crate) type Position = (ShardId, Bytes);
pub(crate) type Row = (ShardId, Change);
/// Precedes all rows, because no key is empty.
pub(crate) const START: Position = (ShardId(0), Bytes::new());

/// Read in one atomic step.
pub struct Inspection {
    /// The keys and values of [`SHARD`].
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    /// Of the requested shards; the default for one that was never claimed.
    pub(crate) fences: Vec<Fence>,
    /// The store's own clock.
    pub(crate) now_ms: u64,
}

/// If `key` of [`SHARD`] has the value `old`, sets it to `new` and writes `rows`, whatever their fences are.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct Swap {
    pub(crate) key: Bytes,
    pub(crate) old: Option<Bytes>,
    pub(crate) new: Bytes,
    pub(crate) rows: Vec<Row>,
}

pub trait Control: super::feed::FeedStore {
    /// Like `Store::open`. Only with `may_create` does it prepare an empty store.
    fn prepare<'a>(&'a self, cluster: &'a str, shards: u32, may_create: bool) -> Pending<'a, ()>;

    fn inspect<'a>(&'a self, shards: &'a [ShardId]) -> Pending<'a, Inspection>;

    /// Atomic. Returns whether it was applied.
    fn swap(&self, swap: Swap) -> Pending<'_, bool>;

    /// The first `limit` positions that follow `after`, without those of [`SHARD`].
    fn positions(&self, after: Position, limit: usize) -> Pending<'_, Vec<Position>>;

    /// Tells this database from a dump of it that was loaded elsewhere. `None` if the store cannot.
    fn fingerprint(&self) -> Pending<'_, Option<u64>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// It has everything that was acknowledged before the call.
    fn snapshot(&self) -> Pending<'_, Box<dyn Snapshot>>;
}

/// All rows at one point in time, those of [`SHARD`] included.
pub trait Snapshot: Send + Sync {
    /// The rows that follow `after`, up to the first with which they have `bytes`, and at most [`MAX_PAGE_ROWS`].
    fn page(&self, after: Position, bytes: usize) -> Pending<'_, Vec<Row>>;
}
