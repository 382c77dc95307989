//! The outcome of a wait, a sleep or a race (rules W2 and W8).

use crate::format::steps::{Deadline, Source, Wait, event_row, signal_row, step_row};
use crate::mutants::{Mutant, mutated};

/// A wait that an attempt has reached.
#[derive(Clone)]
pub(crate) struct PendingWait {
    /// The name that the program has given it. An attempt has one wait of that name at a time.
    pub(crate) given: String,
    /// The name of its row. That of a wait for an event has the event's number.
    pub(crate) name: String,
    /// Whether the store is known to have its deadline.
    pub(crate) is_stored: bool,
    /// Whether the signal of that name ends it. Otherwise the deadline has its sources.
    pub(crate) takes_signal: bool,
    pub(crate) deadline: Deadline,
}

impl PendingWait {
    pub(crate) fn is_race(&self) -> bool {
        !self.deadline.sources.is_empty()
    }

    pub(crate) fn sources(&self) -> Vec<Source> {
        match self.takes_signal {
            true => vec![Source::Signal(self.name.clone())],
            false => self.deadline.sources.clone(),
        }
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = &str> {
        let sources = self.deadline.sources.iter();
        let steps = sources.filter(|source| matches!(source, Source::Step(_)));
        steps.map(Source::name)
    }

    /// The row that has the value of a source once it has been consumed.
    pub(crate) fn row_of(&self, source: &Source) -> String {
        match source {
            Source::Signal(name) => signal_row(name),
            Source::Event(_) => event_row(&self.name),
            Source::Step(name) => step_row(name),
        }
    }

    /// Takes over what an earlier attempt has stored. Only the sources are those of the present code (rule W16).
    pub(crate) fn adopt(&mut self, stored: &Deadline) {
        let until_ms = crate::later(stored.until_ms, Default::default());
        // Nothing would end a sleep that has taken the place of a wait without a timeout.
        if !(self.sources().is_empty() && until_ms == crate::later(u64::MAX, Default::default())) {
            self.deadline.until_ms = until_ms;
        }
        self.deadline.timed_out = stored.timed_out;
        self.deadline.winner = stored
            .winner
            .clone()
            .filter(|_| !mutated(Mutant::RaceDecidedAgain));
    }

    /// Whether its sources have to be looked at. A plain wait always finds its signal, which excludes the timeout.
    pub(crate) fn is_open(&self) -> bool {
        self.deadline.winner.is_none() && !(self.is_race() && self.deadline.timed_out)
    }

    /// Decides the wait if it can, given the source that has come first. Returns whether it has an outcome.
    ///
    /// A source wins even after the deadline, so a payment is not refused because the job was late.
    pub(crate) fn decide(&mut self, winner: Option<&Source>, now_ms: u64) -> bool {
        self.deadline.timed_out |= winner.is_none() && self.deadline.until_ms <= now_ms;
        self.deadline.winner = winner.filter(|_| self.is_race()).cloned();
        winner.is_some() || self.deadline.timed_out
    }

    /// What the entity's record says while the job waits for this, or for a retry at `retry_ms`.
    pub(crate) fn into_note(self, retry_ms: Option<u64>) -> Wait {
        Wait {
            name: self.name,
            takes_signal: self.takes_signal,
            until_ms: self.deadline.until_ms.min(retry_ms.unwrap_or(u64::MAX)),
        }
    }
}
