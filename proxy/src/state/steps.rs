//! The operations of a job on its steps and waits, and signals to it.

use std::time::Duration;

use bytes::Bytes;
use funk_state::RetryPolicy;
use funk_state::internal::blob::{self, Attempt, Blob, Waited};
use funk_state::limits::MAX_FAILURE_BYTES;
use http::StatusCode;

use super::fault::Fault;
use super::protocol::{Query, Reply, TIME_USAGE, due_time, duration, name};

const USAGE: &str = "expected GET, POST or PUT on URL/steps/NAME, or POST on URL/waits/NAME, URL/sleeps/NAME or URL/fail";

/// What only a job can do, each with the name of its step or wait.
#[derive(Debug)]
pub(super) enum Step {
    Get(String),
    Begin(String),
    Finish(String, Bytes),
    /// Until a time since 1970.
    Wait(String, Duration),
    Sleep(String, Duration),
    /// With the reason.
    GiveUp(String),
}

impl Step {
    pub(super) fn parse(
        method: &str,
        path: &str,
        query: &str,
        body: Vec<u8>,
        now: Duration,
    ) -> Result<Self, Fault> {
        let until = || {
            let until = due_time(query, now).filter(|_| body.is_empty());
            until.ok_or_else(|| Fault::invalid(TIME_USAGE))
        };
        let step = match (method, &Vec::from_iter(path.split('/'))[..]) {
            ("POST", ["waits", wait]) if query.is_empty() && body.is_empty() => {
                Self::Wait(name(wait)?, Duration::MAX)
            }
            ("POST", ["waits", wait]) => return Ok(Self::Wait(name(wait)?, until()?)),
            ("POST", ["sleeps", sleep]) => return Ok(Self::Sleep(name(sleep)?, until()?)),
            ("GET", ["steps", step]) => Self::Get(name(step)?),
            ("POST", ["steps", step]) if body.is_empty() => Self::Begin(name(step)?),
            ("PUT", ["steps", step]) => Self::Finish(name(step)?, body.into()),
            ("POST", ["fail"]) if !body.trim_ascii().is_empty() => {
                let reason = String::from_utf8_lossy(body.trim_ascii());
                Self::GiveUp(reason[..reason.floor_char_boundary(MAX_FAILURE_BYTES)].to_owned())
            }
            ("POST", ["fail"]) => return Err(Fault::invalid("give the reason as the body")),
            _ => return Err(Fault::invalid(USAGE)),
        };
        Query::new(query)?.end().map(|()| step)
    }

    /// Whether it ends the transaction, unless it begins a wait.
    pub(super) fn commits(&self) -> bool {
        !matches!(self, Self::Get(_) | Self::GiveUp(_))
    }

    pub(super) async fn apply(self, blob: &mut Blob, job: &Attempt) -> Result<Reply, Fault> {
        let waited = match self {
            Self::Get(name) => return Ok(Reply::Value(blob.step_result(job, &name).await?)),
            Self::Begin(name) => {
                return Ok(match blob.begin_step(job, &name).await? {
                    blob::Step::Done(result) => Reply::Value(Some(result)),
                    blob::Step::New(id) => Reply::Status(StatusCode::CREATED, id),
                });
            }
            Self::Finish(name, result) => {
                blob.finish_step(job, &name, result).await?;
                return Ok(Reply::Done);
            }
            Self::GiveUp(_) if job.failure.is_some() => {
                return Err(Fault::invalid(
                    "the job has failed for good already; handle the header `funk-failure`, and respond with 2xx",
                ));
            }
            Self::GiveUp(reason) => {
                job.give_up(reason);
                return Ok(Reply::Done);
            }
            Self::Wait(name, until) => blob.wait(job, name, true, until).await?,
            Self::Sleep(name, until) => blob.wait(job, name, false, until).await?,
        };
        Ok(match waited {
            Waited::Signal(value) => Reply::Value(Some(value)),
            Waited::TimedOut => Reply::Done,
            Waited::Pending => Reply::Status(StatusCode::ACCEPTED, String::new()),
        })
    }
}

/// The policy that the start of a job names, if any.
pub(super) fn retry_policy(query: &mut Query<'_>) -> Result<Option<RetryPolicy>, Fault> {
    let attempts = query.parse::<u32>("attempts")?;
    let mut seconds = |name| {
        let invalid = || Fault::invalid(&format!("`{name}` must be seconds"));
        let text = query.parse::<String>(name)?;
        text.map(|text| duration(&text).ok_or_else(invalid))
            .transpose()
    };
    let (first, max) = (seconds("backoff")?, seconds("max_backoff")?);
    if attempts == Some(0) {
        return Err(Fault::invalid(
            "`attempts` must be at least 1; leave it out to retry without end",
        ));
    }
    let policy = RetryPolicy::default();
    let policy = attempts.into_iter().fold(policy, RetryPolicy::attempts);
    let policy = first.into_iter().fold(policy, RetryPolicy::backoff);
    let policy = max.into_iter().fold(policy, RetryPolicy::max_backoff);
    Ok(Some(policy).filter(|policy| *policy != RetryPolicy::default()))
}
