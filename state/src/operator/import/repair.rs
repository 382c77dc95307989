//! Imports the lines of a key that has a revision, unless the key has changed since (rule O8a).
//!
//! The owner needs all changes in one transaction. So only what differs from the entity is sent, and a small edit of a large entity fits.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};

use super::requests::kind_and_key;
use crate::api::client::EntityClient;
use crate::format::head::Head;
use crate::format::record::{Content, RecordKey, State};
use crate::format::steps::is_job_map;
use crate::operator::export::Exported;
use crate::operator::parts::Address;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_COMMIT_BYTES;
use crate::wire::repair::{EntityRepair, Repair, Revision, Waiting};
use crate::wire::{Import, Inspect, encode, is_unknown_call};

/// Why nothing was written for a key whose line has a [revision](Exported::revision).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Refusal {
    /// The entity has changed since, or the messages that the file would replace have.
    Changed,
    /// The key has no entity.
    Absent,
    /// What differs from the entity exceeds one transaction.
    TooLarge,
    /// The owner runs a release before 0.2.0, which has no revisions.
    OlderOwner,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Changed => {
                "has changed since its line was printed, through the program or an earlier import"
            }
            Self::Absent => "was deleted since its line was printed, or never was in this cluster",
            Self::TooLarge => "differs from its lines by more than one transaction can write",
            Self::OlderOwner => "has an owner whose release cannot check revisions",
        })
    }
}

/// All lines of one key.
pub(super) struct Edit {
    /// The number of the first.
    pub(super) line: u64,
    revision: Revision,
    content: Content,
    keeps_messages: bool,
    parts: Vec<Import>,
    messages: Option<Vec<Waiting>>,
}

pub(super) enum Outcome {
    /// With the numbers of messages that were added and discarded.
    Written {
        added: u64,
        discarded: u64,
    },
    /// The entity has changed since, to what the lines have.
    Equal,
    Refused(Refusal),
}

fn without_ids(import: Import) -> Vec<Waiting> {
    let Import::Messages(messages) = import else {
        return Vec::new();
    };
    let messages = messages.into_iter();
    messages.map(|(_, due, message)| (due, message)).collect()
}

impl Edit {
    pub(super) fn new(line: u64, entity: &Exported, revision: &str) -> Result<Self, Error> {
        if entity.part.is_some() {
            return Err(Error::invalid("a line with a `part` has no `revision`"));
        }
        Ok(Self {
            line,
            revision: revision.parse()?,
            content: entity.content()?,
            keeps_messages: entity.messages.is_some(),
            parts: Vec::new(),
            messages: None,
        })
    }

    pub(super) fn add_part(&mut self, part: Import) {
        match part {
            Import::Messages(_) => {
                let messages = self.messages.get_or_insert_default();
                messages.extend(without_ids(part));
            }
            rows => self.parts.push(rows),
        }
    }

    pub(super) fn deletes(&self) -> bool {
        self.content.is_empty()
    }

    /// The messages that are to replace those that wait.
    fn wanted_messages(&self) -> Option<&[Waiting]> {
        let none = (!self.keeps_messages).then_some(&[][..]);
        self.messages.as_deref().or(none)
    }

    /// Whether the line has this record, and keeps all its collections.
    fn has_record(&self, present: &Content) -> bool {
        let without_collections = |content: &Content| {
            let mut content = content.clone();
            content.edit_head(|head| (head.maps, head.logs) = Default::default());
            content
        };
        let (line, head) = (self.content.head(), present.head());
        // As a line, it has only what an import can set.
        let printed = Exported::new("", b"", Ok(without_collections(present))).content();
        printed.is_ok_and(|printed| printed == without_collections(&self.content))
            && head.maps.keys().all(|name| line.maps.contains_key(name))
            && (head.logs.iter()).all(|(name, log)| log.len() == 0 || keeps_log(line, name))
    }

    /// `present` has the rows of the collections that the line keeps.
    fn differences(&self, present: &Rows) -> EntityRepair {
        let mut wanted = present.clone();
        self.parts.iter().for_each(|part| wanted.add(part.clone()));
        // Logs cannot be edited, and the notes about jobs are derived from all rows of their maps.
        let is_sent_whole = |part: &&Import| match part {
            Import::Log { name, .. } => wanted.logs.get(name) != present.logs.get(name),
            Import::Map { name, .. } => {
                is_job_map(name) && wanted.maps.get(name) != present.maps.get(name)
            }
            _ => false,
        };
        let mut parts = Vec::from_iter(self.parts.iter().filter(is_sent_whole).cloned());
        let (mut removed, none) = (Vec::new(), BTreeMap::new());
        for (name, new) in wanted.maps.iter().filter(|(name, _)| !is_job_map(name)) {
            let old = present.maps.get(name).unwrap_or(&none);
            let gone = old.keys().filter(|item| !new.contains_key(*item));
            removed.extend(gone.map(|item| (name.clone(), item.clone())));
            let mut rows = Vec::from_iter(new.clone());
            rows.retain(|(item, value)| old.get(item) != Some(value));
            if !rows.is_empty() {
                parts.push(Import::Map {
                    name: name.clone(),
                    is_first: false,
                    rows,
                });
            }
        }
        EntityRepair {
            content: self.content.clone(),
            head: self.content.head().encode().into(),
            parts,
            removed,
        }
    }
}

fn keeps_log(line: &Head, name: &str) -> bool {
    line.logs.get(name).is_some_and(|log| log.len() > 0)
}

/// The maps and logs of an entity.
#[derive(Clone, Default)]
struct Rows {
    maps: BTreeMap<String, BTreeMap<Bytes, State>>,
    logs: BTreeMap<String, BTreeMap<u64, State>>,
}

impl Rows {
    /// Does what the owner does with a part.
    fn add(&mut self, part: Import) {
        match part {
            Import::Map {
                name,
                is_first,
                rows,
            } => {
                let map = self.maps.entry(name).or_default();
                if is_first {
                    map.clear();
                }
                map.extend(rows);
            }
            Import::Log {
                name,
                is_first,
                entries,
            } => {
                let log = self.logs.entry(name).or_default();
                if is_first {
                    log.clear();
                }
                for (index, value) in entries {
                    log.entry(index).or_insert(value);
                }
            }
            Import::Entity(..) | Import::Messages(_) => {}
        }
    }
}

/// Converts a line of the cluster's rows or messages. A corrupt value becomes one that no file has, so the import replaces it.
fn comparable(mut line: Exported) -> Result<Import, Error> {
    for row in line.part.iter_mut().flat_map(|part| &mut part.rows) {
        if let Some(error) = row.error.take() {
            (row.version, row.state, row.text) = (None, None, Some(error));
            row.message.get_or_insert_default();
        }
    }
    line.to_import()
}

impl EntityClient {
    /// Returns a value for [`Exported::revision`]. Call it *before* you read the entity. `None` if the owner runs a release before 0.2.0.
    ///
    /// Set `with_rows` if you will also import the entity's [rows](Self::export_rows). The owner then reads all rows of its maps.
    ///
    /// # Errors
    ///
    /// If the record is corrupt, or the store is unavailable.
    pub async fn revision(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        with_rows: bool,
    ) -> Result<Option<String>, Error> {
        let revision = self.read_revision(kind, key.into(), with_rows).await?;
        Ok(revision.map(|revision| revision.to_string()))
    }

    async fn read_revision(
        &self,
        kind: &str,
        key: Bytes,
        with_rows: bool,
    ) -> Result<Option<Revision>, Error> {
        let call = Inspect::Revision(kind.to_owned(), with_rows);
        match self.inspect(&Address::Key(key), call).await {
            Err(error) if is_unknown_call(&error) => Ok(None),
            revision => revision.map(Some),
        }
    }

    /// [`import`](Self::import) for a line with a revision.
    pub(in crate::operator) async fn import_revised(
        &self,
        entity: &Exported,
        revision: &str,
    ) -> Result<(), Error> {
        let (key, mut edit) = (entity.record_key()?, Edit::new(1, entity, revision)?);
        edit.keeps_messages = true;
        match self.apply_edit(&key, &edit).await? {
            Outcome::Refused(refusal) => Err(Error::invalid(format!(
                "{key} {refusal}; read it again, or remove the revision"
            ))),
            Outcome::Written { .. } | Outcome::Equal => Ok(()),
        }
    }

    /// It can be repeated after any error.
    pub(super) async fn apply_edit(
        &self,
        entity: &RecordKey,
        edit: &Edit,
    ) -> Result<Outcome, Error> {
        let (kind, key) = kind_and_key(entity);
        // First, so that the owner notices any change during the following reads.
        let with_rows = edit.revision.rows.is_some() || !edit.parts.is_empty();
        let Some(expected) = self.read_revision(kind, key.clone(), with_rows).await? else {
            return Ok(Outcome::Refused(Refusal::OlderOwner));
        };
        let present = self.content(kind, &key).await?;
        let changes = edit.differences(&self.kept_rows(entity, &present, edit).await?);
        let is_current = expected.has_entity_of(&edit.revision);
        let is_equal =
            changes.parts.is_empty() && changes.removed.is_empty() && edit.has_record(&present);
        if !is_current && !is_equal {
            return Ok(Outcome::Refused(match present.is_empty() {
                true => Refusal::Absent,
                false => Refusal::Changed,
            }));
        }
        let (mut messages, mut added, mut discarded) = (None, 0, 0);
        if let Some(wanted) = edit.wanted_messages() {
            let lines = self.export_messages(kind, key.clone());
            let parts = lines.map(|line| comparable(line?).map(without_ids));
            let waiting: Vec<Waiting> = parts.boxed().try_concat().await?;
            if waiting != wanted {
                if expected.messages != edit.revision.messages {
                    return Ok(Outcome::Refused(Refusal::Changed));
                }
                (added, discarded) = (wanted.len() as u64, waiting.len() as u64);
                messages = Some(wanted.to_vec());
            }
        }
        if !is_current && messages.is_none() {
            return Ok(Outcome::Equal);
        }
        let repair = Repair {
            expected,
            entity: is_current.then_some(changes),
            messages,
        };
        // The entity and the messages each have a commit.
        if encode(&repair).len() > 2 * MAX_COMMIT_BYTES {
            return Ok(Outcome::Refused(Refusal::TooLarge));
        }
        let call = Inspect::Repair(kind.to_owned(), repair);
        Ok(match self.inspect(&Address::Key(key), call).await {
            Ok(true) => Outcome::Written { added, discarded },
            Ok(false) => Outcome::Refused(Refusal::Changed),
            Err(error) if error.kind() == ErrorKind::TooLarge => {
                Outcome::Refused(Refusal::TooLarge)
            }
            Err(error) if is_unknown_call(&error) => Outcome::Refused(Refusal::OlderOwner),
            Err(error) => return Err(error),
        })
    }

    /// The rows that the edit's parts are compared with: those that its line keeps.
    async fn kept_rows(
        &self,
        entity: &RecordKey,
        present: &Content,
        edit: &Edit,
    ) -> Result<Rows, Error> {
        let (line, mut kept, mut rows) = (edit.content.head(), present.clone(), Rows::default());
        if edit.parts.is_empty() {
            return Ok(rows);
        }
        kept.edit_head(|head| {
            head.maps.retain(|name, _| line.maps.contains_key(name));
            head.logs.retain(|name, _| keeps_log(line, name));
        });
        let mut parts = self.collections(entity.clone(), &kept).boxed();
        while let Some(part) = parts.try_next().await? {
            rows.add(comparable(part)?);
        }
        Ok(rows)
    }
}
