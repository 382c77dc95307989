//! Waits, sleeps and races, and how an attempt ends for them (rules W2 and W8).

use super::origin::{InTurn, Origin};
use super::{Steps, json, text};
use crate::engine::jobs::attempt::AttemptState;
use crate::engine::jobs::waits::PendingWait;
use crate::format::record::State;
use crate::format::steps::{
    Deadline, HANDLER, HANDLER_SIGNAL, IDLE, Source, Wait, event_wait, wait_row,
};
use crate::format::tickets::Failures;
use crate::mutants::{Mutant, mutated};
use crate::shell::node::counters::Count;
use crate::shell::transaction::attempt::{Attempt, check_name};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_RACE_SOURCES;

/// What can end a wait before its time.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Awaited {
    /// Nothing: it is a sleep.
    Time,
    /// The signal with the wait's name.
    Signal,
    /// The next event with the wait's name, which can therefore be used again.
    Event,
    /// The first of these.
    Race(Vec<Source>),
}

/// The outcome of a wait, once its transaction is committed.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Waited<T> {
    /// This signal or event has come first, with this value.
    Received(Source, T),
    /// This step has ended first. Its own call yields its result or its error.
    Step(String),
    /// The time has come first.
    TimedOut,
    /// Nothing has come yet.
    Pending,
    /// Other branches have yet to reach their stored steps, so it must ask again in a moment (rule W31).
    Early,
}

fn check_race(sources: &[Source]) -> Result<(), Error> {
    Error::check_size(
        "the number of signals, events and steps of a race",
        sources.len(),
        MAX_RACE_SOURCES,
    )?;
    if sources.is_empty() {
        return Err(Error::invalid("a race needs a signal, an event or a step"));
    }
    sources
        .iter()
        .try_for_each(|source| check_name(source.name()))
}

/// The wait that the attempt reaches with this call, before anything stored is known.
pub(super) fn pending_wait(
    attempt: &Attempt,
    name: &str,
    awaited: &Awaited,
    until_ms: u64,
) -> Result<PendingWait, Error> {
    let mut wait = PendingWait {
        given: name.to_owned(),
        name: name.to_owned(),
        is_stored: false,
        takes_signal: matches!(awaited, Awaited::Signal),
        deadline: Deadline {
            until_ms,
            ..Deadline::default()
        },
    };
    match awaited {
        Awaited::Time | Awaited::Signal => {}
        Awaited::Event => {
            wait.name = event_wait(name, attempt.read(|state| state.event_count(name)));
            wait.deadline.sources.push(Source::Event(name.to_owned()));
        }
        Awaited::Race(sources) => {
            wait.deadline.sources = check_race(sources).map(|()| sources.clone())?
        }
    }
    Ok(wait)
}

impl Steps<'_> {
    /// Decides a wait if it can. While it is pending, the attempt may ask again, or [be suspended](Self::begin_waiting).
    pub(crate) async fn poll_wait(
        &mut self,
        attempt: &Attempt,
        name: &str,
        awaited: Awaited,
        until_ms: u64,
        origin: Origin<'_>,
    ) -> Result<InTurn<Waited<State>>, Error> {
        let mut wait = pending_wait(attempt, name, &awaited, until_ms)?;
        self.apply_queued().await?;
        self.check_usable(attempt, &wait.name)?;
        if attempt.read(|state| state.tracker.is_early(&wait.name)) {
            self.store_position(attempt).await?;
            return Ok((Waited::Early, None));
        }
        match attempt.read(|state| state.wait(name).cloned()) {
            Some(earlier) if earlier.name != wait.name => return Err(attempt.second_wait(name)),
            Some(earlier) => wait = earlier,
            None => self.store_notes(attempt, None).await?,
        }
        let waited = self.decide(attempt, &mut wait, origin).await?;
        let turn = attempt.update(|state| {
            if let Some(Source::Step(step)) = &wait.deadline.winner {
                state.tracker.note_finished(step);
            }
            let winner = match &waited {
                Waited::Pending => {
                    state.keep_waiting(wait);
                    return None;
                }
                Waited::Step(step) => Some(step.as_str()),
                Waited::Received(..) | Waited::TimedOut | Waited::Early => None,
            };
            if let Awaited::Event = awaited {
                state.skip_events(name, state.event_count(name).saturating_add(1));
            }
            if let Waited::Received(signal @ Source::Signal(_), _) = &waited {
                // The signal has left the mailbox, and ends all waits for it.
                state.wake_waits(|other| other.sources().contains(signal));
            }
            state.finish_wait(&wait, winner, origin.receiver().is_none())
        });
        if turn.is_some() {
            self.store_order(attempt)?;
        }
        self.store_position(attempt).await.map(|()| (waited, turn))
    }

    async fn decide(
        &mut self,
        attempt: &Attempt,
        wait: &mut PendingWait,
        origin: Origin<'_>,
    ) -> Result<Waited<State>, Error> {
        let job = &attempt.name;
        let stored: Option<Deadline> = self.view().job_json(job, &wait_row(&wait.name)).await?;
        match &stored {
            Some(stored) => wait.adopt(stored),
            // A plain wait stores nothing if its signal was consumed before. A race always stores its winner.
            None if attempt.failure.is_some()
                && (wait.is_race() || self.first_stored(job, wait).await?.is_none()) =>
            {
                self.note_handlers(attempt, HANDLER, &wait.name)?
            }
            None => {}
        }
        if stored.is_none() {
            self.note_going_on(attempt).await?;
            self.note_acting(attempt, origin.own_seen(), None).await?;
        }
        let mut winner = wait.deadline.winner.clone();
        // The job has retried the race, and has yet to pass the errors of its earlier tries.
        if let Some(Source::Step(step)) = &winner
            && self.stored_error(attempt, step).await?.is_some()
        {
            return Ok(Waited::Step(step.clone()));
        }
        if wait.is_open() {
            // The winner is not stored then, so that the race runs again if the error ends the attempt.
            if let Some(step) = self.failed_step(attempt, wait).await? {
                attempt.update(|state| state.errors.note_race(&step, wait.steps()));
                return Ok(Waited::Step(step));
            }
            winner = self.consume_first(attempt, wait).await?;
        }
        let is_decided = wait.decide(winner.as_ref(), self.writer.records.node.now_ms());
        if is_decided && stored.as_ref() != Some(&wait.deadline) && wait.steps().next().is_some() {
            let steps = Vec::from_iter(wait.steps());
            Box::pin(self.abort_losers(attempt, &steps, "it has lost its race")).await?;
        }
        if wait.is_race() || winner.is_none() {
            if stored.is_none() {
                self.check_room(attempt)?;
            }
            // Otherwise the commit that begins a step or suspends the attempt stores the deadline. That commit has room for only few.
            let is_needed = is_decided
                || attempt.read(|state| {
                    state.has_running_tries()
                        || state.waits().any(|other| other.given != wait.given)
                });
            wait.is_stored = is_needed || stored.as_ref() == Some(&wait.deadline);
            if is_needed && stored.as_ref() != Some(&wait.deadline) {
                self.put_deadline(job, &wait.name, &wait.deadline)?;
            }
        }
        let waited = match winner {
            None if is_decided => Waited::TimedOut,
            None => return Ok(Waited::Pending),
            Some(Source::Step(step)) => Waited::Step(step),
            Some(source) => {
                let missing =
                    || Error::new(ErrorKind::Unreadable, "the winner of a race is missing");
                let value = self
                    .get(job, &wait.row_of(&source))
                    .await?
                    .ok_or_else(missing)?;
                Waited::Received(source, value)
            }
        };
        attempt.update(|state| state.use_name(&wait.name));
        Ok(waited)
    }

    /// After a timeout, it also notes which events the job may have stopped waiting for (rule W15).
    fn put_deadline(&mut self, job: &str, wait: &str, deadline: &Deadline) -> Result<(), Error> {
        for source in deadline.sources.iter().filter(|_| deadline.timed_out) {
            if let Source::Event(event) = source {
                self.put(job, &[IDLE, event].concat(), text(""))?;
            }
        }
        self.put(job, &wait_row(wait), json(deadline))
    }

    /// A step begins beside the pending waits. Their timeouts must not begin again after a crash in that step.
    pub(super) async fn store_deadline_once(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let unstored = |state: &AttemptState| {
            Vec::from_iter(state.waits().filter(|it| !it.is_stored).cloned())
        };
        for wait in attempt.read(unstored) {
            if self
                .get(&attempt.name, &wait_row(&wait.name))
                .await?
                .is_none()
            {
                self.put_deadline(&attempt.name, &wait.name, &wait.deadline)?;
            }
        }
        Ok(())
    }

    pub(super) async fn failed_step(
        &self,
        attempt: &Attempt,
        wait: &PendingWait,
    ) -> Result<Option<String>, Error> {
        for step in wait.steps() {
            if attempt.read(|state| state.first_failure(&wait.given) == Some(step))
                || self.stored_error(attempt, step).await?.is_some()
            {
                return Ok(Some(step.to_owned()));
            }
        }
        Ok(None)
    }

    /// The first source whose value is among the job's own rows.
    pub(super) async fn first_stored(
        &self,
        job: &str,
        wait: &PendingWait,
    ) -> Result<Option<Source>, Error> {
        for source in wait.sources() {
            if self.get(job, &wait.row_of(&source)).await?.is_some() {
                return Ok(Some(source));
            }
        }
        Ok(None)
    }

    /// Finds the winner. One from the mailbox moves to the job's own rows, where later attempts find it.
    async fn consume_first(
        &mut self,
        attempt: &Attempt,
        wait: &PendingWait,
    ) -> Result<Option<Source>, Error> {
        let job = &attempt.name;
        if let Some(source) = self.first_stored(job, wait).await? {
            return Ok(Some(source));
        }
        let Some(unread) = self.view().first_unread(job, &wait.sources()).await? else {
            return Ok(None);
        };
        if !mutated(Mutant::ConsumedSignalStays) {
            self.remove_unread(job, &unread).await?;
        }
        self.put(job, &wait.row_of(&unread.source), unread.value)?;
        if let Source::Signal(name) = &unread.source {
            self.note_handlers(attempt, HANDLER_SIGNAL, name)?;
        }
        Ok(Some(unread.source))
    }

    /// Ends the attempt. The job runs again when one of its pending waits can be decided, the first retry of a step is due, a limit admits one, or a child ends.
    ///
    /// The job keeps its `failures` only if a step is queued.
    pub(crate) async fn begin_waiting(
        &mut self,
        attempt: &Attempt,
        failures: Option<Failures>,
    ) -> Result<(), Error> {
        let job = &attempt.name;
        let can_continue =
            self.suspend_tickets(attempt, failures) || self.has_ended_child(attempt).await?;
        let (retry, mut pending) = attempt.update(|state| (state.first_retry(), state.end_waits()));
        let retry_ms = retry.as_ref().map(|(_, begun)| begun.retry_ms);
        let mut waiting = retry.map(|(name, begun)| Wait {
            name,
            takes_signal: false,
            until_ms: crate::later(begun.retry_ms, Default::default()),
        });
        // Rule W1: the wait changes the job's id, so the seed is stored now. Otherwise a restore would change the ids of its steps.
        if !mutated(Mutant::WaitingJobGetsNewSeed) {
            self.seed(attempt).await?;
        }
        // The entity's record names the wait that ends first.
        pending.sort_by_key(|wait| std::cmp::Reverse(wait.deadline.until_ms));
        if let Some(mut first) = pending.pop() {
            if pending.is_empty() && !attempt.read(|state| state.is_busy()) {
                attempt.update(|state| state.tracker.suspend(&first.name));
            }
            self.store_position(attempt).await?;
            // The lock was released since the waits have looked.
            let mut has_winner = self.has_winner(job, &first).await?;
            for other in pending {
                if !other.is_stored {
                    self.put_deadline(job, &other.name, &other.deadline)?;
                }
                if !mutated(Mutant::SuspensionForgetsOtherWaits) {
                    has_winner = has_winner || self.has_winner(job, &other).await?;
                    first.deadline.beside.extend(other.sources());
                }
            }
            self.put_deadline(job, &first.name, &first.deadline)?;
            waiting = (!has_winner || mutated(Mutant::SuspensionMissesSignal))
                .then(|| first.into_note(retry_ms));
        }
        self.writer
            .renew_job(job, waiting.filter(|_| !can_continue));
        self.count(Count::WaitBegun);
        Ok(())
    }

    async fn has_winner(&self, job: &str, wait: &PendingWait) -> Result<bool, Error> {
        let sources = wait.sources();
        Ok(self.first_stored(job, wait).await?.is_some()
            || self.view().first_unread(job, &sources).await?.is_some())
    }

    /// For tests: lets the time of a job's wait pass, or else that of its steps' retries. Returns whether it waits for one with this name.
    #[cfg(feature = "http")]
    pub(crate) async fn skip_wait(&mut self, job: &str, name: Option<&str>) -> Result<bool, Error> {
        let Some(noted) = self
            .writer
            .content
            .head()
            .waits
            .get(job)
            .map(|it| it.name.clone())
        else {
            return self.skip_retry(job, name).await;
        };
        // The wait for an event has its number after a space.
        let wait = name.filter(|name| Some(*name) != noted.split(' ').next());
        let (is_noted, wait) = (wait.is_none(), wait.unwrap_or(&noted));
        let deadline = self
            .view()
            .job_json::<Deadline>(job, &wait_row(wait))
            .await?;
        let has_ended = self
            .get(job, &crate::format::steps::signal_row(wait))
            .await?
            .is_some();
        let is_open =
            |it: &Deadline| is_noted || !(has_ended || it.timed_out || it.winner.is_some());
        if let Some(deadline) = deadline.filter(is_open) {
            let timed_out = true;
            self.put_deadline(
                job,
                wait,
                &Deadline {
                    timed_out,
                    ..deadline
                },
            )?;
            self.writer.renew_job(job, None);
            return Ok(true);
        }
        self.skip_retry(job, name).await
    }

    #[cfg(feature = "http")]
    async fn skip_retry(&mut self, job: &str, step: Option<&str>) -> Result<bool, Error> {
        let has_skipped = self.skip_backoffs(job, step).await?;
        if has_skipped {
            self.writer.renew_job(job, None);
        }
        Ok(has_skipped)
    }
}
