//! `funk state backup` and `funk state restore`: the files and the output.

use std::fs::File;
use std::path::Path;

use funk::runtime::Environment;
use funk_state::EntityClient;
use funk_state::backup::{self, BackupError, IfNotEmpty, Progress, Summary};
use indicatif::{HumanBytes, ProgressBar, ProgressFinish};

use crate::failure::Failure;

fn show(bar: ProgressBar) -> impl FnMut(Progress) {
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

fn report(
    path: &Path,
    result: Result<Summary, BackupError>,
    verb: &str,
    json: bool,
) -> Result<u8, Failure> {
    let summary = result.map_err(|error| match error {
        BackupError::Cluster(error) => Failure::error(error),
        error => Failure::error(format!("{}: {error}", path.display())),
    })?;
    if json {
        return crate::write_out(&format!("{}\n", serde_json::json!(summary)));
    }
    let Summary {
        cluster,
        entities,
        records,
        ..
    } = &summary;
    let now_ms = Environment::current().wall_nanos() / 1_000_000;
    let age = indicatif::HumanDuration(std::time::Duration::from_millis(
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
    crate::write_out(&format!(
        "{verb} {entities} entities ({records} records, {bytes}), as the {state} cluster {cluster:?} had them {age} ago\n"
    ))
}

/// A backup replaces its file by renaming, and a restore reads it twice.
fn check_regular(path: &Path) -> Result<(), Failure> {
    match path == Path::new("-") || path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        true => Err(Failure::bad_arguments(format!(
            "{} must be a regular file, not a folder, a pipe or a device",
            path.display()
        ))),
        false => Ok(()),
    }
}

pub(super) fn verify(path: &Path, json: bool) -> Result<u8, Failure> {
    let verified = File::open(path).map_err(Into::into).and_then(|file| {
        let bar = super::progress(
            Some(file.metadata()?.len()),
            "{wide_bar} {bytes} of {total_bytes}",
        );
        backup::verify(bar.with_finish(ProgressFinish::AndClear).wrap_read(file))
    });
    report(path, verified, "verified", json)
}

/// An earlier file of that name stays until the new one is durable. Only its owner can read it.
pub(super) async fn write(entities: &EntityClient, path: &Path, json: bool) -> Result<u8, Failure> {
    check_regular(path)?;
    let target = path
        .canonicalize()
        .or_else(|_| std::path::absolute(path))
        .map_err(Failure::error)?;
    let partial = target.with_added_extension(format!(
        "{:08x}.partial",
        Environment::current().next_seed() as u32
    ));
    let written = async {
        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.write(true).create_new(true).open(&partial)?;
        let summary = entities
            .backup(&file, show(super::progress(None, "{spinner} {msg}")))
            .await?;
        file.sync_all()?;
        std::fs::rename(&partial, &target)?;
        #[cfg(unix)]
        File::open(target.parent().unwrap_or(&target))?.sync_all()?;
        Ok(summary)
    };
    let written = written
        .await
        .inspect_err(|_| drop(std::fs::remove_file(&partial)));
    report(path, written, "backed up", json)
}

pub(super) async fn restore(
    entities: &EntityClient,
    path: &Path,
    replaces: bool,
    json: bool,
) -> Result<u8, Failure> {
    check_regular(path)?;
    let existing = if replaces {
        IfNotEmpty::Replace
    } else {
        IfNotEmpty::Fail
    };
    let restored = async {
        entities
            .restore(
                File::open(path)?,
                existing,
                show(super::progress(None, "{spinner} {msg}")),
            )
            .await
    };
    match restored.await {
        Err(BackupError::Cluster(error)) if error.is_retryable() || error.may_be_executed() => {
            Err(Failure::error(format!(
                "{error}. The restore may be incomplete; `funk status` says so, and no entity is served, until you have run it again"
            )))
        }
        result => report(path, result, "restored", json),
    }
}
