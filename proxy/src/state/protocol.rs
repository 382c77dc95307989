//! The syntax of the state protocol (`docs/internals/state-protocol.md`): requests become [`Operation`]s.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk_state::internal::blob::{JobChange, KindName};
use funk_state::limits::{MAX_TERMS, MIN_TIMER_INTERVAL};
use funk_state::{Items, Repeat};
use percent_encoding::{percent_decode, percent_decode_str};

use super::fault::Fault;
use super::job_protocol::{order, retry_policy, step};
use super::operation::{Change, Operation, Read, TermChange};
use super::query::{Query, TIME_USAGE, duration, name};

/// The largest transaction fits, in Base64.
pub(super) const MAX_BATCH_BYTES: usize = 2 << 20;
const MAX_BATCH_OPERATIONS: usize = 4_096;
const DEFAULT_LIMIT: usize = 100;
const USAGE: &str = "expected GET, PUT or DELETE on the URL or on URL/timers/NAME, URL/maps/NAME/ITEM, URL/indexes/NAME/TERM, URL/jobs/NAME or URL/expiry, \
                     or POST on URL/logs/NAME, URL/steps/NAME, URL/send, URL/batch, URL/commit or URL/rollback";
const TIMER_USAGE: &str = "give the time as ?after=SECONDS, ?at=SECONDS since 1970, ?every=SECONDS or ?cron=EXPRESSION&zone=ZONE, \
                           and without a body";

/// Which of `--timer`, `--inbox` and `--job` the proxy has.
#[derive(Clone, Copy)]
pub(super) struct Handlers {
    pub(super) timers: bool,
    pub(super) messages: bool,
    /// Whether the entity itself can get messages.
    pub(super) notices: bool,
    pub(super) jobs: bool,
}

fn set_timer(
    name: String,
    mut query: Query<'_>,
    body: &[u8],
    now: Duration,
) -> Result<Operation, Fault> {
    let trace = query.trace();
    Ok(match query.due_time(now).filter(|_| body.is_empty()) {
        Some(due) => Operation::SetTimer(name, due, trace),
        None => Operation::RepeatTimer(name, repeat(query, body)?),
    })
}

/// How the query of a timer says that it repeats.
pub(super) fn repeat(mut query: Query<'_>, body: &[u8]) -> Result<Repeat, Fault> {
    let usage = || Fault::invalid(TIMER_USAGE);
    let [every, cron, zone] = ["every", "cron", "zone"]
        .map(|name| Some(String::from_utf8_lossy(&query.bytes(name)?).into_owned()));
    match (every, cron, zone) {
        _ if !body.is_empty() || !query.is_empty() => Err(usage()),
        (Some(seconds), None, None) => match duration(&seconds).ok_or_else(usage)? {
            interval if interval >= MIN_TIMER_INTERVAL => Ok(Repeat::every(interval)),
            _ => Err(Fault::bad_input(format!(
                "a timer's interval must be at least {MIN_TIMER_INTERVAL:?}"
            ))),
        },
        (None, Some(cron), zone) => Repeat::cron(&cron, zone.as_deref().unwrap_or("UTC"))
            .map_err(|error| Fault::bad_input(error.to_string())),
        _ => Err(usage()),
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

/// Splits a value into the line with its version, which may be empty, and the rest.
pub(super) fn split_version(value: &[u8]) -> (&[u8], &[u8]) {
    let end = value.iter().position(|byte| *byte == b'\n');
    let end = end.filter(|_| version(value) > 1);
    value.split_at(end.map_or(0, |end| end + 1))
}

fn require(has_flag: bool, text: &str) -> Result<(), Fault> {
    has_flag.then_some(()).ok_or_else(|| Fault::invalid(text))
}

impl Handlers {
    pub(super) const ALL: Self = Self {
        timers: true,
        messages: true,
        notices: true,
        jobs: true,
    };

    /// The timers and jobs of other kinds than `proxy` need no flag.
    pub(super) fn of(self, kind: &KindName) -> Self {
        let is_named = kind.unless_default().is_some();
        Self {
            timers: self.timers || is_named,
            jobs: self.jobs || is_named,
            notices: self.notices || is_named,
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
            ("PUT", "timers", Some(timer)) => {
                require(self.timers, "timers need `funk proxy --timer PATH`")?;
                set_timer(name(timer)?, Query::new(query)?, &body, now)?
            }
            (
                _,
                "steps" | "waits" | "sleeps" | "events" | "races" | "suspend" | "result" | "fail"
                | "replay" | "keep" | "version" | "flush",
                _,
            ) => Operation::Step(step(method, path, query, body, now)?),
            ("PUT", "expiry", None) => {
                let due = Query::new(query)?.due_time(now).filter(|_| body.is_empty());
                let due = due.ok_or_else(|| Fault::invalid(TIME_USAGE))?;
                Operation::Change(Change::Expiry(Some(due)))
            }
            _ => {
                let mut query = Query::new(query)?;
                let operation = match (method, resource, rest) {
                    ("GET", "indexes", Some(index)) if !index.contains('/') => {
                        Operation::GetTerms(name(index)?)
                    }
                    ("GET", "expiry", None) => Operation::GetExpiry,
                    ("GET", "jobs", Some(job)) => Operation::GetJob(name(job)?),
                    ("PUT" | "POST", "jobs", Some(rest)) if rest.contains('/') => {
                        order(method, rest, &mut query, body, self.notices)?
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
                let change = term_change(method == "PUT", term.first().copied(), query, &body)?;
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
                let delay = duration(query.raw("after").unwrap_or("0"))
                    .ok_or_else(|| Fault::invalid("`after` must be seconds"))?;
                let notifies = query.parse("notify")? == Some(true);
                require(
                    self.notices || !notifies,
                    "`notify` needs `funk proxy --inbox PATH`",
                )?;
                Change::Send {
                    kind,
                    key: query.key()?,
                    message: body,
                    delay,
                    notifies,
                    trace: query.trace(),
                }
            }
            ("DELETE", ["expiry"]) => Change::Expiry(None),
            ("PUT", ["jobs", job]) => {
                require(self.jobs, "jobs need `funk proxy --job PATH`")?;
                require(
                    body.is_empty(),
                    "a job has no body; store its input in the same transaction",
                )?;
                let change = match (query.parse("replace")?, query.parse("compensate")?) {
                    (Some(false), _) => JobChange::Ensure(retry_policy(query)?),
                    (_, Some(true)) => JobChange::Supersede(retry_policy(query)?),
                    _ => JobChange::Start(retry_policy(query)?),
                };
                Change::Job(name(job)?, change, query.trace())
            }
            ("DELETE", ["jobs", job]) => Change::Job(name(job)?, JobChange::Cancel, None),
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

fn decode(term: &[u8]) -> Bytes {
    percent_decode(term).collect()
}

/// A `PUT` or `DELETE` below `URL/indexes/NAME`.
fn term_change(
    is_put: bool,
    term: Option<&str>,
    query: &mut Query<'_>,
    body: &[u8],
) -> Result<TermChange, Fault> {
    match (is_put, term.map(|term| decode(term.as_bytes()))) {
        (true, Some(term)) => Ok(TermChange::Add(term)),
        (false, Some(term)) => Ok(TermChange::Remove(term)),
        (false, None) => Ok(TermChange::Clear),
        (true, None) => {
            let usage = "expected PUT URL/indexes/NAME/TERM, or PUT URL/indexes/NAME?version=N with a line break after each term";
            let version = query.parse("version")?.filter(|version| *version > 0);
            let version = version.filter(|_| body.is_empty() || body.ends_with(b"\n"));
            let mut terms = BTreeSet::new();
            for line in body.split_inclusive(|byte| *byte == b'\n') {
                terms.insert(decode(&line[..line.len() - 1]));
                // One more is enough for the error.
                if terms.len() > MAX_TERMS {
                    break;
                }
            }
            Ok(TermChange::Derive(
                version.ok_or_else(|| Fault::invalid(usage))?,
                query.bytes("error").map_or(Ok(terms), |reason| {
                    Err(String::from_utf8_lossy(&reason).into_owned())
                }),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_is_due_after_a_delay_or_at_a_time() {
        let due = |query| {
            let due = Query::new(query).ok()?.due_time(Duration::from_secs(100));
            due.map(|due| due.as_millis())
        };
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
