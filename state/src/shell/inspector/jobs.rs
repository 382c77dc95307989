//! The owner's side of what operators do with jobs.

use bytes::Bytes;
use funk::OwnedShard;
use xxhash_rust::xxh3::xxh3_64;

use super::Inspector;
use crate::engine::jobs::lifecycle::Phase;
use crate::engine::jobs::record::JobRecord;
use crate::engine::rows::Row;
use crate::format::key_type::KeyType;
use crate::format::keys::{last_number, successor};
use crate::format::record::{Record, RecordKey};
use crate::format::steps::{Deadline, Source, wait_row};
use crate::mutants::{Mutant, mutated};
use crate::shell::records::reads::Layers;
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::{Commit, Transaction};
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::limits::MAX_RACE_SOURCES;
use crate::wire::{JobRepair, JobReport, encode};

/// What a job must be, or a repair leaves it alone.
pub(super) enum Expected {
    Any,
    /// Kept since the failure at this time (rule W14).
    KeptSince(u64),
    /// Running or waiting, with this revision (rule W22).
    Revision(u64),
}

/// Rule W22. It changes when the job moves on, but not when it only fails again in the same place.
async fn revision(
    reader: &Reader<'_>,
    job: &str,
    record: &JobRecord,
    running_step: Option<&str>,
) -> Result<u64, Error> {
    let id = reader.head.jobs.get(job).map(|id| id.0);
    // A job that waits gets a new id before it does anything else.
    let place = match reader.head.waits.contains_key(job) || mutated(Mutant::RevisionOmitsSteps) {
        true => None,
        false => {
            let is_failing = record.timer.failures > 0;
            let failed_step = record.progress.step.as_deref();
            let step = if is_failing {
                failed_step
            } else {
                running_step
            };
            Some((is_failing, step, reader.count_outcomes(job).await?))
        }
    };
    Ok(xxh3_64(&encode(&(id, place))))
}

impl Inspector {
    /// `None` unless an attempt runs. It has the step that the attempt has last begun.
    fn running_step(&self, record: &RecordKey) -> Option<Option<String>> {
        let attempt = self.scheduler.running.attempt(record)?;
        Some(attempt.read(|state| state.last_step().map(str::to_owned)))
    }

    /// `None` if the job has lost the id of this record.
    pub(super) async fn report_job(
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
        let running = self.running_step(&job);
        let (is_running, running_step) = (running.is_some(), running.flatten());
        let failed_step = record.progress.step.clone();
        // An attempt has no step while it replays, and the job is still where it has failed.
        let failed_step = failed_step.filter(|_| !is_running || record.timer.failures > 0);
        let mut report = JobReport {
            entity: entity.clone(),
            name: String::new(),
            timer: record.timer,
            is_running,
            attempt: record.attempt(),
            step: running_step.clone().or(failed_step),
            wait: None,
            failure: None,
            last_error: record.progress.error.clone(),
            tickets: Vec::new(),
            // It stays if the entity cannot be read. A repair then fails with that error.
            revision: Some(0),
            relatives: Default::default(),
        };
        let named = async {
            let content = self.records.snapshot(owned, &entity).await?;
            let Some(name) = content.head().job_name(JobId(last_number(&job.0))) else {
                return Ok(false);
            };
            let reader = Reader::unlocked(&self.records, owned, &entity, &content);
            report.name = name.clone();
            let tickets = content.head().tickets_of(name);
            report.tickets = Vec::from_iter(tickets.map(|(step, own)| (step.clone(), own.clone())));
            report.relatives = reader.relatives(name).await?;
            report.wait = content.head().waits.get(name).cloned();
            let is_waiting = report.wait.is_some();
            if let Some(wait) = &mut report.wait {
                let row = wait_row(&wait.name);
                let deadline = reader.job_json::<Deadline>(name, &row).await?;
                let is_sleep = deadline.as_ref().is_some_and(|it| it.sources.is_empty());
                let Deadline {
                    sources, beside, ..
                } = deadline.unwrap_or_default();
                let signals = sources
                    .iter()
                    .chain(&beside)
                    .filter(|it| !matches!(it, Source::Step(_)));
                let names = Vec::from_iter(signals.map(Source::name));
                if !names.is_empty() {
                    let own = wait.takes_signal.then_some(&*wait.name).into_iter();
                    wait.name =
                        Vec::from_iter(own.chain(names).take(MAX_RACE_SOURCES)).join(" or ");
                    wait.takes_signal = true;
                } else if !is_sleep && (!report.tickets.is_empty() || report.relatives.open > 0) {
                    // Only steps are pending.
                    report.wait = None;
                }
            }
            if is_waiting
                && let Some((step, begun)) = reader.failing_step(name, self.node.now_ms()).await?
            {
                report.timer.failures = begun.failures;
                (report.step, report.last_error) = (Some(step), begun.error);
            }
            report.failure = reader.failure(name).await?;
            report.revision =
                Some(revision(&reader, name, &record, running_step.as_deref()).await?);
            Ok::<_, Error>(true)
        };
        match named.await {
            Ok(false) => return Ok(None),
            Ok(true) => {}
            Err(error) if error.kind() == ErrorKind::Unreadable => {
                report.last_error = Some(error.to_string());
            }
            Err(error) => return Err(error),
        }
        Ok(Some(report))
    }

    /// The revision of a job that runs or waits, under its entity's lock.
    async fn locked_revision(&self, reader: &Reader<'_>, job: &str) -> Result<Option<u64>, Error> {
        let Some(id) = reader.head.jobs.get(job) else {
            return Ok(None);
        };
        let key = reader.key.part(KeyType::Job, &id.0.to_be_bytes());
        let mut scan = Scan::new(reader.owned.shard, key.0.clone()..successor(&key.0), 1);
        let read = self
            .records
            .read_step(reader.owned, &mut scan, Layers::default());
        let stored = read
            .await?
            .pop()
            .and_then(|(_, value)| Record::decode(&value).ok());
        let record = JobRecord::of(&stored.unwrap_or_default().content);
        let step = self.running_step(&key).flatten();
        revision(reader, job, &record, step.as_deref())
            .await
            .map(Some)
    }

    /// Deletes unread signals, a page in each commit. Returns whether there were any since this time.
    pub(super) async fn discard_unread(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        job: &str,
        since_ms: u64,
    ) -> Result<bool, Error> {
        let (mut was_found, mut has_more) = (false, true);
        while has_more {
            let mut transaction = Transaction::open(&self.records, owned, entity, None).await?;
            let left = transaction.draft().content.head().left.get(job);
            let is_found = left.is_some_and(|left| left.since_ms == since_ms);
            let mut steps = transaction.draft_mut().steps(&self.records);
            has_more = is_found && steps.discard_unread(job).await?;
            transaction.commit(&self.records, Commit::default()).await?;
            was_found |= is_found;
        }
        if was_found {
            tracing::warn!(node = %self.node.name(), %entity, job, "an operator has discarded unread signals");
        }
        Ok(was_found)
    }

    /// Responds with whether the job was there as expected.
    pub(super) async fn repair_job(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        job: &str,
        repair: JobRepair,
        expected: Expected,
    ) -> Result<Bytes, Error> {
        let mut transaction = Transaction::open(&self.records, owned, entity, None).await?;
        let head = transaction.draft().content.head();
        let kept_ms = head.kept.get(job).map(|kept| kept.failed_ms);
        let is_found = match (expected, &repair) {
            (Expected::KeptSince(failed_ms), _) => kept_ms == Some(failed_ms),
            (Expected::Revision(revision), _) if !mutated(Mutant::RepairIgnoresRevision) => {
                let reader = transaction.draft().reader(&self.records);
                self.locked_revision(&reader, job).await? == Some(revision)
            }
            (_, JobRepair::Abort(_)) => head.jobs.contains_key(job),
            _ => head.jobs.contains_key(job) || kept_ms.is_some(),
        };
        let mut steps = transaction.draft_mut().steps(&self.records);
        let cancels = is_found && repair == JobRepair::Cancel;
        match repair {
            _ if !is_found => {}
            JobRepair::Cancel => steps.writer.cancel_job(job),
            JobRepair::Abort(reason) => _ = steps.fail_job(job, &reason).await?,
            JobRepair::Retry if kept_ms.is_some() => _ = steps.resume_job(job).await?,
            JobRepair::Retry => {
                steps.skip_backoffs(job, None).await?;
                // The handler of a failure must not change what a resumption forgets.
                if steps.phase(job).await? == Phase::Running {
                    steps.forget_final_errors(job).await?;
                }
                steps.note_failures(job, None);
                steps.writer.renew_job(job, None);
            }
        }
        // Also without a change: what has removed the job may not be durable yet.
        transaction.commit(&self.records, Commit::default()).await?;
        if cancels {
            tracing::warn!(node = %self.node.name(), %entity, job, "an operator has cancelled a job");
        }
        Ok(encode(&is_found))
    }
}
