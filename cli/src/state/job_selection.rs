//! Which jobs a listing or a repair has. `funk state` and the console share this, so that both reach the same jobs.

use std::collections::BTreeSet;

use clap::{Args, ValueEnum};
use funk::ShardId;
use funk_state::internal::plain_name;
use funk_state::{EntityClient, Error, JobStatus};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use super::error_patterns::pattern_of;
use super::jobs::{Details, Job};
use super::shards::{IN_FLIGHT, Item, Items, Shards, items};
use crate::failure::Failure;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    /// It runs, or is about to, and has not failed
    Running,
    /// It waits for a signal, an event, a time, a limit or a child
    Waiting,
    /// It has failed, and is retried
    Failing,
    /// It has failed for good, and the handler of that failure has not ended
    Compensating,
    /// It has failed for good, and is kept until it is resumed or discarded
    Failed,
    /// It has ended without reading signals or events that it had accepted
    Unread,
}

/// Selects jobs of all entities.
#[derive(Args, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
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
    /// Only jobs that run this step, queue for it, or have failed in it
    #[arg(long, value_name = "NAME", conflicts_with = "key")]
    step: Option<String>,
    /// Only jobs that wait for this signal or event, alone or in a race
    #[arg(long, value_name = "NAME", conflicts_with = "key")]
    signal: Option<String>,
    /// Only jobs that are in this sleep
    #[arg(long, value_name = "NAME", conflicts_with = "key")]
    sleep: Option<String>,
    /// Only jobs whose last error contains this text
    #[arg(long, value_name = "TEXT", conflicts_with = "key")]
    error: Option<String>,
    /// Only jobs whose whole error is this, with … in place of their key and of ids, as in the console
    #[arg(long, value_name = "TEXT", conflicts_with = "key")]
    error_pattern: Option<String>,
    /// Only jobs with a step that queues or runs under this limit; may be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "key")]
    limit: Vec<String>,
    /// Select one group of the console: leave out jobs with a step, signal, sleep, queue or error pattern that no flag names
    #[arg(long, conflicts_with = "key")]
    exact: bool,
    /// Accept a kind, job or limit whose name matches nothing at present
    #[arg(long)]
    #[serde(skip)]
    allow_unknown: bool,
}

/// What a selection and a repair need of a line of `funk state jobs --json`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Listed {
    pub(super) kind: String,
    pub(super) key: Option<String>,
    pub(super) key_hex: Option<String>,
    pub(super) job: String,
    pub(super) state: State,
    pub(super) revision: Option<String>,
    step: Option<String>,
    signal: Option<String>,
    sleep: Option<String>,
    last_error: Option<String>,
    failure: Option<String>,
    #[serde(default)]
    limits: Vec<Ticket>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Ticket {
    step: String,
    limit: String,
}

/// Jobs in the same place with the same error. Its fields are the flags that select exactly those, together with `--exact`.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Group {
    state: State,
    kind: String,
    job: String,
    step: Option<String>,
    signal: Option<String>,
    sleep: Option<String>,
    limit: BTreeSet<String>,
    error_pattern: Option<String>,
}

impl From<&Job> for Listed {
    fn from(job: &Job) -> Self {
        serde_json::from_str(&job.line(true)).expect("each line has these fields")
    }
}

impl Listed {
    pub(super) fn group(&self) -> Group {
        // The ticket of a step that fails comes and goes with each try.
        let tickets = self.limits.iter().filter(|_| self.state == State::Waiting);
        let queued_step = tickets.clone().next().map(|ticket| ticket.step.clone());
        let error = self.last_error.as_ref().or(self.failure.as_ref());
        Group {
            state: self.state,
            kind: self.kind.clone(),
            job: plain_name(&self.job).to_owned(),
            step: self.step.clone().or(queued_step),
            signal: self.signal.clone(),
            sleep: self.sleep.clone(),
            limit: tickets.map(|ticket| ticket.limit.clone()).collect(),
            error_pattern: error.map(|error| pattern_of(error, self.key.as_deref())),
        }
    }
}

impl Filter {
    pub(super) fn state(&self) -> Option<State> {
        self.state.or(self.failed.then_some(State::Failed))
    }

    pub(super) fn matches(&self, job: &Listed) -> bool {
        let group = job.group();
        let is = |wanted: &Option<String>, own: &Option<String>| {
            wanted == own || (wanted.is_none() && !self.exact)
        };
        let mut raced = group.signal.iter().flat_map(|all| all.split(" or "));
        let is_raced = !self.exact && raced.any(|one| Some(one) == self.signal.as_deref());
        let mut errors = job.last_error.iter().chain(&job.failure);
        let has_limit = |name: &String| job.limits.iter().any(|ticket| ticket.limit == *name);
        self.state().is_none_or(|state| state == job.state)
            && self.kind.as_ref().is_none_or(|kind| *kind == job.kind)
            && (self.job.as_ref())
                .is_none_or(|name| *name == job.job || name == plain_name(&job.job))
            && is(&self.step, &group.step)
            && (is(&self.signal, &group.signal) || is_raced)
            && is(&self.sleep, &group.sleep)
            && is(&self.error_pattern, &group.error_pattern)
            && (self.error.as_ref()).is_none_or(|text| errors.any(|error| error.contains(text)))
            && self.limit.iter().all(has_limit)
            && (!self.exact || group.limit.iter().all(|name| self.limit.contains(name)))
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
        jobs.try_filter(|job| std::future::ready(self.matches(&job.into())))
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

    /// The job of one entity that `--job` names. The name of a function stands for its only run.
    pub(super) async fn full_name(
        &self,
        entities: &EntityClient,
        (kind, key, name): (&str, &str, &str),
    ) -> Result<String, Failure> {
        let jobs = self.select_of(entities, kind, key);
        let names = jobs.map_ok(|job| Listed::from(&job).job).try_collect();
        let mut names: BTreeSet<String> = names.await.map_err(Failure::error)?;
        match names.len() {
            _ if names.contains(name) => Ok(name.to_owned()),
            0 | 1 => Ok(names.pop_first().unwrap_or_else(|| name.to_owned())),
            count => Err(Failure::error(format!(
                "the entity has {count} runs of {name:?}; give --job the id of one, which `funk state jobs` shows"
            ))),
        }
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
        for limit in &self.limit {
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
