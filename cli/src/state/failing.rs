//! `funk state timers` and `messages`: the background work that waits or keeps failing.

use funk_state::Error;
use funk_state::internal::{FailingMessage, FailingTimer, WaitingMessages};

use super::kind_and_key;
use super::shards::Item;
use crate::failure::Failure;

pub(super) const UNKNOWN_ERROR: &str = "unknown until its next attempt";

impl Item for FailingTimer {
    fn text(&self) -> String {
        let error = self.last_error.as_deref().unwrap_or(UNKNOWN_ERROR);
        format!(
            "{} {:?} has failed {} times: {}",
            kind_and_key(&self.entity),
            self.timer,
            self.failures,
            error
        )
    }
}

impl Item for FailingMessage {
    fn text(&self) -> String {
        let FailingMessage {
            position,
            waiting,
            failures,
            ..
        } = self;
        format!(
            "{} {position} (first of {waiting}) has failed {failures} times: {}",
            kind_and_key(&self.entity),
            self.last_error
        )
    }
}

impl Item for WaitingMessages {
    fn text(&self) -> String {
        format!(
            "{} has {} waiting messages, {} of them delayed",
            kind_and_key(&self.entity),
            self.waiting,
            self.delayed
        )
    }
}

/// The result of `retry --job` or `cancel --discard`.
pub(super) fn job_repaired(was_found: Result<bool, Error>, text: &str) -> Result<u8, Failure> {
    match was_found.map_err(Failure::error)? {
        true => crate::write_out([text]),
        false => Err(Failure::error(
            "the entity has no such job; see `funk state jobs`",
        )),
    }
}

/// The result of `cancel`.
pub(super) fn job_aborted(was_running: Result<bool, Error>) -> Result<u8, Failure> {
    match was_running.map_err(Failure::error)? {
        true => crate::write_out([crate::hints::complete(
            "the job was cancelled, and the handler of its failure runs if its kind has one; see `funk state jobs`",
        )]),
        false => Err(Failure::error(
            "the entity has no such job that runs or waits; see `funk state jobs`. To delete the steps of one that has failed for good, add --discard",
        )),
    }
}

/// The result of `retry` or `discard`.
pub(super) fn repaired(was_found: Result<bool, Error>, text: &str) -> Result<u8, Failure> {
    match was_found.map_err(Failure::error)? {
        true => crate::write_out([text]),
        false => Err(Failure::error(
            "the inbox begins with no such message; see `funk state messages`, or name a job with --job",
        )),
    }
}
