//! `funk state changes` and `funk state feed`.

use std::time::Duration;

use clap::Args;
use funk_state::feed::{
    Change, Event, FeedError, HandlerFailure, Position, ReaderStatus, Retained, Start, Status,
};
use funk_state::{EntityClient, ErrorKind};
use indicatif::HumanBytes;

use super::connection::Connection;
use crate::failure::Failure;
use crate::output::{errln, json, stdout_closed};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(super) struct ChangesArgs {
    /// Only changes of this kind; may be repeated
    #[arg(long)]
    kind: Vec<String>,
    /// Accept a kind that no route and no entity has: its entities may all be deleted, or yet to come
    #[arg(long, requires = "kind")]
    allow_unknown: bool,
    /// Only changes of the entities with this key
    #[arg(long)]
    key: Option<String>,
    /// Where to begin: oldest, now, state (all present entities, then their changes), or after the `position` of a change
    #[arg(long, value_name = "START", default_value = "oldest", value_parser = start)]
    from: Start,
    /// Keep printing new changes, also through failures of the cluster
    #[arg(long, short)]
    follow: bool,
    /// Print each as a line of JSON, with its position
    #[arg(long)]
    json: bool,
    /// Also print the position when it advances without a change, so that the position you store is not trimmed
    #[arg(long, requires = "json")]
    bookmarks: bool,
    #[command(flatten)]
    pub(super) connection: Connection,
}

#[derive(Args, Debug)]
pub(super) struct FeedArgs {
    /// Delete the stored position of this reader; a handler that still runs begins again
    #[arg(long, value_name = "NAME", conflicts_with_all = ["trim", "json"])]
    forget: Option<String>,
    /// First delete the changes that all stored readers have read, and name the readers that hold others back
    #[arg(long)]
    trim: bool,
    /// Print it as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(super) connection: Connection,
}

fn start(text: &str) -> Result<Start, &'static str> {
    match text {
        "oldest" => Ok(Start::Oldest),
        "now" => Ok(Start::Now),
        "state" => Ok(Start::State),
        _ => text.parse::<Position>().map(Start::After).or(Err(
            "expected oldest, now, state, or a `position` that --json has printed",
        )),
    }
}

fn time(ms: u64) -> String {
    format!(
        "{:.3}",
        jiff::Timestamp::from_millisecond(ms as i64).unwrap_or(jiff::Timestamp::MAX)
    )
}

fn text(bytes: &[u8]) -> String {
    str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

fn describe(change: &Change) -> String {
    let details = match &change.event {
        Event::Value(Some(value)) => format!(" {}", text(&value.data)),
        Event::Value(None) => " removed".to_owned(),
        Event::Row {
            map,
            item,
            value: Some(value),
        } => format!(" {map}[{}] = {}", text(item), text(&value.data)),
        Event::Row {
            map,
            item,
            value: None,
        } => format!(" {map}[{}] removed", text(item)),
        Event::Entry { log, index, value } => format!(" {log}[{index}] = {}", text(&value.data)),
        Event::MapCleared { map: name } | Event::LogCleared { log: name } => format!(" {name}"),
        Event::LogTrimmed { log, first } => format!(" {log} before {first}"),
        _ => String::new(),
    };
    format!(
        "{} {} {} {}{details}",
        time(change.time_ms),
        change.kind,
        text(&change.key),
        change.event.name()
    )
}

impl ChangesArgs {
    pub(super) async fn print(&self, entities: &EntityClient, shards: u32) -> Result<u8, Failure> {
        for kind in self.kind.iter().filter(|_| !self.allow_unknown) {
            match entities.check_kind(kind, shards).await {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    return Err(Failure::error(format!(
                        "{error}. If the name is right, add --allow-unknown"
                    )));
                }
                // It must also start during a failure of the cluster.
                Err(error) if self.follow => errln!("warning: the kind cannot be checked: {error}"),
                Err(error) => return Err(Failure::error(error)),
            }
        }
        let mut reader = self.kind.iter().fold(
            entities.changes(self.from.clone()).follow(),
            |reader, kind| reader.kind(kind),
        );
        if let Some(key) = &self.key {
            reader = reader.key(key.clone());
        }
        let line = if self.json { Change::to_json } else { describe };
        let mut printed = None;
        loop {
            let page = tokio::select! {
                page = reader.next_page() => page,
                () = stdout_closed() => return Ok(0),
            };
            match page {
                Ok(page) => {
                    let last = page.changes.last().map(|change| &change.position);
                    let has_advanced = last.or(printed.as_ref()) != Some(&page.position);
                    let bookmark = (self.bookmarks && has_advanced).then(|| {
                        format!(r#"{{"type":"bookmark","position":"{}"}}"#, page.position)
                    });
                    printed = Some(page.position);
                    if !crate::write_on(page.changes.iter().map(line).chain(bookmark))?
                        || (page.is_current && !self.follow)
                    {
                        return Ok(0);
                    }
                }
                Err(FeedError::Cluster(error))
                    if self.follow
                        && (error.is_retryable() || error.kind() == ErrorKind::Ambiguous) =>
                {
                    errln!("waiting for the cluster: {error}");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(error @ FeedError::Gap(_)) => {
                    return Err(Failure::error(format!(
                        "{error}; begin again with --from state or --from oldest"
                    )));
                }
                Err(error) => return Err(Failure::error(error)),
            }
        }
    }
}

fn describe_reader(reader: &ReaderStatus) -> String {
    let state = match reader.gap {
        Some(gap) => format!("has a gap: {gap}"),
        None if reader.is_scanning => "is reading the present state".to_owned(),
        None if reader.lag_bytes == 0 => "is up to date".to_owned(),
        None => format!(
            "is {} and {:.1} s behind",
            HumanBytes(reader.lag_bytes),
            reader.lag_ms as f64 / 1e3
        ),
    };
    format!("reader {} {state}", reader.name)
}

pub(super) fn describe_retained(retained: &Retained) -> String {
    format!(
        "the feed keeps {} of earlier changes for these readers: {}. Let them catch up, or run `funk state feed --forget NAME`, and trim again",
        HumanBytes(retained.bytes),
        retained.readers.join(", ")
    )
}

fn describe_status(status: &Status) -> impl Iterator<Item = String> {
    let since = status
        .oldest_ms
        .map(|ms| format!(", since {}", time(ms)))
        .unwrap_or_default();
    let size = format!(
        "the feed has {} of {}{since}",
        HumanBytes(status.bytes),
        HumanBytes(status.retention_bytes)
    );
    [size]
        .into_iter()
        .chain(status.readers.iter().map(describe_reader))
}

fn describe_failure(failure: &HandlerFailure) -> String {
    format!(
        "handler {} has failed {} times: {}",
        failure.name, failure.failures, failure.last_error
    )
}

/// The output of `funk state feed`.
#[derive(serde::Serialize)]
struct Report {
    #[serde(flatten)]
    status: Status,
    failing: Vec<HandlerFailure>,
}

impl FeedArgs {
    pub(super) async fn run(&self, entities: &EntityClient) -> Result<u8, Failure> {
        if let Some(name) = &self.forget {
            return match entities.forget_reader(name).await.map_err(Failure::error)? {
                true => crate::write_out([format!("the position of {name} was deleted")]),
                false => Err(Failure::error(
                    "the feed has no such reader; `funk state feed` lists them",
                )),
            };
        }
        if self.trim
            && let Some(retained) = entities.empty_feed().await.map_err(Failure::error)?
        {
            errln!("warning: {}", describe_retained(&retained));
        }
        let status = entities.feed_status().await.map_err(Failure::error)?;
        let failing = entities.failing_handlers().await.map_err(Failure::error)?;
        let report = Report { status, failing };
        match self.json {
            true => crate::write_out([json(&report)]),
            false => crate::write_out(
                describe_status(&report.status).chain(report.failing.iter().map(describe_failure)),
            ),
        }
    }
}
