//! `funk inspect`: verifies a data directory and shows its contents.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use funk::inspect::Inspection;
use funk::wal::volume::PARTIAL_MARK;
use funk_state::store::{StoredEntities, inspect};
use indicatif::{ProgressBar, ProgressStyle};

use crate::failure::Failure;
use crate::write_out;

const EXAMPLES: &str = "\
Examples:
  funk inspect --data-dir /var/lib/funk/n1
  funk inspect --data-dir /var/lib/funk/n1 --json

Every byte of the directory is read and checked; nothing is changed. If the log ends in an interrupted write, the
output says so: the next start of the node cuts it off.

Exit status: 0 no corruption was found; 1 an error; 2 invalid arguments; 6 the directory is corrupt, in use, or in the
format of another release: the message names the file and says what to do.";

/// Arguments of `funk inspect`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct InspectArgs {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &InspectArgs) -> Result<u8, Failure> {
    let (directory, entities) = check(&arguments.data_dir)?;
    let found = Found {
        directory,
        entities,
    };
    let text = match arguments.json {
        true => vec![crate::output::json(&found)],
        false => table(&found.directory, found.entities.as_ref()),
    };
    write_out(text)
}

#[derive(serde::Serialize)]
struct Found {
    #[serde(flatten)]
    directory: Inspection,
    entities: Option<StoredEntities>,
}

/// Shows a spinner on a terminal, because a large store takes minutes.
pub(crate) fn check(dir: &Path) -> Result<(Inspection, Option<StoredEntities>), Failure> {
    let style = ProgressStyle::with_template("{spinner} checking the directory, for {elapsed}");
    let spinner = ProgressBar::new_spinner().with_style(style.map_err(Failure::error)?);
    spinner.enable_steady_tick(Duration::from_millis(200));
    let found = inspect(dir);
    spinner.finish_and_clear();
    Ok(found?)
}

fn shown<T: std::fmt::Display>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn table(found: &Inspection, entities: Option<&StoredEntities>) -> Vec<String> {
    let mut text = Vec::new();
    let mut line = |name: &str, value: String| {
        text.push(format!("{name:<12} {value}"));
    };
    line(
        "node",
        format!("{} of cluster `{}`", found.node, found.cluster),
    );
    line("member", format!("{}@{}", found.node, found.store));
    line("cluster id", shown(found.cluster_id));
    let vote = found
        .voted_for
        .as_ref()
        .map(|id| format!(", voted for {id}"));
    line("term", shown(found.term) + &vote.unwrap_or_default());
    let log = &found.log;
    line(
        "log",
        format!(
            "entries {} to {} ({} kept, committed up to at least {}), {} segments, {} records written in total",
            shown(log.first),
            shown(log.last),
            log.entries,
            shown(log.committed),
            log.segments,
            log.records
        ),
    );
    let snapshot = found.snapshot.as_ref().map(|snapshot| {
        let (last, bytes) = (shown(snapshot.last), snapshot.bytes);
        format!("up to entry {last}, {bytes} bytes")
    });
    line("snapshot", shown(snapshot));
    if let Some(StoredEntities { last, bytes, .. }) = entities {
        line("entities", format!("up to entry {last}, {bytes} bytes"));
    }
    if found.files.iter().any(|(name, _)| name == PARTIAL_MARK) {
        line("incomplete", "the node was receiving the entities; it can continue, but the directory cannot be recovered".to_owned());
    }
    for (at, set) in found.membership.voters.iter().enumerate() {
        let names: Vec<String> = set.iter().map(ToString::to_string).collect();
        line(if at == 0 { "voters" } else { "and" }, names.join(" "));
    }
    for (at, (id, addr)) in found.membership.members.iter().enumerate() {
        line(
            if at == 0 { "addresses" } else { "" },
            format!("{id} at {addr}"),
        );
    }
    if found.torn_bytes > 0 {
        let what = format!(
            "{} bytes of an interrupted write; the next start cuts them off",
            found.torn_bytes
        );
        line("torn end", what);
    }
    for (name, bytes) in &found.files {
        line("file", format!("{name} ({bytes} bytes)"));
    }
    text.push("No damage found.".to_owned());
    text
}
