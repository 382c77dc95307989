//! Reads records and rows, and checks that they belong to the reader's timeline (rules H3 and H5).

use std::time::Duration;

use super::{Feed, unavailable};
use crate::format::feed::Record;
use crate::mutants::{Mutant, mutated};
use crate::shell::custody::feed::{Timeline, wanted_retention};
use crate::store::control::{Position, Row, SHARD};
use crate::store::feed::{Bounds, Stored};
use crate::types::error::Error;
use crate::types::feed::position::Point;
use crate::types::feed::{FeedError, Gap};
use crate::types::limits::MAX_COMMIT_BYTES;
use crate::wire::feed::{Head, Records, Rows};

/// How often a waiting reader looks for new records.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Why a point cannot be continued, as far as the bounds show.
pub(super) fn gap_at(point: Point, timeline: Timeline, bounds: Bounds) -> Option<Gap> {
    match point {
        _ if point.timeline != timeline.id => Some(Gap::NewTimeline),
        _ if point.offset < bounds.start => Some(Gap::Trimmed),
        _ => None,
    }
}

impl Feed {
    /// The timeline with which a read begins. It may be out of date until it is [confirmed](Self::confirm).
    pub(super) async fn timeline(&self) -> Result<Timeline, FeedError> {
        self.store()?;
        if self.custody.timeline().is_none() {
            self.custody.admitted_record().await?;
        }
        if let Some(timeline) = self.custody.timeline() {
            return Ok(timeline);
        }
        if wanted_retention(&self.node.cluster()?).is_none() {
            return Err(FeedError::Off);
        }
        let standing = self.custody.standing.borrow();
        let reason = standing
            .closure()
            .unwrap_or("the feed is starting; if that lasts, `funk status` says why");
        Err(unavailable(reason).into())
    }

    /// Fails unless what was just read belongs to this timeline.
    pub(super) async fn confirm(&self, timeline: Timeline) -> Result<(), Error> {
        self.ask(self.custody.check(false)).await?;
        match self.custody.timeline() {
            Some(current) if current.id == timeline.id => Ok(()),
            _ => Err(unavailable("the feed is beginning a new timeline; retry")),
        }
    }

    /// Rule H3.
    pub(super) async fn publish(&self) -> Result<Bounds, Error> {
        loop {
            let bounds = self.ask(self.store()?.publish()).await?;
            if !bounds.has_more {
                return Ok(bounds);
            }
        }
    }

    pub(super) async fn record_at(&self, offset: u64) -> Result<Option<Stored>, Error> {
        Ok(self
            .ask(self.store()?.records(offset..offset.saturating_add(1)))
            .await?
            .pop())
    }

    pub(super) async fn head(&self) -> Result<Head, FeedError> {
        let timeline = self.timeline().await?;
        let time_ms = self.node.now_ms();
        let Bounds { start, end, .. } = self.publish().await?;
        let oldest = match start {
            _ if start <= timeline.start.offset => timeline.start,
            _ if start == end.offset => end,
            _ => {
                self.record_at(start)
                    .await?
                    .ok_or_else(|| unavailable("the feed is being trimmed; retry"))?
                    .start
            }
        };
        self.confirm(timeline).await?;
        let cluster = self.node.cluster()?;
        Ok(Head {
            cluster: cluster.name().to_string(),
            shards: cluster.shard_map().shards(),
            oldest: oldest.on(timeline.id),
            end: end.on(timeline.id),
            time_ms,
            retention_bytes: timeline.retention_bytes,
        })
    }

    async fn await_records(&self, after: Point, wait: Duration) -> Result<(), Error> {
        let environment = self.node.environment();
        let deadline = environment.now() + wait.min(MAX_WAIT);
        while environment.now() < deadline
            && self
                .custody
                .timeline()
                .is_some_and(|timeline| timeline.id == after.timeline)
        {
            let bounds = self.ask(self.store()?.peek()).await?;
            if bounds.has_more || bounds.end.offset != after.offset {
                break;
            }
            environment.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) async fn records(
        &self,
        after: Point,
        max_bytes: usize,
        wait: Duration,
    ) -> Result<Records, FeedError> {
        self.await_records(after, wait).await?;
        let timeline = self.timeline().await?;
        let time_ms = self.node.now_ms();
        let end = self.publish().await?.end.on(timeline.id);
        let limit = after
            .offset
            .saturating_add(max_bytes.clamp(1, MAX_COMMIT_BYTES) as u64);
        let offsets = after.offset..limit.min(end.offset);
        let mut records = Vec::new();
        let mut next = after;
        if !offsets.is_empty() {
            for Stored {
                start,
                time_ms,
                bytes,
            } in self.ask(self.store()?.records(offsets)).await?
            {
                if start.on(timeline.id) != next && !mutated(Mutant::FeedSkipsGap) {
                    break;
                }
                next = start.after(&bytes).on(timeline.id);
                records.push(Record {
                    end: next,
                    time_ms,
                    bytes,
                });
            }
        }
        self.confirm(timeline).await?;
        if records.is_empty() && after != end {
            return Err(FeedError::Gap(self.explain_gap(after, timeline).await?));
        }
        let complete_ms = (next == end).then_some(time_ms);
        Ok(Records {
            records,
            next,
            complete_ms,
        })
    }

    /// Finds out why no record continues a point. If the store has lost records, that ends the timeline.
    async fn explain_gap(&self, point: Point, timeline: Timeline) -> Result<Gap, Error> {
        if let Some(gap) = gap_at(point, timeline, self.ask(self.store()?.peek()).await?) {
            return Ok(gap);
        }
        self.end_timeline(timeline).await?;
        Ok(Gap::NewTimeline)
    }

    /// Has no effect if another timeline has followed already.
    pub(super) async fn end_timeline(&self, timeline: Timeline) -> Result<(), Error> {
        tracing::error!(node = %self.node.name(), "the store lacks changes that a reader of the feed has seen; all readers are told of a gap");
        self.custody
            .amend(|record| {
                if let Some(setting) = record
                    .feed
                    .as_mut()
                    .filter(|setting| setting.timeline == timeline.id)
                {
                    setting.start = None;
                }
                Ok(())
            })
            .await
            .map(drop)
    }

    pub(super) async fn rows_after(
        &self,
        after: Position,
        max_bytes: usize,
    ) -> Result<Vec<Row>, Error> {
        let mut rows = self
            .ask(
                self.store()?
                    .rows(after, max_bytes.clamp(1, MAX_COMMIT_BYTES)),
            )
            .await?;
        rows.retain(|(shard, _)| *shard != SHARD);
        Ok(rows)
    }

    /// Runs a read of the present state, which has all before `since`. Also returns bounds that include all that it has seen.
    pub(super) async fn read_since<T>(
        &self,
        since: Point,
        read: impl Future<Output = Result<T, Error>>,
    ) -> Result<(T, Bounds), FeedError> {
        let timeline = self.timeline().await?;
        if self.ask(self.store()?.peek()).await?.end.offset < since.offset {
            self.publish().await?;
        }
        let found = read.await?;
        let bounds = self.publish().await?;
        self.confirm(timeline).await?;
        match since.timeline == timeline.id {
            true => Ok((found, bounds)),
            false => Err(FeedError::Gap(Gap::NewTimeline)),
        }
    }

    pub(super) async fn rows(
        &self,
        since: Point,
        after: Position,
        max_bytes: usize,
    ) -> Result<Rows, FeedError> {
        let (rows, bounds) = self
            .read_since(since, self.rows_after(after, max_bytes))
            .await?;
        Ok(Rows {
            rows,
            end: bounds.end.on(since.timeline),
            time_ms: self.node.now_ms(),
        })
    }
}
