//! Stores the errors and tries of steps, and whatever else an attempt has only noted (rules W6, W7 and W16).

use super::error_rows::ROWS_PER_COMMIT;
use super::origin::InTurn;
use super::{Steps, json, parse};
use crate::engine::jobs::errors::Unhandled;
use crate::engine::jobs::tries::Plan;
use crate::format::record::State;
use crate::format::steps::{
    BEGUN, Begun, FINAL, HANDLER, StoredError, VERSION, begun_row, error_row, map_of, step_row,
};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::{Attempt, check_name};
use crate::types::error::{Error, ErrorKind};
use crate::types::items::Items;
use crate::types::limits::{MAX_RACE_SOURCES, MAX_STEP_ERROR_BYTES, MAX_STEPS};
use crate::types::retry::shortened;

/// One commit marks errors of about this size as acted on. The others follow with the job's next acts.
const ACTED_ON_BYTES: usize = 128 << 10;

/// Why a job fails for good that has acted on an error, and then raises it.
fn raised_after_acting(step: &str, error: &StoredError) -> String {
    let until = match error.is_parallel {
        true => " until the job is resumed",
        false => ", even if the job is resumed",
    };
    format!(
        "the job has raised the error of the step {step:?} after acting on it, so the step does not run again{until}; \
         to retry a step, give it a policy or call it again: {}",
        error.message
    )
}

impl Reader<'_> {
    /// The number of a job's rows, without the marks and errors that its retries write and delete (rule W22).
    pub(crate) async fn count_outcomes(&self, job: &str) -> Result<u64, Error> {
        let Some(map) = self.head.steps(job) else {
            return Ok(0);
        };
        // The errors directly follow the marks, and `0` follows `/`.
        let of_tries = Items::all().from(BEGUN).before("error0");
        let of_tries = self.items(&map_of(job), &of_tries, ROWS_PER_COMMIT).await?;
        Ok(map.len().saturating_sub(of_tries.len() as u64))
    }

    /// A step that has failed, and waits for its retry.
    pub(crate) async fn failing_step(
        &self,
        job: &str,
        now_ms: u64,
    ) -> Result<Option<(String, Begun)>, Error> {
        let marks = self
            .items(&map_of(job), &Items::prefix(BEGUN), MAX_RACE_SOURCES)
            .await?;
        for (item, row) in marks {
            let begun: Begun = parse(State::of_row(&row)?)?;
            if begun.error.is_some() && begun.retry_ms > now_ms {
                let step = String::from_utf8_lossy(&item[BEGUN.len()..]);
                return Ok(Some((step.into_owned(), begun)));
            }
        }
        Ok(None)
    }
}

impl Steps<'_> {
    /// The job continues, so this stores what its attempt has noted: the errors of all steps but the one that it retries, their tries, and the version.
    ///
    /// Call it at most once in a transaction, because a note counts as stored when its row is found.
    pub(crate) async fn store_notes(
        &mut self,
        attempt: &Attempt,
        retried: Option<&str>,
    ) -> Result<(), Error> {
        self.apply_queued().await?;
        let job = &attempt.name;
        if self.id_of(job) != Some(attempt.id) || !attempt.read(|state| state.has_unstored()) {
            return Ok(());
        }
        let unstored = attempt.read(|state| state.errors.unstored().clone());
        for ((step, number), error) in unstored {
            if retried == Some(&step) || mutated(Mutant::CaughtErrorForgotten) {
                continue;
            }
            let row = error_row(&step, number);
            match self.get(job, &row).await? {
                Some(_) => attempt.update(|state| state.errors.note_stored(step, number)),
                None => {
                    self.note_failed_update(attempt, &step).await?;
                    self.put_own(attempt, &row, json(&error))?;
                    self.store_order(attempt)?;
                    if error.is_cut_off {
                        let (steps, reason) = ([&*step], "its parent has stopped waiting for it");
                        Box::pin(self.abort_losers(attempt, &steps, reason)).await?;
                    }
                }
            }
        }
        self.store_counts(attempt).await
    }

    /// Code that has `seen` so many turns begins a step or a wait, or commits changes. Each error that it may know becomes final.
    ///
    /// Call it after [`store_notes`](Self::store_notes), and at most once in a transaction. The handler of a failure cannot fail for good, so its errors stay open.
    pub(crate) async fn note_acting(
        &mut self,
        attempt: &Attempt,
        seen: Option<u32>,
        retried: Option<&str>,
    ) -> Result<(), Error> {
        let job = &attempt.name;
        let is_running = attempt.failure.is_none() && self.id_of(job) == Some(attempt.id);
        let Some(seen) = seen.filter(|_| is_running) else {
            return Ok(());
        };
        let known = attempt.update(|state| state.errors.act(seen, retried));
        let mut room = ACTED_ON_BYTES;
        for (step, yielded) in known {
            let row = error_row(&step, yielded.number);
            match self.view().job_json::<StoredError>(job, &row).await? {
                Some(error) if error.is_acted_on => {
                    attempt.update(|state| state.errors.note_acted_on(&step, yielded.number));
                }
                Some(_) if room == 0 => break,
                Some(mut error) => {
                    (error.is_acted_on, error.is_parallel) = (true, yielded.is_parallel);
                    let value = json(&error);
                    room = room.saturating_sub(row.len() + value.data.len());
                    self.put(job, &row, value)?;
                    self.abort_losers_to_error(attempt, &step).await?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Stores the numbers of failed tries, and the version that their marks were written under.
    async fn store_counts(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let job = &attempt.name;
        for (step, tries) in attempt.read(|state| state.errors.uncounted().clone()) {
            let row = begun_row(&step);
            let mut mark: Option<Begun> = self.view().job_json(job, &row).await?;
            if mark.is_none() && self.is_unmarked(job).await? {
                mark = Some(Begun::default());
            }
            match mark {
                Some(begun) if begun.tries < tries => {
                    self.note_failed_update(attempt, &step).await?;
                    self.put_own(attempt, &row, json(&Begun { tries, ..begun }))?
                }
                _ => attempt.update(|state| state.errors.note_counted(&step, tries)),
            }
        }
        if let Some(version) = attempt.read(|state| state.unstored_version) {
            match self.get(job, VERSION).await? {
                Some(_) => attempt.update(|state| state.unstored_version = None),
                None => self.put(job, VERSION, json(&version))?,
            }
        }
        Ok(())
    }

    /// Call this before an error of a step is stored. An update that fails is rolled back with its beginning, so this repeats that.
    ///
    /// The mark outlasts the error. Without it, the next try would look like a renamed step (rule W26).
    async fn note_failed_update(&mut self, attempt: &Attempt, step: &str) -> Result<(), Error> {
        let job = &attempt.name;
        if self.get(job, &begun_row(step)).await?.is_none()
            && self.get(job, &step_row(step)).await?.is_none()
        {
            self.put_own(attempt, &begun_row(step), json(&Begun::default()))?;
            self.note_handlers(attempt, HANDLER, step)?;
        }
        Ok(())
    }

    /// The action of a step has failed, or without an error wants to run again. Returns whether its plan retries it.
    pub(crate) async fn fail_step(
        &mut self,
        attempt: &Attempt,
        step: &str,
        mut error: Option<StoredError>,
        plan: Option<Plan>,
    ) -> Result<InTurn<bool>, Error> {
        match plan {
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
        if let Some(plan) = plan {
            let message = error.as_ref().map(|error| error.message.clone());
            let is_retried = self.plan_retry(&attempt.name, step, message, plan).await?;
            self.remove_ticket(attempt, step);
            attempt.end_try(step);
            if is_retried {
                // The job that it has watched runs again, so the next try needs a new watch (rule W36).
                self.forget_child(attempt, step);
                return Ok((true, None));
            }
        }
        let mut error =
            error.ok_or_else(|| Error::invalid("a step that is not retried needs an error"))?;
        error.is_final = plan.is_some();
        let (number, unstored) =
            attempt.read(|state| (state.errors.count(step), state.errors.unstored().len()));
        if error.is_final {
            self.put_own(attempt, &error_row(step, number), json(&error))?;
            if attempt.failure.is_none() && self.writer.records.gateway.keeps_jobs() {
                self.put(&attempt.name, &[FINAL, step].concat(), json(&number))?;
            }
        }
        Error::check_size("the number of a job's errors", unstored, MAX_STEPS)?;
        let turn = attempt.update(|state| state.fail_step(step, error));
        if plan.is_some() {
            self.store_order(attempt)?;
        }
        Ok((false, turn))
    }

    /// Counts a failure in the step's row. Returns whether it is tried again.
    async fn plan_retry(
        &mut self,
        job: &str,
        step: &str,
        error: Option<String>,
        plan: Plan,
    ) -> Result<bool, Error> {
        let row = begun_row(step);
        let begun: Option<Begun> = self.view().job_json(job, &row).await?;
        let mut begun =
            begun.ok_or_else(|| Error::invalid(format!("the step {step:?} has not begun")))?;
        let node = &self.writer.records.node;
        let is_retried = begun.fail(error, plan, node.now_ms(), node.environment().next_seed());
        let failures = begun.failures;
        if let Some(reason) = begun.error.as_ref().filter(|_| failures.is_power_of_two()) {
            tracing::warn!(node = %node.name(), entity = %self.writer.key, job, step, failures, reason, "a step failed and will be retried");
        }
        self.put(job, &row, json(&begun)).map(|()| is_retried)
    }

    /// The attempt has failed. Deletes the errors that have ended it, so that their steps run again.
    ///
    /// The job fails for good instead if it has acted on such an error, or the step's policy allows no retry.
    pub(crate) async fn forget_unhandled(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let job = &attempt.name;
        // A call outside a step commits nothing here, so that act has yet to be stored.
        if let Some(seen) = attempt.read(|state| state.seen_by_call()) {
            self.store_notes(attempt, None).await?;
            self.note_acting(attempt, Some(seen), None).await?;
        }
        for unhandled in attempt.read(|state| state.errors.unhandled()) {
            let Unhandled { step, number, .. } = unhandled;
            let error = self.error_from(job, &step, number).await;
            let error = error.or_else(|error| match error.kind() {
                ErrorKind::Unreadable => Ok(None),
                _ => Err(error),
            })?;
            let (reason, is_open) = match error
                .filter(|_| unhandled.is_raised && attempt.failure.is_none())
            {
                Some(error) if error.is_acted_on && !mutated(Mutant::HandledErrorRunsAgain) => (
                    raised_after_acting(&step, &error),
                    error.is_parallel || mutated(Mutant::ResumptionRepeatsHandledStep),
                ),
                Some(StoredError {
                    message,
                    is_final: true,
                    ..
                }) => (
                    format!("the last attempt of the step {step:?} has failed: {message}"),
                    true,
                ),
                _ if mutated(Mutant::UnhandledErrorKept) => continue,
                _ => {
                    self.remove_errors(job, &step, number).await?;
                    continue;
                }
            };
            attempt.update(|state| state.exhaust(Some(&step), reason));
            let row = [FINAL, &step].concat();
            match is_open {
                true => self.put(job, &row, json(&number))?,
                false => self.remove(job, &row),
            }
        }
        self.keep_cause(attempt).await?;
        self.store_counts(attempt).await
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
