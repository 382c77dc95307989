//! The owner's side of what operators do with collections and messages.

use std::ops::Range;

use bytes::Bytes;
use funk::OwnedShard;
use futures_util::future::try_join_all;

use super::Inspector;
use super::jobs::Expected;
use crate::engine::Access;
use crate::engine::rows::Row;
use crate::format::head::Head;
use crate::format::job_notes::List;
use crate::format::key_type::KeyType;
use crate::format::keys::prefixed;
use crate::format::record::{Content, RecordKey};
use crate::shell::records::reads::Layers;
use crate::shell::transaction::{Commit, Transaction};
use crate::store::Scan;
use crate::types::error::Error;
use crate::types::position::Position;
use crate::wire::{Discarded, Import, Inspect, JobRepair, encode};

/// So many messages fit one transaction, whatever their receiver's key.
const ROWS_PER_PAGE: usize = 128;
/// So many of the longest keys fit one commit.
const DISCARDS_PER_COMMIT: usize = 512;

/// Whether an operator's scan of these keys must wait for what other shards have written to them.
fn needs_barrier(key_type: KeyType) -> bool {
    use KeyType::*;
    match key_type {
        Arrival => true,
        // Other shards write these too, but operators only measure them. The lists of jobs are an exception.
        Term | Mark => false,
        Entity | IdempotencyKey | Reply | Rest | Inbox | Job | Waiting | Row | Garbage
        | Catalog | Period | Limit => false,
    }
}

impl Inspector {
    pub(crate) async fn inspect(
        &self,
        owned: OwnedShard,
        key: &[u8],
        call: Inspect,
    ) -> Result<Bytes, Error> {
        let repair = |kind: String, job: String, how, expected| async move {
            let entity = RecordKey::checked(&kind, key)?;
            self.repair_job(owned, &entity, &job, how, expected).await
        };
        match call {
            Inspect::Scan(range) => Ok(encode(&self.first_rows(owned, range).await?)),
            Inspect::Keys(kind, after) => {
                Ok(encode(&self.keys(owned, kind.as_deref(), after).await?))
            }
            Inspect::Kinds => Ok(encode(&self.kinds.names())),
            Inspect::Jobs(range) => {
                let (rows, rest) = self.first_rows(owned, range).await?;
                let jobs = rows.into_iter().map(|row| self.report_job(owned, row));
                let jobs: Vec<_> = try_join_all(jobs).await?.into_iter().flatten().collect();
                let tickets = Vec::from_iter(jobs.iter().map(|job| &job.tickets));
                let revisions = Vec::from_iter(jobs.iter().map(|job| job.revision));
                let relatives = Vec::from_iter(jobs.iter().map(|job| &job.relatives));
                Ok(encode(&(&jobs, rest, tickets, revisions, relatives)))
            }
            Inspect::Retry(kind) => {
                self.unblock(owned, &RecordKey::checked(&kind, key)?, None)
                    .await
            }
            Inspect::Discard(kind, message) => {
                self.unblock(owned, &RecordKey::checked(&kind, key)?, Some(message))
                    .await
            }
            Inspect::DiscardAll(kind) => {
                let discarded = self
                    .discard_all(owned, &RecordKey::checked(&kind, key)?)
                    .await?;
                Ok(encode(&discarded))
            }
            Inspect::RetryJob(kind, job) => {
                repair(kind, job, JobRepair::Retry, Expected::Any).await
            }
            Inspect::CancelJob(kind, job) => {
                repair(kind, job, JobRepair::Cancel, Expected::Any).await
            }
            Inspect::AbortJob(kind, job, reason) => {
                repair(kind, job, JobRepair::Abort(reason), Expected::Any).await
            }
            Inspect::EndFailure {
                kind,
                job,
                failed_ms,
                resumes,
            } => {
                let how = if resumes {
                    JobRepair::Retry
                } else {
                    JobRepair::Cancel
                };
                repair(kind, job, how, Expected::KeptSince(failed_ms)).await
            }
            Inspect::RepairJob {
                kind,
                job,
                revision,
                repair: how,
            } => repair(kind, job, how, Expected::Revision(revision)).await,
            Inspect::DiscardUnread {
                kind,
                job,
                since_ms,
            } => {
                let entity = RecordKey::checked(&kind, key)?;
                let was_found = self.discard_unread(owned, &entity, &job, since_ms);
                Ok(encode(&was_found.await?))
            }
            Inspect::RepeatTimer(kind, name, rule) => {
                self.kinds.by_name(&kind)?;
                let mut transaction =
                    Transaction::open(&self.records, owned, &RecordKey::checked(&kind, key)?, None)
                        .await?;
                transaction
                    .draft_mut()
                    .writer(&self.records)
                    .repeat_timer(&name, &rule);
                transaction.commit(&self.records, Commit::default()).await?;
                Ok(Bytes::new())
            }
            Inspect::ResendRejected(ref kind, id) | Inspect::DiscardRejected(ref kind, id) => {
                let (records, entity) = (&self.records, RecordKey::checked(kind, key)?);
                let resends = matches!(call, Inspect::ResendRejected(..));
                let mut transaction = Transaction::open(records, owned, &entity, None).await?;
                let is_found = transaction
                    .draft_mut()
                    .take_rejected(records, id, resends)
                    .await?;
                transaction.commit(records, Commit::default()).await?;
                Ok(encode(&is_found))
            }
            Inspect::Revision(kind, has_rows) => {
                let entity = RecordKey::checked(&kind, key)?;
                Ok(encode(&self.revision(owned, &entity, has_rows).await?))
            }
            Inspect::Repair(kind, changes) => {
                let entity = RecordKey::checked(&kind, key)?;
                Ok(encode(&self.repair(owned, &entity, changes).await?))
            }
            Inspect::Check(contents) => Ok(encode(&self.check_imports(&contents))),
            Inspect::ImportEntity(kind, content, head) => {
                self.gateway.check_rows()?;
                let head = Head::decode(&head).map_err(Error::invalid)?;
                self.import(owned, &kind, key, Import::Entity(content, head))
                    .await?;
                Ok(Bytes::new())
            }
            Inspect::Import(kind, import) => {
                self.import(owned, &kind, key, import).await?;
                Ok(Bytes::new())
            }
        }
    }

    /// The first stored rows of a range, and the rest of the range.
    async fn first_rows(
        &self,
        owned: OwnedShard,
        range: Range<Bytes>,
    ) -> Result<(Vec<Row>, Range<Bytes>), Error> {
        if range.is_empty() || !self.gateway.store.has_rows() {
            return Ok(Default::default());
        }
        // Waits for the claim.
        self.records
            .hold(owned, &RecordKey::checked("", b"")?, Access::Read)
            .await?;
        if KeyType::of(&range.start).is_some_and(needs_barrier) || List::holds(&range.start) {
            self.records.barrier().await?;
        }
        let mut scan = Scan::new(owned.shard, range, ROWS_PER_PAGE);
        let rows = self
            .records
            .read_step(owned, &mut scan, Layers::default())
            .await?;
        Ok((rows, scan.range))
    }

    async fn unblock(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        discarded: Option<Position>,
    ) -> Result<Bytes, Error> {
        if self.custody.is_suspended() {
            return Err(Error::suspended());
        }
        let inbox = self
            .records
            .hold(owned, &entity.part(KeyType::Inbox, b""), Access::Lock)
            .await?;
        let now = self.node.now();
        let failed = |reset| self.custody.after_reset(reset);
        let first = inbox
            .read(&self.records)
            .map_err(|abort| self.records.error_of(abort))?
            .content
            .first_message();
        let is_found = inbox.step(|shard, hold| match (first, discarded) {
            (None, _) => Ok(false),
            (_, Some(message)) => shard.discard(hold, message, now),
            (_, None) => shard.reschedule(hold, Some(now.wall_ms)).map(|()| true),
        });
        inbox.sync().await.map_err(failed)?;
        if let (Ok(true), Some(position)) = (is_found, discarded) {
            tracing::warn!(node = %self.node.name(), %entity, %position, "an operator has discarded a message");
        }
        Ok(encode(&is_found.map_err(failed)?))
    }

    /// Empties an entity's inbox, and deletes its first arrivals.
    async fn discard_all(&self, owned: OwnedShard, entity: &RecordKey) -> Result<Discarded, Error> {
        if !self.gateway.store.has_rows() {
            return Ok(Discarded::default());
        }
        self.records.barrier().await?;
        // The lock keeps arrivals from being taken in. A running handler then finds that its message is no longer the first.
        let inbox = entity.part(KeyType::Inbox, b"");
        let mut inbox = Transaction::lock(&self.records, owned, &inbox).await?;
        let arrivals = prefixed(entity.part(KeyType::Arrival, b"").0);
        let mut scan = Scan::new(owned.shard, arrivals, DISCARDS_PER_COMMIT).keys_only();
        let arrived = self
            .records
            .read_step(owned, &mut scan, Layers::under(&inbox.held))
            .await?;
        inbox.load_or_clear(&self.records)?;
        let messages = inbox.draft().content.messages().len() + arrived.len() as u64;
        inbox.replace(Content::default());
        for (key, _) in arrived {
            inbox.draft_mut().changes.edits.set(key, None)?;
        }
        inbox.commit(&self.records, Commit::verbatim()).await?;
        if messages > 0 {
            tracing::warn!(node = %self.node.name(), %entity, messages, "an operator has discarded messages");
        }
        Ok(Discarded {
            messages,
            has_more: !scan.range.is_empty(),
        })
    }
}
