//! The owner's side of what operators do with jobs.

use bytes::Bytes;
use funk::OwnedShard;

use super::Inspector;
use crate::engine::jobs::lifecycle::Phase;
use crate::engine::jobs::record::JobRecord;
use crate::engine::rows::Row;
use crate::format::feed::changes::TRACES;
use crate::format::key_type::KeyType;
use crate::format::keys::last_number;
use crate::format::record::{Record, RecordKey};
use crate::format::steps::{Deadline, Source, wait_row};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::changes::JobChange;
use crate::shell::transaction::{Commit, Transaction};
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::wire::{JobReport, encode};

#[derive(PartialEq)]
pub(super) enum Repair {
    /// It also resumes a kept job.
    Retry,
    /// It also discards a kept job.
    Cancel,
    /// With the reason.
    Abort(String),
}

impl Inspector {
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
        let running = self.scheduler.running.attempt(&job);
        let mut report = JobReport {
            entity: entity.clone(),
            name: String::new(),
            timer: record.timer,
            is_running: running.is_some(),
            attempt: record.attempt(),
            step: running.map_or(record.progress.step, |running| {
                running.read(|state| state.last_step().map(str::to_owned))
            }),
            wait: None,
            failure: None,
            last_error: record.progress.error,
            tickets: Vec::new(),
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
            report.wait = content.head().waits.get(name).cloned();
            let is_waiting = report.wait.is_some();
            if let Some(wait) = &mut report.wait {
                let row = wait_row(&wait.name);
                match reader.job_json::<Deadline>(name, &row).await? {
                    Some(Deadline { sources, .. }) if !sources.is_empty() => {
                        wait.takes_signal = true;
                        wait.name = Vec::from_iter(sources.iter().map(Source::name)).join(" or ");
                    }
                    // Only steps are pending, so this is no sleep.
                    None if !report.tickets.is_empty() => report.wait = None,
                    _ => {}
                }
            }
            if is_waiting
                && let Some((step, begun)) = reader.failing_step(name, self.node.now_ms()).await?
            {
                report.timer.failures = begun.failures;
                (report.step, report.last_error) = (Some(step), begun.error);
            }
            report.failure = reader.failure(name).await?;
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

    /// Responds with whether there was such a job. With `failed_ms`, it must be kept since that failure (rule W14).
    pub(super) async fn repair_job(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        job: &str,
        repair: Repair,
        failed_ms: Option<u64>,
    ) -> Result<Bytes, Error> {
        let mut transaction = Transaction::open(&self.records, owned, entity, None).await?;
        let head = transaction.draft().content.head();
        let kept_ms = head.kept.get(job).map(|kept| kept.failed_ms);
        let is_found = match (failed_ms, &repair) {
            (Some(_), _) => kept_ms == failed_ms,
            (None, Repair::Abort(_)) => head.jobs.contains_key(job),
            (None, _) => head.jobs.contains_key(job) || kept_ms.is_some(),
        };
        let mut steps = transaction.draft_mut().steps(&self.records);
        let cancels = is_found && repair == Repair::Cancel;
        match repair {
            _ if !is_found => {}
            Repair::Cancel => steps.writer.change_job(job, JobChange::Cancel),
            Repair::Abort(reason) => _ = steps.fail_job(job, &reason).await?,
            Repair::Retry if kept_ms.is_some() => _ = steps.resume_job(job).await?,
            Repair::Retry => {
                steps.skip_backoffs(job, None).await?;
                // The handler of a failure must not change what a resumption forgets.
                if steps.phase(job).await? == Phase::Running {
                    steps.forget_final_errors(job).await?;
                }
                steps.note_failures(job, None);
                steps.writer.renew_job(job, None);
            }
        }
        let mut writer = steps.writer;
        if cancels && writer.content.head().maps.contains_key(TRACES) {
            writer.put(TRACES, format!("jobs/{job}").as_bytes(), None);
        }
        // Also without a change: what has removed the job may not be durable yet.
        transaction.commit(&self.records, Commit::default()).await?;
        if cancels {
            tracing::warn!(node = %self.node.name(), %entity, job, "an operator has cancelled a job");
        }
        Ok(encode(&is_found))
    }
}
