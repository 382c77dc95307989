//! Keeps an entity's rejected messages, and sends them again (rule E29).

use std::time::Duration;

use bytes::Bytes;

use super::draft::Draft;
use crate::format::head::StoredMessage;
use crate::format::record::{BYTES_VERSION, State};
use crate::format::rejected::{MAP, NOTICE, Notice, Rejection, id_of, rows};
use crate::mutants::{Mutant, mutated};
use crate::shell::records::Records;
use crate::types::error::{Error, ErrorKind};
use crate::types::items::Items;
use crate::types::limits::MAX_REJECTED_MESSAGES;
use crate::types::retry::shortened;
use crate::wire::encode;

fn bytes(data: impl Into<Bytes>) -> State {
    State {
        version: BYTES_VERSION,
        data: data.into(),
    }
}

impl Draft {
    /// Keeps a message, and tells its sender if that has asked. Returns how many there were before.
    pub(crate) async fn keep_rejected(
        &mut self,
        records: &Records,
        message: StoredMessage,
        status: Option<u16>,
        reason: &str,
    ) -> Result<usize, Error> {
        let map = self.content.head().maps.get(MAP);
        let kept = map.map_or(0, |map| map.len() as usize / 2);
        let newest = self.first_rejected(records, Items::all().reverse()).await?;
        if kept >= MAX_REJECTED_MESSAGES
            && let Some(oldest) = self.first_rejected(records, Items::all()).await?
        {
            self.delete_rejected(records, oldest);
        }
        let rejected_ms = records.node.now_ms();
        // From the clock, so that an operator's repeated command does not meet a later message.
        let id = newest
            .map_or(0, |id| id.saturating_add(1))
            .max(rejected_ms * 1_000);
        let rejection = Rejection {
            message: message.name.clone(),
            status,
            reason: shortened(reason),
            rejected_ms,
        };
        let json = serde_json::to_vec(&rejection).expect("plain data always encodes");
        let mut writer = self.writer(records);
        if !mutated(Mutant::RejectedMessageLost) {
            for (item, value) in rows(id).iter().zip([message.body.clone(), bytes(json)]) {
                writer.put(MAP, item.as_bytes(), Some(Ok(value)));
            }
        }
        if let Some(sender) = message.sender() {
            let notice = Notice {
                receiver: writer.key.clone(),
                status,
                reason: rejection.reason,
                message,
            };
            let notice = StoredMessage {
                name: NOTICE.to_owned(),
                body: bytes(encode(&notice)),
            };
            writer.send_stored(sender, &notice, Duration::ZERO)?;
        }
        Ok(kept)
    }

    /// Deletes a rejected message, and sends it to this entity again if it `resends`. Returns whether it was there.
    pub(crate) async fn take_rejected(
        &mut self,
        records: &Records,
        id: u64,
        resends: bool,
    ) -> Result<bool, Error> {
        let items = Items::all().from(&rows(id)[0]);
        let mut found = self.reader(records).items(MAP, &items, 2).await?;
        found.retain(|(item, _)| id_of(item) == Some(id));
        if found.is_empty() {
            return Ok(false);
        }
        self.delete_rejected(records, id);
        if resends {
            let corrupt = || Error::new(ErrorKind::Unreadable, "the rejected message is corrupt");
            let [(_, body), (_, rejection)] = &found[..] else {
                return Err(corrupt());
            };
            let rejection: Rejection =
                serde_json::from_slice(&State::of_row(rejection)?.data).map_err(|_| corrupt())?;
            let message = StoredMessage {
                name: rejection.message,
                body: State::of_row(body)?,
            };
            let receiver = self.key().clone();
            self.writer(records)
                .send_stored(receiver, &message, Duration::ZERO)?;
        }
        Ok(true)
    }

    async fn first_rejected(&self, records: &Records, order: Items) -> Result<Option<u64>, Error> {
        let found = self.reader(records).items(MAP, &order, 1).await?;
        Ok(found.first().and_then(|(item, _)| id_of(item)))
    }

    fn delete_rejected(&mut self, records: &Records, id: u64) {
        for item in rows(id) {
            self.writer(records).put(MAP, item.as_bytes(), None);
        }
    }
}
