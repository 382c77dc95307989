//! Collections and waiting messages for operators: as lines of an export, and the repair of a blocked inbox.

use std::ops::Range;

use bytes::Bytes;
use funk::{Request, ShardId};
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use crate::api::client::EntityClient;
use crate::engine::rows::{ONLY, Row};
use crate::format::head::{Collection, StoredMessage};
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, ROW_PREFIX_BYTES, last_number, prefixed};
use crate::format::record::{Content, Record, RecordKey, State};
use crate::operator::export::{Exported, TIMEOUT, decode};
use crate::types::error::{Error, ErrorKind};
use crate::types::position::Position;
use crate::wire::{Call, Import, Inspect};

/// Begins the id of a receiver's first message if it has no entity. It is part of the format of exports.
const NO_ENTITY_PREFIX: &str = "new-";

/// Some rows of a map or a log, or some messages that wait for an entity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExportedPart {
    /// The name of the map that has the rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map: Option<String>,
    /// The name of the log that has them. Without either name they are messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// Whether this is the collection's first part. Importing it clears the collection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first: bool,
    /// The rows, in order.
    pub rows: Vec<ExportedRow>,
}

/// A row of a map, an entry of a log, or a message. Its key and value have the same fields as in [`Exported`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ExportedRow {
    /// The key of a map's row, if it is UTF-8. For a message, an id by which a repeated import is recognised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Any other key, in hexadecimal digits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_hex: Option<String>,
    /// The index of a log's entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
    /// The name of a message's type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Until when a message is delayed, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<u64>,
    /// The version of a value that is JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// That value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<Box<RawValue>>,
    /// A value of bytes that are UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Any other bytes, in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
    /// Why it cannot be read. Such a row cannot be imported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl ExportedRow {
    fn new(key: &[u8], value: Result<State, Error>) -> Self {
        let content = value.map(|state| Content {
            state: Some(state),
            ..Content::default()
        });
        let Exported {
            key,
            key_hex,
            version,
            state,
            text,
            base64,
            error,
            ..
        } = Exported::new("", key, content.map_err(|error| error.to_string()));
        Self {
            key,
            key_hex,
            version,
            state,
            text,
            base64,
            error,
            ..Self::default()
        }
    }

    pub(super) fn of_item((key, value): &Row) -> Self {
        Self::new(
            key.get(ROW_PREFIX_BYTES..).unwrap_or_default(),
            State::of_row(value),
        )
    }

    pub(super) fn of_entry((key, value): &Row) -> Self {
        Self {
            key: None,
            index: Some(last_number(key)),
            ..Self::new(b"", State::of_row(value))
        }
    }

    fn of_message((key, value): &Row) -> Self {
        let (id, stored) = (
            format!("{:016x}", xxh3_64(key)),
            StoredMessage::decode(value),
        );
        Self {
            message: stored.as_ref().ok().map(|stored| stored.name.clone()),
            due: RecordKey(key.clone()).delayed_until_ms(),
            ..Self::new(id.as_bytes(), stored.map(|stored| stored.body.exportable()))
        }
    }

    pub(super) fn key_and_value(&self) -> Result<(Option<Bytes>, State), Error> {
        let Self {
            key,
            key_hex,
            version,
            state,
            text,
            base64,
            error,
            ..
        } = self.clone();
        let line = Exported {
            key,
            key_hex,
            version,
            state,
            text,
            base64,
            error,
            ..Exported::default()
        };
        Ok((
            line.key_bytes(),
            required(line.content()?.state, "a value")?,
        ))
    }
}

fn required<T>(field: Option<T>, what: &str) -> Result<T, Error> {
    field.ok_or_else(|| Error::invalid(format!("each of these rows needs {what}")))
}

impl ExportedPart {
    pub(super) fn mark_without_entity(&mut self) {
        if let Some(id) = self.rows.first_mut().and_then(|row| row.key.as_mut()) {
            id.insert_str(0, NO_ENTITY_PREFIX);
        }
    }

    /// Whether the receiver of these messages had no entity when they were exported.
    pub(super) fn is_without_entity(&self) -> bool {
        let id = self.rows.first().and_then(|row| row.key.as_ref());
        id.is_some_and(|id| id.starts_with(NO_ENTITY_PREFIX))
    }

    fn each<T>(
        &self,
        convert: impl Fn(&ExportedRow, Option<Bytes>, State) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        self.rows
            .iter()
            .map(|row| {
                row.key_and_value()
                    .and_then(|(key, value)| convert(row, key, value))
            })
            .collect()
    }

    pub(crate) fn import(&self) -> Result<Import, Error> {
        let is_first = self.first;
        Ok(match (self.map.clone(), self.log.clone()) {
            (Some(name), None) => Import::Map {
                name,
                is_first,
                rows: self.each(|_, key, value| Ok((required(key, "a `key`")?, value)))?,
            },
            (None, Some(name)) => Import::Log {
                name,
                is_first,
                entries: self
                    .each(|row, _, value| Ok((required(row.index, "an `index`")?, value)))?,
            },
            (None, None) => Import::Messages(self.each(|row, key, body| {
                let name = required(row.message.clone(), "a `message`")?;
                Ok((
                    required(key, "a `key`")?,
                    row.due,
                    StoredMessage { name, body },
                ))
            })?),
            (Some(_), Some(_)) => {
                return Err(Error::invalid("a part has only one of `map` and `log`"));
            }
        })
    }
}

/// The first message of an inbox, whose last attempt has failed.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FailingMessage {
    /// The kind and the key of its receiver, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// Names it for [`EntityClient::discard_message`].
    pub position: Position,
    /// Its type and its value.
    pub message: ExportedRow,
    /// How many messages are in the inbox, including this one.
    pub waiting: u64,
    /// How many attempts have failed.
    pub failures: u32,
    /// When it is retried, in milliseconds since 1970.
    pub retry_ms: u64,
    /// Why the last attempt has failed.
    pub last_error: String,
}

#[derive(Clone)]
pub(super) enum Address {
    Shard(ShardId),
    Key(Bytes),
}

/// A line for the entity that a key is, or is a part of.
pub(super) fn line(key: &RecordKey, part: Option<ExportedPart>) -> Exported {
    let entity = key.as_part().map_or(key.clone(), |(entity, _)| entity);
    let (kind, key) = entity.as_entity().unwrap_or_default();
    Exported {
        part,
        ..Exported::new(kind, &key, Ok(Content::default()))
    }
}

pub(super) fn message_line(key: &RecordKey, rows: &[Row]) -> Exported {
    let rows = rows.iter().map(ExportedRow::of_message).collect();
    line(
        key,
        Some(ExportedPart {
            rows,
            ..ExportedPart::default()
        }),
    )
}

/// A gap in a log means that it was trimmed during the export, and no import accepts one. Returns whether the log starts anew with `rows`.
fn drop_trimmed(rows: &mut Vec<ExportedRow>, next_index: &mut Option<u64>) -> bool {
    let mut gap = None;
    for (at, index) in rows.iter().filter_map(|row| row.index).enumerate() {
        if next_index.replace(index.saturating_add(1)) != Some(index) {
            gap = Some(at);
        }
    }
    rows.drain(..gap.unwrap_or(0));
    gap.is_some()
}

pub(super) fn entries(record: &RecordKey, log: Collection) -> Range<Bytes> {
    Owner::of(record).entries(log.id, log.first..log.next)
}

/// These need an operator's certificate too.
impl EntityClient {
    /// Reads the maps and logs of an entity, as lines with a [`part`](Exported::part). It is no snapshot of an entity that is being changed.
    pub fn export_rows<'a>(
        &'a self,
        kind: &'a str,
        key: Bytes,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + 'a {
        let rows = async move {
            let content = self.content(kind, &key).await?;
            Ok::<_, Error>(self.collections(RecordKey::entity(kind, &key)?, &content))
        };
        stream::once(rows).try_flatten()
    }

    /// For `funk dev`: up to `limit` rows of an entity's inbox, of its other messages, of each map, and of the end of each log.
    #[doc(hidden)]
    pub async fn preview(
        &self,
        kind: &str,
        key: Bytes,
        limit: usize,
        mut visit: impl FnMut(ExportedPart),
    ) -> Result<(), Error> {
        let (entity, content) = (
            RecordKey::entity(kind, &key)?,
            self.content(kind, &key).await?,
        );
        let read = |range| {
            self.pages(Address::Key(key.clone()), range)
                .map_ok(|rows| stream::iter(rows).map(Ok::<_, Error>))
                .try_flatten()
                .take(limit)
                .boxed()
                .try_collect::<Vec<Row>>()
        };
        let (inbox, mut ranges) = (entity.part(KeyType::Inbox, b""), Vec::new());
        for (_, value) in read(prefixed(inbox.0.clone())).await? {
            let record =
                Record::decode(&value).map_err(|why| Error::new(ErrorKind::Unreadable, why))?;
            ranges.push((None, None, entries(&inbox, record.content.messages())));
        }
        ranges.push((None, None, prefixed(entity.part(KeyType::Arrival, b"").0)));
        for (name, map) in &content.head().maps {
            let rows = prefixed(Owner::of(&entity).row(map.id, b""));
            ranges.push((Some(name.clone()), None, rows));
        }
        for (name, log) in &content.head().logs {
            let first = log.first.max(log.next.saturating_sub(limit as u64));
            let newest = entries(&entity, Collection { first, ..*log });
            ranges.push((None, Some(name.clone()), newest));
        }
        for (map, log, range) in ranges {
            let convert = match (&map, &log) {
                (Some(_), _) => ExportedRow::of_item,
                (_, Some(_)) => ExportedRow::of_entry,
                _ => ExportedRow::of_message,
            };
            let rows = read(range).await?.iter().map(convert).collect();
            visit(ExportedPart {
                map,
                log,
                first: false,
                rows,
            });
        }
        Ok(())
    }

    /// Lists the messages that block the inboxes of a shard.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    #[doc(hidden)]
    pub async fn failing_messages(&self, shard: ShardId) -> Result<Vec<FailingMessage>, Error> {
        let inboxes = self.inboxes(
            Address::Shard(shard),
            prefixed(vec![KeyType::Inbox as u8].into()),
        );
        let (mut inboxes, mut failing) = (inboxes.boxed(), Vec::new());
        while let Some((key, inbox)) = inboxes.try_next().await? {
            let timer = inbox.timers.get(ONLY).filter(|timer| timer.failures > 0);
            let Some((timer, position)) = timer.zip(inbox.first_message()) else {
                continue;
            };
            let first = Owner::of(&key).entries(position.log, position.index..position.index + 1);
            let rows = self
                .pages(Address::Shard(shard), first)
                .try_concat()
                .await?;
            failing.push(FailingMessage {
                entity: line(&key, None),
                position,
                message: rows
                    .first()
                    .map(ExportedRow::of_message)
                    .unwrap_or_default(),
                waiting: inbox.messages().len(),
                failures: timer.failures,
                retry_ms: timer.due_ms,
                last_error: inbox
                    .state
                    .iter()
                    .map(|reason| String::from_utf8_lossy(&reason.data))
                    .collect(),
            });
        }
        Ok(failing)
    }

    /// Retries the first message of an entity's inbox without waiting for its backoff. Returns whether there is one.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    #[doc(hidden)]
    pub async fn retry_message(&self, kind: &str, key: impl Into<Bytes>) -> Result<bool, Error> {
        self.inspect(&Address::Key(key.into()), Inspect::Retry(kind.to_owned()))
            .await
    }

    /// Deletes the first message of an entity's inbox if it has this position, so a repeat deletes no other. Returns whether it had.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    #[doc(hidden)]
    pub async fn discard_message(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        position: Position,
    ) -> Result<bool, Error> {
        self.inspect(
            &Address::Key(key.into()),
            Inspect::Discard(kind.to_owned(), position),
        )
        .await
    }

    pub(super) async fn inspect<T: serde::de::DeserializeOwned>(
        &self,
        address: &Address,
        call: Inspect,
    ) -> Result<T, Error> {
        decode(&self.call_inspector(address, call).await?)
    }

    pub(super) async fn call_inspector(
        &self,
        address: &Address,
        call: Inspect,
    ) -> Result<Bytes, Error> {
        let only_reads = matches!(
            call,
            Inspect::Scan(_)
                | Inspect::Jobs(_)
                | Inspect::Check(_)
                | Inspect::Keys(..)
                | Inspect::Kinds
                | Inspect::Revision(..)
        );
        let body = Call::Inspect(call).encode();
        let request = || match address {
            Address::Shard(shard) => Request::shard(*shard, body.clone()),
            Address::Key(key) => Request::key(key.clone(), body.clone()),
        };
        match only_reads {
            true => self.read_from_owner(request).await,
            false => self.send(request, TIMEOUT).await,
        }
    }

    /// No page is empty, and each fits one transaction.
    pub(super) fn pages(
        &self,
        address: Address,
        range: Range<Bytes>,
    ) -> impl Stream<Item = Result<Vec<Row>, Error>> + Send + '_ {
        stream::try_unfold((address, range), move |(address, range)| async move {
            if range.is_empty() {
                return Ok(None);
            }
            let (rows, rest): (Vec<Row>, _) = self.inspect(&address, Inspect::Scan(range)).await?;
            Ok((!rows.is_empty()).then_some((rows, (address, rest))))
        })
    }

    pub(crate) fn collections(
        &self,
        entity: RecordKey,
        content: &Content,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + use<'_> {
        let head = content.head();
        let maps = head.maps.iter().map(|(name, map)| {
            (
                Some(name.clone()),
                None,
                prefixed(Owner::of(&entity).row(map.id, b"")),
            )
        });
        let logs = head
            .logs
            .iter()
            .map(|(name, log)| (None, Some(name.clone()), entries(&entity, *log)));
        let all: Vec<_> = maps.chain(logs).collect();
        stream::iter(all).flat_map(move |(map, log, range)| {
            let (entity, convert) = (
                entity.clone(),
                if map.is_some() {
                    ExportedRow::of_item
                } else {
                    ExportedRow::of_entry
                },
            );
            let mut next_index = None;
            self.pages(
                Address::Key(entity.routing_key().unwrap_or_default()),
                range,
            )
            .enumerate()
            .map(move |(number, rows)| {
                let mut rows: Vec<_> = rows?.iter().map(convert).collect();
                let is_trimmed = log.is_some() && drop_trimmed(&mut rows, &mut next_index);
                Ok(line(
                    &entity,
                    Some(ExportedPart {
                        map: map.clone(),
                        log: log.clone(),
                        first: number == 0 || is_trimmed,
                        rows,
                    }),
                ))
            })
        })
    }

    /// The inboxes in a range of keys.
    pub(super) fn inboxes(
        &self,
        address: Address,
        range: Range<Bytes>,
    ) -> impl Stream<Item = Result<(RecordKey, Content), Error>> + Send + '_ {
        let read = |(key, value): Row| match (RecordKey(key), Record::decode(&value)) {
            (key, Ok(record)) => Ok((key, record.content)),
            (key, Err(reason)) => Err(Error::new(
                ErrorKind::Unreadable,
                format!("{key} cannot be read: {reason}"),
            )),
        };
        self.pages(address, range)
            .map_ok(move |rows| stream::iter(rows).map(read))
            .try_flatten()
    }
}
