//! `funk state archive`, and the commands that read an archive.

pub(super) mod history;
mod keys;
pub(super) mod location;
mod owner;
mod put_back;
mod repeats;
pub(super) mod restore;
#[cfg(feature = "s3")]
mod s3;
pub(super) mod times;
mod undo;

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Args;
use funk::Signals;
use funk_state::EntityClient;
use funk_state::backup::Progress;
use funk_state::internal::archive::{Archive, Event, Options, Window, format_time};
use indicatif::{HumanBytes, ProgressFinish};

use super::connection::Connection;
use crate::failure::Failure;
use crate::output::{self, errln};

/// An outage fails several attempts a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Between two lines of progress, where standard error is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub(super) struct ArchiveArgs {
    /// A URL with the scheme s3 or file. S3 takes its keys, region and endpoint from the variables AWS_*
    #[arg(value_name = "URL")]
    archive: String,
    /// How long each time can be restored, such as 30d or 12h; what is older is deleted (default: for ever)
    #[arg(long, value_name = "DURATION", value_parser = times::retention)]
    keep: Option<Duration>,
    /// Longest time between two copies of all entities (default: 1d, or --keep if that is shorter)
    #[arg(long, value_name = "DURATION", value_parser = times::duration)]
    base_every: Option<Duration>,
    /// Name under which the cluster reports this archive's lag; a second archive needs another
    #[arg(long, value_name = "NAME", default_value = "archive")]
    reader: String,
    /// Only print the times that the archive has; needs no cluster
    #[arg(long, conflicts_with_all = ["verify", "keep", "base_every"])]
    list: bool,
    /// Only read all objects, and name those that are missing or corrupt; needs no cluster
    #[arg(long, conflicts_with_all = ["keep", "base_every"])]
    verify: bool,
    /// Only pass the archive from another cluster to this one, as that is now. A restore with --take-over loads the archive first
    #[arg(long, conflicts_with_all = ["list", "verify", "keep", "base_every"])]
    take_over: bool,
    /// Print lines of JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

impl ArchiveArgs {
    pub(super) async fn run(&self) -> Result<u8, Failure> {
        let archive = location::open(&self.archive)?;
        let result = self.run_on(&archive).await;
        result.map_err(|failure| location::name_in(failure, &self.archive))
    }

    async fn run_on(&self, archive: &Archive) -> Result<u8, Failure> {
        if self.verify {
            return verify(archive, self.json).await;
        }
        if self.list {
            return list(archive, self.json).await;
        }
        if self.take_over {
            let take_over = async |entities: &EntityClient, _| {
                owner::check_abandoned(archive, entities).await?;
                owner::take_over(archive, entities).await?;
                crate::write_out(
                    self.json
                        .then(|| output::json(&serde_json::json!({"event": "taken_over"}))),
                )
            };
            return self.connection.run(take_over).await;
        }
        let follow = async |entities: &EntityClient, _| self.follow(archive, entities).await;
        self.connection.run(follow).await
    }

    async fn follow(&self, archive: &Archive, entities: &EntityClient) -> Result<u8, Failure> {
        let (mut options, json) = (Options::default(), self.json);
        (options.keep, options.base_interval) = (self.keep, self.base_every);
        options.reader.clone_from(&self.reader);
        let mut signals = Signals::new().map_err(Failure::error)?;
        // A log that nobody reads must not stop the archive.
        let log = output::Queue::start(move |count| {
            let reason = format!("{count} lines were dropped");
            describe(&Event::Warning { reason }, json)
        });
        let (log, warned) = (log.map_err(Failure::error)?, Mutex::new(None::<Instant>));
        let report = |event: Event| {
            let mut warned = warned.lock().unwrap_or_else(PoisonError::into_inner);
            let is_warning = matches!(event, Event::Warning { .. });
            if !is_warning || warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                *warned = is_warning.then(Instant::now);
                log.push([describe(&event, json)]);
            }
        };
        let result = archive.run(entities, &options, report, signals.next());
        result.await.map(|()| 0).map_err(Failure::error)
    }
}

fn describe(event: &Event, json: bool) -> String {
    let text = match event {
        _ if json => return output::json(event),
        Event::Writing => "archiving the feed".to_owned(),
        Event::StandingBy => "standing by while another archiver writes".to_owned(),
        Event::Gap { reason } => {
            format!("warning: the archive has a gap until the next base: {reason}")
        }
        Event::Base { time_ms, bytes } => format!(
            "took a base of {}, which restores the times from {} on",
            HumanBytes(*bytes),
            format_time(*time_ms)
        ),
        Event::Pruned { time_ms, objects } => format!(
            "deleted {objects} objects; the archive now begins at {}",
            format_time(*time_ms)
        ),
        Event::Warning { reason } => format!("warning: {reason}"),
        Event::Retention { keep_ms: None } => "keeping every time for ever".to_owned(),
        Event::Retention { keep_ms: Some(ms) } => format!(
            "keeping every time for {}; what is older is deleted",
            times::spelled_out(*ms)
        ),
        _ => output::json(event),
    };
    format!("{} {text}", format_time(times::now_ms()))
}

/// Shows how many things are done. A restore often runs as a job, whose log shows no progress bar.
fn show_count() -> impl FnMut(&str, u64, Option<u64>) {
    let bar = super::progress(None, "{spinner} {msg}").with_finish(ProgressFinish::AndClear);
    let mut logged = Instant::now();
    move |things, done, total| {
        bar.set_message(match total {
            Some(total) => format!("{done} of {total} {things}"),
            None => format!("{done} {things}"),
        });
        if bar.is_hidden() && logged.elapsed() >= PROGRESS_INTERVAL {
            logged = Instant::now();
            errln!("{}", bar.message());
        }
    }
}

fn show_progress() -> impl FnMut(Progress) {
    let mut show = show_count();
    move |progress| show(progress.phase, progress.done, progress.total)
}

async fn list(archive: &Archive, json: bool) -> Result<u8, Failure> {
    let overview = archive.overview().await.map_err(Failure::error)?;
    crate::write_out(overview.windows.iter().map(|window| match json {
        true => output::json(window),
        false => format!("{window} (window {})", window.number),
    }))?;
    if let Some(damage) = &overview.damage {
        errln!("funk state: warning: the latest time cannot be restored: {damage}");
    }
    check_not_empty(&overview.windows)
}

fn check_not_empty(windows: &[Window]) -> Result<u8, Failure> {
    match windows {
        [] => Err(Failure::error(
            "no time can be restored; check the URL, and that `funk state archive` has reported a base",
        )),
        _ => Ok(0),
    }
}

async fn verify(archive: &Archive, json: bool) -> Result<u8, Failure> {
    let report = archive.verify(show_progress()).await;
    let report = report.map_err(Failure::error)?;
    let mut lines = vec![format!("checked {} objects", report.objects)];
    lines.extend(report.damaged.iter().map(ToString::to_string));
    lines.extend(report.incomplete.iter().map(|part| {
        format!("note: the base of {part} has no manifest; it is being written, was interrupted, or has lost it")
    }));
    for (index, window) in report.windows.iter().enumerate() {
        let gap = if index > 0 { ", after a gap" } else { "" };
        lines.push(format!("can restore {window}{gap}"));
    }
    crate::write_out(match json {
        true => vec![output::json(&report)],
        false => lines,
    })?;
    let until_ms = report.windows.last().map_or(0, |last| last.until_ms);
    match report
        .damaged
        .iter()
        .map(|own| 1 + own.following)
        .sum::<u64>()
    {
        0 if until_ms != report.end_ms => Err(Failure::error(format!(
            "the newest changes, up to {}, have no base; an archiver takes one while it runs",
            format_time(report.end_ms)
        ))),
        0 => check_not_empty(&report.windows),
        count => Err(Failure::error(format!(
            "{count} of its objects cannot be used; see \"Verify\" in docs/operating/archive.md"
        ))),
    }
}
