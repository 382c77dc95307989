//! The records of the durable log, and their replay.
//!
//! The encoding is postcard, with the types of [`format`](mod@format) in place of openraft's.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::format;
use super::types::{LogEntry, LogId, Vote};
use crate::types::ids::ClusterId;

/// The cluster that a log belongs to. Written before the first entry, and meaningless while the log is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The cluster.
    pub(crate) cluster: ClusterId,
    /// Whether this node initialised the log itself, rather than receiving its first entries from a leader. Only earlier
    /// releases read it.
    pub(crate) own: bool,
}

/// One change of the log. Records are stored in the order of the changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum LogRecord {
    /// The first record of a segment: the metadata that results from all earlier segments.
    Checkpoint(Head),
    /// The vote.
    Vote(#[serde(with = "format")] Vote),
    /// The next entry.
    Entry(#[serde(with = "format")] LogEntry),
    /// Removes the entries after this one, or all entries if `None`.
    Truncate(#[serde(with = "format")] Option<LogId>),
    /// Removes the entries up to this one, which a snapshot covers.
    Purge(#[serde(with = "format")] LogId),
    /// The cluster that the log belongs to.
    Origin(Origin),
    /// The last entry known to be committed. Also written to prove that all earlier records are durable.
    Committed(#[serde(with = "format")] Option<LogId>),
}

impl LogRecord {
    /// The index of the entry, if this record is one.
    pub(super) fn index(&self) -> Option<u64> {
        match self {
            Self::Entry(entry) => Some(entry.log_id.index),
            _ => None,
        }
    }
}

/// The log's metadata: everything but the entries.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) origin: Option<Origin>,
    #[serde(with = "format")]
    pub(super) vote: Option<Vote>,
    #[serde(with = "format")]
    pub(super) committed: Option<LogId>,
    #[serde(with = "format")]
    pub(super) purged: Option<LogId>,
    #[serde(with = "format")]
    pub(super) last: Option<LogId>,
}

impl Head {
    /// Applies a record. Fails if it cannot follow the previous ones.
    pub(super) fn apply(&mut self, record: &LogRecord) -> Result<(), String> {
        match record {
            LogRecord::Checkpoint(head) => {
                if self != head {
                    return Err("the checkpoint does not match the preceding records".into());
                }
            }
            LogRecord::Vote(vote) => self.vote = Some(vote.clone()),
            LogRecord::Entry(entry) => {
                let id = entry.log_id;
                if self.last.is_some_and(|last| last.index + 1 != id.index) {
                    return Err(format!("entry {} does not follow the last one", id.index));
                }
                self.last = Some(id);
            }
            LogRecord::Truncate(last) => self.last = (*last).max(self.purged),
            LogRecord::Purge(upto) => {
                self.purged = self.purged.max(Some(*upto));
                if self.last.is_none_or(|last| last.index <= upto.index) {
                    self.last = self.purged;
                }
            }
            LogRecord::Origin(origin) => self.origin = Some(*origin),
            LogRecord::Committed(committed) => self.committed = *committed,
        }
        Ok(())
    }
}

/// The log as rebuilt from its records.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) head: Head,
    pub(super) entries: BTreeMap<u64, LogEntry>,
    has_begun: bool,
}

impl Replay {
    /// Replays the next record. Returns the entry's index if the record is an entry.
    pub(super) fn read(&mut self, is_first: bool, payload: &[u8]) -> Result<Option<u64>, String> {
        let record = match postcard::take_from_bytes(payload) {
            Ok((record, [])) => record,
            _ => return Err("the record cannot be decoded".into()),
        };
        if is_first != matches!(record, LogRecord::Checkpoint(_)) {
            return Err("a segment must have exactly one checkpoint, as its first record".into());
        }
        match &record {
            // Earlier segments have been removed, so the first checkpoint cannot be verified.
            LogRecord::Checkpoint(head) if !self.has_begun => self.head = head.clone(),
            record => self.head.apply(record)?,
        }
        self.has_begun = true;
        let index = record.index();
        match record {
            LogRecord::Entry(entry) => {
                self.entries.insert(entry.log_id.index, entry);
            }
            LogRecord::Truncate(last) => {
                let first = last.map_or(0, |last| last.index + 1);
                self.entries.split_off(&first);
            }
            LogRecord::Purge(upto) => self.entries = self.entries.split_off(&(upto.index + 1)),
            _ => {}
        }
        Ok(index)
    }

    /// Describes the problem if the entries are not exactly the range that the metadata implies.
    pub(super) fn hole(&self) -> Option<String> {
        let begin = self.head.purged.map_or(0, |purged| purged.index + 1);
        let end = self.head.last.map_or(0, |last| last.index + 1);
        let mut expected = begin..end.max(begin);
        let whole = self.entries.keys().copied().eq(expected.clone());
        if whole {
            return None;
        }
        let missing = expected.find(|index| !self.entries.contains_key(index));
        Some(match missing {
            Some(index) => format!("entry {index} of the log is missing"),
            None => "there are entries that do not belong to the log".to_owned(),
        })
    }
}
