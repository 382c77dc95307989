//! Keeps an entity's rejected messages, and sends them again (rule E29).

use std::time::Duration;

use bytes::Bytes;

use super::access::Writer;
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

/// So many of the largest rows fit one read.
const ROWS_PER_READ: usize = 8;

impl Writer<'_> {
    /// Notes in the entity's record if this row of [`MAP`] is of a rejection that no sender has handled.
    pub(crate) fn note_rejection(&mut self, item: &[u8], row: &State) {
        let gateway = &self.records.gateway;
        if let Some((id, rejection)) = Rejection::of_row(item, row)
            && !rejection.is_handled()
            && gateway.is_upgraded()
            && gateway.keeps_jobs()
            && !mutated(Mutant::RejectionUnreported)
        {
            self.content
                .edit_head(|head| head.unhandled = head.unhandled.max(Some(id)));
        }
    }
}

fn bytes(data: impl Into<Bytes>) -> State {
    State {
        version: BYTES_VERSION,
        data: data.into(),
    }
}

impl Draft {
    /// Keeps a message, and tells its sender if that has asked. Returns how many there were before.
    ///
    /// If there is no room, it fails unless the sender is told.
    pub(crate) async fn keep_rejected(
        &mut self,
        records: &Records,
        message: StoredMessage,
        status: Option<u16>,
        reason: &str,
    ) -> Result<usize, Error> {
        let map = self.content.head().maps.get(MAP);
        let kept = map.map_or(0, |map| map.len() as usize / 2);
        let newest = self
            .reader(records)
            .items(MAP, &Items::all().reverse(), 1)
            .await?;
        let newest = newest.first().and_then(|(item, _)| id_of(item));
        let is_kept = kept < MAX_REJECTED_MESSAGES || self.make_room(records).await?;
        if !is_kept && message.sender().is_none() {
            let text = format!(
                "the entity has {kept} rejected messages that no sender has handled; resend or discard those that `funk state messages --rejected` lists"
            );
            return Err(Error::new(ErrorKind::Overloaded, text));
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
        if is_kept && !mutated(Mutant::RejectedMessageLost) {
            for (item, value) in rows(id)
                .iter()
                .zip([message.body.clone().exportable(), bytes(json)])
            {
                writer.note_rejection(item.as_bytes(), &value);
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
        if self.content.head().unhandled == Some(id) {
            let earlier =
                self.find_rejected(records, Items::all().reverse(), |own| !own.is_handled());
            let earlier = earlier.await?;
            self.writer(records)
                .content
                .edit_head(|head| head.unhandled = earlier);
        }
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

    /// Deletes the oldest message that its sender has got back. Returns whether there was one.
    async fn make_room(&mut self, records: &Records) -> Result<bool, Error> {
        let may_go =
            |own: &Rejection| own.is_handled() || mutated(Mutant::UnhandledRejectionErased);
        let oldest = self.find_rejected(records, Items::all(), may_go).await?;
        if let Some(id) = oldest {
            self.delete_rejected(records, id);
        }
        Ok(oldest.is_some())
    }

    /// The id of the first rejection in this order that `matches`.
    async fn find_rejected(
        &self,
        records: &Records,
        mut rest: Items,
        matches: fn(&Rejection) -> bool,
    ) -> Result<Option<u64>, Error> {
        loop {
            let page = self
                .reader(records)
                .items(MAP, &rest, ROWS_PER_READ)
                .await?;
            let found = page
                .iter()
                .filter_map(|(item, row)| Rejection::of_row(item, &State::of_row(row).ok()?))
                .find(|(_, rejection)| matches(rejection));
            rest = match page.last().filter(|_| found.is_none()) {
                Some((last, _)) if rest.is_reverse => rest.before(last),
                Some((last, _)) => rest.after(last),
                None => return Ok(found.map(|(id, _)| id)),
            };
        }
    }

    fn delete_rejected(&mut self, records: &Records, id: u64) {
        for item in rows(id) {
            self.writer(records).put(MAP, item.as_bytes(), None);
        }
    }
}
