//! The syntax of the state protocol for jobs, steps and waits.

use std::time::Duration;

use funk_state::internal::blob::{
    Awaited, ChildCall, IfUnread, Invocation, Plan, Signal, Source, StoredError, checked_limit,
};
use funk_state::limits::MAX_FAILURE_BYTES;
use funk_state::{Limit, LimitNumbers, Rate, Retry, RetryPolicy};
use percent_encoding::percent_decode_str;

use super::fault::Fault;
use super::operation::{JobOrder, Operation, Step};
use super::query::{Query, TIME_USAGE, duration, name};

const STEP_USAGE: &str = "expected GET, POST or PUT on URL/steps/NAME, PUT or DELETE on URL/steps/NAME/error, DELETE on URL/steps/NAME/place, PUT on URL/result, URL/keep or URL/version, or POST on \
                          URL/waits/NAME, URL/sleeps/NAME, URL/events/NAME, URL/races/NAME, URL/replay, URL/suspend or URL/fail";
const ORDER_USAGE: &str = "expected PUT on URL/jobs/JOB/signals/NAME, or POST on URL/jobs/JOB/events/NAME, URL/jobs/JOB/unread, \
                           URL/jobs/JOB/abort, URL/jobs/JOB/resume or URL/jobs/JOB/skip";

fn reason(body: &[u8]) -> Result<String, Fault> {
    match String::from_utf8_lossy(body.trim_ascii()) {
        reason if reason.is_empty() => Err(Fault::invalid("give the reason as the body")),
        reason => Ok(reason[..reason.floor_char_boundary(MAX_FAILURE_BYTES)].to_owned()),
    }
}

fn signal(
    source: Source,
    query: &mut Query<'_>,
    body: Vec<u8>,
    has_inbox: bool,
) -> Result<JobOrder, Fault> {
    let if_unread = match query.raw("unread") {
        None => None,
        Some("report") => Some(IfUnread::Report),
        Some("hand_back") if has_inbox => Some(IfUnread::HandBack),
        Some("hand_back") => {
            return Err(Fault::invalid(
                "`unread=hand_back` needs `funk proxy --inbox PATH`",
            ));
        }
        Some(_) => return Err(Fault::invalid("`unread` must be `hand_back` or `report`")),
    };
    Ok(JobOrder::Signal(Signal {
        source,
        value: body.into(),
        if_unread,
    }))
}

/// A request below `URL/jobs/JOB`. The path begins with the job. `has_inbox` says whether the entity can get messages.
pub(super) fn order(
    method: &str,
    path: &str,
    query: &mut Query<'_>,
    body: Vec<u8>,
    has_inbox: bool,
) -> Result<Operation, Fault> {
    let segments = Vec::from_iter(path.split('/'));
    let order = match (method, &segments[1..]) {
        ("PUT", ["signals", own]) => signal(Source::Signal(name(own)?), query, body, has_inbox)?,
        ("POST", ["events", own]) => signal(Source::Event(name(own)?), query, body, has_inbox)?,
        ("POST", ["unread"]) => JobOrder::TakeUnread {
            only_next: has_inbox && query.parse("next")? == Some(true),
        },
        ("POST", ["resume"]) => JobOrder::Resume,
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
        ("DELETE", ["waits"]) => Step::AbandonWait(None),
        ("DELETE", ["waits", own]) => Step::AbandonWait(Some(name(own)?)),
        ("POST", ["replay"]) => Step::Replay,
        ("POST", ["flush"]) => Step::Flush,
        ("POST", ["suspend"]) => Step::Suspend,
        ("GET", ["steps", step]) => Step::Get(name(step)?),
        ("GET", ["steps", step, "id"]) => Step::GetId(name(step)?),
        ("POST", ["steps", step]) => {
            let reports_errors = query.parse("errors")? == Some(true);
            let has_tries = query.parse("tries")? == Some(true);
            let child = match (query.raw("run"), query.raw("watch")) {
                (None, None) if body.is_empty() => None,
                (Some(_), _) | (_, Some(_)) if !(reports_errors && has_tries) => {
                    return Err(Fault::invalid(
                        "`run` and `watch` need `errors=true&tries=true`",
                    ));
                }
                (Some(function), None) => Some(Box::new(child(function, &mut query, body)?)),
                (None, Some(job)) if body.is_empty() => {
                    let (kind, key) = (query.kind()?, query.key()?.into());
                    let job = name(&percent_decode_str(job).decode_utf8_lossy())?;
                    Some(Box::new(ChildCall::watching(kind.as_str(), key, &job)))
                }
                _ => return Err(Fault::invalid(STEP_USAGE)),
            };
            Step::Begin {
                name: name(step)?,
                reports_errors,
                has_tries,
                race: query.raw("race").map(name).transpose()?.map(Into::into),
                seen: query.parse("seen")?,
                limit: match child {
                    Some(_) => None,
                    None => limit(&mut query, reports_errors)?.map(Box::new),
                },
                child,
            }
        }
        ("PUT", ["steps", step]) => Step::Finish {
            name: name(step)?,
            result: body.into(),
            wants_permit: query.parse("next")? == Some(true),
        },
        ("PUT", ["steps", step, "error"]) => {
            let data =
                String::from_utf8(body).map_err(|_| Fault::invalid("an error must be UTF-8"))?;
            let is_cut_off = query.parse("cut_off")? == Some(true);
            let message = data.lines().next().map(str::to_owned);
            let error = message.map(|message| StoredError {
                message,
                data,
                is_cut_off,
                ..StoredError::default()
            });
            Step::Fail(name(step)?, error, plan(&mut query)?)
        }
        ("DELETE", ["steps", step, "error"]) => Step::Unhandled(name(step)?),
        ("DELETE", ["steps", step, "place"]) => Step::LeavePlace(name(step)?),
        ("PUT", ["result"]) => Step::SetResult(body.into()),
        ("PUT", ["keep"]) => Step::Keep {
            if_exhausted: query.parse("exhausted")? == Some(true),
        },
        ("PUT", ["version"]) => {
            let text = str::from_utf8(body.trim_ascii()).unwrap_or_default();
            let version = text.parse().ok().filter(|version| *version > 0);
            Step::Version(version.ok_or_else(|| Fault::invalid("a version is a number from 1"))?)
        }
        ("POST", ["fail"]) => Step::GiveUp {
            reason: reason(&body)?,
            keeps: query.parse("keep")? == Some(true),
        },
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
    let seen = query.parse("seen")?;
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
        seen,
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

/// The limit that the parameters of a step name, if any.
fn limit(query: &mut Query<'_>, reports_errors: bool) -> Result<Option<Limit>, Fault> {
    let Some(name) = query.raw("limit") else {
        return Ok(None);
    };
    if !reports_errors {
        return Err(Fault::invalid(
            "`limit` needs `errors=true`, because the step may be pending",
        ));
    }
    let mut numbers = LimitNumbers::default();
    numbers.concurrency = query.parse("concurrency")?;
    numbers.per_key = query.parse("per_key")?;
    numbers.rate = match (query.parse("rate")?, query.raw("period").map(duration)) {
        (None, None) => None,
        (Some(count), Some(Some(period))) => Some(Rate::new(count, period)),
        _ => return Err(Fault::invalid("give a rate as rate=COUNT&period=SECONDS")),
    };
    let limit = checked_limit(name, query.bytes("key").unwrap_or_default(), numbers);
    limit
        .map(Some)
        .map_err(|error| Fault::invalid(&error.to_string()))
}

/// What is to follow a failed try. Without any parameter, the step is not retried by itself.
fn plan(query: &mut Query<'_>) -> Result<Option<Plan>, Fault> {
    if query.is_empty() {
        return Ok(None);
    }
    let delay = query.raw("delay").map(duration);
    let retry = match (query.parse("retry")?, delay) {
        (Some(false), None) => Retry::Stop,
        (Some(true) | None, None) => Retry::Backoff,
        (Some(true) | None, Some(Some(delay))) => Retry::After(delay),
        _ => {
            return Err(Fault::invalid(
                "`delay` must be seconds, and cannot come with `retry=false`",
            ));
        }
    };
    let policy = retry_policy(query)?.unwrap_or_default();
    Ok(Some(Plan { policy, retry }))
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

/// The function of the entity that the query names, with the body as its argument.
pub(super) fn invocation(
    function: &str,
    query: &mut Query<'_>,
    body: Vec<u8>,
) -> Result<Invocation, Fault> {
    Ok(Invocation {
        kind: query.kind()?.as_str().to_owned(),
        key: query.key()?.into(),
        function: name(function)?,
        argument: body.into(),
        policy: retry_policy(query)?,
        trace: query.trace().map(|own| *own).unwrap_or_default(),
    })
}

fn child(function: &str, query: &mut Query<'_>, body: Vec<u8>) -> Result<ChildCall, Fault> {
    let seconds = |text| duration(text).ok_or_else(|| Fault::invalid("`timeout` must be seconds"));
    Ok(ChildCall {
        invocation: invocation(function, query, body)?,
        timeout: query.raw("timeout").map(seconds).transpose()?,
        is_detached: query.parse("detach")? == Some(true),
        only_watches: false,
    })
}
