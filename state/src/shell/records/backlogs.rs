//! Limits the number of messages that wait for one entity (rule E17).

use std::collections::BTreeSet;

use funk::internal::lock;
use funk::{OwnedShard, ShardId};
use futures_util::future::{try_join, try_join_all};

use super::Records;
use crate::engine::inbox::{Duty, admits};
use crate::engine::rows::Outgoing;
use crate::format::key_type::KeyType;
use crate::format::keys::successor;
use crate::format::record::{Record, RecordKey};
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};

/// How often a backlog is measured on average while it grows to its limit.
const SAMPLES_PER_LIMIT: u64 = 32;
const MAX_FULL_INBOXES: usize = 4_096;

impl Records {
    /// Fails if a receiver's backlog is at its limit. It is measured for a sample of the messages, and for all once it was found full.
    pub(crate) async fn check_backlogs(
        &self,
        sends: &[Outgoing],
        owned: OwnedShard,
        duty: Option<&Duty>,
    ) -> Result<(), Error> {
        let node = &self.node;
        let limit = self.node.settings.inbox_limit;
        let sender = match duty {
            Some(Duty::Message(inbox, ..)) => inbox.key.as_part().map(|(entity, _)| entity),
            _ => None,
        };
        let mut sample = BTreeSet::new();
        for Outgoing {
            shard, receiver, ..
        } in sends
        {
            let is_drawn = node.environment().next_seed() % limit < SAMPLES_PER_LIMIT;
            if (is_drawn || lock(&self.full_inboxes).contains(receiver))
                && sender.as_ref() != Some(receiver)
            {
                sample.insert((*shard, receiver));
            }
        }
        let measures: Vec<_> = sample
            .iter()
            .map(|(shard, receiver)| self.backlog(*shard, receiver))
            .collect();
        for ((_, receiver), backlog) in sample.into_iter().zip(try_join_all(measures).await?) {
            let own = match &sender {
                Some(sender) if backlog >= limit => Some(self.backlog(owned.shard, sender).await?),
                _ => None,
            };
            if !admits(backlog, own, limit) {
                let message = format!(
                    "{backlog} messages are waiting for {receiver}; retry later, and check whether its first one fails"
                );
                return Err(Error::new(ErrorKind::Overloaded, message));
            }
        }
        Ok(())
    }

    async fn backlog(&self, shard: ShardId, entity: &RecordKey) -> Result<u64, Error> {
        let inbox = entity.part(KeyType::Inbox, b"").0;
        let limit = self.node.settings.inbox_limit;
        let inbox = Scan::new(shard, inbox.clone()..successor(&inbox), 1);
        let mut arrivals =
            Scan::new(shard, entity.arrivals(self.node.now_ms()), limit as usize).keys_only();
        arrivals.max_bytes = usize::MAX;
        let (inbox, arrivals) =
            try_join(self.scan_unfenced(&inbox), self.scan_unfenced(&arrivals)).await?;
        let inbox = inbox
            .rows
            .first()
            .and_then(|(_, value)| Record::decode(value).ok());
        let backlog =
            inbox.map_or(0, |inbox| inbox.content.messages().len()) + arrivals.rows.len() as u64;
        let mut full = lock(&self.full_inboxes);
        // Not as soon as there is room, or a slow receiver would get an unmeasured burst each time.
        if backlog < limit - limit / 8 {
            full.remove(entity);
        } else if full.insert(entity.clone()) && full.len() > MAX_FULL_INBOXES {
            full.clear();
        }
        Ok(backlog)
    }
}
