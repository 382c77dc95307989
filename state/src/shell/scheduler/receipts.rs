//! Reviews lasting receipts: the target's owner asks the caller's owner whether the cause can still run (rule E42).

use std::time::Duration;

use funk::{OwnedShard, Request};

use super::Scheduler;
use crate::engine::Access;
use crate::format::causes::{Work, WorkItem};
use crate::format::key_type::KeyType;
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::shell::records::locking::Held;
use crate::shell::transaction::CLOCK_MARGIN;
use crate::shell::transaction::access::Reader;
use crate::types::error::Error;
use crate::types::position::Position;
use crate::wire::{Call, SERVICE, decode_response};

/// Short, because a review takes a place in the schedule, and can be repeated later.
const TIMEOUT: Duration = Duration::from_secs(1);

impl Scheduler {
    /// On the target's owner. Without a response the receipt stays.
    pub(super) async fn review_receipt(&self, held: &Held) -> Option<()> {
        let content = held.read(&self.records).ok()?.content;
        let can_run = self.ask_caller(Work::from_content(&content)).await;
        let retention = self.node.settings.keep_idempotency_keys.max(CLOCK_MARGIN);
        let (capacity, now) = (self.records.capacity(), self.node.now());
        let has_ended = can_run == Some(false) && !mutated(Mutant::ReceiptOutlivesCause);
        held.step(|shard, hold| match has_ended {
            true => shard.release_receipt(hold, retention, capacity, now),
            false => shard.reschedule(hold, Some(later(now.wall_ms, retention))),
        })
        .ok()
    }

    pub(super) async fn ask_caller(&self, work: Option<Work>) -> Option<bool> {
        let work = work?;
        let request = Request::key(work.entity.routing_key()?, Call::CanRun(work).encode());
        let request = request.service(SERVICE).idempotent().deadline(TIMEOUT);
        let answer = self.node.cluster().ok()?.call(request).await.ok()?;
        postcard::from_bytes(&decode_response(answer.body).ok()?).ok()
    }

    /// On the caller's owner. It reads only what is durable, so work that has ended cannot return.
    pub(crate) async fn can_run(&self, owned: OwnedShard, work: &Work) -> Result<bool, Error> {
        let (records, entity) = (&self.records, &work.entity);
        if entity.as_entity().is_none() {
            return Ok(false);
        }
        match &work.item {
            WorkItem::Timer { name, firing } => {
                Ok(records.snapshot(owned, entity).await?.firing(name) == Some(*firing))
            }
            WorkItem::Message(log, index) => {
                let inbox = entity.part(KeyType::Inbox, b"");
                let held = records.hold(owned, &inbox, Access::Lock).await?;
                let is_first =
                    held.step(|shard, hold| shard.is_first(hold, Position::new(*log, *index)));
                let durable = held.sync();
                drop(held);
                let is_first = durable.await.and(is_first);
                is_first.map_err(|_| self.custody.unavailable())
            }
            WorkItem::Step { job, seed, step } => {
                let content = records.snapshot(owned, entity).await?;
                let reader = Reader::unlocked(records, owned, entity, &content);
                reader.can_step_run(job, seed, step.as_deref()).await
            }
        }
    }
}
