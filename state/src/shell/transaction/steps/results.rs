//! Begins and finishes steps (rules W1 and W10).

use super::origin::{Caller, InTurn, Origin};
use super::{Steps, json, parse};
use crate::format::record::State;
use crate::format::steps::{Begun, HANDLER, SEED, StoredError, begun_row, step_row};
use crate::mutants::{Mutant, mutated};
use crate::shell::node::counters::Count;
use crate::shell::transaction::access::check_row;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::types::step_limit::Limit;
use crate::wire::encode;

/// How soon a try that a planned move holds up asks again (rule W17).
const MOVE_BACKOFF_MS: u64 = 100;

/// The beginning of a step.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Step<T> {
    /// It has run before, with this result.
    Done(T),
    /// It is to run, with this id, as the try with this number.
    New(String, u32),
    /// It has failed before, and the job has gone on.
    Failed(StoredError),
    /// It waits for its retry, its limit or its child.
    Pending,
    /// It has lost its race, and must not run.
    Lost,
    /// Other branches have yet to reach their stored steps, so it must ask again in a moment (rule W31).
    Early,
}

impl Steps<'_> {
    /// A new try may run once the transaction is durable, because that stores its mark, and what its id is derived from.
    pub(crate) async fn begin_step(
        &mut self,
        attempt: &Attempt,
        name: &str,
        origin: Origin<'_>,
        limit: Option<&Limit>,
    ) -> Result<InTurn<Step<State>>, Error> {
        let caller = origin.caller;
        // Without a watch, such a step asks for the outcome at the intervals of its policy (rule W36).
        let may_watch = || caller == Caller::Job && self.writer.records.gateway.is_upgraded();
        let child = origin.child.filter(|it| !it.only_watches || may_watch());
        self.apply_queued().await?;
        let has_lost = |race| attempt.read(|state| state.has_lost(race, name));
        if origin.race.is_some_and(has_lost) && !mutated(Mutant::LoserKeepsPlace) {
            return Ok((Step::Lost, None));
        }
        self.check_usable(attempt, name)?;
        self.find_position(attempt).await?;
        self.store_position(attempt).await?;
        if attempt.read(|state| state.tracker.is_early(name)) {
            return Ok((Step::Early, None));
        }
        if !attempt.update(|state| state.call_step(name, origin.receiver())) {
            // The attempt may end while a child runs again, and the next one must come to the same call.
            let retried = child.is_none().then_some(name);
            self.store_notes(attempt, retried).await?;
        }
        self.store_deadline_once(attempt).await?;
        if caller != Caller::Plain
            && let Some(error) = self.stored_error(attempt, name).await?
        {
            let turn = attempt.update(|state| state.replay_error(name, &error));
            return Ok((Step::Failed(error), turn));
        }
        if let Some(result) = self.get_own(attempt, &step_row(name)).await?
            && !mutated(Mutant::StepRunsAgain)
        {
            let turn = attempt.update(|state| state.replay_result(name));
            return Ok((Step::Done(result), turn));
        }
        self.note_acting(attempt, origin.own_seen(), Some(name))
            .await?;
        let mark = self.get_own(attempt, &begun_row(name)).await?;
        let mark = mark.map(parse::<Begun>).transpose()?;
        if let Some(backoff) = self.backoff(mark.as_ref(), caller) {
            self.keep_ticket(attempt, name);
            attempt.update(|state| state.defer_step(name, backoff));
            return Ok((Step::Pending, None));
        }
        if let Some(child) = child {
            self.check_child(attempt, name, child, caller)?;
        }
        match limit {
            None => self.remove_ticket(attempt, name),
            Some(limit) => {
                self.check_limit(attempt, name, limit, caller != Caller::Job)?;
                if !self.take_place(attempt, name, limit) {
                    attempt.update(|state| state.queue_step(name));
                    return Ok((Step::Pending, None));
                }
            }
        }
        if mark.is_none() || attempt.read(|state| state.errors.count(name) > 0) {
            self.note_going_on(attempt).await?;
        }
        if mark.is_none() {
            self.check_room(attempt)?;
            if !mutated(Mutant::BegunStepUnmarked) {
                self.put_own(attempt, &begun_row(name), json(&Begun::default()))?;
            }
            self.note_handlers(attempt, HANDLER, name)?;
        }
        let mut seed = self.seed(attempt).await?;
        if mutated(Mutant::StepIdChanges) {
            seed = encode(&(seed, attempt.number));
        }
        let id = self.id_of_step(attempt, seed, name).await?;
        if let Some(child) = child
            && !Box::pin(self.await_child(attempt, (name, &id), child)).await?
        {
            attempt.update(|state| state.await_child(name));
            return Ok((Step::Pending, None));
        }
        let number = mark.unwrap_or_default().try_number();
        let reported = (caller != Caller::Plain).then_some(number);
        attempt.update(|state| state.begin_try(name, reported));
        Ok((Step::New(id, number), None))
    }

    /// Why a try cannot begin yet: its step waits for a retry, or the shard is about to move (rule W17).
    fn backoff(&self, mark: Option<&Begun>, caller: Caller) -> Option<Begun> {
        let node = &self.writer.records.node;
        let now_ms = node.now_ms();
        let retry = mark.filter(|begun| {
            begun.retry_ms > now_ms
                && caller != Caller::Plain
                && !mutated(Mutant::StepIgnoresBackoff)
        });
        let is_held = caller == Caller::Job && node.departure(self.owned).is_some();
        retry.cloned().or(is_held.then(|| Begun {
            retry_ms: now_ms + MOVE_BACKOFF_MS,
            ..Begun::default()
        }))
    }

    /// Records the result of a step, unless this transaction has ended the job. Returns its turn.
    pub(crate) async fn finish_step(
        &mut self,
        attempt: &Attempt,
        name: &str,
        result: State,
    ) -> Result<Option<u32>, Error> {
        attempt.check_unused(name)?;
        self.apply_queued().await?;
        let job = &attempt.name;
        let waits = self.writer.content.head().waits.contains_key(job);
        if waits || self.id_of(job) == Some(attempt.id) {
            if self.get_own(attempt, &step_row(name)).await?.is_some()
                && !mutated(Mutant::StepRunsAgain)
            {
                return Err(Error::invalid(format!(
                    "the step {name:?} has a result already; begin a step before you run it"
                )));
            }
            check_row(&result).map_err(|error| attempt.cannot_store(Some(name), error))?;
            // The result takes the place of the mark, so the limit cannot reject an action that has run.
            match self.get_own(attempt, &begun_row(name)).await? {
                Some(_) => self.remove(job, &begun_row(name)),
                None => self.check_room(attempt)?,
            }
            self.put_own(attempt, &step_row(name), result)?;
            self.remove_ticket(attempt, name);
            self.forget_child(attempt, name);
            let turn = attempt.update(|state| state.finish_step(name));
            self.store_order(attempt)?;
            // A permitted step has had no commit of its own before this one.
            if self.id_of(job) == Some(attempt.id) {
                self.store_position(attempt).await?;
            }
            self.count(Count::StepStored);
            return Ok(turn);
        }
        Ok(None)
    }

    /// The id of a step that has begun, with or without a result. In a job without marks, any step may have (rule W18).
    pub(crate) async fn begun_id(
        &self,
        attempt: &Attempt,
        name: &str,
    ) -> Result<Option<String>, Error> {
        let job = &attempt.name;
        if self.get(job, &begun_row(name)).await?.is_none()
            && self.get(job, &step_row(name)).await?.is_none()
            && !self.is_unmarked(job).await?
        {
            return Ok(None);
        }
        match self.get(job, SEED).await? {
            Some(seed) => self.id_of_step(attempt, seed.data, name).await.map(Some),
            None => Ok(None),
        }
    }
}
