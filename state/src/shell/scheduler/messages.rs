//! Takes durable messages into their inboxes, and runs their handlers (rules E17, E29 and E37).

use std::time::Duration;

use funk::transport::BoxFuture;
use funk::{OwnedShard, ShardGuard};
use funk_history::trace::{Handler, Source, Stage, Trace};
use futures_util::FutureExt;

use super::Scheduler;
use crate::engine::Access;
use crate::engine::inbox::Duty;
use crate::engine::rows::ONLY;
use crate::engine::schedule::{Ended, FIRST_PLACE_TIMEOUT, Input, MAX_MESSAGES};
use crate::format::head::StoredMessage;
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, last_number};
use crate::format::record::RecordKey;
use crate::format::rejected::{NOTICE, Notice, type_of};
use crate::format::runs::RUN_MESSAGE;
use crate::format::steps::UNREAD_MESSAGE;
use crate::format::trace::TraceContext;
use crate::shell::execution::{Request, Returned};
use crate::shell::node::counters::Count;
use crate::shell::records::locking::Held;
use crate::shell::records::reads::Layers;
use crate::shell::shards::owned;
use crate::shell::spans::{Work, WorkSpan};
use crate::shell::transaction::{Commit, Transaction};
use crate::store::Scan;
use crate::types::error::{Context, Error};
use crate::types::position::Position;

/// So many moves into an inbox cost about as much as one message.
const MOVES_PER_MESSAGE: usize = 4;
/// After this time an inbox gives up its place in the schedule.
const TURN: Duration = Duration::from_secs(1);

type Handling<'a> = BoxFuture<'a, Result<Returned, Error>>;

/// Whether a move has found arrivals, and whether it may have left some.
struct Moved {
    has_some: bool,
    has_more: bool,
}

impl Scheduler {
    /// Moves an entity's first arrivals into its inbox. That needs no handler, so a blocked inbox has only one due record.
    pub(super) async fn take_in(
        &self,
        owned: OwnedShard,
        arrivals: &RecordKey,
        limit: usize,
    ) -> Option<()> {
        let inbox = arrivals.as_part()?.0.part(KeyType::Inbox, b"");
        let limit = MAX_MESSAGES.min(MOVES_PER_MESSAGE * limit);
        let (held, moved) = self.move_arrivals(owned, &inbox, limit).await?;
        if moved.has_more {
            self.shards.schedule(Input::DueAt(0));
        }
        if moved.has_some {
            self.shards.schedule(Input::Hint((owned.shard, inbox)));
        }
        let durable = held.sync();
        drop(held);
        durable.await.ok()
    }

    /// The turn of an inbox: does the same, and handles its first messages before that is committed (rule E37).
    pub(super) async fn receive(
        &self,
        guard: &ShardGuard,
        inbox: &Held,
        limit: usize,
    ) -> Option<Ended> {
        let (_, moved) = self
            .move_arrivals(owned(guard), &inbox.hold.key, limit)
            .await?;
        let is_due = || {
            let now = self.node.now();
            Some(
                inbox
                    .step(|shard, hold| shard.due_timer(hold, now))
                    .ok()?
                    .is_some(),
            )
        };
        if is_due()? {
            self.deliver(guard, inbox, limit).await?;
        }
        inbox.sync().await.ok()?;
        Some(match moved.has_more || is_due()? {
            true => Ended::Unfinished,
            false => Ended::Done,
        })
    }

    /// Returns the inbox's lock.
    async fn move_arrivals(
        &self,
        owned: OwnedShard,
        inbox: &RecordKey,
        limit: usize,
    ) -> Option<(Held, Moved)> {
        let entity = inbox.as_part()?.0;
        let held = self.records.hold(owned, inbox, Access::Lock).await.ok()?;
        let mut scan = Scan::new(owned.shard, entity.arrivals(self.node.now_ms()), limit);
        // One step only: a second could find a message whose predecessor has meanwhile arrived in the range of the first.
        let rows = self
            .records
            .read_step(owned, &mut scan, Layers::under(&held))
            .await
            .ok()?;
        let moved = Moved {
            has_some: !rows.is_empty(),
            has_more: !scan.range.is_empty(),
        };
        if moved.has_some {
            let id = self.node.new_id();
            let now = self.node.now();
            held.step(|shard, hold| shard.take_in(hold, rows, id, now))
                .ok()?;
        }
        Some((held, moved))
    }

    /// Handles the first messages of an inbox. None waits for the commit of the one before, so they share commits.
    async fn deliver(&self, guard: &ShardGuard, inbox: &Held, limit: usize) -> Option<()> {
        let node = &self.node;
        let owned = owned(guard);
        let begun = self.node.now().lease;
        let entity = inbox.hold.key.as_part()?.0;
        let content = inbox.read(&self.records).ok()?.content;
        let log = content.messages();
        // They are those of the first message.
        let mut failures = content.timers.get(ONLY).map_or(0, |timer| timer.failures);
        let count = log.len().min(limit as u64);
        let range = Owner::of(&inbox.hold.key).entries(log.id, log.first..log.first + count);
        let layers = Layers {
            is_dense: true,
            ..Layers::under(inbox)
        };
        let rows = self
            .records
            .read_rows(
                owned,
                Scan::new(owned.shard, range, count as usize),
                layers,
                1,
            )
            .await
            .ok()?;
        // With the highest limit, the inbox had its lane to itself.
        let is_sharing = limit < MAX_MESSAGES;
        for (at, index) in (0..rows.len().max(1)).zip(log.first..) {
            // An entry that the store has lost fails like a corrupt one, so that the operator sees it.
            let row = rows.get(at).filter(|(key, _)| last_number(key) == index);
            let position = Position::new(log.id, index);
            // An operator may have discarded the inbox, and a program behind the proxy would still see the message.
            if inbox.step(|shard, hold| shard.is_first(hold, position)) != Ok(true) {
                break;
            }
            let message_begun = node.environment().now();
            if at > 0 && is_sharing {
                let id = (owned.shard, inbox.hold.key.clone());
                self.shards.schedule(Input::NextMessage(id));
            }
            let row: &[u8] = row.map_or(&[], |(_, value)| value);
            let attempt = std::mem::take(&mut failures).saturating_add(1);
            let duty = Duty::Message(inbox.hold.clone(), position, row.len(), attempt);
            let handled = self.handle(owned, &entity, duty, row).await;
            let handled = handled.map_err(|error| error.to_string());
            // A move is no failure of the message.
            if guard.draining().now_or_never().is_some() {
                return None;
            }
            let reason = handled
                .as_ref()
                .err()
                .map_or("its handler did not commit", String::as_str);
            let random = node.environment().next_seed();
            let now = self.node.now();
            if let Some(failures) = inbox
                .step(|shard, hold| shard.handled(hold, position, reason, random, now))
                .ok()?
            {
                node.counters().count(Count::MessageFailed);
                if failures.is_power_of_two() {
                    tracing::warn!(node = %node.name(), %entity, %position, failures, reason, "a message failed and blocks its inbox; it will be retried");
                }
                break;
            }
            node.counters().count(Count::MessageHandled);
            self.end_slice().await;
            // Rule E32: another step may have its place now. If both went on, turns would pile up.
            let has_lost_place =
                is_sharing && now.lease.since(message_begun) >= FIRST_PLACE_TIMEOUT;
            if has_lost_place || now.lease.since(begun) >= TURN {
                break;
            }
        }
        Some(())
    }

    async fn handle(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        duty: Duty,
        row: &[u8],
    ) -> Result<(), Error> {
        let message = StoredMessage::decode(row)?;
        if message.name == RUN_MESSAGE {
            return Box::pin(self.handle_for_run(owned, entity, &duty, &message)).await;
        }
        let (kind, key) = entity
            .as_entity()
            .ok_or_else(|| Error::invalid("its key is corrupt"))?;
        let attempt = duty.message_attempt().unwrap_or(1);
        let trace = Trace::begin(|| {
            Handler::new(Source::Message, kind, type_of(&message.name)).on(&key, attempt)
        });
        let (context, handler) = self
            .handler_of(kind, &message)
            .inspect_err(|error| trace.note(|| Stage::Failed(error.to_string())))?;
        let work = Work::Message(type_of(&message.name));
        let span = WorkSpan::stored(&self.node, work, (kind, &key), attempt, context);
        let request = Request::background(owned, key, None, Some(duty.clone()));
        let Err(error) = self.run_once(request, &trace, span, handler).await else {
            return Ok(());
        };
        let Context::Rejected(status) = error.context else {
            return Err(error);
        };
        let (records, reason) = (&self.records, error.to_string());
        let kept = Box::pin(async {
            let mut transaction = Transaction::open(records, owned, entity, Some(&duty)).await?;
            let kept = transaction
                .draft_mut()
                .keep_rejected(records, message, status, &reason)
                .await?;
            transaction
                .commit(records, Commit::for_duty(Some(&duty)))
                .await
                .map(|()| kept + 1)
        });
        let kept = kept.await.map_err(|error| {
            error.map_message(|text| format!("its rejection cannot be stored: {text}"))
        })?;
        self.node.counters().count(Count::MessageRejected);
        if kept.is_power_of_two() {
            tracing::info!(node = %self.node.name(), %entity, kept, reason, "a message was rejected; see `funk state messages --rejected`");
        }
        Ok(())
    }

    /// The handler of a message to an entity of this kind, and the trace of its sender.
    fn handler_of(
        &self,
        kind: &str,
        message: &StoredMessage,
    ) -> Result<(TraceContext, Handling<'_>), Error> {
        let name = type_of(&message.name);
        if name == NOTICE {
            let mut notice: Notice = postcard::from_bytes(&message.body.data)
                .map_err(|_| Error::invalid("the notice of a rejection is corrupt"))?;
            let receiver = notice.receiver.entity_kind().unwrap_or_default();
            let (context, body) = notice.message.body.split_trace(receiver);
            notice.message.body = body;
            let name = type_of(&notice.message.name);
            let missing =
                || Error::invalid(format!("the kind {kind:?} has no `on_rejected` for {name}"));
            let handler = self.kinds.on_rejected(kind, name).ok_or_else(missing)?;
            return Ok((context, handler(&self.kinds.handler(name)?.schema, notice)));
        }
        if name == UNREAD_MESSAGE {
            let missing = || Error::invalid(format!("the kind {kind:?} cannot get messages"));
            let handler = self.kinds.on_unread(kind).ok_or_else(missing)?;
            let job = String::from_utf8_lossy(&message.body.data).into();
            return Ok((TraceContext::default(), handler(job)));
        }
        let handler = self.kinds.handler(name)?;
        if handler.kind != self.kinds.registered_as(kind) {
            return Err(Error::invalid(format!(
                "{name} was sent to the kind {kind:?}, but {:?} handles it",
                handler.kind
            )));
        }
        let (context, body) = message.body.split_trace(kind);
        Ok((context, handler.handle.deliver(&handler.schema, body)))
    }
}
