//! Starts and ends jobs, and keeps their outcomes (rules W4, W5 and W10).

use super::{FEATURE, Steps, json, parse, text};
use crate::format::record::State;
use crate::format::steps::{
    ENDED, FAILURE, RETRY, SHARED_MAP, Wait, failure_row, mailbox_row, map_of, result_row,
};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::{Reader, Writer, check_row};
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::types::ids::JobId;
use crate::types::limits::MAX_JOB_OUTCOMES;
use crate::types::retry::{JobOutcome, RetryPolicy, shortened};

impl Reader<'_> {
    pub(crate) async fn outcome_of(&self, job: &str) -> Result<JobOutcome<State>, Error> {
        if self.head.jobs.contains_key(job) {
            return Ok(JobOutcome::Running);
        }
        if let Some(reason) = self.one_row(SHARED_MAP, &failure_row(job)).await? {
            return Ok(JobOutcome::Failed(
                String::from_utf8_lossy(&reason.data).into_owned(),
            ));
        }
        let result = self.one_row(SHARED_MAP, &result_row(job)).await?;
        Ok(result.map_or(JobOutcome::NoResult, JobOutcome::Succeeded))
    }
}

impl Writer<'_> {
    /// Starts a job, in place of one with that name. A job that starts itself anew keeps its unread signals (rule W9).
    pub(crate) fn start_job(&mut self, job: &str, policy: Option<RetryPolicy>) {
        match self.is_run_by(job) && !mutated(Mutant::ContinuedJobLosesSignals) {
            true => self.remove_steps(job),
            false => _ = self.end_job(job),
        }
        if !mutated(Mutant::OutcomeOutlivesRestart) {
            self.remove_outcome(job);
        }
        self.renew_job(job, None);
        if let Some(policy) = policy {
            let checked = self.records.gateway.check_sections(FEATURE);
            let row = checked.map(|()| json(&policy));
            self.put(&map_of(job), RETRY.as_bytes(), Some(row));
        }
    }

    /// Whether this transaction belongs to the current attempt of the job.
    pub(super) fn is_run_by(&self, job: &str) -> bool {
        self.changes
            .attempt
            .is_some_and(|id| self.content.head().jobs.get(job) == Some(&id))
    }

    fn remove_steps(&mut self, job: &str) {
        if !mutated(Mutant::StepsOutliveJob) {
            self.clear(|head| head.maps.remove(&map_of(job)));
        }
    }

    fn remove_shared(&mut self, item: &str) {
        if self.content.head().maps.contains_key(SHARED_MAP) {
            self.put(SHARED_MAP, item.as_bytes(), None);
        }
    }

    fn remove_outcome(&mut self, job: &str) {
        self.remove_shared(&result_row(job));
        self.remove_shared(&failure_row(job));
    }

    /// Removes a job with its steps (rule W5). Its unread signals stay for the program. Returns whether there was a job.
    pub(crate) fn end_job(&mut self, job: &str) -> bool {
        self.remove_steps(job);
        self.remove_shared(&mailbox_row(job));
        // A job that is cancelled has not succeeded, whatever it has set so far.
        if !self.is_run_by(job) && self.content.head().jobs.contains_key(job) {
            self.remove_shared(&result_row(job));
        }
        self.content.edit_head(|head| {
            head.waits.remove(job);
            head.jobs.remove(job).is_some()
        })
    }

    /// Gives a job a new id. That ends its attempt (rule E19), and replaces its record by one that waits, or is due at once.
    pub(crate) fn renew_job(&mut self, job: &str, wait: Option<Wait>) {
        let id = JobId(self.records.node.new_id());
        self.content.edit_head(|head| {
            head.jobs.insert(job.to_owned(), id);
            match wait {
                Some(wait) => head.waits.insert(job.to_owned(), wait),
                None => head.waits.remove(job),
            }
        });
    }
}

impl Steps<'_> {
    /// Rule W4: from now on the job's attempts go to the handler of its failure. Returns `false` if it has ended or failed already.
    pub(crate) async fn fail_job(&mut self, job: &str, reason: &str) -> Result<bool, Error> {
        self.writer.records.gateway.check_sections(FEATURE)?;
        if self.id_of(job).is_none() || self.get(job, FAILURE).await?.is_some() {
            return Ok(false);
        }
        // The SDKs take an empty reason for none.
        let reason = text(shortened(if reason.is_empty() {
            "no reason was given"
        } else {
            reason
        }));
        if self.writer.records.gateway.has_workflows() {
            self.keep_outcome(job, &failure_row(job), reason.clone())
                .await?;
        }
        self.put(job, FAILURE, reason)?;
        self.writer.renew_job(job, None);
        if mutated(Mutant::FailureUnreported) {
            self.writer.end_job(job);
        }
        Ok(true)
    }

    /// Stores what those who wait for the job get once it has ended.
    pub(crate) async fn set_result(
        &mut self,
        attempt: &Attempt,
        result: State,
    ) -> Result<(), Error> {
        self.writer.records.gateway.check_workflows()?;
        let job = &attempt.name;
        check_row(&result).map_err(|error| attempt.cannot_store(job, error))?;
        self.keep_outcome(job, &result_row(job), result).await
    }

    async fn keep_outcome(&mut self, job: &str, item: &str, value: State) -> Result<(), Error> {
        let ended = self.view().one_row(SHARED_MAP, ENDED).await?;
        let mut ended: Vec<String> = ended.and_then(|row| parse(row).ok()).unwrap_or_default();
        ended.retain(|name| name != job);
        if ended.len() >= MAX_JOB_OUTCOMES
            && let Some(oldest) = ended.iter().position(|name| self.id_of(name).is_none())
        {
            self.writer.remove_outcome(&ended.remove(oldest));
        }
        ended.push(job.to_owned());
        self.put_shared(ENDED, Some(json(&ended)))?;
        self.put_shared(item, Some(value))
    }
}
