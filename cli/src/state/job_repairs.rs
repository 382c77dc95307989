//! `funk state retry` and `cancel` for listed jobs. A job that has moved on since is left alone (rule W22).

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use funk::runtime::Environment;
use funk_state::internal::{JobRepair, repair_listed_job};
use funk_state::{EntityClient, Error, Exported};
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};

use super::job_selection::{Filter, Listed, State};
use super::shards::{IN_FLIGHT, Item, Items, Shards};
use crate::failure::Failure;

pub(crate) const ABORT_REASON: &str = "an operator has cancelled the job";
pub(super) const NO_REVISION: &str = "nothing was changed, because a node of 0.1.4 cannot check that a job is still as it was listed. \
    Finish the upgrade and list the jobs again, or name a job by its kind, its key and --job";
/// How late a turn may be without delaying the next. Timers are too coarse for high rates otherwise.
const SLACK: Duration = Duration::from_millis(20);

#[derive(Args, Debug)]
pub(super) struct Bulk {
    /// With a kind, a key and --job: change the job only if it still has this revision, from `funk state jobs --json`
    #[arg(long, requires_all = ["key", "job"])]
    pub(super) revision: Option<String>,
    /// Change only the jobs in this file that are still as it lists them; it has lines of `funk state jobs --json`
    #[arg(long, value_name = "FILE", conflicts_with = "key")]
    listed: Option<PathBuf>,
    /// Print the jobs that match, and change nothing
    #[arg(long, conflicts_with = "key")]
    dry_run: bool,
    /// Change at most so many jobs a second
    #[arg(long, value_name = "N", default_value = "100", conflicts_with = "key")]
    rate: NonZeroU32,
    /// Print the jobs of a dry run, or the counts, as JSON
    #[arg(long, conflicts_with = "key")]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Repair {
    Retry,
    /// Stops a job, and runs the handler of its failure.
    Cancel,
    /// Drops whatever a job owes: its compensation, its kept steps, or the signals that it has left.
    Discard,
}

#[derive(Default, Serialize)]
struct Counts {
    matched: usize,
    changed: usize,
    /// Those that had moved on since they were listed.
    skipped: usize,
}

impl Repair {
    fn verb(self) -> &'static str {
        match self {
            Self::Retry => "retried",
            Self::Cancel => "cancelled",
            Self::Discard => "discarded",
        }
    }

    pub(super) fn check(self, state: Option<State>) -> Result<(), Failure> {
        let problem = match state {
            None => {
                "name a kind and a key, or select jobs with --failed or --state; other filters only narrow that"
            }
            Some(State::Unread) if self != Self::Discard => {
                "these jobs have ended; let the program take their signals, with `on_unread` or `take_unread_signals`, or delete those with --discard"
            }
            Some(State::Failed) if self == Self::Cancel => {
                "a kept job has ended, so it cannot be compensated; resume it with `funk state retry KIND KEY`, or delete its steps with --discard"
            }
            Some(State::Compensating) if self == Self::Cancel => {
                "these jobs have been stopped, and the handlers of their failures are running; to end those too, add --discard"
            }
            Some(_) => return Ok(()),
        };
        Err(Failure::bad_arguments(problem))
    }

    /// Fails unless the owners can check all these jobs, so that none is changed unchecked.
    pub(super) fn check_all(self, jobs: &[Listed]) -> Result<(), Failure> {
        jobs.iter()
            .try_for_each(|job| self.check(Some(job.state)))?;
        match jobs.iter().all(|job| job.revision.is_some()) {
            true => Ok(()),
            false => Err(Failure::error(NO_REVISION)),
        }
    }

    /// Returns whether the job still had this revision.
    pub(super) async fn apply(
        self,
        entities: &EntityClient,
        job: (&str, Bytes, &str),
        revision: &str,
    ) -> Result<bool, Error> {
        let repair = match self {
            Self::Retry => JobRepair::Retry,
            Self::Discard => JobRepair::Cancel,
            Self::Cancel => JobRepair::Abort(ABORT_REASON.to_owned()),
        };
        repair_listed_job(entities, job, revision, repair).await
    }

    async fn apply_to_listed(self, entities: &EntityClient, job: &Listed) -> Result<bool, Error> {
        let key = key_of(job).expect("a listed job has a key");
        let revision = job.revision.as_deref().unwrap_or_default();
        self.apply(entities, (&job.kind, key, &job.job), revision)
            .await
    }

    /// For a command with `--revision`.
    pub(super) async fn run_one(
        self,
        entities: &EntityClient,
        job: (&str, Bytes, &str),
        revision: &str,
    ) -> Result<u8, Failure> {
        match self
            .apply(entities, job, revision)
            .await
            .map_err(Failure::error)?
        {
            true => crate::write_out([format!("the job was {}", self.verb())]),
            false => Err(Failure::error(
                "nothing was changed, because the job has moved on since it had this revision; see `funk state jobs`",
            )),
        }
    }

    /// Changes at most `rate` jobs a second. After a delay it does not catch up, because the rate protects an outside service.
    pub(super) fn apply_all<'a>(
        self,
        entities: &'a EntityClient,
        jobs: &'a [Listed],
        rate: NonZeroU32,
    ) -> Items<'a, bool> {
        let environment = Environment::current();
        let mut next = environment.now();
        let paced = stream::iter(0..jobs.len()).then(move |number| {
            let earliest = environment.now().0.saturating_sub(SLACK.as_nanos() as u64);
            next = next.max(funk::time::Time(earliest));
            let turn = environment.sleep_until(next);
            next = next + Duration::from_secs(1) / rate.get();
            async move {
                turn.await;
                number
            }
        });
        let repairs = paced.map(move |number| self.apply_to_listed(entities, &jobs[number]));
        repairs.buffer_unordered(IN_FLIGHT).boxed()
    }
}

fn count(jobs: usize) -> String {
    format!("{jobs} job{}", if jobs == 1 { "" } else { "s" })
}

fn key_of(job: &Listed) -> Option<Bytes> {
    let mut entity = Exported::default();
    (entity.key, entity.key_hex) = (job.key.clone(), job.key_hex.clone());
    entity.key_bytes()
}

/// The jobs of a file that match, each with its line.
fn read_listed(path: &Path, filter: &Filter) -> Result<Vec<(Listed, String)>, Failure> {
    let failure = |why: String| Failure::error(format!("--listed {}: {why}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| {
        failure(format!(
            "{error}. The console writes this file on its own machine. Without --listed, the command changes all jobs that match when it runs"
        ))
    })?;
    let mut jobs = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let job = serde_json::from_str(line).ok();
        let job = job.filter(|job| key_of(job).is_some());
        let job = job.ok_or_else(|| {
            failure(format!(
                "line {number} is no line of `funk state jobs --json`"
            ))
        })?;
        if filter.matches(&job) {
            jobs.push((job, line.to_owned()));
        }
    }
    Ok(jobs)
}

/// The lines of the listed jobs that have not moved on.
async fn still_as_listed(
    all: Shards<'_>,
    filter: &Filter,
    listed: impl Iterator<Item = (&Listed, String)>,
) -> Result<Vec<String>, Failure> {
    let id = |job: &Listed| {
        let names = (job.kind.clone(), job.job.clone());
        (key_of(job), names, job.revision.clone())
    };
    let present = filter.collect(all).await?;
    let present: BTreeSet<_> = present.iter().map(|job| id(&Listed::from(job))).collect();
    let unchanged = listed.filter(|(job, _)| present.contains(&id(job)));
    Ok(unchanged.map(|(_, line)| line).collect())
}

impl Bulk {
    /// Lists first, so that a job that fails again at once is not changed twice.
    pub(super) async fn run(
        &self,
        all: Shards<'_>,
        filter: &Filter,
        repair: Repair,
    ) -> Result<u8, Failure> {
        let (jobs, lines): (Vec<Listed>, Vec<String>) = match &self.listed {
            Some(path) => read_listed(path, filter)?.into_iter().unzip(),
            None => {
                repair.check(filter.state())?;
                let jobs = filter.collect(all).await?.into_iter();
                jobs.map(|job| (Listed::from(&job), job.line(self.json)))
                    .unzip()
            }
        };
        let verb = repair.verb();
        if self.dry_run {
            let lines = match self.listed {
                Some(_) => still_as_listed(all, filter, jobs.iter().zip(lines)).await?,
                None => lines,
            };
            let summary = (!self.json).then(|| format!("{} would be {verb}", count(lines.len())));
            return crate::write_out(lines.into_iter().chain(summary));
        }
        repair.check_all(&jobs)?;
        let bar = super::progress(Some(jobs.len() as u64), "{wide_bar} {pos} of {len} jobs");
        let mut results = repair.apply_all(all.entities, &jobs, self.rate);
        let mut counts = Counts {
            matched: jobs.len(),
            ..Counts::default()
        };
        while let Some(result) = results.next().await {
            let was_found = result.map_err(|error| {
                let (changed, matched) = (counts.changed, counts.matched);
                Failure::error(format!(
                    "{changed} of {matched} jobs were {verb}; run the command again for the rest: {error}"
                ))
            })?;
            match was_found {
                true => counts.changed += 1,
                false => counts.skipped += 1,
            }
            bar.inc(1);
        }
        bar.finish_and_clear();
        crate::write_out([match (self.json, counts.skipped) {
            (true, _) => crate::output::json(&counts),
            (false, 0) => format!("{verb} {}", count(counts.changed)),
            (false, skipped) => format!(
                "{verb} {}, and left {skipped} alone that had moved on",
                count(counts.changed)
            ),
        }])
    }
}
