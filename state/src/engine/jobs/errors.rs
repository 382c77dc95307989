//! [`Errors`]: which errors and tries of an attempt's steps are stored, and which errors the job has acted on (rules W6 and W7).

use std::collections::{BTreeMap, BTreeSet};

use crate::format::steps::StoredError;
use crate::mutants::{Mutant, mutated};

/// Of the errors that a step yields in a row, only so many are kept. Later attempts get the oldest of these in place of earlier ones.
pub(super) const MAX_UNSTORED_PER_STEP: u32 = 16;

/// The latest error of a step, until its row says that the job has acted on it.
#[derive(Clone, Copy)]
pub(crate) struct Yielded {
    pub(crate) number: u32,
    /// A call may depend on the error if it has seen so many turns.
    pub(super) seen: u32,
    /// Whether the job has had another branch since the error.
    pub(crate) is_parallel: bool,
}

/// An error that has ended the attempt.
pub(crate) struct Unhandled {
    pub(crate) step: String,
    pub(crate) number: u32,
    /// Otherwise its step was cut off by an error that was raised.
    pub(crate) is_raised: bool,
}

#[derive(Default)]
pub(crate) struct Errors {
    /// How many errors each step has yielded, stored or new.
    counts: BTreeMap<String, u32>,
    /// The errors that are stored once the job continues, by step and number.
    unstored: BTreeMap<(String, u32), StoredError>,
    /// The number of each step's last failed try, until its row has that.
    uncounted: BTreeMap<String, u32>,
    /// For the latest error of each step: how many errors have preceded it, and whether the step was cut off.
    latest: BTreeMap<String, (u64, bool)>,
    total: u64,
    yielded: BTreeMap<String, Yielded>,
    /// For a step whose error has decided a race: the other steps of that race.
    losers: BTreeMap<String, Vec<String>>,
    /// The steps whose latest errors have ended the attempt.
    unhandled: BTreeSet<String>,
    /// The step that has last yielded a stored error.
    replayed: Option<String>,
}

impl Errors {
    /// Whether no step has yielded an error.
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// The number of the error that the step yields next.
    pub(crate) fn count(&self, step: &str) -> u32 {
        self.counts.get(step).copied().unwrap_or(0)
    }

    fn next_number(&mut self, step: &str, error: &StoredError) -> u32 {
        self.latest
            .insert(step.to_owned(), (self.total, error.is_cut_off));
        self.total += 1;
        self.yielded.remove(step);
        let count = self.counts.entry(step.to_owned()).or_default();
        std::mem::replace(count, count.saturating_add(1))
    }

    /// A step yields a new error, in the try with this number if one was running.
    pub(super) fn add(&mut self, step: &str, error: StoredError, try_number: Option<u32>) {
        let number = self.next_number(step, &error);
        self.unstored.insert((step.to_owned(), number), error);
        let oldest = number.wrapping_sub(MAX_UNSTORED_PER_STEP);
        self.unstored.remove(&(step.to_owned(), oldest));
        self.uncounted
            .extend(try_number.map(|number| (step.to_owned(), number)));
    }

    /// A step yields an error of an earlier attempt.
    pub(super) fn replay(&mut self, step: &str, error: &StoredError) {
        self.next_number(step, error);
        self.replayed = Some(step.to_owned());
    }

    /// The job's own code gets the latest error of this step, and may act on it.
    pub(super) fn watch(&mut self, step: &str, error: Yielded) {
        self.yielded.insert(step.to_owned(), error);
    }

    /// Code that has seen so many turns acts, other than by calling the `retried` step again. Returns the errors that it may know, oldest first.
    pub(crate) fn act(&mut self, seen: u32, retried: Option<&str>) -> Vec<(String, Yielded)> {
        let mut known = Vec::new();
        for (step, error) in &mut self.yielded {
            if seen < error.seen && !mutated(Mutant::SiblingHandlesError) {
                error.is_parallel = true;
            } else if retried != Some(step) {
                known.push((step.clone(), *error));
            }
        }
        known.sort_by_key(|(_, error)| error.seen);
        known
    }

    /// The row of this error was found to say that the job has acted on it.
    pub(crate) fn note_acted_on(&mut self, step: &str, number: u32) {
        if self.yielded.get(step).is_some_and(|it| it.number == number) {
            self.yielded.remove(step);
            self.losers.remove(step);
        }
    }

    /// The error of `step` has decided a race of these steps.
    pub(crate) fn note_race<'a>(&mut self, step: &str, steps: impl Iterator<Item = &'a str>) {
        let others = steps.filter(|other| *other != step).map(str::to_owned);
        self.losers.insert(step.to_owned(), others.collect());
    }

    pub(crate) fn losers_to(&self, step: &str) -> &[String] {
        self.losers.get(step).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn replayed(&self) -> Option<&str> {
        self.replayed.as_deref()
    }

    /// A step has its result. The job has retried it at once, so no later attempt needs its errors.
    pub(super) fn forget(&mut self, step: &str) {
        self.unstored.retain(|(own, _), _| own != step);
        self.uncounted.remove(step);
        self.yielded.remove(step);
    }

    pub(crate) fn unstored(&self) -> &BTreeMap<(String, u32), StoredError> {
        &self.unstored
    }

    /// The row of this error was found, so its commit has succeeded.
    pub(crate) fn note_stored(&mut self, step: String, number: u32) {
        self.unstored.remove(&(step, number));
    }

    pub(crate) fn uncounted(&self) -> &BTreeMap<String, u32> {
        &self.uncounted
    }

    /// The step's row was found to count so many failed tries.
    pub(crate) fn note_counted(&mut self, step: &str, tries: u32) {
        if self.uncounted.get(step).is_some_and(|own| *own <= tries) {
            self.uncounted.remove(step);
        }
    }

    /// The latest error of this step ends the attempt.
    pub(crate) fn note_unhandled(&mut self, step: &str) {
        if self.counts.contains_key(step) {
            self.unhandled.insert(step.to_owned());
        }
    }

    /// The errors that have ended the attempt. Each is followed by those of the steps that it has cut off, which run again with it.
    pub(crate) fn unhandled(&self) -> Vec<Unhandled> {
        let mut latest = Vec::from_iter(&self.latest);
        latest.sort_by_key(|(_, (place, _))| *place);
        let (mut unhandled, mut is_unhandled) = (Vec::new(), false);
        for (step, (_, is_cut_off)) in latest {
            let is_raised = self.unhandled.contains(step);
            is_unhandled = is_raised || (is_unhandled && *is_cut_off);
            if is_unhandled {
                unhandled.push(Unhandled {
                    step: step.clone(),
                    number: self.count(step).saturating_sub(1),
                    is_raised,
                });
            }
        }
        unhandled
    }
}
