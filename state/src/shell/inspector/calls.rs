//! The owner's side of what operators do with collections and messages.

use std::ops::Range;

use bytes::Bytes;
use funk::OwnedShard;
use futures_util::future::try_join_all;

use super::Inspector;
use crate::engine::Access;
use crate::engine::jobs::JobRecord;
use crate::engine::rows::{ONLY, Row};
use crate::format::feed::changes::TRACES;
use crate::format::head::Head;
use crate::format::key_type::KeyType;
use crate::format::keys::{last_number, prefixed};
use crate::format::record::{Content, Record, RecordKey};
use crate::format::steps::{Deadline, Source, wait_row};
use crate::lock;
use crate::shell::records::reads::Layers;
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::{Commit, Transaction};
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::position::Position;
use crate::wire::{Discarded, Import, Inspect, JobReport, encode};

/// So many messages fit one transaction, whatever their receiver's key.
const ROWS_PER_PAGE: usize = 128;
/// So many of the longest keys fit one commit.
const DISCARDS_PER_COMMIT: usize = 512;

/// Whether an operator's scan of these keys must wait for what other shards have written to them.
fn needs_barrier(key_type: KeyType) -> bool {
    use KeyType::*;
    match key_type {
        Arrival => true,
        // Other shards write these too, but operators only measure them.
        Term | Mark => false,
        Entity | IdempotencyKey | Reply | Rest | Inbox | Job | Waiting | Row | Garbage
        | Catalog | Period => false,
    }
}

#[derive(PartialEq)]
enum Repair {
    Retry,
    Cancel,
    /// With the reason.
    Abort(String),
}

impl Inspector {
    pub(crate) async fn inspect(
        &self,
        owned: OwnedShard,
        key: &[u8],
        call: Inspect,
    ) -> Result<Bytes, Error> {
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
                Ok(encode(&(jobs, rest)))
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
                self.repair_job(owned, &RecordKey::checked(&kind, key)?, &job, Repair::Retry)
                    .await
            }
            Inspect::CancelJob(kind, job) => {
                self.repair_job(
                    owned,
                    &RecordKey::checked(&kind, key)?,
                    &job,
                    Repair::Cancel,
                )
                .await
            }
            Inspect::AbortJob(kind, job, reason) => {
                self.repair_job(
                    owned,
                    &RecordKey::checked(&kind, key)?,
                    &job,
                    Repair::Abort(reason),
                )
                .await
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
            Inspect::Check(contents) => Ok(encode(&self.check_imports(&contents))),
            Inspect::ImportEntity(kind, content, head) => {
                self.gateway
                    .check_sections("repeating timers and indexes")?;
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
        if KeyType::of(&range.start).is_some_and(needs_barrier) {
            self.records.barrier().await?;
        }
        let mut scan = Scan::new(owned.shard, range, ROWS_PER_PAGE);
        let rows = self
            .records
            .read_step(owned, &mut scan, Layers::default())
            .await?;
        Ok((rows, scan.range))
    }

    /// `None` if the job has lost the id of this record.
    async fn report_job(
        &self,
        owned: OwnedShard,
        (key, value): Row,
    ) -> Result<Option<JobReport>, Error> {
        let job = RecordKey(key);
        let is_job = matches!(job.key_type(), Some(KeyType::Job | KeyType::Waiting));
        let Some((entity, _)) = job.as_part().filter(|_| is_job) else {
            return Ok(None);
        };
        let record = JobRecord::of(&Record::decode(&value).unwrap_or_default().content);
        let running = self.scheduler.running.attempt(&job);
        let mut report = JobReport {
            entity: entity.clone(),
            name: String::new(),
            timer: record.timer,
            is_running: running.is_some(),
            attempt: record.attempt(),
            step: running.map_or(record.progress.step, |running| {
                lock(&running.notes).step.clone()
            }),
            wait: None,
            failure: None,
            last_error: record.progress.error,
        };
        let named = async {
            let content = self.records.snapshot(owned, &entity).await?;
            let Some(name) = content.head().job_name(JobId(last_number(&job.0))) else {
                return Ok(false);
            };
            let reader = Reader::unlocked(&self.records, owned, &entity, &content);
            report.name = name.clone();
            report.wait = content.head().waits.get(name).cloned();
            if let Some(wait) = &mut report.wait
                && let Some(deadline) = reader
                    .job_json::<Deadline>(name, &wait_row(&wait.name))
                    .await?
                && !deadline.sources.is_empty()
            {
                wait.takes_signal = true;
                wait.name = Vec::from_iter(deadline.sources.iter().map(Source::name)).join(" or ");
            }
            report.failure = reader.failure(name).await?;
            Ok::<_, Error>(true)
        };
        match named.await {
            Ok(false) => return Ok(None),
            Ok(true) if report.last_error.is_some() => {}
            Ok(true) => report.last_error = self.scheduler.timer_errors.last(&job, ONLY),
            Err(error) if error.kind() == ErrorKind::Unreadable => {
                report.last_error = Some(error.to_string());
            }
            Err(error) => return Err(error),
        }
        Ok(Some(report))
    }

    async fn repair_job(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        job: &str,
        repair: Repair,
    ) -> Result<Bytes, Error> {
        let mut transaction = Transaction::open(&self.records, owned, entity, None).await?;
        if !transaction.draft().content.head().jobs.contains_key(job) {
            return Ok(encode(&false));
        }
        let mut steps = transaction.draft_mut().steps(&self.records);
        let cancels = repair == Repair::Cancel;
        match repair {
            Repair::Cancel => _ = steps.writer.end_job(job),
            Repair::Abort(reason) => _ = steps.fail_job(job, &reason).await?,
            Repair::Retry => {
                steps.skip_backoffs(job, None).await?;
                steps.writer.renew_job(job, None);
            }
        }
        let mut writer = steps.writer;
        if cancels && writer.content.head().maps.contains_key(TRACES) {
            writer.put(TRACES, format!("jobs/{job}").as_bytes(), None);
        }
        transaction.commit(&self.records, Commit::default()).await?;
        if cancels {
            tracing::warn!(node = %self.node.name(), %entity, job, "an operator has cancelled a job");
        }
        Ok(encode(&true))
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
