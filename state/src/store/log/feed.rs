//! The feed of the log store. Each node reads its own copy.

use std::ops::Range;

use funk::internal::lock;
use funk::wal::volume::Lane;

use super::LogStore;
use super::entry::Entry;
use super::unapplied::Scope;
use crate::mutants::{Mutant, mutated};
use crate::store::Pending;
use crate::store::control::{Position, Row};
use crate::store::feed::{Bounds, FeedStore, Stored};

impl FeedStore for LogStore {
    fn peek(&self) -> Pending<'_, Bounds> {
        Box::pin(async { Ok(lock(&self.0.table).feed_bounds()) })
    }

    fn publish(&self) -> Pending<'_, Bounds> {
        Box::pin(async {
            if !mutated(Mutant::FeedReadWithoutBarrier) {
                self.barrier().await?;
            }
            self.peek().await
        })
    }

    fn records(&self, offsets: Range<u64>) -> Pending<'_, Vec<Stored>> {
        self.read(Lane::Background, Scope::Applied, |table| {
            table.records(offsets)
        })
    }

    fn trim(&self, until: u64) -> Pending<'_, bool> {
        Box::pin(async move {
            let plan = self.read(Lane::Background, Scope::Applied, move |table| {
                table.plan_trim(until)
            });
            let boundaries = plan.await?;
            Ok(boundaries.len() > 1 && self.propose(Entry::Trim(boundaries)).await? == [true])
        })
    }

    fn rows(&self, after: Position, bytes: usize) -> Pending<'_, Vec<Row>> {
        self.read(Lane::Background, Scope::Applied, move |table| {
            table.view().page(&after, bytes)
        })
    }
}
