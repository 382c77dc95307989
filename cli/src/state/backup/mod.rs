//! `funk state backup` and `funk state restore`: the files and the output.

mod files;
mod output;
mod target;

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::Duration;

use funk::Signals;
use funk::runtime::Environment;
use funk_state::EntityClient;
use funk_state::backup::{self, BackupError, Progress, Summary};
use funk_state::internal::lineage;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish};

use super::input::{self, with_progress};
use crate::failure::Failure;
use crate::output::errln;
use output::{Output, Pipe};
pub(super) use target::Target;

/// The seconds before each further attempt of a backup. A rolling restart can move shard 0 once for each node.
const BACKOFFS: [u64; 8] = [1, 1, 2, 4, 8, 15, 30, 30];

/// Whether the path stands for standard input or output.
pub(super) fn is_standard(path: &Path) -> bool {
    path == Path::new("-")
}

/// What errors call a backup that is read.
pub(super) fn source(path: &Path) -> String {
    match is_standard(path) {
        true => "standard input".to_owned(),
        false => path.display().to_string(),
    }
}

pub(super) fn show(bar: ProgressBar) -> impl FnMut(Progress) {
    let bar = bar.with_finish(ProgressFinish::AndClear);
    move |Progress {
              phase, done, total, ..
          }| {
        bar.set_message(match total {
            Some(total) => format!("{done} of {total} {phase}"),
            None => format!("{done} {phase}"),
        });
    }
}

fn failure(name: &str, error: BackupError) -> Failure {
    match error {
        BackupError::Cluster(error) => Failure::error(error),
        error => Failure::error(format!("{name}: {error}")),
    }
}

pub(super) fn describe(summary: &Summary, verb: &str, json: bool) -> String {
    if json {
        return serde_json::json!(summary).to_string();
    }
    let Summary {
        cluster,
        entities,
        records,
        ..
    } = summary;
    let now_ms = Environment::current().wall_nanos() / 1_000_000;
    let age = indicatif::HumanDuration(Duration::from_millis(
        now_ms.saturating_sub(summary.taken_ms),
    ));
    let (bytes, state) = (
        HumanBytes(summary.bytes),
        if summary.suspended {
            "suspended"
        } else {
            "running"
        },
    );
    format!(
        "{verb} {entities} entities ({records} records, {bytes}), as the {state} cluster {cluster:?} had them {age} ago"
    )
}

/// A backup replaces its file by renaming, and a restore reads it twice.
fn check_regular(path: &Path) -> Result<(), Failure> {
    match path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        true => Err(Failure::bad_arguments(format!(
            "{} must be a regular file, not a folder, a pipe or a device; - stands for standard input or output",
            path.display()
        ))),
        false => Ok(()),
    }
}

fn check_redirected() -> Result<(), Failure> {
    match io::stdin().is_terminal() {
        true => Err(Failure::bad_arguments(
            "standard input is a terminal, which cannot carry a backup; redirect it, and pass no -t to kubectl or docker",
        )),
        false => Ok(()),
    }
}

pub(super) fn verify(path: &Path, json: bool) -> Result<u8, Failure> {
    let verified = if is_standard(path) {
        check_redirected()?;
        backup::verify(with_progress(io::stdin(), None))
    } else {
        File::open(path)
            .map_err(Into::into)
            .and_then(|file| backup::verify(with_progress(&file, Some(file.metadata()?.len()))))
    };
    let summary = verified.map_err(|error| failure(&source(path), error))?;
    crate::write_out([describe(&summary, "verified", json)])
}

/// Writes a backup into `output`. If the cluster interrupts it, begins again as long as the output allows that.
async fn fill(entities: &EntityClient, mut output: impl Output) -> Result<Summary, BackupError> {
    let mut backoffs = BACKOFFS.into_iter();
    loop {
        let progress = show(super::progress(None, "{spinner} {msg}"));
        match (
            entities.backup(&mut output, progress).await,
            backoffs.next(),
        ) {
            (Err(error), Some(seconds)) if error.is_transient() && output.reset()? => {
                errln!(
                    "funk state: the backup was interrupted, and begins again in {seconds} s ({error})"
                );
                Environment::current()
                    .sleep(Duration::from_secs(seconds))
                    .await;
            }
            (result, _) => return result,
        }
    }
}

/// An earlier file of that name stays until the new one is durable. Only its owner can read it.
pub(super) async fn write(
    entities: &EntityClient,
    path: &Path,
    replaces: bool,
    json: bool,
) -> Result<u8, Failure> {
    if is_standard(path) {
        return write_to_stdout(entities, json).await;
    }
    let target = Target::new(path, replaces)?;
    let mut signals = Signals::new().map_err(Failure::error)?;
    let supersedes = async |new, old| {
        let supersedes = lineage::supersedes(entities, new, old).await;
        supersedes.map_err(Failure::error)
    };
    let written = async {
        let partial = target.begin()?;
        let summary = fill(entities, &partial.file).await;
        let summary = summary.map_err(|error| failure(&path.display().to_string(), error))?;
        let finished = target.finish(partial, &summary, supersedes).await;
        finished.map(|()| summary)
    };
    let summary = tokio::select! {
        biased;
        () = signals.next() => Err(Failure::error(format!("interrupted by a signal; {} is unchanged", path.display()))),
        written = written => written,
    }?;
    crate::write_out([describe(&summary, "backed up", json)])
}

/// Uses no disk. Output cannot be taken back, so an interruption after its start is a failure.
async fn write_to_stdout(entities: &EntityClient, json: bool) -> Result<u8, Failure> {
    let summary = fill(entities, Pipe::new(crate::output::binary_stdout()?)).await;
    let summary = summary.map_err(|error| match error {
        BackupError::Io(error) => {
            Failure::error(format!("cannot write to standard output: {error}"))
        }
        error => Failure::error(format!("{error}. The output is no complete backup")),
    })?;
    errln!("{}", describe(&summary, "backed up", json));
    Ok(0)
}

/// Opens a backup for a restore.
pub(super) fn open(path: &Path) -> Result<Box<dyn input::Input>, Failure> {
    match is_standard(path) {
        true => check_redirected()?,
        false => check_regular(path)?,
    }
    input::open(path).map_err(|error| failure(&source(path), error.into()))
}

pub(super) fn restore_failure(name: &str, error: BackupError) -> Failure {
    match error {
        BackupError::Cluster(error) if error.is_retryable() || error.may_be_executed() => {
            Failure::error(format!(
                "{error}. The restore may be incomplete, and then no entity is served. Run the same command again: it does not repeat a restore that is complete"
            ))
        }
        error => failure(name, error),
    }
}
