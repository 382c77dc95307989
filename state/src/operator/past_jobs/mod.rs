//! What the jobs of an entity have done, also after their rows are deleted. It is read from the commits in the feed or in an archive.

mod commit;
mod replay;

use std::fmt;

use bytes::Bytes;
use serde::Serialize;

pub(super) use commit::Commit;
pub(super) use replay::Replay;

use super::jobs::RelatedJob;
use super::views::Shown;
use crate::api::client::EntityClient;
use crate::format::record::RecordKey;
use crate::format::runs::plain_name;
use crate::types::feed::FeedError;
use crate::wire::await_upgrade;
use crate::wire::feed::{FeedCall, JobCommits};

/// One job, from its start to its end. As JSON it is a line of `funk state timeline --json`.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct PastJob {
    /// Its name, which for a run is its id.
    pub job: String,
    /// Whether its end is among the events.
    pub has_ended: bool,
    /// Whether it began before the commits that were read.
    pub is_partial: bool,
    /// Oldest first.
    pub events: Vec<JobEvent>,
}

impl PastJob {
    /// Whether this is its name, or that of its function.
    pub fn is_called(&self, name: &str) -> bool {
        self.job == name || plain_name(&self.job) == name
    }
}

/// What one commit has stored about a job.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct JobEvent {
    /// The time of the commit, in milliseconds since 1970.
    pub time_ms: u64,
    /// What has happened.
    #[serde(rename = "type")]
    pub happening: Happening,
    /// The name of the step, the wait or the signal.
    pub name: Option<String>,
    /// The number of the step's try.
    #[serde(rename = "try")]
    pub try_number: Option<u32>,
    /// The argument, the result, or the value of the signal.
    pub value: Option<Shown>,
    /// Why it has failed.
    pub error: Option<String>,
    /// The child that a step has started or awaits, or the parent that has started the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub related: Option<Box<RelatedJob>>,
    /// Whether it belongs to the handler of the job's failure.
    pub is_compensation: bool,
}

/// The type of a [`JobEvent`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Happening {
    /// The job was started.
    Started,
    /// A step has begun, and has had no outcome since.
    StepBegan,
    /// A step has started a child, or has begun to wait for another job.
    StepAwaitsJob,
    /// A try has failed.
    StepFailed,
    /// A step has its result.
    StepFinished,
    /// An attempt has failed, perhaps with the error of a step.
    AttemptFailed,
    /// A wait, a sleep or a race has begun.
    WaitBegan,
    /// It has reached its time.
    WaitTimedOut,
    /// A source has won a race. The value names it.
    RaceWon,
    /// A signal or an event was sent to the job.
    SignalArrived,
    /// The job has read one.
    SignalRead,
    /// The job has failed for good, or a run was cancelled.
    Failed,
    /// Its steps are kept.
    Kept,
    /// It runs again after that.
    Resumed,
    /// It has ended with a result.
    Succeeded,
    /// It has ended without one: it has returned nothing, or has failed, or was cancelled.
    Ended,
    /// Another job of its name was started before it had ended.
    Replaced,
}

/// The event as a phrase, without its time, its value and its error.
impl fmt::Display for JobEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_deref().unwrap_or_default().escape_debug();
        let number = self.try_number.unwrap_or(1);
        let related = self.related.as_deref().map(|RelatedJob { entity, job }| {
            let key = entity.key.as_ref().or(entity.key_hex.as_ref());
            let key = key.map_or("", String::as_str).escape_debug();
            format!("{} {key} {job:?}", entity.kind)
        });
        let related = related.unwrap_or_default();
        if self.is_compensation {
            write!(f, "in the compensation, ")?;
        }
        match self.happening {
            Happening::Started if related.is_empty() => write!(f, "started"),
            Happening::Started => write!(f, "started by {related}"),
            Happening::StepAwaitsJob => write!(f, "step {name} awaits {related}"),
            Happening::StepBegan => write!(f, "step {name} began"),
            Happening::StepFailed => write!(f, "step {name} failed in try {number}"),
            Happening::StepFinished if number == 1 => write!(f, "step {name} finished"),
            Happening::StepFinished => write!(f, "step {name} finished in try {number}"),
            Happening::AttemptFailed if self.name.is_none() => write!(f, "an attempt failed"),
            Happening::AttemptFailed => write!(f, "an attempt failed at step {name}"),
            Happening::WaitBegan => write!(f, "wait {name} began"),
            Happening::WaitTimedOut => write!(f, "wait {name} reached its time"),
            Happening::RaceWon => write!(f, "race {name} was won"),
            Happening::SignalArrived => write!(f, "signal {name} arrived"),
            Happening::SignalRead => write!(f, "signal {name} was read"),
            Happening::Failed => write!(f, "failed for good"),
            Happening::Kept => write!(f, "was kept"),
            Happening::Resumed => write!(f, "was resumed"),
            Happening::Succeeded => write!(f, "succeeded"),
            Happening::Ended => write!(f, "ended without a result"),
            Happening::Replaced => write!(f, "was replaced"),
        }
    }
}

/// The jobs of an entity in the newest part of the feed.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct PastJobs {
    /// In the order of their ends. Those that go on come last.
    pub jobs: Vec<PastJob>,
    /// The time of the oldest commit that was read.
    pub since_ms: Option<u64>,
    /// Whether the whole feed was read.
    pub is_complete: bool,
}

/// Reads the feed backwards, about a MiB at a time, for as long as it `goes_on`.
///
/// # Errors
///
/// If the feed is off or unavailable.
pub async fn past_jobs(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    mut goes_on: impl FnMut() -> bool,
) -> Result<PastJobs, FeedError> {
    let entity = RecordKey::checked(kind, key)?;
    let (mut commits, mut since_ms, mut before) = (Vec::new(), None, Some(u64::MAX));
    while let Some(end) = before {
        let call = FeedCall::JobCommits {
            kind: kind.to_owned(),
            key: key.clone(),
            before: end,
        };
        let stretch: JobCommits = client.call_feed(call).await.map_err(|error| match error {
            FeedError::Cluster(error) => await_upgrade(error).into(),
            error => error,
        })?;
        let newest_first = stretch.commits.into_iter().rev();
        commits.extend(newest_first.map(|(time_ms, rows)| Commit::new(&entity, time_ms, rows)));
        (since_ms, before) = (stretch.since_ms.or(since_ms), stretch.before);
        if !goes_on() {
            break;
        }
    }
    let (mut replay, mut jobs) = (Replay::default(), Vec::new());
    for commit in commits.into_iter().rev() {
        jobs.extend(replay.apply(commit));
    }
    jobs.extend(replay.finish());
    Ok(PastJobs {
        jobs,
        since_ms,
        is_complete: before.is_none(),
    })
}
