//! What an entity's record says about jobs that have ended and about rejected messages, and the rows in shard 0 that list it (rules W14, W15
//! and E29).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::runs::{ID_DIGITS, run_name};
use crate::format::head::Head;
use crate::format::index::IndexId;

/// A note has so much of a failure's reason. The job's rows have all of it.
pub(crate) const MAX_NOTED_REASON_BYTES: usize = 256;

/// A job whose steps are kept. As a row it is JSON, like the next type.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Kept {
    /// It also identifies the failure.
    pub(crate) failed_ms: u64,
    pub(crate) step: Option<String>,
    pub(crate) reason: String,
}

/// Jobs of one name have left signals or events unread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Left {
    pub(crate) since_ms: u64,
    /// Whether that fails a test, and raises the condition without delay.
    pub(crate) is_reported: bool,
}

/// The lists of notes. Each is an index of the empty kind, which no program can have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum List {
    Kept,
    Unread,
    Reported,
    /// The entities with rejected messages that no sender has handled. Its rows name no job.
    Rejected,
}

fn push_name(term: &mut Vec<u8>, name: &str) {
    term.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
    term.extend(name.as_bytes());
}

fn take_name(term: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = term.split_first()?;
    let (name, rest) = rest.split_at_checked(usize::from(*length))?;
    Some((str::from_utf8(name).ok()?, rest))
}

/// What the key of a list's row names.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Listed {
    pub(crate) job: String,
    pub(crate) kind: String,
    pub(crate) key: Bytes,
}

impl List {
    fn index(self) -> IndexId {
        let name = match self {
            Self::Kept => "kept",
            Self::Unread => "unread",
            Self::Reported => "reported",
            Self::Rejected => "rejected",
        };
        IndexId::new("", name)
    }

    /// Whether a key is in one of the lists.
    pub(crate) fn holds(key: &[u8]) -> bool {
        IndexId::of(key).is_some_and(|(id, _)| id.kind.is_empty())
    }

    fn row(self, job: &str, kind: &str, key: &[u8]) -> Bytes {
        let mut term = Vec::new();
        push_name(&mut term, job);
        push_name(&mut term, kind);
        self.index().row(&term, key)
    }

    /// All rows, or those of jobs with this name. Only then can a kind narrow the range.
    pub(crate) fn rows(self, job: Option<&str>, kind: Option<&str>) -> Range<Bytes> {
        let mut prefix = Vec::new();
        for name in [job, kind].into_iter().map_while(|name| name) {
            push_name(&mut prefix, name);
        }
        self.index().starting_with(&prefix)
    }

    /// The rows of all runs of a function.
    pub(crate) fn rows_of_runs(self, function: &str) -> Range<Bytes> {
        let mut prefix = Vec::new();
        push_name(&mut prefix, &run_name(function, &"0".repeat(ID_DIGITS)));
        prefix.truncate(prefix.len() - ID_DIGITS);
        self.index().starting_with(&prefix)
    }

    pub(crate) fn parse(self, row: &Bytes) -> Option<Listed> {
        let (term, key) = self.index().parse(row)?;
        let (job, rest) = take_name(&term)?;
        Some(Listed {
            job: job.to_owned(),
            kind: take_name(rest)?.0.to_owned(),
            key,
        })
    }
}

pub(super) fn value(note: &impl Serialize) -> Bytes {
    let bytes = postcard::to_extend(note, Vec::new());
    bytes.expect("plain data always encodes").into()
}

impl Head {
    /// The rows that list the notes of an entity with this head.
    pub(crate) fn note_rows(&self, kind: &str, key: &[u8]) -> BTreeMap<Bytes, Bytes> {
        let kept = self.kept.iter();
        let kept = kept.map(|(job, kept)| (List::Kept.row(job, kind, key), value(kept)));
        let left = self.left.iter().map(|(job, left)| {
            let list = match left.is_reported {
                true => List::Reported,
                false => List::Unread,
            };
            (list.row(job, kind, key), value(left))
        });
        let rejected = self.unhandled.iter();
        let rejected = rejected.map(|id| (List::Rejected.row("", kind, key), value(id)));
        kept.chain(left).chain(rejected).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_notes_of_jobs() {
        let kept = Kept {
            failed_ms: 5,
            step: Some("s".to_owned()),
            reason: "r".to_owned(),
        };
        let left = Left {
            since_ms: 6,
            is_reported: true,
        };
        assert_eq!(
            serde_json::to_string(&(&kept, left)).unwrap(),
            r#"[{"failed_ms":5,"step":"s","reason":"r"},{"since_ms":6,"is_reported":true}]"#
        );
        let mut head = Head::default();
        head.kept.insert("j".to_owned(), kept);
        head.left.insert("j".to_owned(), left);
        let golden = b"\0\0\0\0\x0b\x09\x01\x01j\x05\x01\x01s\x01r\x0c\x05\x01\x01j\x06\x01";
        assert_eq!(head.encode(), golden);
        assert_eq!(Head::decode(golden).as_ref(), Ok(&head));

        let rows = Vec::from_iter(head.note_rows("k", b"a"));
        let golden: [(&[u8], &[u8]); 2] = [
            (b"\x09\0\x04kept\x01j\x01k\0\x01a", b"\x05\x01\x01s\x01r"),
            (b"\x09\0\x08reported\x01j\x01k\0\x01a", b"\x06\x01"),
        ];
        assert_eq!(rows, golden.map(|(key, value)| (key.into(), value.into())));
        let row = &rows[0].0;
        let listed = List::Kept.parse(row).unwrap();
        assert_eq!((&*listed.job, &*listed.kind), ("j", "k"));
        let lists = |job, kind| List::Kept.rows(job, kind).contains(row);
        assert!(lists(None, Some("other")) && lists(Some("j"), Some("k")));
        assert!(!lists(Some("jj"), None) && !lists(Some("j"), Some("other")));
    }
}
