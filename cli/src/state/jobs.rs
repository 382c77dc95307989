//! `funk state jobs`, and `retry` and `cancel` for many jobs at once: the filter that they share, and the listing.

use clap::{Args, ValueEnum};
use funk::ShardId;
use funk::runtime::Environment;
use funk_state::{EntityClient, Error, Exported, FailedJob, JobStatus, LimitedStep, UnreadSignals};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use super::kind_and_key;
use super::shards::{IN_FLIGHT, Item, Items, Shards, items};
use crate::failure::Failure;

/// The end of a wait without a timeout.
const NEVER_MS: u64 = i64::MAX as u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    /// It runs, or is about to, and has not failed
    Running,
    /// It waits for a signal, an event, a time or a limit
    Waiting,
    /// It has failed, and is retried
    Failing,
    /// It has failed for good, and the handler of that failure has not ended
    Compensating,
    /// It has failed for good, and is kept until it is resumed or cancelled
    Failed,
    /// It has ended without reading signals or events that it had accepted
    Unread,
}

/// Selects jobs of all entities.
#[derive(Args, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Filter {
    /// Only jobs in this state
    #[arg(long, value_enum, conflicts_with = "key")]
    state: Option<State>,
    /// Only jobs that have failed for good and are kept: the same as --state failed
    #[arg(long, conflicts_with_all = ["state", "key"])]
    #[serde(skip)]
    failed: bool,
    /// Only jobs of entities of this kind
    #[arg(
        long = "kind",
        id = "of_kind",
        value_name = "KIND",
        conflicts_with = "key"
    )]
    pub(super) kind: Option<String>,
    /// Only jobs with this name
    #[arg(long, value_name = "NAME")]
    pub(super) job: Option<String>,
    /// Only jobs whose last error contains this text
    #[arg(long, value_name = "TEXT", conflicts_with = "key")]
    error: Option<String>,
    /// Only jobs with a step that queues or runs under this limit
    #[arg(long, value_name = "NAME", conflicts_with = "key")]
    limit: Option<String>,
    /// Accept a kind, job or limit whose name matches nothing at present
    #[arg(long)]
    #[serde(skip)]
    allow_unknown: bool,
}

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Details {
    Present(JobStatus),
    Failed(FailedJob),
    Unread(UnreadSignals),
}

/// A line of the listing.
#[derive(Serialize)]
pub(super) struct Job {
    #[serde(flatten)]
    pub(super) details: Details,
    pub(super) state: State,
}

impl From<Details> for Job {
    fn from(details: Details) -> Self {
        let state = match &details {
            Details::Failed(_) => State::Failed,
            Details::Unread(_) => State::Unread,
            Details::Present(job) if job.failure.is_some() => State::Compensating,
            Details::Present(job) if job.failures > 0 => State::Failing,
            Details::Present(job) if job.signal.is_some() || job.sleep.is_some() => State::Waiting,
            Details::Present(job) if !job.running && queued_step(job).is_some() => State::Waiting,
            Details::Present(_) => State::Running,
        };
        Self { details, state }
    }
}

impl Job {
    /// Its entity and its name.
    pub(super) fn subject(&self) -> (&Exported, &str) {
        match &self.details {
            Details::Present(job) => (&job.entity, &job.job),
            Details::Failed(job) => (&job.entity, &job.job),
            Details::Unread(job) => (&job.entity, &job.job),
        }
    }

    fn has_limit(&self, name: &str) -> bool {
        matches!(&self.details, Details::Present(job) if job.limits.iter().any(|step| step.limit == name))
    }

    fn has_error(&self, text: &str) -> bool {
        match &self.details {
            Details::Present(job) => {
                let mut errors = job.last_error.iter().chain(&job.failure);
                errors.any(|error| error.contains(text))
            }
            Details::Failed(job) => job.failure.contains(text),
            Details::Unread(_) => false,
        }
    }
}

pub(super) fn now_ms() -> u64 {
    Environment::current().wall_nanos() / 1_000_000
}

/// The step that has been queued for the longest time.
fn queued_step(job: &JobStatus) -> Option<&LimitedStep> {
    let queued = job.limits.iter().filter(|step| !step.is_admitted);
    queued.min_by_key(|step| step.since_ms)
}

fn describe_queued(queued: &LimitedStep) -> String {
    let LimitedStep { step, limit, .. } = queued;
    let key = match &*queued.key {
        "" => String::new(),
        key => format!(" with the key {key:?}"),
    };
    let seconds = now_ms().saturating_sub(queued.since_ms) / 1_000;
    format!("waits for the limit {limit:?}{key} in the step {step:?} (for {seconds} s)")
}

fn describe(job: &JobStatus) -> String {
    let mut text = String::new();
    if let Some(reason) = &job.failure {
        text += &format!("has failed for good with {reason:?}, and its handler ");
    }
    let mut queued = queued_step(job).map(describe_queued);
    text += &match (&job.signal, &job.sleep, &job.step) {
        (Some(signal), ..) => format!("waits for the signal {signal:?}"),
        (_, Some(sleep), _) => format!("sleeps in {sleep:?}"),
        (.., Some(step)) if job.running => format!("runs the step {step:?}"),
        (.., Some(step)) => format!("waits to retry the step {step:?}"),
        _ if job.running => "runs".to_owned(),
        _ => queued.take().unwrap_or_else(|| "waits".to_owned()),
    };
    let now_ms = now_ms();
    if (now_ms + 1_000..NEVER_MS).contains(&job.due_ms) && !job.running {
        text += &format!(" ({} s left)", (job.due_ms - now_ms) / 1_000);
    }
    text.extend(queued.map(|queued| format!(", and {queued}")));
    if job.failures == 0 && job.last_error.is_none() {
        return text;
    }
    let error = job.last_error.as_deref();
    let error = error.unwrap_or(super::failing::UNKNOWN_ERROR);
    let is_beside_wait = job.signal.is_some() || job.sleep.is_some();
    let step = job.step.as_ref().filter(|_| is_beside_wait);
    let subject = step.map_or_else(String::new, |step| format!("its step {step:?} "));
    format!(
        "{text}, and {subject}has failed {} times: {error}",
        job.failures
    )
}

impl Item for Job {
    fn text(&self) -> String {
        let seconds_since = |ms| now_ms().saturating_sub(ms) / 1_000;
        let text = match &self.details {
            Details::Present(job) => describe(job),
            Details::Failed(job) => {
                let step = job.step.as_ref();
                let step = step.map_or_else(String::new, |step| format!(" in the step {step:?}"));
                let seconds = seconds_since(job.failed_ms);
                format!(
                    "has failed for good{step} ({seconds} s ago), and can be resumed: {}",
                    job.failure
                )
            }
            Details::Unread(job) => {
                let seconds = seconds_since(job.since_ms);
                format!("has ended with unread signals or events ({seconds} s ago)")
            }
        };
        let (entity, job) = self.subject();
        format!("{} {job:?} {text}", kind_and_key(entity))
    }
}

impl Filter {
    pub(super) fn state(&self) -> Option<State> {
        self.state.or(self.failed.then_some(State::Failed))
    }

    fn matches(&self, job: &Job) -> bool {
        let (entity, name) = job.subject();
        self.state().is_none_or(|state| state == job.state)
            && self.kind.as_ref().is_none_or(|kind| *kind == entity.kind)
            && self.job.as_ref().is_none_or(|job| job == name)
            && self.error.as_ref().is_none_or(|text| job.has_error(text))
            && self.limit.as_ref().is_none_or(|name| job.has_limit(name))
    }

    /// The jobs that match, of all entities. It reads only the records or lists that can have the wanted state.
    pub(super) fn select<'a>(&'a self, all: Shards<'a>) -> Items<'a, Job> {
        let (entities, state) = (all.entities, self.state());
        let (job, kind) = (self.job.as_deref(), self.kind.as_deref());
        let wants = |own| state.is_none_or(|state| state == own);
        let mut parts: Vec<Items<'a, Details>> = Vec::new();
        if !matches!(state, Some(State::Failed | State::Unread)) {
            let read = move |shard| present_jobs(entities, ShardId(shard), state);
            let shards = stream::iter(0..all.count).map(read).buffered(IN_FLIGHT);
            let jobs = shards.map_ok(|jobs| stream::iter(jobs).map(Ok));
            parts.push(jobs.try_flatten().map_ok(Details::Present).boxed());
        }
        if wants(State::Failed) {
            let failed = entities.failed_jobs(job, kind);
            parts.push(failed.map_ok(Details::Failed).boxed());
        }
        if wants(State::Unread) {
            let unread = entities.unread_signals(job, kind);
            parts.push(unread.map_ok(Details::Unread).boxed());
        }
        self.retain(stream::iter(parts).flatten().map_ok(Job::from).boxed())
    }

    fn retain<'a>(&'a self, jobs: Items<'a, Job>) -> Items<'a, Job> {
        jobs.try_filter(|job| std::future::ready(self.matches(job)))
            .boxed()
    }

    /// The same for one entity.
    fn select_of<'a>(
        &'a self,
        entities: &'a EntityClient,
        kind: &'a str,
        key: &'a str,
    ) -> Items<'a, Job> {
        self.retain(items(async move {
            let present = entities.jobs_of(kind, key.to_owned()).await?;
            let (failed, unread) = match entities.ended_jobs_of(kind, key.to_owned()).await {
                // If the entity is unreadable, the lines of its jobs have that error. The caller checks the kind.
                Err(error) if !error.is_retryable() => Default::default(),
                ended => ended?,
            };
            let all = present.into_iter().map(Details::Present);
            let all = all.chain(failed.into_iter().map(Details::Failed));
            let all = all.chain(unread.into_iter().map(Details::Unread));
            Ok(all.map(Job::from).collect())
        }))
    }

    /// Prints the jobs of one entity that match.
    pub(super) async fn print_of(
        &self,
        all: Shards<'_>,
        kind: &str,
        key: &str,
        json: bool,
    ) -> Result<u8, Failure> {
        let jobs = self.select_of(all.entities, kind, key).try_collect().await;
        let jobs: Vec<Job> = jobs.map_err(Failure::error)?;
        if jobs.is_empty() && !self.allow_unknown {
            all.check_kind(kind).await?;
            self.check_names(all).await?;
        }
        crate::write_out(jobs.iter().map(|job| job.line(json)))
    }

    /// For a filter that has found nothing: fails if one of its names matches nothing by itself either.
    async fn check_names(&self, all: Shards<'_>) -> Result<(), Failure> {
        let unknown =
            |text| Failure::error(format!("{text}. If the name is right, add --allow-unknown"));
        if let Some(kind) = &self.kind {
            all.check_kind(kind).await?;
        }
        if let Some(limit) = &self.limit {
            let known = all.entities.step_limits().await.map_err(Failure::error)?;
            super::limits::check_name(limit, &known).map_err(unknown)?;
        }
        if let Some(job) = &self.job {
            // Programs do not register the names of their jobs.
            let by_name = Self {
                job: Some(job.clone()),
                ..Self::default()
            };
            let first = by_name.select(all).try_next().await;
            if first.map_err(Failure::error)?.is_none() {
                return Err(unknown(format!(
                    "no job has the name {job:?}, in any state; `funk state jobs` lists them"
                )));
            }
        }
        Ok(())
    }

    /// Prints the jobs of all entities that match.
    pub(super) async fn print(&self, all: Shards<'_>, json: bool) -> Result<u8, Failure> {
        let jobs = self.collect(all).await?;
        crate::write_out(jobs.iter().map(|job| job.line(json)))
    }

    /// Reads all jobs that match before anything is done with them. So no request times out while the output waits for its reader.
    pub(super) async fn collect(&self, all: Shards<'_>) -> Result<Vec<Job>, Failure> {
        let bar = super::progress(None, "{spinner} {pos} jobs");
        let jobs = self.select(all).inspect_ok(|_| bar.inc(1));
        let jobs = jobs.try_collect().await;
        bar.finish_and_clear();
        let jobs: Vec<Job> =
            jobs.map_err(|error| Failure::error(format!("the jobs cannot be listed: {error}")))?;
        if jobs.is_empty() && !self.allow_unknown {
            self.check_names(all).await?;
        }
        Ok(jobs)
    }
}

async fn present_jobs(
    entities: &EntityClient,
    shard: ShardId,
    state: Option<State>,
) -> Result<Vec<JobStatus>, Error> {
    match state {
        Some(State::Waiting) => entities.jobs_by_wait(shard, true).await,
        Some(State::Running) => entities.jobs_by_wait(shard, false).await,
        _ => entities.jobs(shard).await,
    }
}
