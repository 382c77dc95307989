//! Waits, sleeps and races, and how an attempt ends for them (rules W2 and W8).

use super::{Steps, json};
use crate::format::record::State;
use crate::format::steps::{
    Deadline, Source, Wait, event_row, event_wait, signal_row, step_row, wait_row,
};
use crate::lock;
use crate::mutants::{Mutant, mutated};
use crate::shell::node::counters::Count;
use crate::shell::transaction::attempt::{Attempt, PendingWait, check_name};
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
}

impl PendingWait {
    fn sources(&self) -> Vec<Source> {
        match self.takes_signal {
            true => vec![Source::Signal(self.name.clone())],
            false => self.deadline.sources.clone(),
        }
    }

    /// The row that has the value of a source once it has been consumed.
    fn row_of(&self, source: &Source) -> String {
        match source {
            Source::Signal(name) => signal_row(name),
            Source::Event(_) => event_row(&self.name),
            Source::Step(name) => step_row(name),
        }
    }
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

impl Steps<'_> {
    /// Decides a wait if it can. While it is pending, the attempt may ask again, or [be suspended](Self::begin_waiting).
    pub(crate) async fn poll_wait(
        &mut self,
        attempt: &Attempt,
        name: &str,
        awaited: Awaited,
        until_ms: u64,
    ) -> Result<Waited<State>, Error> {
        let mut wait = PendingWait {
            name: name.to_owned(),
            takes_signal: matches!(awaited, Awaited::Signal),
            deadline: Deadline {
                until_ms,
                ..Deadline::default()
            },
            failed_step: None,
        };
        match &awaited {
            Awaited::Time | Awaited::Signal => {}
            Awaited::Event => {
                wait.name = event_wait(name, attempt.event_count(name));
                wait.deadline.sources.push(Source::Event(name.to_owned()));
            }
            Awaited::Race(sources) => {
                wait.deadline.sources = check_race(sources).map(|()| sources.clone())?
            }
        }
        if !wait.deadline.sources.is_empty() {
            self.writer.records.gateway.check_workflows()?;
        }
        self.check_usable(attempt, &wait.name)?;
        let earlier = lock(&attempt.notes).wait.clone();
        let is_repeated = earlier.is_some();
        match earlier {
            Some(earlier) if earlier.name != wait.name => {
                return Err(attempt.second_wait(&earlier.name, name));
            }
            Some(earlier) => wait = earlier,
            None => self.store_errors(attempt, None).await?,
        }
        let waited = self.decide(attempt, &mut wait, is_repeated).await?;
        let mut notes = lock(&attempt.notes);
        // A step may have failed during the reads.
        wait.failed_step = notes.wait.take().and_then(|latest| latest.failed_step);
        match (&waited, awaited) {
            (Waited::Pending, _) => notes.wait = Some(wait),
            (_, Awaited::Event) => {
                let count = notes.event_counts.entry(name.to_owned()).or_default();
                *count = count.saturating_add(1);
            }
            _ => {}
        }
        Ok(waited)
    }

    async fn decide(
        &mut self,
        attempt: &Attempt,
        wait: &mut PendingWait,
        is_repeated: bool,
    ) -> Result<Waited<State>, Error> {
        let job = &attempt.name;
        let row = wait_row(&wait.name);
        let stored: Option<Deadline> = self.view().job_json(job, &row).await?;
        let is_race = !wait.deadline.sources.is_empty();
        if let Some(stored) = &stored {
            // Only the first attempt that gets here sets the time.
            wait.deadline.until_ms = crate::later(stored.until_ms, Default::default());
            wait.deadline.timed_out = stored.timed_out;
            wait.deadline.winner = stored
                .winner
                .clone()
                .filter(|_| !mutated(Mutant::RaceDecidedAgain));
        }
        let mut winner = wait.deadline.winner.clone();
        // The job has retried the race, and has yet to pass the errors of its earlier tries.
        if let Some(Source::Step(step)) = &winner
            && self.stored_error(attempt, step).await?.is_some()
        {
            return Ok(Waited::Step(step.clone()));
        }
        if winner.is_none() && !(is_race && wait.deadline.timed_out) {
            // The winner is not stored then, so that the race runs again if the error ends the attempt.
            if let Some(step) = self.failed_step(attempt, wait).await? {
                return Ok(Waited::Step(step));
            }
            winner = self.consume_first(job, wait).await?;
        }
        wait.deadline.timed_out |=
            winner.is_none() && wait.deadline.until_ms <= self.writer.records.node.now_ms();
        wait.deadline.winner = winner.clone().filter(|_| is_race);
        if is_race || winner.is_none() {
            if stored.is_none() {
                self.check_room(job, attempt.failure.is_some())?;
            }
            // The commit that suspends the attempt stores a new deadline, unless steps keep the attempt running.
            let is_due = winner.is_some() || wait.deadline.timed_out || is_repeated;
            if is_due && stored.as_ref() != Some(&wait.deadline) {
                self.put(job, &row, json(&wait.deadline))?;
            }
        }
        let waited = match winner {
            None if wait.deadline.timed_out => Waited::TimedOut,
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
        attempt.mark_used(&wait.name);
        Ok(waited)
    }

    async fn failed_step(
        &self,
        attempt: &Attempt,
        wait: &PendingWait,
    ) -> Result<Option<String>, Error> {
        for source in &wait.deadline.sources {
            if let Source::Step(step) = source
                && (wait.failed_step.as_ref() == Some(step)
                    || self.stored_error(attempt, step).await?.is_some())
            {
                return Ok(Some(step.clone()));
            }
        }
        Ok(None)
    }

    /// The first source whose value is among the job's own rows.
    async fn first_stored(&self, job: &str, wait: &PendingWait) -> Result<Option<Source>, Error> {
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
        job: &str,
        wait: &PendingWait,
    ) -> Result<Option<Source>, Error> {
        if let Some(source) = self.first_stored(job, wait).await? {
            return Ok(Some(source));
        }
        let Some(unread) = self.first_unread(job, &wait.sources()).await? else {
            return Ok(None);
        };
        if !mutated(Mutant::ConsumedSignalStays) {
            self.remove_unread(job, &unread).await?;
        }
        self.put(job, &wait.row_of(&unread.source), unread.value)?;
        Ok(Some(unread.source))
    }

    /// Ends the attempt. The job runs again when its pending wait can be decided, or the first retry of a step is due.
    pub(crate) async fn begin_waiting(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let job = &attempt.name;
        let pending = lock(&attempt.notes).wait.take();
        let retry = attempt.first_retry();
        let mut waiting = retry.map(|(name, begun)| Wait {
            name,
            takes_signal: false,
            until_ms: begun.retry_ms,
        });
        if let Some(wait) = pending {
            // The lock was released since the wait has looked.
            let has_winner = self.first_stored(job, &wait).await?.is_some()
                || self.first_unread(job, &wait.sources()).await?.is_some();
            self.put(job, &wait_row(&wait.name), json(&wait.deadline))?;
            let until_ms = waiting
                .map_or(u64::MAX, |retry| retry.until_ms)
                .min(wait.deadline.until_ms);
            waiting = (!has_winner || mutated(Mutant::SuspensionMissesSignal)).then_some(Wait {
                name: wait.name,
                takes_signal: wait.takes_signal,
                until_ms,
            });
        }
        self.writer.renew_job(job, waiting);
        self.count(Count::WaitBegun);
        Ok(())
    }

    /// For tests: lets the time of a job's wait pass, or else that of its steps' retries. Returns whether it waits for one with this name.
    #[cfg(feature = "http")]
    pub(crate) async fn skip_wait(&mut self, job: &str, name: Option<&str>) -> Result<bool, Error> {
        let wait = self.writer.content.head().waits.get(job);
        // The wait for an event has its number after a space.
        let wait = wait.filter(|wait| name.is_none() || name == wait.name.split(' ').next());
        if let Some(row) = wait.map(|wait| wait_row(&wait.name))
            && let Some(deadline) = self.view().job_json::<Deadline>(job, &row).await?
        {
            self.put(
                job,
                &row,
                json(&Deadline {
                    timed_out: true,
                    ..deadline
                }),
            )?;
        } else if !self.skip_backoffs(job, name).await? {
            return Ok(false);
        }
        self.writer.renew_job(job, None);
        Ok(true)
    }
}
