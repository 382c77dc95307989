//! The owner's notes on a batch, and how they turn its rows into changes (rule H7). All types are stored by position.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Frame, Record, corrupt};
use crate::format::head::{Collection, Head};
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, ROW_PREFIX_BYTES, last_number, prefixed};
use crate::format::record::{self, Content, RecordKey, State};
use crate::format::trace::TRACES;
use crate::format::{rejected, steps};
use crate::types::error::Error;
use crate::types::feed::position::{Position, Progress};
use crate::types::feed::{Change, Event, Value};
use crate::types::ids::CollectionId;

const _: () = assert!(KeyType::Garbage as u8 == crate::store::batch::GARBAGE);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Notes {
    pub(crate) entities: Vec<Note>,
    /// Rows that one transaction has written, and a later one of the batch has deleted.
    pub(crate) overwritten: Vec<(Bytes, Bytes)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Note {
    /// Where a half of the entity's record is among the batch's changes.
    pub(crate) change: usize,
    /// In the order in which they were dropped.
    pub(crate) dropped: Vec<Named<String>>,
    /// The entity may have been created again afterwards.
    pub(crate) removal: Option<Removal>,
    pub(crate) has_new_value: bool,
    pub(crate) trimmed: Vec<CollectionId>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Removal {
    Deleted,
    Expired,
}

/// A map or a log.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Named<S> {
    pub(crate) is_log: bool,
    pub(crate) name: S,
    pub(crate) id: CollectionId,
}

impl<S: ToString> Named<S> {
    /// The event for a write of one of its rows. The deletion of an entry has none, because the trim has one.
    pub(crate) fn event(&self, key: &Bytes, value: Option<&Bytes>) -> Result<Option<Event>, Error> {
        let value = value.map(State::of_row).transpose()?.map(value_of);
        let name = self.name.to_string();
        Ok(match self.is_log {
            true => value.map(|value| Event::Entry {
                log: name,
                index: last_number(key),
                value,
            }),
            false => Some(Event::Row {
                map: name,
                item: key.slice(ROW_PREFIX_BYTES..),
                value,
            }),
        })
    }
}

pub(crate) fn value_of(State { version, data }: State) -> Value {
    Value { version, data }
}

/// The maps and logs of the program, without those in which funk keeps steps, rejected messages and traces.
pub(crate) fn own_collections(head: &Head) -> impl Iterator<Item = (Named<&str>, Collection)> {
    let is_own = |name: &str| !steps::is_job_map(name) && ![rejected::MAP, TRACES].contains(&name);
    let maps = head.maps.iter().filter(move |(name, _)| is_own(name));
    let all = maps
        .map(|map| (false, map))
        .chain(head.logs.iter().map(|log| (true, log)));
    all.map(|(is_log, (name, collection))| {
        (
            Named {
                is_log,
                name: name.as_str(),
                id: collection.id,
            },
            *collection,
        )
    })
}

/// The content in the two halves of a record, as far as they are given. `None` if one is corrupt.
pub(crate) fn content_of(first: Option<&Bytes>, rest: Option<&Bytes>) -> Option<Content> {
    let state = first.and_then(|first| record::Record::decode_split(first));
    let Some(stored) = first.filter(|_| state.is_none()).or(rest) else {
        return state.is_none().then(Content::default);
    };
    let mut content = record::Record::decode(stored).ok()?.content;
    content.state = state.or(content.state);
    Some(content)
}

/// The rows of one batch.
struct Written<'a> {
    rows: BTreeMap<Bytes, Option<&'a Bytes>>,
    overwritten: BTreeMap<Bytes, Bytes>,
}

impl Written<'_> {
    /// Takes the rows, so that notes which repeat a collection cannot multiply them.
    fn add_rows(
        &mut self,
        entity: &RecordKey,
        collection: &Named<impl ToString>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let range = prefixed(Owner::of(entity).row(collection.id, b""));
        for (key, value) in self.rows.extract_if(range, |_, _| true) {
            let trimmed = || self.overwritten.get(&key).filter(|_| collection.is_log);
            events.extend(collection.event(&key, value.or_else(trimmed))?);
        }
        Ok(())
    }

    fn events(&mut self, entity: &RecordKey, note: &Note) -> Result<Vec<Event>, Error> {
        let mut half = |key: &RecordKey| self.rows.remove(&key.0).flatten();
        let content =
            content_of(half(entity), half(&entity.part(KeyType::Rest, b""))).ok_or_else(corrupt)?;
        let mut events = Vec::new();
        for dropped in &note.dropped {
            self.add_rows(entity, dropped, &mut events)?;
            let name = dropped.name.clone();
            events.push(match dropped.is_log {
                true => Event::LogCleared { log: name },
                false => Event::MapCleared { map: name },
            });
        }
        events.extend(note.removal.map(|removal| match removal {
            Removal::Deleted => Event::Deleted,
            Removal::Expired => Event::Expired,
        }));
        if note.has_new_value {
            events.push(Event::Value(content.state.clone().map(value_of)));
        }
        for (named, collection) in own_collections(content.head()) {
            self.add_rows(entity, &named, &mut events)?;
            if note.trimmed.contains(&named.id) {
                events.push(Event::LogTrimmed {
                    log: named.name.to_owned(),
                    first: collection.first,
                });
            }
        }
        Ok(events)
    }
}

impl Frame<'_> {
    fn events(&self) -> Result<Vec<(RecordKey, Vec<Event>)>, Error> {
        let notes: Notes = postcard::from_bytes(&self.stamp.notes).map_err(|_| corrupt())?;
        let mut written = Written {
            rows: self
                .changes
                .iter()
                .map(|change| (change.key.clone(), change.value.as_ref()))
                .collect(),
            overwritten: notes.overwritten.into_iter().collect(),
        };
        let of_entity = |note: &Note| {
            let entity = RecordKey(
                self.changes
                    .get(note.change)
                    .ok_or_else(corrupt)?
                    .key
                    .clone(),
            )
            .unit();
            written.events(&entity, note).map(|events| (entity, events))
        };
        notes.entities.iter().map(of_entity).collect()
    }
}

impl Record {
    /// What it means for the entities. Positions count these changes, so their order is part of the format.
    pub fn changes(&self) -> Result<Vec<Change>, Error> {
        let point = self.start();
        let mut changes = Vec::new();
        for frame in self.frames()? {
            for (entity, events) in frame.events()? {
                let (kind, key) = entity.as_entity().ok_or_else(corrupt)?;
                for event in events {
                    let progress = Progress::Changes(changes.len() as u32 + 1);
                    changes.push(Change {
                        position: Position { point, progress },
                        time_ms: self.time_ms,
                        kind: kind.to_owned(),
                        key: key.clone(),
                        event,
                    });
                }
            }
        }
        if let Some(last) = changes.last_mut() {
            last.position = self.end.into();
        }
        Ok(changes)
    }
}
