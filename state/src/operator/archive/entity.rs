//! One entity in an archive: its state at a moment, and its history.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

use bytes::Bytes;
use futures_util::TryStreamExt;
use serde::Serialize;

use super::{Archive, ArchiveError, Moment, Result, Window};
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, ROW_PREFIX_BYTES, prefixed};
use crate::format::record::{Content, Record, RecordKey};
use crate::operator::backup::Progress;
use crate::operator::export::Exported;
use crate::operator::parts::{ExportedPart, ExportedRow, entries, line};
use crate::store::Change;
use crate::store::control::Row;
use crate::types::ids::CollectionId;

/// The rows of one entity are held in memory.
const MAX_ENTITY_BYTES: usize = 1 << 30;
/// A line of an export ends with the row with which it reaches this size.
const LINE_BYTES: usize = 256 << 10;

/// Why a history has a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The entity had it when the history begins.
    Start,
    /// The entity had it after a gap. States before it may be missing.
    Gap,
    /// It was committed at this time.
    Commit,
}

/// A state of an entity. As JSON it is a line of `funk state history --json`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Version {
    /// In milliseconds since 1970.
    pub time_ms: u64,
    /// Whether that is the time of its commit.
    pub cause: Cause,
    /// Whether the entity has nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// As `funk state get` would have printed it.
    #[serde(flatten)]
    pub entity: Exported,
    /// The rows and entries that the commit has written. A row without a value was removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed: Vec<ExportedPart>,
}

/// Picks an entity's rows from those of the cluster.
pub(super) struct Tracker {
    key: RecordKey,
    rest_key: Bytes,
    row_prefix: Bytes,
    record: Option<Bytes>,
    rest: Option<Bytes>,
    rows: BTreeMap<Bytes, Change>,
    bytes: usize,
    /// Whether `rows` has only the last commit's changes, deletions included.
    is_history: bool,
}

impl Tracker {
    pub(super) fn new(key: RecordKey, is_history: bool) -> Self {
        let row = Owner::of(&key).row(CollectionId(0), b"");
        Self {
            rest_key: key.part(KeyType::Rest, b"").0,
            row_prefix: row.slice(..ROW_PREFIX_BYTES - size_of::<u64>()),
            key,
            record: None,
            rest: None,
            rows: BTreeMap::new(),
            bytes: 0,
            is_history,
        }
    }

    /// Returns whether any of the rows is the entity's.
    pub(super) fn apply(&mut self, rows: Vec<Row>) -> Result<bool> {
        if self.is_history {
            (self.rows, self.bytes) = Default::default();
        }
        let mut is_touched = false;
        for (_, row) in rows {
            if row.key == self.key.0 {
                self.record = row.value;
            } else if row.key == self.rest_key {
                self.rest = row.value;
            } else if row.key.starts_with(&self.row_prefix) {
                self.bytes -= self.rows.remove(&row.key).map_or(0, |old| old.bytes());
                if row.value.is_some() || self.is_history {
                    self.bytes += row.bytes();
                    self.rows.insert(row.key.clone(), row);
                }
            } else {
                continue;
            }
            is_touched = true;
        }
        if self.bytes > MAX_ENTITY_BYTES {
            return Err(ArchiveError::Invalid(format!(
                "{} has more than {} MiB; restore a suspended copy of the cluster, and export it from there",
                self.key,
                MAX_ENTITY_BYTES >> 20
            )));
        }
        Ok(is_touched)
    }

    fn content(&self, time_ms: u64) -> Result<Content, String> {
        let Some(record) = &self.record else {
            return Ok(Content::default());
        };
        let record = match Record::decode_split(record) {
            Some(state) => Record::join(state, self.rest.as_deref().unwrap_or_default()),
            None => Record::decode(record),
        };
        let content = Some(record?.content).filter(|content| !content.is_expired(time_ms));
        Ok(content.unwrap_or_default())
    }

    fn exported(&self, content: Result<Content, String>) -> Exported {
        let (kind, key) = self.key.as_entity().unwrap_or_default();
        Exported::new(kind, &key, content)
    }

    /// The rows that belong to the content's collections. Others wait to be swept.
    fn parts(&self, content: &Content) -> Vec<ExportedPart> {
        let (head, owner, mut parts) = (content.head(), Owner::of(&self.key), Vec::new());
        let maps = head.maps.iter();
        let maps = maps.map(|(name, map)| (Some(name), None, prefixed(owner.row(map.id, b""))));
        let logs = head.logs.iter().filter(|(_, log)| log.len() > 0);
        let logs = logs.map(|(name, log)| (None, Some(name), entries(&self.key, *log)));
        for (map, log, range) in maps.chain(logs) {
            let new_part = |first| ExportedPart {
                map: map.cloned(),
                log: log.cloned(),
                first,
                rows: Vec::new(),
            };
            let (mut part, mut bytes) = (new_part(!self.is_history), 0);
            for (key, change) in self.rows.range(range) {
                if bytes >= LINE_BYTES {
                    parts.push(std::mem::replace(&mut part, new_part(false)));
                    bytes = 0;
                }
                bytes += change.bytes();
                let row = (key.clone(), change.value.clone().unwrap_or_default());
                let mut row = match map {
                    Some(_) => ExportedRow::of_item(&row),
                    None => ExportedRow::of_entry(&row),
                };
                row.error.take_if(|_| change.value.is_none());
                part.rows.push(row);
            }
            if part.first || !part.rows.is_empty() {
                parts.push(part);
            }
        }
        parts
    }

    /// The lines of an export. Importing them keeps the messages that wait.
    pub(super) fn lines(&self, time_ms: u64) -> Vec<Exported> {
        let content = self.content(time_ms);
        let parts = content.iter().flat_map(|content| self.parts(content));
        let first = Exported {
            messages: Some(0),
            ..self.exported(content.clone())
        };
        let parts = parts.map(|part| line(&self.key, Some(part)));
        [first].into_iter().chain(parts).collect()
    }

    fn version(&self, time_ms: u64, cause: Cause) -> Version {
        let content = self.content(time_ms);
        Version {
            time_ms,
            cause,
            deleted: content.as_ref().is_ok_and(Content::is_empty),
            changed: match &content {
                Ok(content) if cause == Cause::Commit => self.parts(content),
                _ => Vec::new(),
            },
            entity: self.exported(content),
        }
    }
}

impl Archive {
    /// Reads only the parts that have the entity's shard.
    async fn read_base(&self, moment: &Moment, tracker: &mut Tracker) -> Result<()> {
        let key = tracker.key.routing_key().unwrap_or_default();
        let mut parts = self.parts(moment.base, moment.manifest.parts_with(&key));
        while let Some(rows) = parts.try_next().await? {
            tracker.apply(rows)?;
        }
        Ok(())
    }

    /// Returns an entity as it was at a moment, as the lines of an export. The first is [empty](Exported::is_empty) if it did not exist.
    ///
    /// [Importing](crate::EntityClient::import_file) the lines puts it back, and keeps the messages that wait for it then.
    ///
    /// # Errors
    ///
    /// If an object is damaged, the bucket is unavailable, or the entity has more than 1 GiB.
    pub async fn entity(
        &self,
        moment: &Moment,
        kind: &str,
        key: &[u8],
        mut progress: impl FnMut(Progress),
    ) -> Result<Vec<Exported>> {
        let mut tracker = Tracker::new(RecordKey::checked(kind, key)?, false);
        self.read_base(moment, &mut tracker).await?;
        let apply = |_, rows| tracker.apply(rows).map(|_| ControlFlow::Continue(()));
        self.replay(moment, &mut progress, apply).await?;
        Ok(tracker.lines(moment.time_ms))
    }

    /// Visits each state that an entity had within these times, oldest first. It reads all changes of the cluster in that period.
    ///
    /// Returns the parts of the period that the archive has.
    ///
    /// # Errors
    ///
    /// If the archive has none of the times, an object is damaged, or the bucket is unavailable.
    pub async fn history(
        &self,
        kind: &str,
        key: &[u8],
        times_ms: RangeInclusive<u64>,
        mut progress: impl FnMut(Progress),
        mut visit: impl FnMut(Version) -> ControlFlow<()>,
    ) -> Result<Vec<Window>> {
        let (key, chains) = (RecordKey::checked(kind, key)?, self.chains().await?);
        let (mut cause, mut flow) = (Cause::Start, ControlFlow::Continue(()));
        let (mut shown, mut covered) = (None, Vec::new());
        // Receipts and sweeps rewrite an entity without changing it.
        let mut show = |version: Version| {
            let state = serde_json::to_string(&version.entity).ok();
            let is_new = match version.cause {
                Cause::Start => !version.deleted,
                Cause::Gap => true,
                Cause::Commit => state != shown || !version.changed.is_empty(),
            };
            shown = state;
            if is_new && flow.is_continue() {
                flow = visit(version);
            }
            flow
        };
        for (chain, window) in chains.within(&times_ms) {
            let Window {
                from_ms, until_ms, ..
            } = window;
            let mut moment = self.moment(chain, from_ms).await?;
            let mut tracker = Tracker::new(key.clone(), true);
            self.read_base(&moment, &mut tracker).await?;
            moment.time_ms = until_ms;
            covered.push(window);
            let mut opening = Some(std::mem::replace(&mut cause, Cause::Gap));
            self.replay(&moment, &mut progress, |time_ms, rows| {
                let mut flow = ControlFlow::Continue(());
                if let Some(cause) = opening.take_if(|_| time_ms > from_ms) {
                    flow = show(tracker.version(from_ms, cause));
                }
                if tracker.apply(rows)? && opening.is_none() {
                    flow = show(tracker.version(time_ms, Cause::Commit));
                }
                Ok(flow)
            })
            .await?;
            if let Some(cause) = opening {
                _ = show(tracker.version(from_ms, cause));
            }
        }
        chains.check_covered(covered, &times_ms)
    }
}
