//! The syntax of the state protocol (`docs/building/state-protocol.md`): requests become [`Operation`]s, and [`Reply`]s become responses.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk_state::internal::blob::{BlobRef, Calling, KindName};
use funk_state::limits::MIN_TIMER_INTERVAL;
use funk_state::{Items, Position, Repeat, RetryPolicy};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::fault::Fault;
use super::indexes::{self, TermChange};
use super::steps::{Step, retry_policy};
use super::trace::Trace;

/// The largest transaction fits, in Base64.
pub(super) const MAX_BATCH_BYTES: usize = 2 << 20;
const MAX_BATCH_OPERATIONS: usize = 4_096;
const DEFAULT_LIMIT: usize = 100;
const USAGE: &str = "expected GET, PUT or DELETE on the URL or on URL/timers/NAME, URL/maps/NAME/ITEM, URL/indexes/NAME/TERM, URL/jobs/NAME or URL/expiry, \
                     or POST on URL/logs/NAME, URL/steps/NAME, URL/send, URL/batch, URL/commit or URL/rollback";
pub(super) const TIME_USAGE: &str =
    "give the time as ?after=SECONDS or ?at=SECONDS since 1970, and without a body";
const TIMER_USAGE: &str = "give the time as ?after=SECONDS, ?at=SECONDS since 1970, ?every=SECONDS or ?cron=EXPRESSION&zone=ZONE, \
                           and without a body";

#[derive(Debug)]
pub(super) enum Operation {
    Get,
    Put(Vec<u8>),
    Delete,
    GetTimer(String),
    GetExpiry,
    GetTerms(String),
    GetJob(String),
    Read(Read),
    /// Without the lock. `None` reads the value.
    Snapshot(Option<Read>),
    SetTimer(String, Duration),
    RepeatTimer(String, Repeat),
    CancelTimer(String),
    Change(Change),
    Step(Step),
    /// To a job: its name, and the name and the value of the signal.
    Signal(String, String, Bytes),
    Commit,
    Rollback,
    /// Whether more changes are due before a success may commit.
    Pending(bool),
    /// The program will ask for the outcome of the next commit.
    KeepOutcome,
    /// The program is about to call this entity.
    Calling(KindName, Bytes),
    Batch(Vec<Operation>),
    /// The program's request was invalid.
    Fail(Fault),
}

/// Each with the name of its collection.
#[derive(Debug)]
pub(super) enum Read {
    Row(String, Vec<u8>),
    Rows(String, Items, usize),
    EntriesFrom(String, u64, usize),
    EntriesBefore(String, u64, usize),
}

/// What needs all nodes to have collections.
#[derive(Debug)]
pub(super) enum Change {
    Row(String, Vec<u8>, Option<Bytes>),
    ClearMap(String),
    Terms(String, TermChange),
    Append(String, Bytes),
    Trim(String, u64),
    KeepLast(String, u64),
    ClearLog(String),
    Send(KindName, Vec<u8>, Bytes, Duration),
    Expiry(Option<Duration>),
    StartJob(String, Option<RetryPolicy>),
    CancelJob(String),
}

pub(super) enum Reply {
    Done,
    Value(Option<Bytes>),
    Appended(Position),
    Json(String),
    /// Another success than 200 and 204, with its text.
    Status(StatusCode, String),
    Batch(Vec<Reply>),
    /// The caller, and its mark as waiting if it holds the lock. The program does not see this.
    Calling(BlobRef, Trace, Option<Calling>),
}

/// Which of `--timer`, `--inbox` and `--job` the proxy has.
#[derive(Clone, Copy)]
pub(super) struct Handlers {
    pub(super) timers: bool,
    pub(super) messages: bool,
    pub(super) jobs: bool,
}

/// The parameters that have not been taken yet.
pub(super) struct Query<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Query<'a> {
    pub(super) fn new(query: &'a str) -> Result<Self, Fault> {
        let mut parameters = BTreeMap::new();
        for pair in query.split_terminator('&') {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if parameters.insert(name, value).is_some() {
                return Err(Fault::invalid(&format!(
                    "the parameter {name:?} is repeated"
                )));
            }
        }
        Ok(Self(parameters))
    }

    pub(super) fn bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        Some(percent_decode_str(&self.0.remove(name)?.replace('+', " ")).collect())
    }

    pub(super) fn key(&mut self) -> Result<Vec<u8>, Fault> {
        self.bytes("key")
            .filter(|key| !key.is_empty())
            .ok_or_else(|| Fault::invalid("it needs ?key=KEY"))
    }

    /// `proxy` by default.
    pub(super) fn kind(&mut self) -> Result<KindName, Fault> {
        let kind = self.0.remove("kind").map(str::parse).transpose();
        kind.map(Option::unwrap_or_default)
            .map_err(|reason: String| Fault::invalid(&reason))
    }

    pub(super) fn parse<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, Fault> {
        let parsed = self.0.remove(name).map(str::parse).transpose();
        parsed.map_err(|_| {
            Fault::invalid(&format!(
                "the parameter `{name}` must be a {}",
                std::any::type_name::<T>()
            ))
        })
    }

    /// A misspelt parameter must not turn a trim into a deletion.
    pub(super) fn end(self) -> Result<(), Fault> {
        self.0.keys().next().map_or(Ok(()), |name| {
            Err(Fault::invalid(&format!(
                "the parameter {name:?} is unexpected here"
            )))
        })
    }
}

/// A negative delay, as from a subtraction of times, is none.
pub(super) fn duration(seconds: &str) -> Option<Duration> {
    let seconds = seconds
        .parse()
        .ok()
        .filter(|seconds: &f64| seconds.is_finite())?;
    Duration::try_from_secs_f64(seconds.max(0.0)).ok()
}

/// The time since 1970 that a query names.
pub(super) fn due_time(query: &str, now: Duration) -> Option<Duration> {
    match query.split_once('=')? {
        ("after", seconds) => now.checked_add(duration(seconds)?),
        ("at", seconds) => duration(seconds),
        _ => None,
    }
}

/// How the query of a timer says that it repeats.
fn repeat(query: &str, body: &[u8]) -> Result<Repeat, Fault> {
    let (mut query, usage) = (Query::new(query)?, || Fault::invalid(TIMER_USAGE));
    let [every, cron, zone] = ["every", "cron", "zone"]
        .map(|name| Some(String::from_utf8_lossy(&query.bytes(name)?).into_owned()));
    match (every, cron, zone) {
        _ if !body.is_empty() || !query.0.is_empty() => Err(usage()),
        (Some(seconds), None, None) => match duration(&seconds).ok_or_else(usage)? {
            interval if interval >= MIN_TIMER_INTERVAL => Ok(Repeat::every(interval)),
            _ => Err(Fault::invalid(&format!(
                "a timer's interval must be at least {MIN_TIMER_INTERVAL:?}"
            ))),
        },
        (None, Some(cron), zone) => Repeat::cron(&cron, zone.as_deref().unwrap_or("UTC"))
            .map_err(|error| Fault::invalid(&error.to_string())),
        _ => Err(usage()),
    }
}

/// Names are used as they are written, here and in headers.
pub(super) fn name(text: &str) -> Result<String, Fault> {
    match !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(text.to_owned()),
        false => Err(Fault::invalid(
            "a name must be one or more visible ASCII characters",
        )),
    }
}

/// The version of a value: 1, unless it begins with a line such as `funk:v2`.
pub(super) fn version(value: &[u8]) -> u64 {
    let version = || {
        let rest = value.strip_prefix(b"funk:v")?;
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit());
        let (digits, rest) = rest.split_at(digits.count());
        let is_valid = rest.starts_with(b"\n") && !digits.starts_with(b"0");
        str::from_utf8(digits)
            .ok()
            .filter(|_| is_valid)?
            .parse()
            .ok()
    };
    version().unwrap_or(1)
}

fn require(has_flag: bool, text: &str) -> Result<(), Fault> {
    has_flag.then_some(()).ok_or_else(|| Fault::invalid(text))
}

impl Handlers {
    pub(super) const ALL: Self = Self {
        timers: true,
        messages: true,
        jobs: true,
    };

    /// The timers and jobs of other kinds than `proxy` need no flag.
    pub(super) fn of(self, kind: &KindName) -> Self {
        let is_named = kind.unless_default().is_some();
        Self {
            timers: self.timers || is_named,
            jobs: self.jobs || is_named,
            ..self
        }
    }

    /// `target` is the path below the state URL with its query, and `now` the time since 1970.
    pub(super) fn operation(
        self,
        method: &str,
        target: &str,
        body: Vec<u8>,
        now: Duration,
    ) -> Result<Operation, Fault> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = path.strip_prefix('/').unwrap_or(path);
        let (resource, rest) = path
            .split_once('/')
            .map_or((path, None), |(first, rest)| (first, Some(rest)));
        let due = due_time(query, now)
            .filter(|_| body.is_empty())
            .ok_or(TIME_USAGE);
        let method = if method == "HEAD" { "GET" } else { method };
        Ok(match (method, resource, rest) {
            ("GET", "", None) => Operation::Get,
            ("PUT", "", None) => Operation::Put(body),
            ("DELETE", "", None) => Operation::Delete,
            ("POST", "commit", None) => Operation::Commit,
            ("POST", "rollback", None) => Operation::Rollback,
            ("PUT" | "DELETE", "pending", None) => Operation::Pending(method == "PUT"),
            ("PUT", "outcome", None) => Operation::KeepOutcome,
            ("GET", "timers", Some(timer)) if !timer.is_empty() => {
                Operation::GetTimer(timer.to_owned())
            }
            ("DELETE", "timers", Some(timer)) if !timer.is_empty() => {
                Operation::CancelTimer(timer.to_owned())
            }
            ("PUT", "timers", Some(timer))
                if !timer.is_empty()
                    && !timer.contains(|c: char| c == ' ' || c.is_ascii_control()) =>
            {
                require(self.timers, "timers need `funk proxy --timer PATH`")?;
                match due {
                    Ok(due) => Operation::SetTimer(timer.to_owned(), due),
                    Err(_) => Operation::RepeatTimer(timer.to_owned(), repeat(query, &body)?),
                }
            }
            (_, "steps" | "waits" | "sleeps" | "fail", _) => {
                Operation::Step(Step::parse(method, path, query, body, now)?)
            }
            ("PUT", "expiry", None) => {
                Operation::Change(Change::Expiry(Some(due.map_err(Fault::invalid)?)))
            }
            _ => {
                let mut query = Query::new(query)?;
                let operation = match (method, resource, rest) {
                    ("GET", "indexes", Some(index)) if !index.contains('/') => {
                        Operation::GetTerms(name(index)?)
                    }
                    ("GET", "expiry", None) => Operation::GetExpiry,
                    ("GET", "jobs", Some(job)) => Operation::GetJob(name(job)?),
                    ("PUT", "jobs", Some(rest)) if rest.contains('/') => {
                        let [job, "signals", signal] = Vec::from_iter(rest.split('/'))[..] else {
                            return Err(Fault::invalid("expected URL/jobs/JOB/signals/NAME"));
                        };
                        Operation::Signal(name(job)?, name(signal)?, body.into())
                    }
                    ("GET", "snapshot", rest) => {
                        Operation::Snapshot(rest.map(|path| read(path, &mut query)).transpose()?)
                    }
                    ("GET", ..) => Operation::Read(read(path, &mut query)?),
                    _ => Operation::Change(self.change(method, path, &mut query, body.into())?),
                };
                query.end().map(|()| operation)?
            }
        })
    }

    fn change(
        self,
        method: &str,
        path: &str,
        query: &mut Query<'_>,
        body: Bytes,
    ) -> Result<Change, Fault> {
        Ok(match (method, &Vec::from_iter(path.splitn(3, '/'))[..]) {
            ("PUT" | "DELETE", ["maps", map, item]) => Change::Row(
                name(map)?,
                percent_decode_str(item).collect(),
                (method == "PUT").then_some(body),
            ),
            ("PUT" | "DELETE", ["indexes", index, term @ ..]) => {
                let change = indexes::parse(method == "PUT", term.first().copied(), query, &body)?;
                Change::Terms(name(index)?, change)
            }
            ("DELETE", ["maps", map]) => Change::ClearMap(name(map)?),
            ("POST", ["logs", log]) => Change::Append(name(log)?, body),
            ("DELETE", ["logs", log]) => match (name(log)?, query.parse("before")?) {
                (log, Some(index)) => Change::Trim(log, index),
                (log, None) => query
                    .parse("keep")?
                    .map_or(Change::ClearLog(log.clone()), |count| {
                        Change::KeepLast(log, count)
                    }),
            },
            ("POST", ["send"]) => {
                let kind = query.kind()?;
                require(
                    self.messages || kind.unless_default().is_some(),
                    "messages need `funk proxy --inbox PATH`",
                )?;
                let delay = duration(query.0.remove("after").unwrap_or("0"))
                    .ok_or_else(|| Fault::invalid("`after` must be seconds"))?;
                Change::Send(kind, query.key()?, body, delay)
            }
            ("DELETE", ["expiry"]) => Change::Expiry(None),
            ("PUT", ["jobs", job]) => {
                require(self.jobs, "jobs need `funk proxy --job PATH`")?;
                require(
                    body.is_empty(),
                    "a job has no body; store its input in the same transaction",
                )?;
                Change::StartJob(name(job)?, retry_policy(query)?)
            }
            ("DELETE", ["jobs", job]) => Change::CancelJob(name(job)?),
            _ => return Err(Fault::invalid(USAGE)),
        })
    }

    pub(super) fn batch(self, json: &[u8], now: Duration) -> Result<Operation, Fault> {
        #[derive(serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Item {
            method: String,
            path: String,
            text: Option<String>,
            base64: Option<String>,
        }
        let items: Vec<Item> = serde_json::from_slice(json)
            .map_err(|error| Fault::invalid(&format!("the batch cannot be read: {error}")))?;
        if items.len() > MAX_BATCH_OPERATIONS {
            return Err(Fault::invalid(&format!(
                "a batch has at most {MAX_BATCH_OPERATIONS} operations"
            )));
        }
        let operations = items.into_iter().map(|item| {
            let body = match (item.text, item.base64) {
                (text, None) => Some(text.unwrap_or_default().into_bytes()),
                (None, Some(base64)) => BASE64_STANDARD.decode(base64).ok(),
                _ => None,
            };
            let body =
                body.ok_or_else(|| Fault::invalid("a body is either `text` or padded `base64`"))?;
            self.operation(&item.method, &item.path, body, now)
        });
        operations.collect::<Result<_, _>>().map(Operation::Batch)
    }
}

fn read(path: &str, query: &mut Query<'_>) -> Result<Read, Fault> {
    let limit = |query: &mut Query<'_>| {
        query
            .parse("limit")
            .map(|limit| limit.unwrap_or(DEFAULT_LIMIT))
    };
    Ok(match Vec::from_iter(path.splitn(3, '/'))[..] {
        ["maps", map, item] => Read::Row(name(map)?, percent_decode_str(item).collect()),
        ["maps", map] => {
            let items = Items::prefix(query.bytes("prefix").unwrap_or_default());
            let items = match query.bytes("after") {
                Some(item) => items.after(item),
                None => items.from(query.bytes("from").unwrap_or_default()),
            };
            let items = query.bytes("before").into_iter().fold(items, Items::before);
            Read::Rows(
                name(map)?,
                if query.parse("reverse")? == Some(true) {
                    items.reverse()
                } else {
                    items
                },
                limit(query)?,
            )
        }
        ["logs", log] => match query.parse("last")? {
            Some(count) => Read::EntriesBefore(
                name(log)?,
                query.parse("before")?.unwrap_or(u64::MAX),
                count,
            ),
            None => Read::EntriesFrom(name(log)?, query.parse("from")?.unwrap_or(0), limit(query)?),
        },
        _ => return Err(Fault::invalid(USAGE)),
    })
}

/// Adds a value to a JSON object.
pub(super) fn with_body(mut object: Value, body: &[u8]) -> Value {
    match str::from_utf8(body) {
        Ok(text) => object["text"] = text.into(),
        Err(_) => object["base64"] = BASE64_STANDARD.encode(body).into(),
    }
    object
}

impl Reply {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Value(Some(value)) => value.len(),
            Self::Json(json) => json.len(),
            _ => 0,
        }
    }

    fn in_batch(&self) -> Value {
        match self {
            Self::Done | Self::Calling(..) => json!({"status": 204}),
            Self::Appended(position) => json!({"status": 204, "id": position.to_string()}),
            Self::Value(None) => json!({"status": 404}),
            Self::Value(Some(value)) => with_body(json!({"status": 200}), value),
            Self::Json(text) => json!({"status": 200, "text": text}),
            Self::Status(status, text) => json!({"status": status.as_u16(), "text": text}),
            Self::Batch(replies) => replies.iter().map(Self::in_batch).collect(),
        }
    }
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        match self {
            Self::Done | Self::Calling(..) => StatusCode::NO_CONTENT.into_response(),
            Self::Appended(position) => {
                (StatusCode::NO_CONTENT, [("funk-id", position.to_string())]).into_response()
            }
            Self::Value(None) => StatusCode::NOT_FOUND.into_response(),
            Self::Value(Some(value)) => value.into_response(),
            Self::Json(text) => ([(CONTENT_TYPE, "application/json")], text).into_response(),
            Self::Status(status, text) => (status, text).into_response(),
            Self::Batch(_) => Self::Json(self.in_batch().to_string()).into_response(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_is_due_after_a_delay_or_at_a_time() {
        let due = |query| due_time(query, Duration::from_secs(100)).map(|due| due.as_millis());
        assert_eq!(
            ["after=1.5", "after=-3", "at=7"].map(due),
            [101_500, 100_000, 7_000].map(Some)
        );
        for wrong in [
            "",
            "after",
            "after=",
            "after=NaN",
            "at=1e99",
            "in=3",
            "after=1&at=2",
        ] {
            assert_eq!(due(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn only_an_exact_first_line_is_a_version() {
        assert_eq!(version(b"funk:v12\n{}"), 12);
        for other in [
            "",
            "{}",
            "funk:v",
            "funk:v\n",
            "funk:v2",
            "funk:v0\n",
            "funk:v02\n",
            "funk:v+2\n",
        ] {
            assert_eq!(version(other.as_bytes()), 1, "{other:?}");
        }
    }

    /// Tries every target of up to four of these pieces.
    #[test]
    fn no_near_miss_deletes_a_whole_collection() {
        let pieces = [
            "", "/", "?", "&", "=", "%", "é", "1", "keep", "?keep=", "?before=", "-1",
        ];
        for number in 0..pieces.len().pow(4) {
            let rest: String = (0..4)
                .map(|digit| pieces[number / pieces.len().pow(digit) % pieces.len()])
                .collect();
            for target in [format!("/maps/m{rest}"), format!("/logs/l{rest}")] {
                drop(Handlers::ALL.operation("GET", &target, Vec::new(), Duration::ZERO));
                if let Ok(Operation::Change(Change::ClearMap(name) | Change::ClearLog(name))) =
                    Handlers::ALL.operation("DELETE", &target, Vec::new(), Duration::ZERO)
                {
                    assert!(
                        target[6..].trim_end_matches('?') == name && !name.contains('/'),
                        "{target}"
                    );
                }
            }
        }
    }
}
