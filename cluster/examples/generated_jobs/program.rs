//! The programs of jobs, as `.ci/checks/jobs/scenario.py` describes them.

use std::time::Duration;

use funk_cluster::{Retry, RetryPolicy, StepOptions};
use serde::Deserialize;
use serde_json::Value;

const BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
pub(crate) struct Program {
    attempts: Option<u32>,
    pub(crate) job: Vec<Operation>,
    pub(crate) failed: Vec<Operation>,
    pub(crate) keeps: bool,
    /// The names of the job's steps.
    pub(crate) steps: Vec<String>,
}

#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub(crate) struct Operation {
    /// For the event `call`.
    pub(crate) json: Value,
    pub(crate) action: Action,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(crate) enum Action {
    GiveUp,
    Catch {
        body: Vec<Operation>,
        handler: Vec<Operation>,
    },
    Parallel {
        branches: Vec<Vec<Operation>>,
    },
    #[serde(untagged)]
    Call(Call),
}

/// An operation that calls one method of the job.
#[derive(Deserialize)]
pub(crate) struct Call {
    pub(crate) op: Method,
    pub(crate) name: String,
    timeout: Option<f64>,
    attempts: Option<u32>,
    retry: Option<u32>,
    #[serde(default)]
    migrate: bool,
    #[serde(default)]
    pub(crate) tries: Vec<String>,
    #[serde(default)]
    pub(crate) signals: Vec<String>,
    #[serde(default)]
    pub(crate) events: Vec<String>,
    #[serde(default)]
    pub(crate) steps: Vec<Call>,
    #[serde(default)]
    pub(crate) otherwise: Vec<Operation>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Method {
    Step,
    Update,
    Restart,
    Sleep,
    Wait,
    Event,
    Race,
}

impl TryFrom<Value> for Operation {
    type Error = serde_json::Error;

    fn try_from(json: Value) -> Result<Self, Self::Error> {
        let action = Action::deserialize(&json)?;
        Ok(Self { json, action })
    }
}

fn policy(attempts: Option<u32>) -> RetryPolicy {
    let policy = RetryPolicy::default()
        .backoff(BACKOFF)
        .max_backoff(MAX_BACKOFF);
    attempts.map_or(policy, |attempts| policy.attempts(attempts))
}

impl Program {
    pub(crate) fn policy(&self) -> RetryPolicy {
        policy(self.attempts)
    }
}

impl Call {
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.map_or(Duration::MAX, Duration::from_secs_f64)
    }

    /// `None` for a plain step.
    pub(crate) fn step_options(&self) -> Option<StepOptions<'static>> {
        let mut options = StepOptions::new();
        if self.migrate {
            options = options.migrate(|version, old| {
                let old: String = serde_json::from_value(old)?;
                Ok(format!("{old}<{version}").into())
            });
        }
        if self.attempts.is_some() {
            options = options.policy(policy(self.attempts));
        }
        if self.timeout.is_some() {
            options = options.timeout(self.timeout());
        }
        if let Some(last) = self.retry {
            options = options.retry(move |_, number| match number < last {
                true => Retry::After(BACKOFF),
                false => Retry::Stop,
            });
        }
        (self.migrate || self.attempts.is_some() || self.timeout.is_some()).then_some(options)
    }
}
