//! What can be said about an export without a cluster: whether its lines are valid, and what they mean for each key.

use std::collections::BTreeMap;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Options;
use super::lines::Line;
use super::repair::Edit;
use crate::format::record::{Content, RecordKey, State};
use crate::format::steps::{is_job_map, kept_job_of};
use crate::types::error::Error;
use crate::types::limits::{MAX_COLLECTIONS, MAX_ITEM_BYTES, MAX_NAME_BYTES, MAX_ROW_BYTES};
use crate::wire::{Import, MAX_IMPORTED_INDEX};

/// An entity that expires sooner may do so before its last row is imported.
const EXPIRES_SOON_MS: u64 = 3_600_000;

/// What a file has for one key.
#[derive(Default)]
pub(super) struct KeyPlan {
    has_entity: bool,
    has_rows: bool,
    /// Whether its entity has a job that is running or kept.
    has_jobs: bool,
    has_job_rows: bool,
    /// Whether its entity has had a further line, so that the next messages replace the earlier ones.
    is_repeated: bool,
    /// The number of its first line with messages that count.
    pub(super) messages_line: Option<u64>,
    /// Whether its entity's line names the waiting messages.
    keeps_messages: bool,
    /// Whether the export says that it had nothing but messages.
    pub(super) had_no_entity: bool,
    imminent_expiry_ms: Option<u64>,
    /// A hash of each collection's name, and the next index of a log that has had a part.
    collections: Vec<(u64, Option<u64>)>,
}

impl KeyPlan {
    pub(super) fn has_only_messages(&self) -> bool {
        !self.has_entity && !self.has_rows
    }

    pub(super) fn replaces_messages(&self) -> bool {
        self.messages_line.is_some() || (self.has_entity && !self.keeps_messages)
    }

    /// Whether its jobs must not run before its rows are written (rule W28).
    pub(super) fn holds_jobs(&self) -> bool {
        self.has_jobs && self.has_job_rows
    }

    /// An expiry to set after the rows. Rows that follow an expiry would start a new entity, which never expires.
    pub(super) fn deferred_expiry_ms(&self) -> Option<u64> {
        self.imminent_expiry_ms.filter(|_| self.has_rows)
    }

    fn collection(&mut self, name: &str, is_log: bool) -> Result<&mut Option<u64>, Error> {
        let what = "the length in bytes of the name of a map or log";
        Error::check_size(what, name.len(), MAX_NAME_BYTES)?;
        let (hash, all) = (
            xxh3_64_with_seed(name.as_bytes(), is_log.into()),
            &mut self.collections,
        );
        let at = all.iter().position(|(known, _)| *known == hash);
        let at = at.unwrap_or_else(|| {
            all.push((hash, None));
            all.len() - 1
        });
        Error::check_size("the number of maps and logs", all.len(), MAX_COLLECTIONS)?;
        Ok(&mut all[at].1)
    }
}

pub(super) struct Plan {
    options: Options,
    now_ms: u64,
    pub(super) keys: BTreeMap<RecordKey, KeyPlan>,
    /// The keys whose lines have a revision. [`finish`](Self::finish) removes them from `keys`.
    pub(super) edits: BTreeMap<RecordKey, Edit>,
    pub(super) kinds: BTreeMap<String, KindPlan>,
}

/// What a file has for one kind.
pub(super) struct KindPlan {
    /// The number of its first line.
    pub(super) line: u64,
    pub(super) has_deletions: bool,
}

fn wrong_unit(what: &str, value: u64, unit: &str) -> Error {
    Error::invalid(format!(
        "{what} is {value}, which looks like {unit}; write milliseconds since 1970"
    ))
}

/// No export has such an expiry, because it omits what has expired.
pub(crate) fn check_expiry(expires_ms: Option<u64>, now_ms: u64) -> Result<(), Error> {
    match expires_ms {
        Some(value) if value < now_ms / 10 => Err(wrong_unit("`expires`", value, "seconds")),
        _ => Ok(()),
    }
}

/// Programs set timers to 0 for "at once" and to the maximum for "never", so only times near the present in another unit are wrong.
fn check_time(what: &str, value: u64, now_ms: u64) -> Result<(), Error> {
    let near = |now: u64| -> Range<u64> { now / 2..now.saturating_mul(2) };
    let units = [
        ("seconds", now_ms / 2_000..now_ms / 10),
        ("microseconds", near(now_ms.saturating_mul(1_000))),
        ("nanoseconds", near(now_ms.saturating_mul(1_000_000))),
    ];
    match units.into_iter().find(|(_, times)| times.contains(&value)) {
        Some((unit, _)) => Err(wrong_unit(what, value, unit)),
        None => Ok(()),
    }
}

fn check_row(key: &[u8], value: &State) -> Result<(), Error> {
    let what = "the length in bytes of a row's key or a message's type";
    Error::check_size(what, key.len(), MAX_ITEM_BYTES)?;
    let what = "the size in bytes of a row or message";
    Error::check_size(what, value.data.len(), MAX_ROW_BYTES)
}

fn check_index(index: u64) -> Result<(), Error> {
    match index {
        0..=MAX_IMPORTED_INDEX => Ok(()),
        _ => Err(Error::invalid(format!(
            "an index is at most {MAX_IMPORTED_INDEX}"
        ))),
    }
}

impl Plan {
    pub(super) fn new(options: Options, now_ms: u64) -> Self {
        Self {
            options,
            now_ms,
            keys: BTreeMap::new(),
            edits: BTreeMap::new(),
            kinds: BTreeMap::new(),
        }
    }

    /// To be called after the last line.
    pub(super) fn finish(&mut self) {
        self.keys.retain(|key, _| !self.edits.contains_key(key));
    }

    /// Keeps the lines of a key that has a revision.
    fn add_to_edit(&mut self, line: &Line, import: &Import) -> Result<(), Error> {
        let revision = line
            .entity
            .revision
            .as_ref()
            .filter(|_| !self.options.force);
        match (revision, self.edits.get_mut(&line.key)) {
            (None, None) => {}
            (None, Some(edit)) if line.entity.part.is_some() => edit.add_part(import.clone()),
            (Some(revision), None) if !self.keys.contains_key(&line.key) => {
                let edit = Edit::new(line.number, &line.entity, revision)?;
                self.edits.insert(line.key.clone(), edit);
            }
            _ => {
                return Err(Error::invalid(
                    "its key is in an earlier line too; a key with a `revision` has one line, which only its parts may follow",
                ));
            }
        }
        Ok(())
    }

    pub(super) fn has_messages(&self) -> bool {
        self.keys.values().any(|key| key.messages_line.is_some())
    }

    /// Takes the next line of a key. Returns what the program must be able to read, unless the line only deletes.
    pub(super) fn add(&mut self, line: &Line) -> Result<Option<Content>, Error> {
        let import = line.entity.to_import()?;
        if !self.options.allow_any_time {
            self.check_times(line).map_err(|error| {
                error.map_message(|text| text + ", or confirm it with --allow-any-time")
            })?;
        }
        self.add_to_edit(line, &import)?;
        let kind = self.kinds.entry(line.entity.kind.clone());
        let kind = kind.or_insert(KindPlan {
            line: line.number,
            has_deletions: false,
        });
        kind.has_deletions |= matches!(&import, Import::Entity(content, _) if content.is_empty());
        let plan = self.keys.entry(line.key.clone()).or_default();
        match import {
            Import::Entity(content, _) if content.is_empty() && !self.options.allow_delete => {
                return Err(Error::invalid(
                    "it has neither state nor timers, so it would delete its entity, which needs --allow-delete",
                ));
            }
            Import::Entity(content, head) => {
                content.check_limits()?;
                plan.collections.clear();
                for name in head.maps.keys().filter(|name| !head.is_steps(name)) {
                    plan.collection(name, false)?;
                }
                for (name, log) in &head.logs {
                    plan.collection(name, true)?;
                    check_index(log.next)?;
                }
                let is_imminent = |ms: &u64| *ms < self.now_ms + EXPIRES_SOON_MS;
                plan.imminent_expiry_ms = head.expires_ms.filter(is_imminent);
                plan.has_jobs |= !head.jobs.is_empty()
                    || head.maps.keys().any(|name| kept_job_of(name).is_some());
                plan.is_repeated = plan.has_entity;
                (plan.has_entity, plan.keeps_messages) = (true, line.entity.messages.is_some());
                return Ok(Some(content).filter(|content| !content.is_empty()));
            }
            Import::Map { name, rows, .. } => {
                plan.has_rows = true;
                plan.has_job_rows |= is_job_map(&name);
                if !is_job_map(&name) {
                    plan.collection(&name, false)?;
                }
                rows.iter()
                    .try_for_each(|(key, value)| check_row(key, value))?;
            }
            Import::Log {
                name,
                is_first,
                entries,
            } => {
                plan.has_rows = true;
                let next = plan.collection(&name, true)?;
                next.take_if(|_| is_first);
                for (index, value) in entries {
                    check_row(&[], &value)?;
                    check_index(index)?;
                    if let Some(next) = next.filter(|next| index > *next) {
                        return Err(Error::invalid(format!(
                            "the log {name:?} continues at index {next}, not {index}; keep its lines in order"
                        )));
                    }
                    *next = (*next).max(Some(index + 1));
                }
            }
            Import::Messages(messages) => {
                if std::mem::take(&mut plan.is_repeated) {
                    plan.messages_line = None;
                }
                plan.messages_line.get_or_insert(line.number);
                plan.had_no_entity |= line
                    .entity
                    .part
                    .as_ref()
                    .is_some_and(|part| part.is_without_entity());
                for (_, _, message) in messages {
                    check_row(message.name.as_bytes(), &message.body)?;
                }
            }
        }
        Ok(Some(Content::default()))
    }

    fn check_times(&self, Line { entity, .. }: &Line) -> Result<(), Error> {
        check_expiry(entity.expires, self.now_ms)?;
        if let Some(expires_ms) = entity.expires {
            check_time("`expires`", expires_ms, self.now_ms)?;
        }
        for (name, due_ms) in &entity.timers {
            check_time(&format!("the timer {name:?}"), *due_ms, self.now_ms)?;
        }
        let rows = entity.part.iter().flat_map(|part| &part.rows);
        rows.filter_map(|row| row.due)
            .try_for_each(|due_ms| check_time("`due`", due_ms, self.now_ms))
    }
}
