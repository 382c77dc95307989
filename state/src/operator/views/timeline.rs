//! A job's stored rows as its steps, waits and signals: the inverse of "Stored format" in `docs/internals/steps.md`.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::reader::{Reader, item_of};
use super::value::Shown;
use crate::api::client::EntityClient;
use crate::engine::rows::Row;
use crate::format::record::State;
use crate::format::steps::{
    Begun, Deadline, FAILURE, RESUMED, RETRY, SHARED_MAP, Source, StoredError, VERSION,
    failed_step, kept_map_of, map_of, parse_unread, successor_row, unread_rows, wait_row,
};
use crate::types::error::Error;
use crate::types::retry::RetryPolicy;
use crate::wire::feed::row_id;

/// So many pages of a job's rows are read, each with at most 128.
const MAX_PAGES: usize = 8;

#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Timeline {
    /// By name, because the rows have no order. Steps and waits share their names.
    entries: BTreeMap<String, Entry>,
    /// The signals and events that have arrived and were not read, oldest first.
    unread: Vec<(String, Shown)>,
    /// Why the job has failed for good.
    failure: Option<String>,
    policy: Option<RetryPolicy>,
    version: Option<u32>,
    /// How often it was resumed.
    resumed: Option<u32>,
    /// Whether a new job of this name starts after the handler of the failure.
    has_successor: bool,
    /// Whether the job has more rows than were read.
    is_truncated: bool,
}

/// A step, a wait or a signal.
#[derive(Debug, Default, Serialize)]
struct Entry {
    /// The ids of its rows, for which the [history](super::History) may have times.
    rows: Vec<String>,
    is_step: bool,
    /// The step's result, or the signal or event that was received.
    value: Option<Shown>,
    /// The tries that have failed. A step forgets their number when it succeeds.
    failed_tries: u32,
    retry_ms: Option<u64>,
    /// The error of a step that will be tried again.
    last_error: Option<String>,
    /// The errors that were raised in the job's code.
    errors: Vec<String>,
    wait: Option<Wait>,
    /// Whether it belongs to the handler of a failure.
    is_compensation: bool,
}

#[derive(Debug, Serialize)]
struct Wait {
    until_ms: u64,
    timed_out: bool,
    /// Only a race, or the wait for an event, has these.
    sources: Vec<Source>,
    winner: Option<Source>,
}

fn parse<T: DeserializeOwned>(row: &Bytes) -> Option<T> {
    serde_json::from_slice(&State::of_row(row).ok()?.data).ok()
}

impl Timeline {
    fn entry(&mut self, name: &str) -> &mut Entry {
        self.entries.entry(name.to_owned()).or_default()
    }

    /// Passes over the rows that mean nothing to the program, and those that are corrupt.
    fn add(&mut self, (row, value): &Row) -> Option<()> {
        let item = str::from_utf8(item_of(row)).ok()?;
        let Some((sort, name)) = item.split_once('/') else {
            match item {
                FAILURE => self.failure = Shown::of_row(value).text,
                RETRY => self.policy = parse(value),
                VERSION => self.version = parse(value),
                RESUMED => self.resumed = parse(value),
                _ => {}
            }
            return None;
        };
        let entry = match sort {
            "step" | "signal" | "event" => {
                let entry = self.entry(name);
                entry.value = Some(Shown::of_row(value));
                entry
            }
            "begun" => {
                let (begun, entry) = (parse::<Begun>(value)?, self.entry(name));
                entry.failed_tries = begun.try_number() - 1;
                entry.retry_ms = Some(begun.retry_ms).filter(|ms| *ms > 0);
                entry.last_error = begun.error;
                entry
            }
            "error" => {
                let error = parse::<StoredError>(value)?;
                let entry = self.entry(failed_step(name)?);
                entry.errors.push(error.message);
                entry
            }
            "wait" => {
                let (deadline, entry) = (parse::<Deadline>(value)?, self.entry(name));
                entry.wait = Some(Wait {
                    until_ms: deadline.until_ms,
                    timed_out: deadline.timed_out,
                    sources: deadline.sources,
                    winner: deadline.winner,
                });
                entry
            }
            "handler" | "handler-signal" => {
                let entry = self.entry(name);
                entry.is_compensation = true;
                entry
            }
            _ => return None,
        };
        entry.is_step |= matches!(sort, "step" | "begun" | "error");
        entry.rows.push(row_id(row));
        Some(())
    }
}

/// Reads the steps of a job that runs, waits or is kept, and the signals that jobs of this name have not read.
pub async fn timeline(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    job: &str,
) -> Result<Timeline, Error> {
    let reader = Reader::new(client, kind, key)?;
    let content = reader.content().await?;
    let (head, mut timeline) = (content.head(), Timeline::default());
    let map = (head.maps.get(&map_of(job))).or(head.maps.get(&kept_map_of(job)));
    let (mut rows, mut cursor) = (BTreeMap::new(), Some(String::new()));
    for _ in 0..MAX_PAGES {
        let Some(at) = cursor else { break };
        let page = reader.rows(map, "", &at).await?;
        rows.extend(page.items);
        cursor = page.next;
    }
    timeline.is_truncated = cursor.is_some();
    // The rows of waits sort last, and the present one matters most.
    if let Some(wait) = head.waits.get(job).filter(|_| timeline.is_truncated) {
        rows.extend(reader.rows(map, &wait_row(&wait.name), "").await?.items);
    }
    for row in rows {
        timeline.add(&row);
    }
    let shared = head.maps.get(SHARED_MAP);
    let mailbox = reader.rows(shared, &unread_rows(job), "").await?.items;
    let unread = mailbox.iter().filter_map(|(row, value)| {
        let (order, name) = parse_unread(job, item_of(row))?;
        Some((order, (name.to_owned(), Shown::of_row(value))))
    });
    timeline.unread = BTreeMap::from_iter(unread).into_values().collect();
    if timeline.failure.is_some() {
        let item = successor_row(job);
        let rows = reader.rows(shared, &item, "").await?.items;
        timeline.has_successor = rows.iter().any(|(row, _)| item_of(row) == item.as_bytes());
    }
    Ok(timeline)
}
