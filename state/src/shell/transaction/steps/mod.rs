//! The rows of jobs, read and changed under their entity's lock (`docs/internals/steps.md`).
//!
//! | module | job |
//! | --- | --- |
//! | [`lifecycle`] | changes a job's name, id and map |
//! | [`mailboxes`] | reads, writes and releases mailboxes |
//! | [`error_rows`] | reads and deletes stored errors |
//! | [`orders`] | starts, ends and aborts jobs, by the table of states |
//! | [`kept`] | keeps failed jobs, and resumes them |
//! | [`outcomes`] | the results and failures of jobs |
//! | [`runs`] | starts and ends the jobs that have an argument |
//! | [`children`] | starts the children of a job, takes their ends, and aborts them |
//! | [`run_messages`] | carries out what parents and children send each other |
//! | [`watchers`] | wakes the jobs that wait for the end of another |
//! | [`errors`] | the errors of steps, and their retries |
//! | [`order`] | the order in which a job gets its outcomes |
//! | [`permits`] | derives the ids of steps, and lets a job begin one by itself |
//! | [`position`] | how far a job's code has come, and what it has read |
//! | [`replay`] | reads the outcomes of earlier attempts in pages |
//! | [`tickets`] | queues and admits limited steps |
//! | [`results`] | begins and finishes steps |
//! | [`signals`] | the signals and events that a job has yet to consume |
//! | [`unread`] | those that it has left |
//! | [`waits`] | waits, sleeps and races |

mod arrivals;
pub(crate) mod children;
mod error_rows;
mod errors;
mod kept;
mod lifecycle;
mod mailboxes;
mod order;
mod orders;
pub(crate) mod origin;
mod outcomes;
pub(crate) mod permits;
pub(crate) mod position;
pub(crate) mod replay;
pub(crate) mod results;
mod run_messages;
mod runs;
pub(crate) mod signals;
mod tickets;
mod unread;
pub(crate) mod waits;
mod watchers;

use bytes::Bytes;
use funk::OwnedShard;
use funk::internal::lock;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::access::{ReadObserver, Reader, Writer};
use super::attempt::Attempt;
use crate::engine::Hold;
use crate::format::keys::successor;
use crate::format::record::{BYTES_VERSION, State};
use crate::format::steps::{
    EXHAUSTED, FAILURE, OVERDUE, RESUMED, RETRY, SHARED_MAP, VERSION, map_of,
};
use crate::format::trace::{TRACES, TraceContext};
use crate::shell::node::counters::Count;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::items::Items;
use crate::types::limits::MAX_STEPS;
use crate::types::retry::RetryPolicy;

/// So many rows of a job may be the library's own, such as its seed and its position. They do not count as steps.
const OWN_ROWS: usize = 8;

fn text(data: impl Into<Bytes>) -> State {
    State {
        version: BYTES_VERSION,
        data: data.into(),
    }
}

fn json(value: &impl Serialize) -> State {
    text(serde_json::to_vec(value).expect("plain data always encodes"))
}

fn parse<T: DeserializeOwned>(row: State) -> Result<T, Error> {
    serde_json::from_slice(&row.data)
        .map_err(|_| Error::new(ErrorKind::Unreadable, "a row of the job is corrupt"))
}

impl Reader<'_> {
    pub(crate) async fn job_row(&self, job: &str, item: &str) -> Result<Option<State>, Error> {
        self.one_row(&map_of(job), item).await
    }

    /// Reads a row of a job that the library has written as JSON.
    pub(crate) async fn job_json<T: DeserializeOwned>(
        &self,
        job: &str,
        item: &str,
    ) -> Result<Option<T>, Error> {
        self.job_row(job, item).await?.map(parse).transpose()
    }

    /// The trace context of a timer or a job. They also run if it cannot be read.
    pub(crate) async fn stored_trace(&self, row: &str) -> TraceContext {
        let stored = self.one_row(TRACES, row).await.ok().flatten();
        stored.map_or_else(TraceContext::default, |it| TraceContext::decode(&it.data))
    }

    pub(super) async fn one_row(&self, map: &str, item: &str) -> Result<Option<State>, Error> {
        let items = Items::all().from(item).before(successor(item.as_bytes()));
        let rows = self.items(map, &items, 1).await?;
        rows.first().map(|(_, row)| State::of_row(row)).transpose()
    }

    /// Why a job has failed for good, if it has.
    pub(crate) async fn failure(&self, job: &str) -> Result<Option<String>, Error> {
        let row = self.job_row(job, FAILURE).await?;
        Ok(row.map(|row| String::from_utf8_lossy(&row.data).into_owned()))
    }

    /// The version under which a job with so many rows began (rule W16). `None` if its code has stored nothing yet.
    pub(crate) async fn version(&self, job: &str, rows: u64) -> Result<Option<u32>, Error> {
        const WITHOUT_CODE: [&str; 5] = [FAILURE, RESUMED, EXHAUSTED, RETRY, OVERDUE];
        let stored = self.job_json(job, VERSION).await?;
        if stored.is_some() || rows > WITHOUT_CODE.len() as u64 {
            return Ok(stored.or(Some(1)));
        }
        let (map, items) = (map_of(job), Items::all());
        let rows = self.items(&map, &items, WITHOUT_CODE.len()).await?;
        let is_by_code = |item: &[u8]| WITHOUT_CODE.iter().all(|own| own.as_bytes() != item);
        Ok(rows.iter().any(|(item, _)| is_by_code(item)).then_some(1))
    }

    /// One that cannot be read counts as the default, which gives nothing up.
    pub(crate) async fn retry_policy(&self, job: &str) -> Result<RetryPolicy, Error> {
        let row = self.job_row(job, RETRY).await?;
        Ok(row.and_then(|row| parse(row).ok()).unwrap_or_default())
    }
}

/// A transaction's access to the steps of its entity's jobs.
pub(crate) struct Steps<'a> {
    pub(crate) writer: Writer<'a>,
    pub(crate) owned: OwnedShard,
    pub(crate) lock: &'a Hold,
    pub(crate) observer: Option<&'a dyn ReadObserver>,
}

impl Steps<'_> {
    fn view(&self) -> Reader<'_> {
        let writer = &self.writer;
        Reader {
            locked: Some((self.lock, &*writer.changes)),
            observer: self.observer,
            ..Reader::unlocked(writer.records, self.owned, writer.key, writer.content)
        }
    }

    async fn get(&self, job: &str, item: &str) -> Result<Option<State>, Error> {
        self.view().job_row(job, item).await
    }

    /// Reads a result or a mark, unless the attempt knows that there is none (rule W12).
    async fn get_own(&self, attempt: &Attempt, item: &str) -> Result<Option<State>, Error> {
        if lock(&attempt.stored).lacks(item) {
            self.view()
                .note_existence(&map_of(&attempt.name), item.as_bytes(), false);
            return Ok(None);
        }
        self.get(&attempt.name, item).await
    }

    /// The only way to create a result, a mark or an error (rule W12).
    fn put_own(&mut self, attempt: &Attempt, item: &str, value: State) -> Result<(), Error> {
        lock(&attempt.stored).add(item);
        self.put(&attempt.name, item, value)
    }

    fn put_shared(&mut self, item: impl AsRef<[u8]>, value: Option<State>) -> Result<(), Error> {
        self.writer.put(SHARED_MAP, item.as_ref(), value.map(Ok));
        self.writer.changes.check()
    }

    fn put(&mut self, job: &str, item: &str, value: State) -> Result<(), Error> {
        self.writer
            .put(&map_of(job), item.as_bytes(), Some(Ok(value)));
        self.writer.changes.check()
    }

    fn remove(&mut self, job: &str, item: &str) {
        self.writer.put(&map_of(job), item.as_bytes(), None);
    }

    fn id_of(&self, job: &str) -> Option<JobId> {
        self.writer.content.head().jobs.get(job).copied()
    }

    fn count_rows(&self, job: &str) -> usize {
        let map = self.writer.content.head().steps(job);
        map.map_or(0, |map| map.len() as usize)
    }

    /// The rows that count against the job's limit.
    fn count_limited_rows(&self, attempt: &Attempt) -> usize {
        let order = attempt.read(|state| state.order.row_count());
        self.count_rows(&attempt.name)
            .saturating_sub(order + attempt.count_records() + OWN_ROWS)
    }

    /// The handler of a failure gets as much again, because the job may have failed at this limit.
    fn check_room(&self, attempt: &Attempt) -> Result<(), Error> {
        let (rows, has_failed) = (self.count_limited_rows(attempt), attempt.failure.is_some());
        let what = "the number of steps, waits and signals of one job";
        let limit = if has_failed { 2 * MAX_STEPS } else { MAX_STEPS };
        Error::check_size(what, rows + 1, limit).map_err(|error| {
            error.map_message(|text| text + "; let an endless job start itself anew")
        })
    }

    fn check_usable(&self, attempt: &Attempt, name: &str) -> Result<(), Error> {
        self.check_current(attempt)?;
        attempt.check_running()?;
        attempt.check_unused(name)
    }

    fn check_current(&self, attempt: &Attempt) -> Result<(), Error> {
        if self.id_of(&attempt.name) != Some(attempt.id) {
            let reason = "this attempt of the job has ended, or has begun to wait";
            return Err(Error::new(ErrorKind::Cancelled, reason));
        }
        Ok(())
    }

    fn count(&self, what: Count) {
        self.writer.records.node.counters().count(what);
    }
}
