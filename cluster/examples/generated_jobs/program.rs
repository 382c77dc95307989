//! The programs of jobs, as `testing/suites/jobs/scenario.py` describes them.

use std::time::Duration;

use funk_cluster::{Limit, Retry, RetryPolicy, StepOptions};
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
    pub(crate) foreign: bool,
    /// The name of the job.
    pub(crate) variant: String,
    /// Whether the job calls its bank, or sends messages to it.
    pub(crate) has_bank: bool,
    /// The names of the job's steps.
    pub(crate) steps: Vec<String>,
}

#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub(crate) struct Operation {
    /// For the events, and for the `row` of a counter.
    pub(crate) json: Value,
    pub(crate) action: Action,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(crate) enum Action {
    GiveUp,
    Fail {
        name: String,
    },
    Branch {
        body: Vec<Operation>,
        #[serde(default)]
        otherwise: Vec<Operation>,
    },
    While {
        rounds: Vec<Vec<Operation>>,
    },
    For {
        rounds: Vec<Vec<Operation>>,
    },
    Catch {
        body: Vec<Operation>,
        handler: Vec<Operation>,
        #[serde(default)]
        raises: bool,
    },
    Parallel {
        branches: Vec<Vec<Operation>>,
    },
    Effect {
        name: String,
        how: String,
    },
    Rewrite {
        name: String,
        body: Vec<Operation>,
        again: Option<Vec<Operation>>,
    },
    #[serde(untagged)]
    Call(Box<Call>),
}

/// An operation that calls one method of the job.
#[derive(Deserialize)]
pub(crate) struct Call {
    pub(crate) op: Method,
    pub(crate) name: String,
    timeout: Option<f64>,
    attempts: Option<u32>,
    retry: Option<u32>,
    limit: Option<SharedLimit>,
    key: Option<String>,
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
    pub(crate) children: Vec<Call>,
    #[serde(default)]
    pub(crate) otherwise: Vec<Operation>,
    pub(crate) end: Option<String>,
    pub(crate) deadline: Option<f64>,
}

#[derive(Deserialize)]
struct SharedLimit {
    name: String,
    concurrency: Option<u32>,
    per_key: Option<u32>,
    /// A count, and a period in seconds.
    rate: Option<(u32, f64)>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Method {
    Step,
    Update,
    Restart,
    Child,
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

impl SharedLimit {
    fn with_key(&self, key: Option<&str>) -> Limit {
        // A real program has its limits in constants.
        let name: &'static str = self.name.clone().leak();
        let mut limit = Limit::new(name);
        if let Some(concurrency) = self.concurrency {
            limit = limit.concurrency(concurrency);
        }
        if let Some(per_key) = self.per_key {
            limit = limit.per_key(per_key);
        }
        if let Some((count, period)) = self.rate {
            limit = limit.rate(count, Duration::from_secs_f64(period));
        }
        match key {
            Some(key) => limit.key(key),
            None => limit,
        }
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
        if let Some(limit) = &self.limit {
            options = options.limit(limit.with_key(self.key.as_deref()));
        }
        let is_plain = !self.migrate
            && self.attempts.is_none()
            && self.timeout.is_none()
            && self.limit.is_none();
        (!is_plain).then_some(options)
    }
}
