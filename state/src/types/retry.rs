//! When a job is retried, and how it ends.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How often a job or a step is attempted, and how long it waits after a failure. See [`Entity::start_job_with`](crate::Entity::start_job_with).
///
/// The default retries without end, after 100 ms, doubling up to five minutes.
///
/// ```
/// use std::time::Duration;
///
/// let policy = funk_state::RetryPolicy::default()
///     .attempts(5)
///     .backoff(Duration::from_secs(1));
/// ```
// Stored as JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[must_use]
pub struct RetryPolicy {
    attempts: Option<u32>,
    backoff_ms: u64,
    max_backoff_ms: u64,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            attempts: None,
            backoff_ms: 100,
            max_backoff_ms: 300_000,
        }
    }
}

impl RetryPolicy {
    /// The job fails for good when the [attempt](crate::Job::attempt) with this number fails. There is always a first attempt.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = Some(attempts);
        self
    }

    /// The wait after the first failure, at least a millisecond. It doubles with each further one, and jitter adds up to a quarter.
    pub fn backoff(mut self, first: Duration) -> Self {
        self.backoff_ms = crate::later(0, first);
        self
    }

    /// Where the doubling stops. It does not shorten the first wait.
    pub fn max_backoff(mut self, max: Duration) -> Self {
        self.max_backoff_ms = crate::later(0, max);
        self
    }

    pub(crate) fn is_last(&self, attempt: u32) -> bool {
        self.attempts.is_some_and(|last| attempt >= last)
    }

    /// When a delay ends. Jitter adds up to a quarter.
    pub(crate) fn due_ms(now_ms: u64, delay_ms: u64, random: u64) -> u64 {
        let delay = Duration::from_millis(delay_ms);
        crate::later(now_ms, delay + delay / 4 * (random % 1_000) as u32 / 1_000)
    }

    /// The wait that follows so many earlier failures, without jitter.
    pub(crate) fn delay_ms(&self, failures: u32) -> u64 {
        let first = self.backoff_ms.max(1);
        let doubled = first.saturating_mul(2_u64.saturating_pow(failures));
        doubled.min(self.max_backoff_ms.max(first))
    }
}

/// What follows a failed try of a step. See [`StepOptions::retry`](crate::StepOptions::retry).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Retry {
    /// This was the last try, so the job gets its error.
    Stop,
    /// The step is tried again after the backoff of its policy.
    Backoff,
    /// The step is tried again after this delay, such as that of a header `Retry-After`.
    After(Duration),
}

/// The error with which a job fails for good, whatever its [`RetryPolicy`] allows.
///
/// Return it from the job or from a step, alone or as the `source` of another error. The kind's
/// [`on_job_failed`](crate::Kind::on_job_failed) handler then gets its reason.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
#[non_exhaustive]
pub struct GiveUp {
    reason: String,
}

impl GiveUp {
    /// The reason is cut at [`MAX_FAILURE_BYTES`](crate::limits::MAX_FAILURE_BYTES).
    pub fn new(reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self { reason }
    }
}

/// How a job has ended. See [`EntityClient::job_outcome`](crate::EntityClient::job_outcome).
// Sent between nodes by position, and stored as JSON: append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobOutcome<R> {
    /// It has ended with this [result](crate::Job::set_result).
    Succeeded(R),
    /// It has failed for good or was aborted, for this reason. The handler of that failure has ended too.
    Failed(String),
    /// It has set no result, was cancelled, or was never started.
    NoResult,
    /// It was still running at the timeout.
    Running,
}

impl<R> JobOutcome<R> {
    pub(crate) fn try_map<S, E>(
        self,
        convert: impl FnOnce(R) -> Result<S, E>,
    ) -> Result<JobOutcome<S>, E> {
        Ok(match self {
            Self::Succeeded(result) => JobOutcome::Succeeded(convert(result)?),
            Self::Failed(reason) => JobOutcome::Failed(reason),
            Self::NoResult => JobOutcome::NoResult,
            Self::Running => JobOutcome::Running,
        })
    }
}

/// Cuts the reason of a failure at [`MAX_FAILURE_BYTES`](crate::limits::MAX_FAILURE_BYTES).
pub(crate) fn shortened(reason: &str) -> String {
    reason[..reason.floor_char_boundary(super::limits::MAX_FAILURE_BYTES)].to_owned()
}
