//! The syntax of the state protocol for jobs, steps and waits.

use std::time::Duration;

use funk_state::RetryPolicy;
use funk_state::internal::blob::{Awaited, Source, StoredError};
use funk_state::limits::MAX_FAILURE_BYTES;

use super::fault::Fault;
use super::operation::{JobOrder, Operation, Step};
use super::query::{Query, TIME_USAGE, duration, name};

const STEP_USAGE: &str = "expected GET, POST or PUT on URL/steps/NAME, PUT or DELETE on URL/steps/NAME/error, PUT on URL/result, or POST on \
                          URL/waits/NAME, URL/sleeps/NAME, URL/events/NAME, URL/races/NAME, URL/replay, URL/suspend or URL/fail";
const ORDER_USAGE: &str = "expected PUT on URL/jobs/JOB/signals/NAME, or POST on URL/jobs/JOB/events/NAME, URL/jobs/JOB/unread, \
                           URL/jobs/JOB/abort or URL/jobs/JOB/skip";

fn reason(body: &[u8]) -> Result<String, Fault> {
    match String::from_utf8_lossy(body.trim_ascii()) {
        reason if reason.is_empty() => Err(Fault::invalid("give the reason as the body")),
        reason => Ok(reason[..reason.floor_char_boundary(MAX_FAILURE_BYTES)].to_owned()),
    }
}

/// A request below `URL/jobs/JOB`. The path begins with the job.
pub(super) fn order(method: &str, path: &str, body: Vec<u8>) -> Result<Operation, Fault> {
    let segments = Vec::from_iter(path.split('/'));
    let order = match (method, &segments[1..]) {
        ("PUT", ["signals", signal]) => {
            JobOrder::Signal(Source::Signal(name(signal)?), body.into())
        }
        ("POST", ["events", event]) => JobOrder::Signal(Source::Event(name(event)?), body.into()),
        ("POST", ["unread"]) => JobOrder::TakeUnread,
        ("POST", ["abort"]) => JobOrder::Abort(reason(&body)?),
        ("POST", ["skip"]) => JobOrder::SkipWait(None),
        ("POST", ["skip", wait]) => JobOrder::SkipWait(Some(name(wait)?)),
        _ => return Err(Fault::invalid(ORDER_USAGE)),
    };
    Ok(Operation::Job(name(segments[0])?, order))
}

/// A request that only a job can make.
pub(super) fn step(
    method: &str,
    path: &str,
    query: &str,
    body: Vec<u8>,
    now: Duration,
) -> Result<Step, Fault> {
    let mut query = Query::new(query)?;
    let step = match (method, &Vec::from_iter(path.split('/'))[..]) {
        ("POST", [resource @ ("waits" | "sleeps" | "events" | "races"), own]) => {
            wait(resource, name(own)?, &mut query, &body, now)?
        }
        ("DELETE", ["waits"]) => Step::AbandonWait,
        ("POST", ["replay"]) => Step::Replay,
        ("POST", ["suspend"]) => Step::Suspend,
        ("GET", ["steps", step]) => Step::Get(name(step)?),
        ("GET", ["steps", step, "id"]) => Step::GetId(name(step)?),
        ("POST", ["steps", step]) if body.is_empty() => Step::Begin {
            name: name(step)?,
            reports_errors: query.parse("errors")? == Some(true),
        },
        ("PUT", ["steps", step]) => Step::Finish(name(step)?, body.into()),
        ("PUT", ["steps", step, "error"]) => {
            let data =
                String::from_utf8(body).map_err(|_| Fault::invalid("an error must be UTF-8"))?;
            let message = data.lines().next().map(str::to_owned);
            let error = message.map(|message| StoredError {
                message,
                data,
                is_final: false,
            });
            let has_policy = !query.is_empty();
            Step::Fail(
                name(step)?,
                error,
                has_policy.then_some(retry_policy(&mut query)?.unwrap_or_default()),
            )
        }
        ("DELETE", ["steps", step, "error"]) => Step::Unhandled(name(step)?),
        ("PUT", ["result"]) => Step::SetResult(body.into()),
        ("POST", ["fail"]) => Step::GiveUp(reason(&body)?),
        _ => return Err(Fault::invalid(STEP_USAGE)),
    };
    query.end().map(|()| step)
}

fn wait(
    resource: &str,
    own: String,
    query: &mut Query<'_>,
    body: &[u8],
    now: Duration,
) -> Result<Step, Fault> {
    let awaited = match resource {
        "races" => Awaited::Race(sources(body)?),
        _ if !body.is_empty() => return Err(Fault::invalid(TIME_USAGE)),
        "sleeps" => Awaited::Time,
        "events" => Awaited::Event,
        _ => Awaited::Signal,
    };
    let is_polled = query.parse("poll")? == Some(true);
    let skipped = match awaited {
        Awaited::Event => query.parse("skip")?,
        _ => None,
    };
    let until = match (query.raw("after"), query.raw("at")) {
        (None, None) if resource != "sleeps" && query.is_empty() => Some(Duration::MAX),
        (Some(seconds), None) => duration(seconds).and_then(|delay| now.checked_add(delay)),
        (None, Some(seconds)) => duration(seconds),
        _ => None,
    };
    Ok(Step::Wait {
        name: own,
        awaited,
        until: until.ok_or_else(|| Fault::invalid(TIME_USAGE))?,
        is_polled,
        skipped,
    })
}

fn sources(body: &[u8]) -> Result<Vec<Source>, Fault> {
    let usage = |_| {
        Fault::invalid(
            r#"the body of a race is a list such as [{"signal": NAME}, {"event": NAME}, {"step": NAME}]"#,
        )
    };
    let sources: Vec<Source> = serde_json::from_slice(body).map_err(usage)?;
    for source in &sources {
        if name(source.name())?.contains(['/', '?']) {
            return Err(Fault::invalid("a name cannot have `/` or `?`"));
        }
    }
    Ok(sources)
}

/// The policy that the parameters name, unless it is the default.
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
