//! The results and failures of jobs, which outlive them (rule W10).

use super::{Steps, json, parse};
use crate::format::record::State;
use crate::format::runs::function_of;
use crate::format::steps::{ENDED, SHARED_MAP, failure_row, result_row};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::types::limits::MAX_JOB_OUTCOMES;
use crate::types::retry::JobOutcome;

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

impl Steps<'_> {
    /// Stores what those who wait for the job get once it has ended.
    pub(crate) async fn set_result(
        &mut self,
        attempt: &Attempt,
        result: State,
    ) -> Result<(), Error> {
        let job = &attempt.name;
        attempt.check_result(&result)?;
        self.keep_outcome(job, &result_row(job), result).await
    }

    pub(super) async fn keep_outcome(
        &mut self,
        job: &str,
        item: &str,
        value: State,
    ) -> Result<(), Error> {
        // The outcome of a run stays for a time, however many others end (rule W34).
        if function_of(job).is_some() {
            return self.put_shared(item, Some(value));
        }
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
