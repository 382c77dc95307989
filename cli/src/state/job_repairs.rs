//! `funk state retry` and `cancel` for all jobs that match a filter.

use std::num::NonZeroU32;
use std::time::Duration;

use clap::Args;
use funk::runtime::Environment;
use funk_state::{EntityClient, Error};
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};

use super::jobs::{Details, Filter, Job, State};
use super::shards::{IN_FLIGHT, Item, Items, Shards};
use crate::failure::Failure;

pub(super) const ABORT_REASON: &str = "an operator has cancelled the job";
/// How late a turn may be without delaying the next. Timers are too coarse for high rates otherwise.
const SLACK: Duration = Duration::from_millis(20);

#[derive(Args, Debug)]
pub(super) struct Bulk {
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
    Cancel,
    Compensate,
}

#[derive(Default, Serialize)]
struct Counts {
    matched: usize,
    changed: usize,
    /// Those that were no longer there as they had been listed.
    skipped: usize,
}

impl Repair {
    fn verb(self) -> &'static str {
        match self {
            Self::Retry => "retried",
            Self::Cancel | Self::Compensate => "cancelled",
        }
    }

    pub(super) fn check(self, state: Option<State>) -> Result<(), Failure> {
        let problem = match state {
            None => {
                "name a kind and a key, or select jobs with --failed or --state; other filters only narrow that"
            }
            Some(State::Unread) => {
                "these jobs have ended; the program must take their signals, with `on_unread` or `take_unread_signals`"
            }
            Some(State::Failed) if self == Self::Compensate => {
                "a kept job has ended, so --compensate has no effect; resume it first, or leave the flag out"
            }
            Some(_) => return Ok(()),
        };
        Err(Failure::bad_arguments(problem))
    }

    /// Returns whether the job was still there.
    async fn apply(self, entities: &EntityClient, job: &Job) -> Result<bool, Error> {
        let (entity, name) = job.subject();
        let kind = &entity.kind;
        let key = entity.key_bytes().expect("a listed entity has a key");
        match (&job.details, self) {
            (Details::Failed(failed), Self::Retry) => entities.resume_failed_job(failed).await,
            (Details::Failed(failed), _) => entities.discard_failed_job(failed).await,
            (_, Self::Retry) => entities.retry_job(kind, key, name).await,
            (_, Self::Cancel) => entities.cancel_job(kind, key, name).await,
            (_, Self::Compensate) => entities.abort_job(kind, key, name, ABORT_REASON).await,
        }
    }

    /// Changes at most `rate` jobs a second. After a delay it does not catch up, because the rate protects an outside service.
    pub(super) fn apply_all<'a>(
        self,
        entities: &'a EntityClient,
        jobs: &'a [Job],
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
        let repairs = paced.map(move |number| self.apply(entities, &jobs[number]));
        repairs.buffer_unordered(IN_FLIGHT).boxed()
    }
}

fn count(jobs: usize) -> String {
    format!("{jobs} job{}", if jobs == 1 { "" } else { "s" })
}

impl Bulk {
    /// Lists first, so that a job that fails again at once is not changed twice.
    pub(super) async fn run(
        &self,
        all: Shards<'_>,
        filter: &Filter,
        repair: Repair,
    ) -> Result<u8, Failure> {
        repair.check(filter.state())?;
        let (jobs, verb) = (filter.collect(all).await?, repair.verb());
        if self.dry_run {
            let summary = (!self.json).then(|| format!("{} would be {verb}", count(jobs.len())));
            return crate::write_out(jobs.iter().map(|job| job.line(self.json)).chain(summary));
        }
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
                "{} jobs were {verb}, and {skipped} had changed meanwhile",
                counts.changed
            ),
        }])
    }
}
