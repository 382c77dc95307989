//! [`Head`]: what an entity's record says about its collections, its jobs and its expiry. Also the stored form of rows and messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::index::EXPLICIT;
use crate::format::job_notes::{Kept, Left, MAX_NOTED_REASON_BYTES};
use crate::format::record::{Content, State};
use crate::format::repeat::Repetition;
use crate::format::steps::Wait;
use crate::format::tickets::Ticket;
use crate::format::trace::TRACES;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::{CollectionId, JobId};
use crate::types::limits::{MAX_COLLECTIONS, MAX_JOBS, MAX_NAME_BYTES, MAX_REPEATING_TIMERS};

/// An upper bound of what a collection or a job takes beside its name, encoded or in memory.
const ITEM_BYTES: usize = 96;

/// A map or a log. A log has the entries `first..next`, and a map has `next` rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Collection {
    /// Part of its rows' keys. Random, so a collection that is cleared and filled again finds none of its old rows.
    pub(crate) id: CollectionId,
    pub(crate) first: u64,
    pub(crate) next: u64,
}

impl Collection {
    pub(crate) fn len(self) -> u64 {
        self.next.saturating_sub(self.first)
    }
}

/// An entity's terms in one index.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// The version of the index that has derived them, or 0 if the program sets them itself.
    pub(crate) version: u32,
    pub(crate) terms: BTreeSet<Bytes>,
    /// Why this version cannot derive them, so that the index leaves the entity out (rule X5). It has a section of its own.
    #[serde(skip)]
    pub(crate) failure: Option<String>,
}

impl Terms {
    pub(crate) fn new(version: u32, terms: BTreeSet<Bytes>) -> Self {
        Self {
            version,
            terms,
            failure: None,
        }
    }
}

/// Each field that serde skips is stored as a section (`format/sections.rs`).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Head {
    /// By the name of the index.
    #[serde(skip)]
    pub(crate) indexes: BTreeMap<String, Terms>,
    pub(crate) maps: BTreeMap<String, Collection>,
    pub(crate) logs: BTreeMap<String, Collection>,
    /// The id of each job, which is new for each start, and after each wait.
    pub(crate) jobs: BTreeMap<String, JobId>,
    /// What jobs wait for, by their names. A job's id changes whenever its entry here does.
    #[serde(skip)]
    pub(crate) waits: BTreeMap<String, Wait>,
    /// The jobs whose steps are kept, by their names (rule W14).
    #[serde(skip)]
    pub(crate) kept: BTreeMap<String, Kept>,
    /// The names of the jobs that have left signals unread (rule W15).
    #[serde(skip)]
    pub(crate) left: BTreeMap<String, Left>,
    /// The steps that queue or run under limits, by their jobs and names (rule W19).
    #[serde(skip)]
    pub(crate) tickets: BTreeMap<(String, String), Ticket>,
    /// Milliseconds since 1970.
    pub(crate) expires_ms: Option<u64>,
    /// The timers that repeat, by name.
    #[serde(skip)]
    pub(crate) repeats: BTreeMap<String, Repetition>,
    /// What identifies the firing of a timer that does not repeat, where its due time does not (rule E28).
    #[serde(skip)]
    pub(crate) firings: BTreeMap<String, u64>,
    /// The id of the newest rejected message whose sender was not told (rule E29).
    #[serde(skip)]
    pub(crate) unhandled: Option<u64>,
}

static EMPTY: Head = Head {
    indexes: BTreeMap::new(),
    maps: BTreeMap::new(),
    logs: BTreeMap::new(),
    jobs: BTreeMap::new(),
    waits: BTreeMap::new(),
    kept: BTreeMap::new(),
    left: BTreeMap::new(),
    tickets: BTreeMap::new(),
    expires_ms: None,
    repeats: BTreeMap::new(),
    firings: BTreeMap::new(),
    unhandled: None,
};

impl Head {
    fn names(&self) -> impl Iterator<Item = &String> {
        self.maps
            .keys()
            .chain(self.logs.keys())
            .chain(self.jobs.keys())
            .chain(self.kept.keys())
            .chain(self.left.keys())
            .chain(self.waits.values().map(|wait| &wait.name))
    }

    pub(crate) fn bytes(&self) -> usize {
        let repeats = self.repeats.iter();
        let repeats = repeats.map(|(name, repeat)| name.len() + repeat.rule.bytes() + ITEM_BYTES);
        let items = self
            .names()
            .chain(self.firings.keys())
            .map(|name| name.len() + ITEM_BYTES);
        let failures = self.kept.len() * (MAX_NOTED_REASON_BYTES + MAX_NAME_BYTES);
        let tickets = self.tickets.iter().map(|((job, step), ticket)| {
            let names = job.len() + step.len() + ticket.limit.len() + ticket.key.len();
            let failures = ticket.failures.iter().len() * (MAX_NOTED_REASON_BYTES + MAX_NAME_BYTES);
            names + failures + 2 * ITEM_BYTES
        });
        items.chain(repeats).chain(tickets).sum::<usize>() + failures
    }

    pub(crate) fn check_limits(&self) -> Result<(), Error> {
        // The steps of a job count as a part of it.
        let names = self.names().filter(|name| !self.is_steps(name));
        let longest = names.map(String::len).max().unwrap_or(0);
        // A request must not fail because of its trace.
        let maps = (self.maps.keys()).filter(|name| !self.is_steps(name) && *name != TRACES);
        Error::check_size(
            "the number of maps and logs",
            maps.count() + self.logs.len(),
            MAX_COLLECTIONS,
        )?;
        self.check_terms()?;
        Error::check_size("the number of jobs", self.jobs.len(), MAX_JOBS)?;
        let what = "the number of repeating timers";
        Error::check_size(what, self.repeats.len(), MAX_REPEATING_TIMERS)?;
        Error::check_size(
            "the length in bytes of the name of a map, log or job",
            longest,
            MAX_NAME_BYTES,
        )
    }

    /// Whether two heads are equal apart from their terms and firings.
    pub(crate) fn is_alike(&self, other: &Self) -> bool {
        let Self {
            indexes: _,
            firings: _,
            maps,
            logs,
            jobs,
            waits,
            kept,
            left,
            tickets,
            expires_ms,
            repeats,
            unhandled,
        } = self;
        (maps, logs, jobs) == (&other.maps, &other.logs, &other.jobs)
            && (kept, left, tickets) == (&other.kept, &other.left, &other.tickets)
            && (waits, expires_ms, repeats) == (&other.waits, &other.expires_ms, &other.repeats)
            && *unhandled == other.unhandled
    }

    /// Derived terms do not, because they are discarded unless their index is declared.
    pub(crate) fn needs_rows(&self) -> bool {
        !self.is_alike(&EMPTY) || self.indexes.values().any(|own| own.version == EXPLICIT)
    }

    pub(crate) fn job_name(&self, id: JobId) -> Option<&String> {
        self.jobs
            .iter()
            .find_map(|(name, job)| (*job == id).then_some(name))
    }
}

impl Content {
    pub(crate) fn head(&self) -> &Head {
        self.head.as_deref().unwrap_or(&EMPTY)
    }

    /// Changes the head. An empty one is removed, so that the record has its earlier format again.
    pub(crate) fn edit_head<T>(&mut self, edit: impl FnOnce(&mut Head) -> T) -> T {
        let result = edit(Arc::make_mut(self.head.get_or_insert_default()));
        self.head.take_if(|head| **head == EMPTY);
        result
    }

    /// The time of the expiry, if that has come.
    pub(crate) fn past_expiry_ms(&self, now_ms: u64) -> Option<u64> {
        self.head().expires_ms.filter(|at| *at <= now_ms)
    }

    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.past_expiry_ms(now_ms).is_some()
            && (!self.head().delays_expiry() || mutated(Mutant::ExpiryErasesJobs))
    }

    /// Whether the time of the expiry has come, but the entity's jobs delay it (rule W27).
    pub(crate) fn is_overdue(&self, now_ms: u64) -> bool {
        self.past_expiry_ms(now_ms).is_some() && !self.is_expired(now_ms)
    }
}

impl State {
    /// Reads the value of a row, without copying it.
    pub(crate) fn of_row(row: &Bytes) -> Result<Self, Error> {
        match postcard::take_from_bytes::<(u32, &[u8])>(row) {
            Ok(((version, data), [])) => Ok(Self {
                version,
                data: row.slice_ref(data),
            }),
            _ => Err(Error::new(ErrorKind::Unreadable, "a row is corrupt")),
        }
    }
}

/// A durable message, as an arrival and as an entry of an inbox.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct StoredMessage {
    pub(crate) name: String,
    pub(crate) body: State,
}

impl StoredMessage {
    pub(crate) fn decode(row: &[u8]) -> Result<Self, Error> {
        match postcard::take_from_bytes(row) {
            Ok((message, [])) => Ok(message),
            _ => Err(Error::new(ErrorKind::Unreadable, "the message is corrupt")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::record::Record;

    #[test]
    fn golden_bytes() {
        let mut record = Record::default();
        record.content.edit_head(|head| {
            head.maps.insert(
                "m".to_owned(),
                Collection {
                    id: CollectionId(2),
                    first: 0,
                    next: 3,
                },
            );
            head.logs.insert(
                "l".to_owned(),
                Collection {
                    id: CollectionId(4),
                    first: 5,
                    next: 6,
                },
            );
            head.jobs.insert("j".to_owned(), JobId(7));
            head.expires_ms = Some(8);
        });
        let golden =
            &b"\x01\0\0\0\x01\x01\x01m\x02\0\x03\x01\x01l\x04\x05\x06\x01\x01j\x07\x01\x08"[..];
        assert_eq!(
            (record.encode().unwrap(), Record::decode(golden)),
            (golden.into(), Ok(record))
        );
        let (body, golden) = (
            State {
                version: 3,
                data: "{}".into(),
            },
            &b"\x01\x01\x03\x02{}\0\0\x02"[..],
        );
        assert_eq!(
            (Record::encode_split(&body), Record::decode_split(golden)),
            (golden.into(), Some(body.clone()))
        );
        assert_eq!(State::of_row(&"\x03\x02{}".into()), Ok(body.clone()));
        assert_eq!(
            StoredMessage::decode(b"\x01M\x03\x02{}"),
            Ok(StoredMessage {
                name: "M".to_owned(),
                body
            })
        );
    }
}
