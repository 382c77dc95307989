//! `funk state timeline`: what the jobs of one entity have done, from the feed or from an archive.

use clap::Args;
use funk_state::EntityClient;
use funk_state::internal::archive::format_time;
use funk_state::internal::views::{JobEvent, PastJob, Shown, past_jobs};

use super::archive::{location, times};
use super::connection::Connection;
use super::{backup, progress};
use crate::failure::Failure;
use crate::output::{self, errln};

#[derive(Args, Debug)]
pub(super) struct TimelineArgs {
    /// Name of the entity's kind
    kind: String,
    /// Its key
    key: String,
    /// Only the jobs with this name, the runs of this function, or the run with this id
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// Read this archive in place of the feed; needs no cluster
    #[arg(long, value_name = "URL")]
    pub(super) archive: Option<String>,
    /// Only the jobs of the archive that have ended since this time, such as '2 days ago' (default: read the whole archive)
    #[arg(long, value_name = "TIME", value_parser = times::time_ms, requires = "archive")]
    since: Option<u64>,
    /// Print each job as a line of JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(super) connection: Connection,
}

fn describe_value(value: &Shown) -> String {
    let text = value.text.as_ref().or(value.base64.as_ref());
    let text = text.cloned().unwrap_or_default();
    match value.is_truncated {
        true => format!("{text}... ({} bytes)", value.bytes),
        false => text,
    }
}

fn describe_event(event: &JobEvent) -> String {
    let value = event.value.as_ref().map(describe_value);
    let details = value.or(event.error.clone());
    let details = details.filter(|text| !text.is_empty());
    let details = details.map(|text| format!(": {text}")).unwrap_or_default();
    format!("  {}  {event}{details}", format_time(event.time_ms))
}

fn describe(job: &PastJob) -> Vec<String> {
    let notes = [
        job.is_partial
            .then_some(" (its start is older than what was read)"),
        (!job.has_ended).then_some(" (it has not ended)"),
    ];
    let notes = String::from_iter(notes.into_iter().flatten());
    let title = format!("job {}{notes}", job.job);
    let lines = [title].into_iter();
    Vec::from_iter(lines.chain(job.events.iter().map(describe_event)))
}

impl TimelineArgs {
    /// None for a job that is not wanted.
    fn lines(&self, job: &PastJob) -> Vec<String> {
        match self.json {
            _ if self.job.as_ref().is_some_and(|name| !job.is_called(name)) => Vec::new(),
            true => vec![output::json(job)],
            false => describe(job),
        }
    }

    fn none_in(&self, source: &str, advice: &str) -> Failure {
        let Self { kind, key, job, .. } = self;
        let job = job.as_ref().map(|job| format!(" {job:?}"));
        let job = job.unwrap_or_default();
        Failure::error(format!(
            "{source} has no job{job} of {kind} {key:?}; check the names{advice}"
        ))
    }

    pub(super) async fn print_from_feed(&self, entities: &EntityClient) -> Result<u8, Failure> {
        let key = self.key.clone().into();
        let past = past_jobs(entities, &self.kind, &key, || true).await;
        let past = past.map_err(Failure::error)?;
        let lines = Vec::from_iter(past.jobs.iter().flat_map(|job| self.lines(job)));
        if lines.is_empty() {
            let since = past.since_ms.map(format_time);
            let source = since.map_or("the feed".to_owned(), |it| format!("the feed since {it}"));
            return Err(self.none_in(&source, ", or read an older job with --archive"));
        }
        crate::write_out(lines)
    }

    pub(super) async fn print_from_archive(&self, url: &str) -> Result<u8, Failure> {
        let (archive, bar) = (location::open(url)?, progress(None, "{spinner} {msg}"));
        let (mut written, mut has_any) = (Ok(true), false);
        let print = |job: PastJob| {
            let lines = self.lines(&job);
            if !lines.is_empty() && matches!(written, Ok(true)) {
                (written, has_any) = (bar.suspend(|| crate::write_on(lines)), true);
            }
        };
        let (times_ms, show) = (
            self.since.unwrap_or(0)..=u64::MAX,
            backup::show(bar.clone()),
        );
        let read = archive.past_jobs(&self.kind, self.key.as_bytes(), times_ms, show, print);
        let covered = read.await;
        bar.finish_and_clear();
        for window in covered.map_err(|error| location::name_in(Failure::error(error), url))? {
            errln!("this covers {window}");
        }
        match written? && !has_any {
            true => Err(self.none_in("this period of the archive", "")),
            false => Ok(0),
        }
    }
}
