//! The jobs that have ended and need someone's attention: those that are kept, and those that have left signals (rules W14 and W15).

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::export::Exported;
use super::jobs::{KEPT_REVISION, RelatedJob, UNREAD_REVISION};
use super::parts::{Address, line};
use super::views::Reader;
use crate::api::client::EntityClient;
use crate::format::index::SHARD;
use crate::format::job_notes::{Kept, Left, List, Listed};
use crate::format::record::RecordKey;
use crate::types::error::{Error, ErrorKind};
use crate::wire::Inspect;

/// A job that has failed for good, and whose steps are kept. As JSON it is a line of `funk state jobs --failed --json`, apart from `state`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FailedJob {
    /// The kind and the key of its entity, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// Its name.
    pub job: String,
    /// The step in which it has failed, if that is known.
    pub step: Option<String>,
    /// Why it has failed: the first 256 bytes of that. [`EntityClient::job_outcome`] has all.
    pub failure: String,
    /// When it was kept, in milliseconds since 1970.
    pub failed_ms: u64,
    /// Names this failure, so that a repair cannot affect a later one.
    pub revision: String,
    /// The job whose child it is. Only the listing of one entity has this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<Box<RelatedJob>>,
    #[serde(skip)]
    key: Bytes,
}

/// Jobs of one name have ended without reading signals or events. As JSON it is a line of `funk state jobs --state unread --json`, apart from `state`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct UnreadSignals {
    /// The kind and the key of their entity, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// The name of the jobs.
    pub job: String,
    /// When the first of those jobs ended, in milliseconds since 1970.
    pub since_ms: u64,
    /// Whether they fail a test, because their kind is [strict](crate::Kind::strict_jobs).
    pub reported: bool,
    /// Changes once all these signals have been taken, so that a repair cannot affect those of a later time.
    pub revision: String,
}

impl FailedJob {
    pub(super) fn new(entity: &RecordKey, job: String, kept: Kept) -> Self {
        Self {
            entity: line(entity, None),
            job,
            step: kept.step,
            failure: kept.reason,
            failed_ms: kept.failed_ms,
            revision: format!("{KEPT_REVISION}{}", kept.failed_ms),
            parent: None,
            key: entity.routing_key().unwrap_or_default(),
        }
    }
}

impl UnreadSignals {
    pub(super) fn new(entity: &RecordKey, job: String, left: Left) -> Self {
        Self {
            entity: line(entity, None),
            job,
            since_ms: left.since_ms,
            reported: left.is_reported,
            revision: format!("{UNREAD_REVISION}{}", left.since_ms),
        }
    }
}

/// These need an operator's certificate too.
#[doc(hidden)]
impl EntityClient {
    /// Lists the jobs that are kept, in the order of their names, kinds and keys.
    ///
    /// It reads one row for each, and no entity. With the name of a job, it reads only the rows of that job and of its runs.
    pub fn failed_jobs<'a>(
        &'a self,
        job: Option<&'a str>,
        kind: Option<&'a str>,
    ) -> impl Stream<Item = Result<FailedJob, Error>> + Send + use<'a> {
        self.notes(List::Kept, job, kind, FailedJob::new)
    }

    /// Lists the jobs that have left signals or events unread, in the same way. Those that are reported come first.
    pub fn unread_signals<'a>(
        &'a self,
        job: Option<&'a str>,
        kind: Option<&'a str>,
    ) -> impl Stream<Item = Result<UnreadSignals, Error>> + Send + use<'a> {
        let of = |list| self.notes(list, job, kind, UnreadSignals::new);
        of(List::Reported).chain(of(List::Unread))
    }

    /// The jobs of one entity that are kept, and those that have left signals or events unread.
    ///
    /// # Errors
    ///
    /// If the entity is unavailable or unreadable.
    pub async fn ended_jobs_of(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
    ) -> Result<(Vec<FailedJob>, Vec<UnreadSignals>), Error> {
        let key = key.into();
        let reader = Reader::new(self, kind, &key)?;
        let head = self.content(kind, &key).await?.head().clone();
        let kept = reader.kept_jobs(&head).await?;
        let unread = |(job, left)| UnreadSignals::new(&reader.entity, job, left);
        Ok((kept, head.left.into_iter().map(unread).collect()))
    }

    /// Resumes a job that was listed. Returns `false` if it has been resumed or discarded since, even if it has failed again.
    ///
    /// # Errors
    ///
    /// If the store is unavailable or suspended.
    pub async fn resume_failed_job(&self, failed: &FailedJob) -> Result<bool, Error> {
        self.end_failure(failed, true).await
    }

    /// Discards the steps of a job that was listed. It returns the same as [`resume_failed_job`](Self::resume_failed_job).
    ///
    /// # Errors
    ///
    /// If the store is unavailable or suspended.
    pub async fn discard_failed_job(&self, failed: &FailedJob) -> Result<bool, Error> {
        self.end_failure(failed, false).await
    }

    async fn end_failure(&self, failed: &FailedJob, resumes: bool) -> Result<bool, Error> {
        let call = Inspect::EndFailure {
            kind: failed.entity.kind.clone(),
            job: failed.job.clone(),
            failed_ms: failed.failed_ms,
            resumes,
        };
        self.inspect(&Address::Key(failed.key.clone()), call).await
    }

    fn notes<'a, N: DeserializeOwned + 'a, T: Send + 'a>(
        &'a self,
        list: List,
        job: Option<&'a str>,
        kind: Option<&'a str>,
        describe: fn(&RecordKey, String, N) -> T,
    ) -> impl Stream<Item = Result<T, Error>> + Send + use<'a, N, T> {
        let read = move |(row, value): (Bytes, Bytes)| {
            let corrupt = || Error::new(ErrorKind::Unreadable, "the list of jobs is corrupt");
            let Listed {
                job,
                kind: own,
                key,
            } = list.parse(&row).ok_or_else(corrupt)?;
            let note = postcard::from_bytes(&value).map_err(|_| corrupt())?;
            let entity = RecordKey::entity(&own, &key)?;
            let is_wanted = kind.is_none_or(|kind| kind == own);
            Ok(is_wanted.then(|| describe(&entity, job, note)))
        };
        let ranges = [
            Some(list.rows(job, kind)),
            job.map(|job| list.rows_of_runs(job)),
        ];
        stream::iter(ranges.into_iter().flatten())
            .flat_map(|range| self.pages(Address::Shard(SHARD), range))
            .map_ok(move |rows| {
                stream::iter(Vec::from_iter(
                    rows.into_iter().filter_map(|row| read(row).transpose()),
                ))
            })
            .try_flatten()
    }
}
