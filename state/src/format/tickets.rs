//! The tickets of limited steps, their rows in shard 0, and the record of a limit (rules W19 to W21).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::head::Head;
use crate::format::index::IndexId;
use crate::format::job_notes::value;
use crate::format::key_type::KeyType;
use crate::format::keys::prefixed;
use crate::format::record::{BYTES_VERSION, Content, RecordKey, State};
use crate::format::steps::Progress;
use crate::types::error::{Error, ErrorKind};
use crate::types::step_limit::LimitNumbers;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum TicketState {
    Queued,
    /// Its try may begin. Its row is still in the queue.
    Admitted,
    Running,
}

/// The numbers that a program has given a limit, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Declared {
    pub(crate) at_ms: u64,
    pub(crate) numbers: LimitNumbers,
}

/// The claim of one try to a place of its limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub(crate) id: u64,
    pub(crate) limit: String,
    pub(crate) key: Bytes,
    /// Orders it among those of its key.
    pub(crate) since_ms: u64,
    pub(crate) declared: Declared,
    pub(crate) state: TicketState,
    /// In one ticket of a job that has failed, and was then suspended.
    pub(crate) failures: Option<Box<Failures>>,
}

/// What the records of a job begin with after it has waited for a limit. That wait gives it no new attempts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Failures {
    pub(crate) count: u32,
    pub(crate) progress: Progress,
}

/// The lists of tickets. Each is an index of the empty kind, which no program can have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tickets {
    Queued,
    Running,
}

/// What the key of a ticket's row names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TicketRow {
    pub(crate) list: Tickets,
    pub(crate) limit: String,
    pub(crate) key: Bytes,
    pub(crate) since_ms: u64,
    pub(crate) kind: String,
    pub(crate) entity_key: Bytes,
}

/// Each part after its length.
fn joined(parts: &[&[u8]]) -> Vec<u8> {
    let mut term = Vec::new();
    for part in parts {
        term.push(u8::try_from(part.len()).unwrap_or(u8::MAX));
        term.extend(*part);
    }
    term
}

fn take_part(term: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = term.split_first()?;
    rest.split_at_checked(usize::from(*length))
}

impl Tickets {
    fn index(self) -> IndexId {
        match self {
            Self::Queued => IndexId::new("", "queued"),
            Self::Running => IndexId::new("", "running"),
        }
    }

    pub(crate) fn all(self) -> Range<Bytes> {
        self.index().starting_with(b"")
    }

    pub(crate) fn of_limit(self, limit: &str) -> Range<Bytes> {
        self.index().starting_with(&joined(&[limit.as_bytes()]))
    }

    pub(crate) fn of_key(self, limit: &str, key: &[u8]) -> Range<Bytes> {
        self.index()
            .starting_with(&joined(&[limit.as_bytes(), key]))
    }
}

impl TicketRow {
    pub(crate) fn parse(row: &Bytes) -> Option<Self> {
        // The kind is empty. This spares the rows of all other indexes an allocation.
        row.strip_prefix(&[KeyType::Term as u8, 0])?;
        let (index, _) = IndexId::of(row)?;
        let lists = [Tickets::Queued, Tickets::Running];
        let list = lists.into_iter().find(|list| list.index() == index)?;
        let (term, entity_key) = index.parse(row)?;
        let (limit, rest) = take_part(&term)?;
        let (key, rest) = take_part(rest)?;
        let (since, rest) = rest.split_first_chunk()?;
        let kind = rest.get(size_of::<u64>()..)?;
        Some(Self {
            list,
            limit: str::from_utf8(limit).ok()?.to_owned(),
            key: term.slice_ref(key),
            since_ms: u64::from_be_bytes(*since),
            kind: str::from_utf8(kind).ok()?.to_owned(),
            entity_key,
        })
    }
}

impl Declared {
    /// Reads the value of a ticket's row. A corrupt one is older than any other.
    pub(crate) fn of_row(value: &[u8]) -> Self {
        postcard::from_bytes(value).unwrap_or_default()
    }
}

impl Ticket {
    pub(crate) fn row(&self, kind: &str, entity_key: &[u8]) -> Bytes {
        let list = match self.state {
            TicketState::Queued | TicketState::Admitted => Tickets::Queued,
            TicketState::Running => Tickets::Running,
        };
        let mut term = joined(&[self.limit.as_bytes(), &self.key]);
        term.extend(self.since_ms.to_be_bytes());
        term.extend(self.id.to_be_bytes());
        term.extend(kind.as_bytes());
        list.index().row(&term, entity_key)
    }
}

impl Head {
    /// The tickets of a job, each with its step.
    pub(crate) fn tickets_of(&self, job: &str) -> impl Iterator<Item = (&String, &Ticket)> {
        let own = self.tickets.iter().filter(move |((own, _), _)| own == job);
        own.map(|((_, step), ticket)| (step, ticket))
    }

    pub(crate) fn ticket_rows(&self, kind: &str, key: &[u8]) -> BTreeMap<Bytes, Bytes> {
        let row = |ticket: &Ticket| (ticket.row(kind, key), value(&ticket.declared));
        self.tickets.values().map(row).collect()
    }
}

/// Tries that have begun at about the same time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Starts {
    pub(crate) first_ms: u64,
    pub(crate) last_ms: u64,
    pub(crate) count: u32,
}

/// What the owner of shard 0 stores about a limit.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LimitRecord {
    pub(crate) declared: Declared,
    /// The numbers that an operator has set.
    pub(crate) overridden: LimitNumbers,
    /// The rows of the tickets that have got a place, and were last seen in the queue.
    pub(crate) grants: Vec<Bytes>,
    /// Those within the period of the rate, oldest first.
    pub(crate) starts: Vec<Starts>,
    /// The key that has had the last turn.
    pub(crate) turn: Bytes,
    /// The operator's concurrency that a pause has replaced. It follows the other fields if there is one, since protocol version 9.
    #[serde(skip)]
    pub(crate) before_pause: Option<u32>,
}

impl LimitRecord {
    pub(crate) fn key(limit: &str) -> RecordKey {
        RecordKey([&[KeyType::Limit as u8], limit.as_bytes()].concat().into())
    }

    pub(crate) fn all() -> Range<Bytes> {
        prefixed(Self::key("").0)
    }

    /// The inverse of [`key`](Self::key).
    pub(crate) fn name_of(key: &[u8]) -> Option<&str> {
        str::from_utf8(key.strip_prefix(&[KeyType::Limit as u8])?).ok()
    }

    pub(crate) fn of(content: &Content) -> Result<Self, Error> {
        let state = content.state.as_ref();
        match state.map(|state| Self::decode(&state.data)) {
            None => Ok(Self::default()),
            Some(Some(record)) => Ok(record),
            Some(None) => Err(Error::new(
                ErrorKind::Unreadable,
                "the record of a limit is corrupt; restore a backup",
            )),
        }
    }

    fn decode(data: &[u8]) -> Option<Self> {
        let (mut record, mut rest): (Self, _) = postcard::take_from_bytes(data).ok()?;
        if !rest.is_empty() {
            let (concurrency, after) = postcard::take_from_bytes(rest).ok()?;
            (record.before_pause, rest) = (Some(concurrency), after);
        }
        rest.is_empty().then_some(record)
    }

    /// `None` if it is empty.
    pub(crate) fn to_state(&self) -> Option<State> {
        (*self != Self::default()).then(|| State {
            version: BYTES_VERSION,
            data: match self.before_pause {
                Some(concurrency) => value(&(self, concurrency)),
                None => value(self),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::limits::{
        MAX_INDEX_KEY_BYTES, MAX_KEY_BYTES, MAX_KIND_BYTES, MAX_LIMIT_KEY_BYTES,
        MAX_LIMIT_NAME_BYTES,
    };
    use crate::types::step_limit::Rate;

    fn ticket() -> Ticket {
        let numbers = LimitNumbers {
            concurrency: Some(3),
            per_key: None,
            rate: Some(Rate::new(4, Duration::from_millis(50))),
        };
        Ticket {
            id: 0x0101_0101_0101_0101,
            limit: "l".to_owned(),
            key: "t".into(),
            since_ms: 0x0202_0202_0202_0202,
            declared: Declared { at_ms: 6, numbers },
            state: TicketState::Admitted,
            failures: None,
        }
    }

    #[test]
    fn golden_tickets_of_limited_steps() {
        let (mut head, mut short) = (Head::default(), ticket());
        (short.id, short.since_ms) = (7, 5);
        let (count, progress) = (2, Progress::default());
        short.failures = Some(Failures { count, progress }.into());
        head.tickets.insert(("j".into(), "s".into()), short);
        let golden =
            b"\0\0\0\0\x0d\x1b\x01\x01j\x01s\x07\x01l\x01t\x05\x06\x01\x03\0\x01\x04\x32\x01\x01\x02\0\0\0\0\0\0";
        assert_eq!(head.encode(), golden);
        assert_eq!(Head::decode(golden).as_ref(), Ok(&head));

        head.tickets.insert(("j".into(), "s".into()), ticket());
        let (row, declared) = head.ticket_rows("k", b"a").pop_first().unwrap();
        let order = [[2; 8], [1; 8]].concat();
        let golden = [&b"\x09\0\x06queued\x01l\x01t"[..], &order, b"k\0\x01a"];
        assert_eq!(row, golden.concat());
        assert_eq!(Declared::of_row(&declared), ticket().declared);
        let parsed = TicketRow::parse(&row).unwrap();
        assert_eq!((&*parsed.limit, &parsed.key[..]), ("l", &b"t"[..]));
        assert_eq!((&*parsed.kind, &parsed.entity_key[..]), ("k", &b"a"[..]));
        assert!(Tickets::Queued.of_key("l", b"t").contains(&row));
        assert!(!Tickets::Queued.of_limit("ll").contains(&row));

        let running = Ticket {
            state: TicketState::Running,
            ..ticket()
        };
        assert!(running.row("k", b"a").starts_with(b"\x09\0\x07running"));
    }

    #[test]
    fn golden_record_of_a_limit() {
        let record = LimitRecord {
            declared: ticket().declared,
            overridden: LimitNumbers {
                concurrency: Some(0),
                ..LimitNumbers::default()
            },
            grants: vec!["r".into()],
            starts: vec![Starts {
                first_ms: 7,
                last_ms: 8,
                count: 2,
            }],
            turn: "t".into(),
            before_pause: None,
        };
        let content = Content {
            state: record.to_state(),
            ..Content::default()
        };
        let golden = b"\x06\x01\x03\0\x01\x04\x32\x01\0\0\0\x01\x01r\x01\x07\x08\x02\x01t";
        assert_eq!(content.state.as_ref().unwrap().data, &golden[..]);
        assert_eq!(LimitRecord::of(&content).as_ref(), Ok(&record));
        let paused = LimitRecord {
            before_pause: Some(5),
            ..record
        };
        let stored = paused.to_state().unwrap().data;
        assert_eq!(stored, [&golden[..], b"\x05"].concat());
        assert_eq!(LimitRecord::decode(&stored), Some(paused));
        assert_eq!(LimitRecord::key("l").0, &b"\x0fl"[..]);
    }

    #[test]
    fn the_longest_row_of_a_ticket_fits_a_store() {
        let longest = Ticket {
            limit: "l".repeat(MAX_LIMIT_NAME_BYTES),
            key: vec![0; MAX_LIMIT_KEY_BYTES].into(),
            id: 0,
            since_ms: 0,
            ..ticket()
        };
        let row = longest.row(&"k".repeat(MAX_KIND_BYTES), &[0; MAX_KEY_BYTES]);
        assert!(row.len() <= MAX_INDEX_KEY_BYTES);
        assert_eq!(TicketRow::parse(&row).unwrap().key, longest.key);
    }
}
