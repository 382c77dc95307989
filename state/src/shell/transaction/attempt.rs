//! [`Attempt`]: what a running job and its owner tell each other.

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::engine::jobs::Failed;
use crate::lock;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::limits::MAX_NAME_BYTES;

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
    pub(crate) notes: Mutex<Notes>,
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
