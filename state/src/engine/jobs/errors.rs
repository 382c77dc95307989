//! [`Errors`]: which errors and tries of an attempt's steps are stored (rules W6 and W7).

use std::collections::{BTreeMap, BTreeSet};

use crate::format::steps::StoredError;

/// Of the errors that a step yields in a row, only so many are kept. Later attempts get the oldest of these in place of earlier ones.
const MAX_UNSTORED_PER_STEP: u32 = 16;

#[derive(Default)]
pub(crate) struct Errors {
    /// How many errors each step has yielded, stored or new.
    counts: BTreeMap<String, u32>,
    /// The errors that are stored once the job continues, by step and number.
    unstored: BTreeMap<(String, u32), StoredError>,
    /// The number of each step's last failed try, until its row has that.
    uncounted: BTreeMap<String, u32>,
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

    fn next_number(&mut self, step: &str) -> u32 {
        let count = self.counts.entry(step.to_owned()).or_default();
        std::mem::replace(count, count.saturating_add(1))
    }

    /// A step yields a new error, in the try with this number if one was running.
    pub(super) fn add(&mut self, step: &str, error: StoredError, try_number: Option<u32>) {
        let number = self.next_number(step);
        self.unstored.insert((step.to_owned(), number), error);
        let oldest = number.wrapping_sub(MAX_UNSTORED_PER_STEP);
        self.unstored.remove(&(step.to_owned(), oldest));
        self.uncounted
            .extend(try_number.map(|number| (step.to_owned(), number)));
    }

    /// A step yields an error of an earlier attempt.
    pub(crate) fn replay(&mut self, step: &str) {
        self.next_number(step);
        self.replayed = Some(step.to_owned());
    }

    pub(crate) fn replayed(&self) -> Option<&str> {
        self.replayed.as_deref()
    }

    /// A step has its result. The job has retried it at once, so no later attempt needs its errors.
    pub(super) fn forget(&mut self, step: &str) {
        self.unstored.retain(|(own, _), _| own != step);
        self.uncounted.remove(step);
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

    /// The latest error of this step ends the attempt, so the next one runs the step again.
    pub(crate) fn note_unhandled(&mut self, step: &str) {
        if self.counts.contains_key(step) {
            self.unhandled.insert(step.to_owned());
        }
    }

    /// Each step whose latest error has ended the attempt, with the number of that error.
    pub(crate) fn unhandled(&self) -> Vec<(String, u32)> {
        let latest = |step: &String| (step.clone(), self.count(step).saturating_sub(1));
        self.unhandled.iter().map(latest).collect()
    }
}
