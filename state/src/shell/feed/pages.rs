//! Filters the changes that follow a position, and cuts them into pages.

use std::time::Duration;

use funk::Epoch;

use super::scan::Scanner;
use super::{Collected, Feed, PAGE_BYTES, unavailable};
use crate::mutants::{Mutant, mutated};
use crate::types::error::Error;
use crate::types::feed::position::{Position, Progress};
use crate::types::feed::{FeedError, Filter, Gap, Page, Start};
use crate::wire::feed::Records;

/// How long a reader that has all changes pauses. Each read costs a barrier (rule H3), so it should cover several commits.
const PAUSE: Duration = Duration::from_millis(50);

/// Fills a page from records. The reader has the first `passed` changes of the first one.
fn fill(page: &mut Page, found: &Records, mut passed: usize, filter: &Filter) -> Result<(), Error> {
    let mut collected = Collected::default();
    page.position = found.next.into();
    page.is_current = found.complete_ms.is_some();
    'records: for record in &found.records {
        let changes = record
            .changes()?
            .into_iter()
            .skip(std::mem::take(&mut passed));
        for change in changes.filter(|change| filter.matches(&change.kind, &change.key)) {
            let position = change.position.clone();
            collected.push(change);
            if collected.is_full() {
                page.position = position;
                page.is_current = false;
                break 'records;
            }
        }
    }
    page.changes = collected.changes;
    Ok(())
}

impl Feed {
    async fn resolve(&self, start: &Start) -> Result<Position, FeedError> {
        Ok(match start {
            Start::After(position) => position.clone(),
            Start::Oldest => self.head().await?.oldest.into(),
            Start::Now => self.head().await?.end.into(),
            Start::State => Position::before_scan(self.head().await?.end),
        })
    }

    /// The page may be empty. Only a reader whose last page was current should `wait`.
    pub(super) async fn page(
        &self,
        start: Start,
        filter: &Filter,
        wait: Duration,
        epoch: Epoch,
    ) -> Result<Page, FeedError> {
        if !wait.is_zero() {
            self.node.environment().sleep(PAUSE).await;
        }
        let mut page = Page {
            changes: Vec::new(),
            position: self.resolve(&start).await?,
            is_reset: start == Start::State,
            is_current: false,
            gap: None,
            epoch,
        };
        // A reset has no changes, so any stored position that follows one is valid after any other (rule H9).
        if page.is_reset {
            return Ok(page);
        }
        match self.continue_page(&mut page, filter, wait).await {
            // A reader without a position has missed nothing.
            Err(FeedError::Gap(_)) if !matches!(start, Start::After(_)) => {
                Err(unavailable("the feed's start has just moved; retry").into())
            }
            result => result.map(|()| page),
        }
    }

    async fn continue_page(
        &self,
        page: &mut Page,
        filter: &Filter,
        wait: Duration,
    ) -> Result<(), FeedError> {
        let Position { point, progress } = page.position.clone();
        match progress {
            Progress::Changes(passed) => fill(
                page,
                &self.records(point, PAGE_BYTES, wait).await?,
                passed as usize,
                filter,
            )?,
            Progress::Scan(cursor) => {
                let (scanned, bounds) = self
                    .read_since(point, Scanner::new(self, point, cursor).run(filter))
                    .await?;
                if point.offset < bounds.start {
                    return Err(FeedError::Gap(Gap::Trimmed));
                }
                (page.changes, page.position) = scanned;
                if mutated(Mutant::ScanSkipsItsChanges) {
                    page.position.point = bounds.end.on(point.timeline);
                }
            }
        }
        Ok(())
    }
}
