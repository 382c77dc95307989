//! The feed as a built-in store keeps it: one sequence of records, to which each commit with a stamp appends (rules H1 to H3).

use bytes::Bytes;

use super::Pending;
use super::control::{Position, Row};
use crate::format::feed::Boundary;

/// One request deletes at most so many records, and publishes at most so many in one statement.
pub(super) const MAX_STEP_RECORDS: usize = 4_096;
/// One request deletes records of about this size at most.
pub(super) const MAX_TRIM_BYTES: u64 = 16 << 20;

/// Which records a store has published and not trimmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    pub(crate) start: u64,
    pub(crate) end: Boundary,
    /// Whether further records wait to be published.
    pub(crate) has_more: bool,
}

pub struct Stored {
    pub(crate) start: Boundary,
    pub(crate) time_ms: u64,
    pub(crate) bytes: Bytes,
}

pub trait FeedStore: Send + Sync {
    /// Creates what the other methods and a commit with a stamp need.
    fn create(&self) -> Pending<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// A cheap read, which may be out of date.
    fn peek(&self) -> Pending<'_, Bounds>;

    /// Rule H3. Unless there are more, the bounds include all that any node could read before the call.
    fn publish(&self) -> Pending<'_, Bounds>;

    /// The records that start at these offsets, in order.
    fn records(&self, offsets: std::ops::Range<u64>) -> Pending<'_, Vec<Stored>>;

    /// Deletes some of the oldest records that end at or before this offset. Returns whether there were any.
    fn trim(&self, until: u64) -> Pending<'_, bool>;

    /// A [page](super::control::Snapshot::page) of the present rows.
    fn rows(&self, after: Position, bytes: usize) -> Pending<'_, Vec<Row>>;
}
