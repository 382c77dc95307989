//! Finds out what is stored of a step or a wait that the job's own code reaches (rules W23 and W26).

use super::Steps;
use super::origin::Caller;
use super::waits::{Awaited, pending_wait};
use crate::engine::jobs::position::{Arrival, Effects, Found, Verdict};
use crate::engine::jobs::waits::PendingWait;
use crate::format::steps::{
    Deadline, HANDLER, Source, begun_row, event_row, map_of, step_row, wait_row,
};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::attempt::{Attempt, check_name};
use crate::types::error::Error;
use crate::types::items::Items;

/// After [`Verdict::Discard`], the caller reverts the transaction.
impl Steps<'_> {
    /// Call it before [`begin_step`](Self::begin_step). `is_nested` says whether the call comes from the try of another step.
    pub(crate) async fn reach_step(
        &mut self,
        attempt: &Attempt,
        name: &str,
        caller: Caller,
        is_nested: bool,
        effects: Effects,
    ) -> Result<Verdict, Error> {
        self.check_usable(attempt, name)?;
        let errors = attempt.read(|state| state.errors.count(name));
        if attempt.read(|state| state.tracker.is_retry(name, errors)) {
            return self.reach_flush(attempt, effects).await;
        }
        let is_replaying = attempt.read(|state| state.tracker.compares_calls());
        let found = match is_replaying || effects != Effects::NONE {
            true => self.find_step(attempt, name, caller).await?,
            false => Found::Nothing,
        };
        let found = self.unless_shared(attempt, name, found).await?;
        if is_nested || attempt.read(|state| state.is_raced(name)) {
            attempt.track(|tracker| tracker.visit(name, errors, found))?;
            return self.reach_flush(attempt, effects).await;
        }
        let arrival = Arrival {
            name,
            is_wait: false,
            errors,
            found,
            is_parallel: attempt.read(|state| state.is_busy()),
            is_ordered: caller != Caller::Plain,
            awaits_event: false,
            takes_events: false,
            follows_error: attempt.read(|state| !state.errors.is_empty()),
            now_ms: attempt.node.now_ms(),
        };
        attempt.track(|tracker| tracker.arrive(&arrival, effects))
    }

    /// Call it before [`poll_wait`](Self::poll_wait).
    pub(crate) async fn reach_wait(
        &mut self,
        attempt: &Attempt,
        name: &str,
        awaited: &Awaited,
        effects: Effects,
    ) -> Result<Verdict, Error> {
        check_name(name)?;
        let (job, wait) = (&attempt.name, pending_wait(attempt, name, awaited, 0)?);
        self.check_usable(attempt, &wait.name)?;
        if attempt.read(|state| state.wait(name).is_some()) {
            return self.reach_flush(attempt, effects).await;
        }
        let is_replaying =
            attempt.read(|state| state.tracker.compares_calls() || state.tracker.is_off_path());
        let found = match is_replaying || effects != Effects::NONE {
            true => self.find_wait(attempt, &wait).await?,
            false => Found::Nothing,
        };
        let found = self.unless_shared(attempt, &wait.name, found).await?;
        let leaves_path = is_replaying && found == Found::Nothing;
        let sources = wait.sources();
        let awaits_event = sources.iter().any(|it| matches!(it, Source::Event(_)));
        let arrival = Arrival {
            name: &wait.name,
            is_wait: true,
            errors: 0,
            found,
            is_parallel: attempt.read(|state| state.is_busy()),
            is_ordered: true,
            awaits_event,
            takes_events: leaves_path && awaits_event && self.has_events(job).await?,
            follows_error: attempt.read(|state| !state.errors.is_empty()),
            now_ms: attempt.node.now_ms(),
        };
        attempt.track(|tracker| tracker.arrive(&arrival, effects))
    }

    /// Call it before an explicit commit of the job's own code.
    pub(crate) async fn reach_commit(
        &mut self,
        attempt: &Attempt,
        effects: Effects,
    ) -> Result<Verdict, Error> {
        let job = &attempt.name;
        let is_queued = self.writer.changes.ends_job(job);
        // No earlier attempt has committed the job's own end.
        if is_queued || self.id_of(job) != Some(attempt.id) {
            return attempt.reach_end(effects);
        }
        let is_parallel = attempt.read(|state| state.is_busy());
        let verdict = attempt.track(|tracker| tracker.commit(effects, is_parallel))?;
        if verdict == Verdict::Commit {
            self.store_position(attempt).await?;
        }
        Ok(verdict)
    }

    /// Call it before a commit that begins no new step or wait, and that the job's own code has not asked for (rule W33).
    pub(crate) async fn reach_flush(
        &mut self,
        attempt: &Attempt,
        effects: Effects,
    ) -> Result<Verdict, Error> {
        if effects == Effects::NONE {
            return Ok(Verdict::Commit);
        }
        let verdict = attempt.track(|tracker| tracker.flush(effects))?;
        if verdict == Verdict::Commit {
            self.store_position(attempt).await?;
        }
        Ok(verdict)
    }

    async fn find_step(
        &self,
        attempt: &Attempt,
        name: &str,
        caller: Caller,
    ) -> Result<Found, Error> {
        if caller != Caller::Plain && self.stored_error(attempt, name).await?.is_some() {
            return Ok(Found::Error);
        }
        if self.get_own(attempt, &step_row(name)).await?.is_some() {
            return Ok(Found::Outcome);
        }
        let head = self.writer.content.head();
        let is_queued = head.tickets_of(&attempt.name).any(|(step, _)| step == name);
        match is_queued || self.get_own(attempt, &begun_row(name)).await?.is_some() {
            true => Ok(Found::Begun),
            false => Ok(Found::Nothing),
        }
    }

    async fn find_wait(&self, attempt: &Attempt, wait: &PendingWait) -> Result<Found, Error> {
        let job = &attempt.name;
        let stored: Option<Deadline> = self.view().job_json(job, &wait_row(&wait.name)).await?;
        let Some(stored) = stored else {
            let source = self.first_stored(job, wait).await?;
            return Ok(source.map_or(Found::Nothing, |_| Found::Shared));
        };
        let is_open = stored.winner.is_none() && !stored.timed_out;
        let has_open_steps = is_open && wait.steps().next().is_some();
        // Newer code has gone on without this wait, which would now take the event of a later round.
        let begun = attempt.version.unwrap_or(1);
        if is_open
            && matches!(wait.deadline.sources[..], [Source::Event(_)])
            && attempt.read(|state| state.tracker.is_behind_newer_code(begun))
            && !mutated(Mutant::OlderWaitTakesEvents)
        {
            return Ok(Found::Nothing);
        }
        match has_open_steps && self.failed_step(attempt, wait).await?.is_none() {
            true => Ok(Found::Begun),
            false => Ok(Found::Outcome),
        }
    }

    /// The handler of a failure may use a name of its job. That row does not show that the handler has been here before.
    async fn unless_shared(
        &self,
        attempt: &Attempt,
        name: &str,
        found: Found,
    ) -> Result<Found, Error> {
        let is_shared = attempt.failure.is_some()
            && found != Found::Nothing
            && self
                .get(&attempt.name, &[HANDLER, name].concat())
                .await?
                .is_none();
        Ok(if is_shared { Found::Shared } else { found })
    }

    async fn has_events(&self, job: &str) -> Result<bool, Error> {
        let (map, events) = (map_of(job), Items::prefix(event_row("")));
        Ok(!self.view().items(&map, &events, 1).await?.is_empty())
    }
}
