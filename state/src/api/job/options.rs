//! [`StepOptions`]: the timeout, the retries, the limit and the migration of one step.

use std::fmt;
use std::time::Duration;

use serde_json::Value;

use crate::api::kind::BoxError;
use crate::engine::jobs::tries::Plan;
use crate::format::json::Migrate;
use crate::shell::transaction::steps::origin::ChildCall;
use crate::types::retry::{Retry, RetryPolicy};
use crate::types::step_limit::Limit;

type Decide<'a> = dyn Fn(&BoxError, u32) -> Retry + Send + Sync + 'a;

/// Controls one step. See [`Job::step_with_options`](crate::Job::step_with_options).
///
/// ```
/// use std::time::Duration;
/// use funk_state::{Retry, RetryPolicy, StepOptions, StepTimeout};
///
/// let options = StepOptions::new()
///     .policy(RetryPolicy::default().attempts(5))
///     .timeout(Duration::from_secs(30))
///     .retry(|error, _| if error.is::<StepTimeout>() { Retry::Backoff } else { Retry::Stop });
/// ```
#[derive(Default)]
#[non_exhaustive]
#[must_use]
pub struct StepOptions<'a> {
    policy: Option<RetryPolicy>,
    pub(super) timeout: Option<Duration>,
    pub(super) limit: Option<Box<Limit>>,
    pub(super) child: Option<Box<ChildCall>>,
    retry: Option<Box<Decide<'a>>>,
    pub(super) migrate: Option<Box<Migrate<'a>>>,
}

impl fmt::Debug for StepOptions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepOptions")
            .field("policy", &self.policy)
            .field("timeout", &self.timeout)
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}

impl<'a> StepOptions<'a> {
    /// Options with which a step behaves as a plain [`step`](crate::Job::step).
    pub fn new() -> Self {
        Self::default()
    }

    /// Has the step retried by itself, as [`step_with`](crate::Job::step_with) does.
    pub fn policy(mut self, policy: RetryPolicy) -> Self {
        self.policy = Some(policy);
        self
    }

    /// Drops a try that takes longer. It then has the error [`StepTimeout`](crate::StepTimeout).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Makes each try queue until the limit admits it. Meanwhile the job holds no task, and the [`timeout`](Self::timeout) does not run.
    ///
    /// A limited step inside the action of another step could deadlock, so it ends the attempt with an error.
    pub fn limit(mut self, limit: Limit) -> Self {
        self.limit = Some(Box::new(limit));
        self
    }

    /// Decides what follows a failed try. The function gets the original error, and the number of the try.
    ///
    /// The step is then retried by itself, also without a [`policy`](Self::policy). It is never retried after a [`GiveUp`](crate::GiveUp), or after the policy's last attempt.
    pub fn retry(mut self, decide: impl Fn(&BoxError, u32) -> Retry + Send + Sync + 'a) -> Self {
        self.retry = Some(Box::new(decide));
        self
    }

    /// Converts a result that an earlier [version of the job](crate::Kind::job_version) has stored. The function gets that version, and the JSON.
    ///
    /// Without it, such a result is read as it is.
    pub fn migrate(
        mut self,
        migrate: impl Fn(u32, Value) -> Result<Value, BoxError> + Send + Sync + 'a,
    ) -> Self {
        self.migrate = Some(Box::new(migrate));
        self
    }

    /// What follows a try with this error. `None` if the step is not retried by itself.
    pub(super) fn plan(&self, error: &BoxError, try_number: u32) -> Option<Plan> {
        let retry = self.retry.as_ref().map(|decide| decide(error, try_number));
        (self.policy.is_some() || retry.is_some()).then(|| Plan {
            policy: self.policy.unwrap_or_default(),
            retry: retry.unwrap_or(Retry::Backoff),
        })
    }
}

/// One try of a step, as its action gets it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StepTry {
    /// The step's id, which is the same in all tries. Pass it to the outside service as an idempotency key.
    pub id: String,
    /// Counts from 1, and rises with each error or timeout. A try that a crash or a move has cut off runs again with its number.
    pub number: u32,
}
