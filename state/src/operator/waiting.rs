//! The messages that wait for their receivers, delayed or not: how operators list, export and discard them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use funk::ShardId;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use serde::Serialize;

use super::export::Exported;
use super::parts::{Address, entries, line, message_line};
use crate::api::client::EntityClient;
use crate::engine::rows::Row;
use crate::format::key_type::KeyType;
use crate::format::keys::prefixed;
use crate::format::record::RecordKey;
use crate::types::error::Error;
use crate::wire::{Discarded, Inspect};

/// The messages that wait for one receiver. As JSON it is a line of `funk state messages --waiting --json`.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct WaitingMessages {
    /// The kind and the key of the receiver, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// How many messages there are, including the delayed ones.
    pub waiting: u64,
    /// How many of them were sent with a delay, and have not reached the inbox yet.
    pub delayed: u64,
    /// When the first of those is due, in milliseconds since 1970.
    pub next_due_ms: Option<u64>,
}

/// The keys of this type, of one receiver or of all.
fn keys(key_type: KeyType, receiver: Option<&RecordKey>) -> Range<Bytes> {
    prefixed(receiver.map_or(vec![key_type as u8].into(), |receiver| {
        receiver.part(key_type, b"").0
    }))
}

/// These need an operator's certificate too.
impl EntityClient {
    /// Counts the messages that wait in a shard, by receiver. It is no snapshot of a shard whose messages are being handled.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    #[doc(hidden)]
    pub async fn waiting_messages(&self, shard: ShardId) -> Result<Vec<WaitingMessages>, Error> {
        self.count_messages(Address::Shard(shard), None).await
    }

    /// The same for one receiver.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    #[doc(hidden)]
    pub async fn waiting_messages_of(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
    ) -> Result<Option<WaitingMessages>, Error> {
        let key = key.into();
        let receiver = RecordKey::checked(kind, &key)?;
        let counted = self.count_messages(Address::Key(key), Some(&receiver));
        Ok(counted.await?.pop())
    }

    /// Reads the messages that wait for an entity, in the order in which it would get them, as lines with a [`part`](Exported::part).
    pub fn export_messages<'a>(
        &'a self,
        kind: &str,
        key: Bytes,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + use<'a> {
        let lines = RecordKey::checked(kind, &key)
            .map(|receiver| self.messages(Address::Key(key.clone()), Some(&receiver)));
        stream::iter([lines]).try_flatten()
    }

    /// Deletes all messages that wait for an entity, delayed or not. Returns how many there were. It works in a full store.
    ///
    /// A message that is being handled takes effect or is deleted, not both. One that is sent meanwhile may be deleted too.
    ///
    /// # Errors
    ///
    /// If the store is unavailable or suspended. Some messages may be deleted by then.
    #[doc(hidden)]
    pub async fn discard_messages(&self, kind: &str, key: impl Into<Bytes>) -> Result<u64, Error> {
        let (address, mut total) = (Address::Key(key.into()), 0);
        loop {
            let call = Inspect::DiscardAll(kind.to_owned());
            let Discarded {
                messages: discarded,
                has_more,
            } = self.inspect(&address, call).await?;
            total += discarded;
            if !has_more {
                return Ok(total);
            }
        }
    }

    async fn count_messages(
        &self,
        address: Address,
        receiver: Option<&RecordKey>,
    ) -> Result<Vec<WaitingMessages>, Error> {
        let mut all = BTreeMap::<RecordKey, WaitingMessages>::new();
        let mut add = |part: RecordKey, count: u64, due_ms: Option<u64>| {
            let Some((entity, _)) = part.as_part().filter(|_| count > 0) else {
                return;
            };
            let found = all.entry(entity).or_default();
            found.waiting += count;
            found.delayed += u64::from(due_ms.is_some());
            found.next_due_ms = found.next_due_ms.or(due_ms);
        };
        let mut inboxes = self
            .inboxes(address.clone(), keys(KeyType::Inbox, receiver))
            .boxed();
        while let Some((key, inbox)) = inboxes.try_next().await? {
            add(key, inbox.messages().len(), None);
        }
        let mut arrivals = self
            .pages(address, keys(KeyType::Arrival, receiver))
            .boxed();
        while let Some(rows) = arrivals.try_next().await? {
            for key in rows.into_iter().map(|(key, _)| RecordKey(key)) {
                let due_ms = key.delayed_until_ms();
                add(key, 1, due_ms);
            }
        }
        let named = |(receiver, counts)| WaitingMessages {
            entity: line(&receiver, None),
            ..counts
        };
        Ok(all.into_iter().map(named).collect())
    }

    /// The messages of a shard or of one receiver, in the order in which each entity would get them.
    pub(super) fn messages(
        &self,
        address: Address,
        receiver: Option<&RecordKey>,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + use<'_> {
        let arrived = self
            .pages(address.clone(), keys(KeyType::Arrival, receiver))
            .map_ok(|rows| {
                let receiver = |row: &Row| RecordKey(row.0.clone()).unit();
                let groups = rows.chunk_by(|a, b| receiver(a) == receiver(b));
                let lines = groups.map(|rows| Ok(message_line(&receiver(&rows[0]), rows)));
                stream::iter(lines.collect::<Vec<_>>())
            });
        let inboxes = self.inboxes(address.clone(), keys(KeyType::Inbox, receiver));
        let taken_in = inboxes.map_ok(move |(key, inbox)| {
            self.pages(address.clone(), entries(&key, inbox.messages()))
                .map_ok(move |rows| message_line(&key, &rows))
        });
        taken_in.try_flatten().chain(arrived.try_flatten())
    }
}
