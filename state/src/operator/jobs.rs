//! Where jobs are, and their repair: `funk state jobs`, `retry` and `cancel`.

use std::ops::Range;

use bytes::Bytes;
use funk::ShardId;
use serde::Serialize;

use super::export::Exported;
use super::limits::LimitedStep;
use super::parts::{Address, line};
use crate::api::client::EntityClient;
use crate::api::repeat::Repeat;
use crate::format::key_type::KeyType;
use crate::format::keys::prefixed;
use crate::format::record::RecordKey;
use crate::types::error::Error;
use crate::wire::{Inspect, JobRepair, JobReport, await_upgrade};

/// A job that has not ended. As JSON it is a line of `funk state jobs --json`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// The kind and the key of its entity, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// Its name. Empty if its entity cannot be read.
    pub job: String,
    /// Whether an attempt is running.
    pub running: bool,
    /// The number of that attempt, or of the next.
    pub attempt: u32,
    /// The step that is running, or in which the last attempt has failed.
    pub step: Option<String>,
    /// The signal or event that it waits for. Those of a race are joined by ` or `.
    pub signal: Option<String>,
    /// The sleep that it is in.
    pub sleep: Option<String>,
    /// Why it has failed for good. The other fields then describe the handler of that failure.
    pub failure: Option<String>,
    /// How many attempts have failed since it started or last waited, including those that found the store or the program unavailable.
    pub failures: u32,
    /// When its wait ends, its next attempt is due, or the running one was, in milliseconds since 1970.
    pub due_ms: u64,
    /// Why it has last failed. Until all nodes have steps, only the node that made the attempt knows that.
    pub last_error: Option<String>,
    /// Its steps that queue or run under a [`Limit`](crate::Limit).
    pub limits: Vec<LimitedStep>,
    /// Changes when the job moves on, so that a repair can name what was listed. An owner of 0.1.4 reports none.
    pub revision: Option<String>,
    /// The job whose [child](crate::Job::run) it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<Box<RelatedJob>>,
    /// How many of its children have not ended.
    pub open_children: u32,
    /// Up to eight of those.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub children: Vec<RelatedJob>,
}

/// The parent or a child of a job.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RelatedJob {
    /// The kind and the key of its entity, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// Its name.
    pub job: String,
}

impl RelatedJob {
    pub(super) fn new((entity, job): (RecordKey, String)) -> Self {
        let entity = line(&entity, None);
        Self { entity, job }
    }
}

impl JobStatus {
    fn new(report: JobReport) -> Self {
        let wait = |takes_signal| {
            let wait = report.wait.clone();
            wait.filter(|wait| wait.takes_signal == takes_signal)
                .map(|wait| wait.name)
        };
        Self {
            entity: line(&report.entity, None),
            signal: wait(true),
            sleep: wait(false),
            job: report.name,
            revision: report.revision.map(|revision| format!("{revision:016x}")),
            running: report.is_running,
            attempt: report.attempt,
            step: report.step,
            failure: report.failure,
            failures: report.timer.failures,
            due_ms: report.timer.due_ms,
            last_error: report.last_error,
            parent: report.relatives.parent.map(RelatedJob::new).map(Box::new),
            open_children: report.relatives.open,
            children: Vec::from_iter(report.relatives.children.into_iter().map(RelatedJob::new)),
            limits: report.tickets.into_iter().map(LimitedStep::new).collect(),
        }
    }
}

/// These need an operator's certificate too.
impl EntityClient {
    /// Lists the jobs of a shard, whether they run, wait or fail. It may miss or repeat one that begins or ends a wait meanwhile.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    #[doc(hidden)]
    pub async fn jobs(&self, shard: ShardId) -> Result<Vec<JobStatus>, Error> {
        let prefixes = [KeyType::Job, KeyType::Waiting].map(|key_type| vec![key_type as u8].into());
        self.list_jobs(Address::Shard(shard), prefixes).await
    }

    /// Lists only those jobs of a shard that are in a wait or a sleep, or only all others. It reads no record of the other group.
    ///
    /// # Errors
    ///
    /// As for [`jobs`](Self::jobs).
    #[doc(hidden)]
    pub async fn jobs_by_wait(
        &self,
        shard: ShardId,
        are_in_wait: bool,
    ) -> Result<Vec<JobStatus>, Error> {
        let key_type = if are_in_wait {
            KeyType::Waiting
        } else {
            KeyType::Job
        };
        self.list_jobs(Address::Shard(shard), [vec![key_type as u8].into()])
            .await
    }

    /// Lists the jobs of one entity, whether they run, wait or fail.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn jobs_of(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
    ) -> Result<Vec<JobStatus>, Error> {
        let key = key.into();
        let entity = RecordKey::checked(kind, &key)?;
        let prefixes =
            [KeyType::Job, KeyType::Waiting].map(|key_type| entity.part(key_type, b"").0);
        self.list_jobs(Address::Key(key), prefixes).await
    }

    /// Starts the next attempt of a job at once, with the number 1, and ends one that is running. Returns whether there is such a job.
    ///
    /// Its steps and signals stay, so a job that waits continues to wait. A job that is kept after its failure is resumed.
    ///
    /// # Errors
    ///
    /// If the store is unavailable or suspended.
    pub async fn retry_job(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        job: &str,
    ) -> Result<bool, Error> {
        let call = Inspect::RetryJob(kind.to_owned(), job.to_owned());
        self.inspect(&Address::Key(key.into()), call).await
    }

    /// Cancels a job as [`Entity::cancel_job`](crate::Entity::cancel_job) does, so no handler runs. Returns whether there was one, running or kept.
    ///
    /// # Errors
    ///
    /// If the store is unavailable or suspended.
    pub async fn cancel_job(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        job: &str,
    ) -> Result<bool, Error> {
        let call = Inspect::CancelJob(kind.to_owned(), job.to_owned());
        self.inspect(&Address::Key(key.into()), call).await
    }

    /// Cancels a job as [`Entity::abort_job`](crate::Entity::abort_job) does, so the handler of its failure runs. Returns whether there is one.
    ///
    /// # Errors
    ///
    /// If the store is unavailable or suspended.
    pub async fn abort_job(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        job: &str,
        reason: &str,
    ) -> Result<bool, Error> {
        let call = Inspect::AbortJob(kind.to_owned(), job.to_owned(), reason.to_owned());
        self.inspect(&Address::Key(key.into()), call).await
    }

    /// Sets a [repeating timer](crate::Entity::set_repeating_timer) of any entity, and runs no handler for that.
    ///
    /// # Errors
    ///
    /// If a limit is exceeded, or the store is unavailable.
    pub async fn set_repeating_timer(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        name: &str,
        repeat: Repeat,
    ) -> Result<(), Error> {
        let call = Inspect::RepeatTimer(kind.to_owned(), name.to_owned(), repeat.0);
        self.inspect(&Address::Key(key.into()), call).await
    }

    async fn list_jobs<const N: usize>(
        &self,
        address: Address,
        prefixes: [Bytes; N],
    ) -> Result<Vec<JobStatus>, Error> {
        let mut jobs = Vec::new();
        for mut range in prefixes.map(prefixed) {
            while !range.is_empty() {
                let page;
                (page, range) = self.first_jobs(&address, range).await?;
                jobs.extend(page);
            }
        }
        Ok(jobs)
    }

    /// The jobs of the first records in a range, and the rest of the range.
    pub(super) async fn first_jobs(
        &self,
        address: &Address,
        range: Range<Bytes>,
    ) -> Result<(Vec<JobStatus>, Range<Bytes>), Error> {
        let response = self.call_inspector(address, Inspect::Jobs(range)).await?;
        let ((mut reports, rest, tickets), revisions): ((Vec<JobReport>, _, Vec<_>), _) =
            postcard::take_from_bytes(&response)
                .map_err(|_| Error::invalid("the owner's response cannot be read"))?;
        // An owner of 0.1.4 sends none.
        let (revisions, relatives): (Vec<_>, Vec<_>) =
            postcard::from_bytes(revisions).unwrap_or_default();
        let (mut revisions, mut relatives) = (revisions.into_iter(), relatives.into_iter());
        for (report, own) in reports.iter_mut().zip(tickets) {
            (report.tickets, report.revision) = (own, revisions.next().flatten());
            report.relatives = relatives.next().unwrap_or_default();
        }
        Ok((reports.into_iter().map(JobStatus::new).collect(), rest))
    }
}

/// Begins the revision of a kept job. The time of its failure follows.
pub(super) const KEPT_REVISION: &str = "failed-";
/// Begins the revision of unread signals. The time since which they are unread follows.
pub(super) const UNREAD_REVISION: &str = "unread-";

/// Repairs a job only if it still has the revision with which it was listed (rule W22). Returns whether it had.
pub async fn repair_listed_job(
    client: &EntityClient,
    (kind, key, job): (&str, Bytes, &str),
    revision: &str,
    repair: JobRepair,
) -> Result<bool, Error> {
    let invalid =
        |_| Error::invalid("this is no `revision` that `funk state jobs --json` has printed");
    let (kind, job) = (kind.to_owned(), job.to_owned());
    let call = match (revision.strip_prefix(KEPT_REVISION), repair) {
        (Some(_), JobRepair::Abort(_)) => {
            return Err(Error::invalid(
                "a kept job has ended, so it cannot be compensated; resume it, or delete its steps with --discard",
            ));
        }
        (Some(failed_ms), repair) => Inspect::EndFailure {
            kind,
            job,
            failed_ms: failed_ms.parse().map_err(invalid)?,
            resumes: repair == JobRepair::Retry,
        },
        (None, repair) => match (revision.strip_prefix(UNREAD_REVISION), repair) {
            (Some(since_ms), JobRepair::Cancel) => Inspect::DiscardUnread {
                kind,
                job,
                since_ms: since_ms.parse().map_err(invalid)?,
            },
            (Some(_), _) => {
                return Err(Error::invalid(
                    "this job has ended; let the program take its signals, or delete them with --discard",
                ));
            }
            (None, repair) => Inspect::RepairJob {
                kind,
                job,
                revision: u64::from_str_radix(revision, 16).map_err(invalid)?,
                repair,
            },
        },
    };
    client
        .inspect(&Address::Key(key), call)
        .await
        .map_err(await_upgrade)
}
