//! `funk state history`: the states of one entity.

use std::ops::ControlFlow;

use clap::Args;
use funk_state::internal::archive::{Archive, Cause, Version, format_time};
use serde::Serialize;
use serde_json::json;

use super::restore::find;
use super::times::{self, At};
use super::{location, show_progress};
use crate::failure::Failure;
use crate::output::{self, errln};
use crate::state::connection::Connection;
use crate::state::{backup, progress};

#[derive(Args, Debug)]
pub(in crate::state) struct HistoryArgs {
    /// Name of its kind
    kind: String,
    /// Its key
    key: String,
    /// The archive, as `funk state archive` was given it
    #[arg(long, value_name = "URL")]
    archive: String,
    /// Begin at this time, such as '2 hours ago' (default: read the whole archive)
    #[arg(long, value_name = "TIME", value_parser = times::time_ms)]
    since: Option<u64>,
    /// End at this time
    #[arg(long, value_name = "TIME", value_parser = times::at, default_value = "latest")]
    until: At,
    /// Print the entity with all its rows at this time instead, as lines for `funk state import`
    #[arg(long, value_name = "TIME", value_parser = times::at, conflicts_with_all = ["since", "until"])]
    at: Option<At>,
    /// The window that --at refers to, as `funk state archive --list` numbers them; for a time that the clock has shown twice
    #[arg(long, value_name = "NUMBER", requires = "at")]
    window: Option<u64>,
    /// Print each state as a line of JSON
    #[arg(long)]
    json: bool,
    // Accepted, so that a script can pass the same flags to every command.
    #[command(flatten, next_help_heading = "Ignored")]
    _connection: Connection,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    #[serde(flatten)]
    version: &'a Version,
}

fn describe(version: &Version) -> String {
    let (entity, mut words) = (&version.entity, vec![format_time(version.time_ms)]);
    match version.cause {
        Cause::Start => words.push("(from before)".to_owned()),
        Cause::Gap => words.push("(after a gap in the archive)".to_owned()),
        _ => {}
    }
    words.extend(version.deleted.then(|| match version.cause {
        Cause::Commit => "(deleted)".to_owned(),
        _ => "(absent)".to_owned(),
    }));
    words.extend(entity.state.iter().map(ToString::to_string));
    words.extend(entity.text.clone());
    let mut rest = version.clone();
    rest.entity.state = None;
    let rest = json!(rest);
    for name in "base64 error timers expires jobs indexes maps logs changed".split(' ') {
        words.extend(rest.get(name).map(|value| format!("{name}={value}")));
    }
    words.join("  ")
}

impl HistoryArgs {
    pub(in crate::state) async fn run(&self) -> Result<u8, Failure> {
        let archive = location::open(&self.archive)?;
        let result = match self.at {
            Some(at) => self.print_at(&archive, at).await,
            None => self.print_states(&archive).await,
        };
        result.map_err(|failure| location::name_in(failure, &self.archive))
    }

    async fn print_states(&self, archive: &Archive) -> Result<u8, Failure> {
        let Self { kind, key, .. } = self;
        let times_ms = self.since.unwrap_or(0)..=self.until.0.unwrap_or(u64::MAX);
        if times_ms.is_empty() {
            return Err(Failure::bad_arguments("--since is later than --until"));
        }
        let bar = progress(None, "{spinner} {msg}");
        let (mut written, mut has_existed) = (Ok(true), false);
        let print = |version: Version| {
            let (time, version) = (format_time(version.time_ms), &version);
            let line = match self.json {
                true => output::json(&Line { time, version }),
                false => describe(version),
            };
            has_existed |= !version.deleted;
            written = bar.suspend(|| crate::write_on([line]));
            match written {
                Ok(true) => ControlFlow::Continue(()),
                _ => ControlFlow::Break(()),
            }
        };
        let show = backup::show(bar.clone());
        let read = archive.history(kind, key.as_bytes(), times_ms, show, print);
        let covered = read.await.map_err(Failure::error)?;
        bar.finish_and_clear();
        for window in covered {
            errln!("this history covers {window}");
        }
        match written? && !has_existed {
            true => Err(Failure::error(format!(
                "the archive has no {kind} {key:?} in this period; check the kind and the key"
            ))),
            false => Ok(0),
        }
    }

    async fn print_at(&self, archive: &Archive, at: At) -> Result<u8, Failure> {
        let (moment, Self { kind, key, .. }) = (find(archive, at, self.window).await?, self);
        let lines = archive.entity(&moment, kind, key.as_bytes(), show_progress());
        let lines = lines.await.map_err(Failure::error)?;
        match lines[0].is_empty() {
            true => Err(Failure::error(format!(
                "there was no {kind} {key:?} then; without --at, this command shows when there was"
            ))),
            false => crate::write_out(lines.iter().map(output::json)),
        }
    }
}
