//! `funk state timers`, `messages` and `jobs`: the background work that waits or keeps failing.

use funk::ShardId;
use funk::runtime::Environment;
use funk_state::{Error, FailingMessage, FailingTimer, JobStatus, WaitingMessages};

use super::kind_and_key;
use crate::failure::Failure;

/// The end of a wait without a timeout.
const NEVER_MS: u64 = i64::MAX as u64;
const UNKNOWN_ERROR: &str = "unknown until its next attempt";

pub(super) fn timer(timer: &FailingTimer) -> String {
    let error = timer.last_error.as_deref().unwrap_or(UNKNOWN_ERROR);
    format!(
        "{} {:?} has failed {} times: {}",
        kind_and_key(&timer.entity),
        timer.timer,
        timer.failures,
        error
    )
}

pub(super) fn job(job: &JobStatus) -> String {
    let mut text = format!("{} {:?} ", kind_and_key(&job.entity), job.job);
    if let Some(reason) = &job.failure {
        text += &format!("has failed for good with {reason:?}, and its handler ");
    }
    text += &match (&job.signal, &job.sleep, &job.step) {
        (Some(signal), ..) => format!("waits for the signal {signal:?}"),
        (_, Some(sleep), _) => format!("sleeps in {sleep:?}"),
        (.., Some(step)) if job.running => format!("runs the step {step:?}"),
        (.., Some(step)) => format!("waits to retry the step {step:?}"),
        _ if job.running => "runs".to_owned(),
        _ => "waits".to_owned(),
    };
    let now_ms = Environment::current().wall_nanos() / 1_000_000;
    if (now_ms + 1_000..NEVER_MS).contains(&job.due_ms) && !job.running {
        text += &format!(" ({} s left)", (job.due_ms - now_ms) / 1_000);
    }
    if job.failures == 0 && job.last_error.is_none() {
        return text;
    }
    let error = job.last_error.as_deref().unwrap_or(UNKNOWN_ERROR);
    let failures = job.failures;
    format!("{text}, and has failed {failures} times: {error}")
}

pub(super) fn message(message: &FailingMessage) -> String {
    let FailingMessage {
        position,
        waiting,
        failures,
        ..
    } = message;
    format!(
        "{} {position} (first of {waiting}) has failed {failures} times: {}",
        kind_and_key(&message.entity),
        message.last_error
    )
}

pub(super) fn waiting(messages: &WaitingMessages) -> String {
    format!(
        "{} has {} waiting messages, {} of them delayed",
        kind_and_key(&messages.entity),
        messages.waiting,
        messages.delayed
    )
}

pub(super) async fn print<T: serde::Serialize>(
    shards: u32,
    find: impl AsyncFn(ShardId) -> Result<Vec<T>, Error>,
    describe: fn(&T) -> String,
    json: bool,
) -> Result<u8, Failure> {
    let bar = super::progress(Some(shards.into()), "{wide_bar} {pos} of {len} shards");
    for shard in bar.wrap_iter(0..shards) {
        for found in find(ShardId(shard)).await.map_err(Failure::error)? {
            let line = if json {
                serde_json::to_string(&found).map_err(Failure::error)?
            } else {
                describe(&found)
            };
            if !crate::write_on([line])? {
                return Ok(0);
            }
        }
    }
    Ok(0)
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
