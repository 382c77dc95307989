//! The messages that their receivers have rejected: how operators list, resend and discard them.

use std::future::ready;

use bytes::Bytes;
use funk::ShardId;
use futures_util::stream::{self, Stream, TryStreamExt};
use serde::Serialize;

use super::export::Exported;
use super::parts::{Address, ExportedRow, line};
use crate::api::client::EntityClient;
use crate::format::record::{Content, RecordKey};
use crate::format::rejected::{MAP, Rejection, id_of, type_of};
use crate::types::error::Error;
use crate::wire::Inspect;

/// A message that its handler has refused for good. As JSON it is a line of `funk state messages --rejected --json`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RejectedMessage {
    /// The kind and the key of its receiver, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// Names it among those of its receiver.
    pub id: u64,
    /// Its type and its value.
    pub message: ExportedRow,
    /// The status with which a program behind the proxy has rejected it.
    pub status: Option<u16>,
    /// The handler's reason.
    pub reason: String,
    /// When it was rejected, in milliseconds since 1970.
    pub rejected_ms: u64,
    /// Whether its sender has got it back. Otherwise it raises the condition `messages-rejected`.
    pub is_handled: bool,
}

impl RejectedMessage {
    /// `None` unless these are the two rows of one message.
    fn of(receiver: &RecordKey, body: ExportedRow, reason: &ExportedRow) -> Option<Self> {
        let [id, other] = [&body, reason].map(|row| id_of(row.key.as_ref()?.as_bytes()));
        let id = id.filter(|_| id == other)?;
        let rejection: Rejection = serde_json::from_str(reason.text.as_ref()?).ok()?;
        Some(Self {
            entity: line(receiver, None),
            id,
            message: ExportedRow {
                key: None,
                message: Some(type_of(&rejection.message).to_owned()),
                ..body
            },
            is_handled: rejection.is_handled(),
            status: rejection.status,
            reason: rejection.reason,
            rejected_ms: rejection.rejected_ms,
        })
    }
}

/// These need an operator's certificate too.
#[doc(hidden)]
impl EntityClient {
    /// Reads the messages that the entities of a shard have rejected. It visits each entity.
    pub fn rejected_messages(
        &self,
        shard: ShardId,
    ) -> impl Stream<Item = Result<RejectedMessage, Error>> + Send + '_ {
        self.list(shard)
            .try_filter(|entity| ready(entity.maps.contains_key(MAP)))
            .map_ok(|entity| {
                self.rejected_messages_of(&entity.kind, entity.key_bytes().unwrap_or_default())
            })
            .try_flatten()
    }

    /// The same for one receiver, oldest first.
    pub fn rejected_messages_of<'a>(
        &'a self,
        kind: &str,
        key: Bytes,
    ) -> impl Stream<Item = Result<RejectedMessage, Error>> + Send + use<'a> {
        let kind = kind.to_owned();
        let messages = async move {
            let receiver = RecordKey::checked(&kind, &key)?;
            let stored = self.content(&kind, &key).await?;
            let (mut content, mut previous) = (Content::default(), ExportedRow::default());
            if let Some(map) = stored.head().maps.get(MAP) {
                content.edit_head(|head| head.maps.insert(MAP.to_owned(), *map));
            }
            let pages = self.collections(receiver.clone(), &content);
            let pages = pages.map_ok(move |page| {
                let rows = page.part.unwrap_or_default().rows;
                let messages = rows.into_iter().filter_map(|row| {
                    let body = std::mem::replace(&mut previous, row);
                    RejectedMessage::of(&receiver, body, &previous).map(Ok::<_, Error>)
                });
                stream::iter(Vec::from_iter(messages))
            });
            Ok::<_, Error>(pages.try_flatten())
        };
        stream::once(messages).try_flatten()
    }

    /// Moves a rejected message to the end of its receiver's inbox. Returns whether it was there, so a repeat sends nothing.
    ///
    /// # Errors
    ///
    /// If the store is unavailable, or the inbox is full.
    pub async fn resend_rejected(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        id: u64,
    ) -> Result<bool, Error> {
        let call = Inspect::ResendRejected(kind.to_owned(), id);
        self.inspect(&Address::Key(key.into()), call).await
    }

    /// Deletes a rejected message. Returns whether it was there.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn discard_rejected(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        id: u64,
    ) -> Result<bool, Error> {
        let call = Inspect::DiscardRejected(kind.to_owned(), id);
        self.inspect(&Address::Key(key.into()), call).await
    }
}
