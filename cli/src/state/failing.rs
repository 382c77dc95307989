//! `funk state timers`, `messages` and `jobs`: the background work that waits or keeps failing.

use funk::runtime::Environment;
use funk_state::{Error, FailingMessage, FailingTimer, JobStatus, WaitingMessages};

use super::kind_and_key;
use super::shards::Item;
use crate::failure::Failure;

/// The end of a wait without a timeout.
const NEVER_MS: u64 = i64::MAX as u64;
const UNKNOWN_ERROR: &str = "unknown until its next attempt";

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

impl Item for JobStatus {
    fn text(&self) -> String {
        let mut text = format!("{} {:?} ", kind_and_key(&self.entity), self.job);
        if let Some(reason) = &self.failure {
            text += &format!("has failed for good with {reason:?}, and its handler ");
        }
        text += &match (&self.signal, &self.sleep, &self.step) {
            (Some(signal), ..) => format!("waits for the signal {signal:?}"),
            (_, Some(sleep), _) => format!("sleeps in {sleep:?}"),
            (.., Some(step)) if self.running => format!("runs the step {step:?}"),
            (.., Some(step)) => format!("waits to retry the step {step:?}"),
            _ if self.running => "runs".to_owned(),
            _ => "waits".to_owned(),
        };
        let now_ms = Environment::current().wall_nanos() / 1_000_000;
        if (now_ms + 1_000..NEVER_MS).contains(&self.due_ms) && !self.running {
            text += &format!(" ({} s left)", (self.due_ms - now_ms) / 1_000);
        }
        if self.failures == 0 && self.last_error.is_none() {
            return text;
        }
        let error = self.last_error.as_deref().unwrap_or(UNKNOWN_ERROR);
        let failures = self.failures;
        format!("{text}, and has failed {failures} times: {error}")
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

/// The result of `retry --job` or `cancel`.
pub(super) fn job_repaired(was_found: Result<bool, Error>, text: &str) -> Result<u8, Failure> {
    match was_found.map_err(Failure::error)? {
        true => crate::write_out([text]),
        false => Err(Failure::error(
            "the entity has no such job; see `funk state jobs`",
        )),
    }
}

/// The result of `retry` or `discard`.
pub(super) fn repaired(was_found: Result<bool, Error>, text: &str) -> Result<u8, Failure> {
    match was_found.map_err(Failure::error)? {
        true => crate::write_out([text]),
        false => Err(Failure::error(
            "the inbox begins with no such message; see `funk state messages`",
        )),
    }
}
