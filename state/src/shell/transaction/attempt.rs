//! [`Attempt`]: what a running job and its owner tell each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use tokio::sync::Notify;

use super::stored::Stored;
use crate::engine::jobs::Failed;
use crate::format::steps::{Begun, Deadline, Source, StoredError};
use crate::lock;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::limits::MAX_NAME_BYTES;

/// Of the errors that a step yields in a row, only so many are kept. Later attempts get the oldest of these in place of earlier ones.
const MAX_UNSTORED_PER_STEP: u32 = 16;

/// One attempt of a job, or of the handler of its failure.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Attempt {
    /// The job's name.
    pub name: String,
    /// Counts from 1.
    pub number: u32,
    /// Why the job has failed for good, if it has.
    pub failure: Option<String>,
    /// The job's id when the attempt began.
    pub(crate) id: JobId,
    /// Whether all nodes had the rules W6 to W10 then.
    pub has_workflows: bool,
    pub(crate) notes: Mutex<Notes>,
    pub(crate) stored: Mutex<Stored>,
    /// Notified when the result of a step is durable.
    pub(crate) progressed: Notify,
}

#[derive(Default)]
pub(crate) struct Notes {
    /// The steps and waits that have yielded their result.
    used: BTreeSet<String>,
    /// The step that has begun last, until it ends.
    pub(crate) step: Option<String>,
    /// What an error of the attempt means.
    pub(crate) failed: Failed,
    reason: Option<String>,
    /// How many errors each step has yielded, stored or new.
    pub(super) error_counts: BTreeMap<String, u32>,
    /// The errors that are stored once the job continues, by step and number (rule W6).
    pub(super) unstored: BTreeMap<(String, u32), StoredError>,
    /// The other steps of a race that one has failed. Their errors are not kept, so that the race replays only the first.
    pub(super) losers: BTreeSet<String>,
    /// The steps whose latest errors have ended the attempt.
    pub(crate) unhandled: BTreeSet<String>,
    /// The step that has last yielded a stored error.
    pub(crate) replayed: Option<String>,
    /// How many waits for events of each name have ended.
    pub(super) event_counts: BTreeMap<String, u32>,
    pub(crate) wait: Option<PendingWait>,
    /// The steps that wait for their retry.
    pub(crate) backoffs: BTreeMap<String, Begun>,
    is_suspended: bool,
}

/// The wait that has no outcome yet.
#[derive(Clone)]
pub(crate) struct PendingWait {
    pub(in crate::shell) name: String,
    pub(super) takes_signal: bool,
    pub(super) deadline: Deadline,
    /// The step of the race that has failed first.
    pub(super) failed_step: Option<String>,
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
impl Attempt {
    /// Classifies the error with which the attempt will end, unless the job has given up.
    pub fn fails(&self, how: Failed) {
        let mut notes = lock(&self.notes);
        if notes.failed != Failed::ForGood {
            notes.failed = how;
        }
    }

    /// The job is not to be retried.
    pub fn give_up(&self, reason: String) {
        let mut notes = lock(&self.notes);
        (notes.failed, notes.reason) = (Failed::ForGood, Some(reason));
    }

    /// Why the job has [given up](Self::give_up), if it has.
    pub fn given_up(&self) -> Option<String> {
        lock(&self.notes).reason.clone()
    }

    /// Ends the job, because a retry would only repeat the action. Returns the reason.
    pub(crate) fn cannot_store(&self, step: &str, cause: Error) -> Error {
        let error =
            cause.map_message(|text| format!("the result of {step:?} cannot be stored: {text}"));
        if !mutated(Mutant::UnstorableResultRetried) {
            self.give_up(error.to_string());
        }
        error
    }

    /// Whether earlier attempts have left rows that this one has not got yet (rule W11).
    pub fn has_replay(&self) -> bool {
        lock(&self.stored).unread.is_some()
    }

    /// Uses a name for an outcome from a page. Returns `false` if that needs a transaction: to store errors, or to reject a second use.
    pub(crate) fn use_replayed(&self, name: &str) -> bool {
        let mut notes = lock(&self.notes);
        notes.unstored.is_empty() && notes.used.insert(name.to_owned())
    }

    /// How many waits for events of this name have ended.
    pub(crate) fn event_count(&self, name: &str) -> u32 {
        lock(&self.notes)
            .event_counts
            .get(name)
            .copied()
            .unwrap_or(0)
    }

    /// At least so many of them have ended, with outcomes from pages.
    pub fn skip_events(&self, name: &str, count: u32) {
        let mut notes = lock(&self.notes);
        let own = notes.event_counts.entry(name.to_owned()).or_default();
        *own = count.max(*own);
    }

    /// Call once the result of a step is durable.
    pub fn note_progress(&self) {
        self.progressed.notify_one();
    }

    /// Keeps the error of a step until the job continues (rule W6).
    pub(crate) fn note_error(&self, step: &str, error: StoredError) {
        let notes = &mut *lock(&self.notes);
        notes.backoffs.remove(step);
        if let Some(wait) = &mut notes.wait
            && wait
                .deadline
                .sources
                .contains(&Source::Step(step.to_owned()))
        {
            let first = wait.failed_step.get_or_insert(step.to_owned());
            let others = wait
                .deadline
                .sources
                .iter()
                .map(Source::name)
                .filter(|name| name != first);
            notes.losers.extend(others.map(str::to_owned));
        }
        if notes.losers.contains(step) {
            return;
        }
        let count = notes.error_counts.entry(step.to_owned()).or_default();
        notes.unstored.insert((step.to_owned(), *count), error);
        notes
            .unstored
            .remove(&(step.to_owned(), count.wrapping_sub(MAX_UNSTORED_PER_STEP)));
        *count = count.saturating_add(1);
        notes.step = Some(step.to_owned());
    }

    /// The latest error of this step ends the attempt, so the next one runs the step again (rule W6).
    pub fn note_unhandled(&self, step: &str) {
        let mut notes = lock(&self.notes);
        if notes.error_counts.contains_key(step) {
            notes.unhandled.insert(step.to_owned());
        }
    }

    /// Whether the job's next commit must store the errors of steps.
    pub fn has_unstored_errors(&self) -> bool {
        !lock(&self.notes).unstored.is_empty()
    }

    /// The program no longer waits for the outcome of its pending wait.
    pub fn abandon_wait(&self) {
        let mut notes = lock(&self.notes);
        if !notes.is_suspended {
            notes.wait = None;
        }
    }

    /// Makes the handler's success mean that all its branches wait, and not that the job has ended (rule W8).
    pub fn suspend(&self) -> Result<(), Error> {
        let mut notes = lock(&self.notes);
        if notes.wait.is_none() && notes.backoffs.is_empty() {
            return Err(Error::invalid(
                "the job cannot be suspended, because no wait and no retry of a step is pending",
            ));
        }
        notes.is_suspended = true;
        Ok(())
    }

    /// The step whose retry is due first.
    pub(crate) fn first_retry(&self) -> Option<(String, Begun)> {
        let notes = lock(&self.notes);
        let (step, begun) = notes
            .backoffs
            .iter()
            .min_by_key(|(_, begun)| begun.retry_ms)?;
        Some((step.clone(), begun.clone()))
    }

    /// Whether the attempt was [suspended](Self::suspend).
    pub fn is_suspended(&self) -> bool {
        lock(&self.notes).is_suspended
    }

    /// The error of a wait beside another. It uses up no attempt, so that a corrected program can continue the job.
    pub(crate) fn second_wait(&self, first: &str, second: &str) -> Error {
        self.fails(Failed::Excusably);
        Error::invalid(format!(
            "the job waits for {first:?} and {second:?} at once; use `race` for the first of them, or wait for one after the other"
        ))
    }

    /// Passes on an error of the job's own entity. Those of the store use up no attempt, and neither does a state of a newer program.
    pub(crate) fn excuse(&self, error: Error) -> Error {
        if error.is_retryable()
            || matches!(
                error.kind(),
                ErrorKind::Full | ErrorKind::Ambiguous | ErrorKind::Unreadable
            )
        {
            self.fails(Failed::Excusably);
        }
        error
    }

    pub(super) fn check_unused(&self, name: &str) -> Result<(), Error> {
        check_name(name)?;
        match lock(&self.notes).used.contains(name) {
            false => Ok(()),
            true => Err(Error::invalid(format!(
                "the job {:?} uses the name {name:?} twice; give each step, wait and sleep its own, with the number of its round in a loop",
                self.name
            ))),
        }
    }

    pub(super) fn mark_used(&self, name: &str) {
        let mut notes = lock(&self.notes);
        notes.step.take_if(|step| step == name);
        notes.used.insert(name.to_owned());
    }

    /// The result of a step was not committed, so the attempt may try the step again.
    #[cfg_attr(not(feature = "http"), allow(dead_code, reason = "for the proxy"))]
    pub fn unmark(&self, name: &str) {
        let mut notes = lock(&self.notes);
        notes.used.remove(name);
        notes.step = Some(name.to_owned());
    }
}

pub(super) fn check_name(name: &str) -> Result<(), Error> {
    let what = "the length in bytes of the name of a step, wait or signal";
    Error::check_size(what, name.len(), MAX_NAME_BYTES)
}
