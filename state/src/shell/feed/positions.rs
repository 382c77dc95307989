//! The stored positions of handlers and archivers, and how far they are behind (rule H9).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::reads::gap_at;
use super::{Feed, unavailable};
use crate::engine::custody::{decode, encode};
use crate::format::feed::control::{COVERAGE_PREFIX, Coverage, READER_PREFIX};
use crate::shell::custody::feed::Timeline;
use crate::store::Change;
use crate::store::control::{KEY, Row, SHARD, Swap};
use crate::store::feed::Bounds;
use crate::types::error::{Error, ErrorKind};
use crate::types::feed::position::{Point, Position, Progress};
use crate::types::feed::{FeedError, Gap, ReaderStatus, Status, check_reader_name};
use crate::types::limits::MAX_READERS;

/// The rows of one reader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct StoredReader {
    pub(super) position: Position,
    /// `None` for an archiver, and for a handler that only release 0.1.3 has run.
    pub(super) coverage: Option<Coverage>,
}

fn coverage_key(name: &str) -> Bytes {
    [COVERAGE_PREFIX, name.as_bytes()].concat().into()
}

fn coverage_row(name: &str, coverage: Option<&Coverage>) -> Row {
    (
        SHARD,
        Change::new(coverage_key(name), coverage.map(encode), None),
    )
}

fn key_of(name: &str) -> Bytes {
    [READER_PREFIX, name.as_bytes()].concat().into()
}

fn conflict() -> FeedError {
    unavailable("another operation has changed the store meanwhile; retry").into()
}

impl Feed {
    pub(super) async fn stored_readers(&self) -> Result<BTreeMap<String, StoredReader>, Error> {
        let rows = BTreeMap::from_iter(self.ask(self.gateway.control()?.inspect(&[])).await?.rows);
        let mut readers = BTreeMap::new();
        for (key, value) in &rows {
            if let Some(name) = key.strip_prefix(READER_PREFIX).map(String::from_utf8_lossy) {
                let corrupt = |_| {
                    Error::new(
                        ErrorKind::Unreadable,
                        format!(
                            "the position of {name:?} is corrupt; remove it with `funk state feed --forget NAME`"
                        ),
                    )
                };
                let position = String::from_utf8_lossy(value).parse().map_err(corrupt)?;
                let coverage = rows.get(&coverage_key(&name)).and_then(|row| decode(row));
                readers.insert(name.into_owned(), StoredReader { position, coverage });
            }
        }
        Ok(readers)
    }

    /// Fails for a new reader if there are too many.
    pub(super) async fn stored_reader(&self, name: &str) -> Result<Option<StoredReader>, Error> {
        check_reader_name(name)?;
        let mut readers = self.stored_readers().await?;
        match readers.remove(name) {
            None if readers.len() >= MAX_READERS => Err(Error::invalid(format!(
                "the feed has {MAX_READERS} readers already; remove one with `funk state feed --forget NAME`"
            ))),
            reader => Ok(reader),
        }
    }

    /// Returns whether the stored position was still that of `old`.
    pub(super) async fn replace_reader(
        &self,
        name: &str,
        old: Option<&StoredReader>,
        new: &StoredReader,
    ) -> Result<bool, Error> {
        let text = |reader: &StoredReader| Bytes::from(reader.position.to_string());
        let coverage = new.coverage.as_ref();
        let has_changed = old.and_then(|old| old.coverage.as_ref()) != coverage;
        let swap = Swap {
            key: key_of(name),
            old: old.map(text),
            new: text(new),
            rows: Vec::from_iter(has_changed.then(|| coverage_row(name, coverage))),
        };
        Ok(old == Some(new) || self.ask(self.gateway.control()?.swap(swap)).await?)
    }

    /// Stores a position unless the reader is further already, because two archivers share one name.
    pub(super) async fn save(&self, name: &str, point: Point) -> Result<(), FeedError> {
        let timeline = self.timeline().await?;
        if point.timeline != timeline.id {
            self.publish().await?;
            self.confirm(timeline).await?;
            return Err(FeedError::Gap(Gap::NewTimeline));
        }
        let old = self.stored_reader(name).await?;
        let is_further = old
            .as_ref()
            .map(|old| old.position.point)
            .is_some_and(|old| old.timeline == point.timeline && old >= point);
        let new = StoredReader {
            position: point.into(),
            coverage: None,
        };
        let is_saved = is_further || self.replace_reader(name, old.as_ref(), &new).await?;
        is_saved.then_some(()).ok_or_else(conflict)
    }

    pub(super) async fn forget(&self, name: &str) -> Result<bool, FeedError> {
        check_reader_name(name)?;
        self.store()?;
        self.custody.admitted_record().await?;
        let control = self.gateway.control()?;
        let mut rows = BTreeMap::from_iter(self.ask(control.inspect(&[])).await?.rows);
        let Some(record) = rows
            .remove(&KEY)
            .filter(|_| rows.contains_key(&key_of(name)))
        else {
            return Ok(false);
        };
        // A swap cannot delete the key that it compares.
        let swap = Swap {
            key: KEY,
            old: Some(record.clone()),
            new: record,
            rows: vec![
                (SHARD, Change::new(key_of(name), None, None)),
                coverage_row(name, None),
            ],
        };
        self.ask(control.swap(swap))
            .await?
            .then_some(true)
            .ok_or_else(conflict)
    }

    pub(super) async fn readers(
        &self,
        stored: BTreeMap<String, StoredReader>,
        timeline: Timeline,
        bounds: Bounds,
    ) -> Result<Vec<ReaderStatus>, Error> {
        let mut readers = Vec::new();
        for (name, reader) in stored {
            let Position { point, progress } = reader.position;
            let gap = gap_at(point, timeline, bounds);
            let offset = gap.map_or(point.offset, |_| bounds.start.max(timeline.start.offset));
            let unread = self.record_at(offset).await?;
            readers.push(ReaderStatus {
                name,
                lag_bytes: bounds.end.offset.saturating_sub(offset),
                lag_ms: unread.map_or(0, |record| {
                    self.node.now_ms().saturating_sub(record.time_ms)
                }),
                is_scanning: matches!(progress, Progress::Scan(_)),
                gap,
            });
        }
        Ok(readers)
    }

    pub(super) async fn status(&self) -> Result<Status, FeedError> {
        let timeline = self.timeline().await?;
        let bounds = self.publish().await?;
        let status = Status {
            bytes: bounds.end.offset - bounds.start,
            retention_bytes: timeline.retention_bytes,
            oldest_ms: self
                .record_at(bounds.start)
                .await?
                .map(|record| record.time_ms),
            position: bounds.end.on(timeline.id).into(),
            readers: self
                .readers(self.stored_readers().await?, timeline, bounds)
                .await?,
        };
        self.confirm(timeline).await?;
        Ok(status)
    }

    /// Deletes some records before `until` that no stored position needs. Returns whether there were any.
    pub(super) async fn trim_passed(&self, until: Point) -> Result<bool, FeedError> {
        let timeline = self.timeline().await?;
        let bounds = self.publish().await?;
        let points = self
            .stored_readers()
            .await?
            .into_values()
            .map(|reader| reader.position.point);
        let needed = points.filter(|point| gap_at(*point, timeline, bounds).is_none());
        let until = needed
            .map(|point| point.offset)
            .fold(until.offset, u64::min);
        Ok(self.ask(self.store()?.trim(until)).await?)
    }
}
