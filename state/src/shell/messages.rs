//! Wakes the receivers of durable messages, runs their handlers, and limits their backlogs (rule E17).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use funk::mutants::{Mutant, mutated};
use funk::{OwnedShard, ShardGuard, ShardId};
use futures_util::FutureExt;
use futures_util::future::{try_join, try_join_all};

use super::Shell;
use super::locking::Held;
use super::reads::Layers;
use super::timers::owned;
use super::transaction::Request;
use super::work::Count;
use crate::engine::Access;
use crate::engine::inbox::{Duty, admits};
use crate::engine::rows::{ONLY, Outgoing};
use crate::engine::schedule::Input;
use crate::format::head::StoredMessage;
use crate::format::keys::{ARRIVAL, INBOX, Owner, last_number, successor};
use crate::format::record::{Record, RecordKey};
use crate::lock;
use crate::store::log::OnDelivery;
use crate::store::{Batch, Scan};
use crate::types::error::{Error, ErrorKind};
use crate::types::position::Position;
use crate::wire::{Call, SERVICE, Wake};

/// The protocol version from which a node with the log store needs no call to notice its messages.
const WAKES_ITSELF_VERSION: u8 = 6;
const MESSAGES_PER_STEP: usize = 256;
/// After this time an inbox gives up its place in the schedule.
const TURN: Duration = Duration::from_secs(1);
/// Longer than a stall of a busy owner, because a lost wake-up can cost ten seconds.
const WAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a backlog is measured on average while it grows to its limit.
const SAMPLES_PER_LIMIT: u64 = 32;
const MAX_FULL_INBOXES: usize = 4_096;

impl Shell {
    /// Tells the owners about the messages of a commit. If that is lost, their next scan finds them.
    pub(super) fn wake_receivers(&self, batches: &[Batch]) {
        let mut deliveries = batches.iter().flat_map(Batch::arrivals).peekable();
        let Some(cluster) = deliveries.peek().and_then(|_| self.cluster().ok()) else {
            return;
        };
        if self.log.is_some() && cluster.cluster_version() >= WAKES_ITSELF_VERSION {
            return;
        }
        let (map, mut owners) = (cluster.shard_map(), BTreeMap::new());
        for (shard, change) in deliveries {
            let owner = map.owner(*shard).map(|owner| &owner.node);
            let (_, wake) = owners.entry(owner).or_insert((*shard, Wake::default()));
            wake.add(*shard, RecordKey(change.key.clone()));
        }
        for (owner, (shard, wake)) in owners {
            if owner == Some(cluster.node_id()) {
                self.wake(wake);
                continue;
            }
            let (cluster, request) = (
                cluster.clone(),
                funk::Request::shard(shard, Call::Wake(wake).encode()),
            );
            let request = request.service(SERVICE).idempotent().deadline(WAKE_TIMEOUT);
            drop(
                self.node()
                    .environment
                    .spawn(async move { drop(cluster.call(request).await) }),
            );
        }
    }

    /// Wakes this node's receivers when its copy of the log has their messages. The sender's call could arrive before that.
    pub(super) fn wake_on_delivery(self: &Arc<Self>) -> OnDelivery {
        let shell = Arc::downgrade(self);
        Box::new(move |batches| {
            let mut arrivals = batches.iter().flat_map(Batch::arrivals).peekable();
            if let Some(shell) = arrivals.peek().and_then(|_| shell.upgrade())
                && let Ok(cluster) = shell.cluster()
                && !mutated(Mutant::AppliedMessageUnnoticed)
            {
                let (map, mut wake) = (cluster.shard_map(), Wake::default());
                for (shard, change) in
                    arrivals.filter(|(shard, _)| map.owner(*shard) == Some(cluster.instance()))
                {
                    wake.add(*shard, RecordKey(change.key.clone()));
                }
                shell.wake(wake);
            }
        })
    }

    pub(super) fn wake(&self, wake: Wake) {
        let hints = wake
            .arrivals
            .into_iter()
            .filter(|(_, key)| key.tag() == Some(ARRIVAL));
        for input in hints.map(Input::Hint).chain(wake.due_ms.map(Input::DueAt)) {
            self.schedule(input);
        }
    }

    /// Moves an entity's first arrivals into its inbox. That needs no handler, so a blocked inbox has only one due record.
    pub(super) async fn take_in(&self, owned: OwnedShard, arrivals: &RecordKey) -> Option<()> {
        let entity = arrivals.as_part()?.0;
        let inbox = entity.part(INBOX, b"");
        let held = self.hold(owned, &inbox, Access::Lock).await.ok()?;
        let mut scan = Scan::new(
            owned.shard,
            entity.arrivals(self.now_ms()),
            MESSAGES_PER_STEP,
        );
        // One step only: a second could find a message whose predecessor has meanwhile arrived in the range of the first.
        let rows = self
            .read_step(owned, &mut scan, Layers::under(&held))
            .await
            .ok()?;
        if !rows.is_empty() {
            let (id, now) = (self.new_id(), self.now());
            held.step(|shard, hold| shard.take_in(hold, rows, id, now))
                .ok()?;
            self.schedule(Input::Hint((owned.shard, inbox)));
        }
        held.sync().await.ok()?;
        if !scan.range.is_empty() {
            self.schedule(Input::DueAt(0));
        }
        Some(())
    }

    /// Handles the first messages of an inbox. None waits for the commit of the one before, so they share commits.
    pub(super) async fn deliver(self: &Arc<Self>, guard: &ShardGuard, inbox: &Held) -> Option<()> {
        let (node, owned, begun) = (self.node(), owned(guard), self.now().lease);
        let entity = inbox.hold.key.as_part()?.0;
        let content = inbox.read(self).ok()?.ok()?.content;
        let log = content.messages();
        // They are those of the first message.
        let mut failures = content.timers.get(ONLY).map_or(0, |timer| timer.failures);
        let count = log.len().min(MESSAGES_PER_STEP as u64);
        let range = Owner::of(&inbox.hold.key).entries(log.id, log.first..log.first + count);
        let layers = Layers {
            is_dense: true,
            ..Layers::under(inbox)
        };
        let rows = self
            .read_rows(
                owned,
                Scan::new(owned.shard, range, count as usize),
                layers,
                1,
            )
            .await
            .ok()?;
        for (at, index) in (0..rows.len().max(1)).zip(log.first..) {
            // An entry that the store has lost fails like a corrupt one, so that the operator sees it.
            let row = rows.get(at).filter(|(key, _)| last_number(key) == index);
            let position = Position::new(log.id, index);
            // An operator may have discarded the inbox, and a program behind the proxy would still see the message.
            if inbox.step(|shard, hold| shard.is_first(hold, position)) != Ok(true) {
                break;
            }
            let row: &[u8] = row.map_or(&[], |(_, value)| value);
            let attempt = std::mem::take(&mut failures).saturating_add(1);
            let duty = Duty::Message(inbox.hold.clone(), position, row.len(), attempt);
            let handled = self.handle(owned, &entity, duty, row).await;
            // A move is no failure of the message.
            if guard.draining().now_or_never().is_some() {
                return None;
            }
            let reason = handled
                .as_ref()
                .err()
                .map_or("its handler did not commit", String::as_str);
            let (random, now) = (node.environment.next_seed(), self.now());
            if let Some(failures) = inbox
                .step(|shard, hold| shard.handled(hold, position, reason, random, now))
                .ok()?
            {
                node.work.count(Count::MessageFailed);
                if failures.is_power_of_two() {
                    tracing::warn!(node = %node.name, %entity, %position, failures, reason, "a message failed and blocks its inbox; it will be retried");
                }
                break;
            }
            node.work.count(Count::MessageHandled);
            if now.lease.since(begun) >= TURN {
                break;
            }
        }
        Some(())
    }

    async fn handle(
        self: &Arc<Self>,
        owned: OwnedShard,
        entity: &RecordKey,
        duty: Duty,
        row: &[u8],
    ) -> Result<(), String> {
        let StoredMessage { name, body } =
            StoredMessage::decode(row).map_err(|error| error.to_string())?;
        let (kind, key) = entity.as_entity().ok_or("its key is corrupt")?;
        let handler = self
            .kinds
            .handler(&name)
            .map_err(|error| error.to_string())?;
        if handler.kind != self.kinds.registered_as(kind) {
            return Err(format!(
                "{name} was sent to the kind {kind:?}, but {:?} handles it",
                handler.kind
            ));
        }
        let request = Request::background(owned, key, None, Some(duty));
        self.run_once(request, handler.handle.deliver(&handler.schema, body))
            .await
    }

    /// Fails if a receiver's backlog is at its limit. It is measured for a sample of the messages, and for all once it was found full.
    pub(crate) async fn check_backlogs(
        &self,
        sends: &[Outgoing],
        owned: OwnedShard,
        duty: Option<&Duty>,
    ) -> Result<(), Error> {
        let (node, limit) = (self.node(), self.settings.inbox_limit);
        let sender = match duty {
            Some(Duty::Message(inbox, ..)) => inbox.key.as_part().map(|(entity, _)| entity),
            _ => None,
        };
        let mut sample = BTreeSet::new();
        for Outgoing {
            shard, receiver, ..
        } in sends
        {
            let is_drawn = node.environment.next_seed() % limit < SAMPLES_PER_LIMIT;
            if (is_drawn || lock(&node.work.full_inboxes).contains(receiver))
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
        let (inbox, limit) = (entity.part(INBOX, b"").0, self.settings.inbox_limit);
        let inbox = Scan::new(shard, inbox.clone()..successor(&inbox), 1);
        let mut arrivals =
            Scan::new(shard, entity.arrivals(self.now_ms()), limit as usize).keys_only();
        arrivals.max_bytes = usize::MAX;
        let (inbox, arrivals) =
            try_join(self.scan_unfenced(&inbox), self.scan_unfenced(&arrivals)).await?;
        let inbox = inbox
            .rows
            .first()
            .and_then(|(_, value)| Record::decode(value).ok());
        let backlog =
            inbox.map_or(0, |inbox| inbox.content.messages().len()) + arrivals.rows.len() as u64;
        let mut full = lock(&self.node().work.full_inboxes);
        // Not as soon as there is room, or a slow receiver would get an unmeasured burst each time.
        if backlog < limit - limit / 8 {
            full.remove(entity);
        } else if full.insert(entity.clone()) && full.len() > MAX_FULL_INBOXES {
            full.clear();
        }
        Ok(backlog)
    }
}
