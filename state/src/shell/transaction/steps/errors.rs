//! The errors of steps, and the retries that their own policies allow (rules W6 and W7).

use super::{Steps, json, parse};
use crate::format::record::State;
use crate::format::steps::{BEGUN, Begun, StoredError, begun_row, error_row, error_rows, map_of};
use crate::lock;
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::attempt::{Attempt, check_name};
use crate::types::error::Error;
use crate::types::items::Items;
use crate::types::limits::{MAX_STEP_ERROR_BYTES, MAX_STEPS};
use crate::types::retry::{RetryPolicy, shortened};

/// So many rows of a job can be changed in one commit.
const ROWS_PER_COMMIT: usize = 512;

fn error_count(attempt: &Attempt, step: &str) -> u32 {
    lock(&attempt.notes)
        .error_counts
        .get(step)
        .copied()
        .unwrap_or(0)
}

fn errors_from(step: &str, number: u32) -> Items {
    Items::prefix(error_rows(step)).from(error_row(step, number))
}

impl Steps<'_> {
    /// The stored error that the next use of a step yields.
    pub(super) async fn stored_error(
        &self,
        attempt: &Attempt,
        step: &str,
    ) -> Result<Option<StoredError>, Error> {
        if lock(&attempt.stored).lacks(&error_rows(step)) {
            return Ok(None);
        }
        let items = errors_from(step, error_count(attempt, step));
        let rows = self.view().items(&map_of(&attempt.name), &items, 1).await?;
        rows.first()
            .map(|(_, row)| parse(State::of_row(row)?))
            .transpose()
    }

    /// The job continues, so this stores the errors of all steps but the one that it retries. Call it at most once in a transaction: an
    /// error counts as stored when its row is found.
    pub(crate) async fn store_errors(
        &mut self,
        attempt: &Attempt,
        retried: Option<&str>,
    ) -> Result<(), Error> {
        let job = &attempt.name;
        if self.id_of(job) != Some(attempt.id) || mutated(Mutant::CaughtErrorForgotten) {
            return Ok(());
        }
        let unstored = lock(&attempt.notes).unstored.clone();
        for ((step, number), error) in unstored {
            if retried == Some(&step) {
                continue;
            }
            let row = error_row(&step, number);
            match self.get(job, &row).await? {
                Some(_) => _ = lock(&attempt.notes).unstored.remove(&(step, number)),
                None => self.put_own(attempt, &row, json(&error))?,
            }
        }
        Ok(())
    }

    /// The action of a step has failed, or without an error wants to run again. Returns whether its policy retries it.
    pub(crate) async fn fail_step(
        &mut self,
        attempt: &Attempt,
        step: &str,
        mut error: Option<StoredError>,
        policy: Option<RetryPolicy>,
    ) -> Result<bool, Error> {
        self.writer.records.gateway.check_workflows()?;
        match policy {
            Some(_) => self.check_usable(attempt, step)?,
            // A step may be cut off just after its result was stored.
            None => check_name(step)?,
        }
        if let Some(error) = &mut error {
            error.message = shortened(&error.message);
            Error::check_size(
                "the size of a step's error in bytes",
                error.data.len(),
                MAX_STEP_ERROR_BYTES,
            )?;
        }
        if let Some(policy) = policy {
            let message = error.as_ref().map(|error| error.message.clone());
            if self
                .plan_retry(&attempt.name, step, message, policy)
                .await?
            {
                return Ok(true);
            }
        }
        let mut error =
            error.ok_or_else(|| Error::invalid("a step that is not retried needs an error"))?;
        error.is_final = policy.is_some();
        let number = error_count(attempt, step);
        if error.is_final {
            self.put_own(attempt, &error_row(step, number), json(&error))?;
        }
        let unstored = lock(&attempt.notes).unstored.len();
        Error::check_size("the number of a job's errors", unstored, MAX_STEPS)?;
        attempt.note_error(step, error);
        Ok(false)
    }

    /// Counts a failure. After the last attempt it returns `false`, and a further use of the step counts anew.
    async fn plan_retry(
        &mut self,
        job: &str,
        step: &str,
        error: Option<String>,
        policy: RetryPolicy,
    ) -> Result<bool, Error> {
        let row = begun_row(step);
        let earlier: Option<Begun> = self.view().job_json(job, &row).await?;
        let earlier =
            earlier.ok_or_else(|| Error::invalid(format!("the step {step:?} has not begun")))?;
        let failures = earlier.failures.saturating_add(1);
        if policy.is_last(failures) {
            return self.put(job, &row, json(&Begun::default())).map(|()| false);
        }
        let node = &self.writer.records.node;
        if let Some(reason) = error.as_ref().filter(|_| failures.is_power_of_two()) {
            tracing::warn!(node = %node.name(), entity = %self.writer.key, job, step, failures, reason, "a step failed and will be retried");
        }
        let retry_ms = RetryPolicy::due_ms(
            node.now_ms(),
            policy.delay_ms(earlier.failures),
            node.environment().next_seed(),
        );
        self.put(
            job,
            &row,
            json(&Begun {
                failures,
                retry_ms,
                error,
            }),
        )?;
        Ok(true)
    }

    /// Deletes the errors that have ended an attempt. If the policy of such a step allows no retry, the job gives up instead.
    pub(crate) async fn forget_unhandled(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let map = map_of(&attempt.name);
        let unhandled = lock(&attempt.notes).unhandled.clone();
        for step in unhandled {
            let items = errors_from(&step, error_count(attempt, &step).saturating_sub(1));
            let rows = self.view().items(&map, &items, ROWS_PER_COMMIT).await?;
            let first = rows
                .first()
                .and_then(|(_, row)| State::of_row(row).and_then(parse::<StoredError>).ok());
            if let Some(error) = first.filter(|error| error.is_final && attempt.failure.is_none()) {
                attempt.give_up(format!(
                    "the last attempt of the step {step:?} has failed: {}",
                    error.message
                ));
            } else if !mutated(Mutant::UnhandledErrorKept) {
                rows.iter()
                    .for_each(|(item, _)| self.writer.put(&map, item, None));
            }
        }
        Ok(())
    }

    /// Makes the retries of a job's steps due, or that of one step. Returns whether any was waiting.
    pub(crate) async fn skip_backoffs(
        &mut self,
        job: &str,
        step: Option<&str>,
    ) -> Result<bool, Error> {
        let map = map_of(job);
        let mut skipped = 0;
        let rows = self
            .view()
            .items(&map, &Items::prefix(BEGUN), 2 * MAX_STEPS)
            .await?;
        for (item, row) in rows {
            let mut begun: Begun = parse(State::of_row(&row)?)?;
            let is_named = step.is_none_or(|step| item == begun_row(step));
            if is_named
                && begun.retry_ms > self.writer.records.node.now_ms()
                && skipped < ROWS_PER_COMMIT
            {
                begun.retry_ms = 0;
                self.writer.put(&map, &item, Some(Ok(json(&begun))));
                skipped += 1;
            }
        }
        Ok(skipped > 0)
    }
}
