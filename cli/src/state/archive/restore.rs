//! `funk state restore`: its arguments, and restores from an archive.

use std::io::{Cursor, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use funk_state::archive::{Archive, ArchiveError, Compression, Moment, format_time};
use funk_state::backup::{IfNotEmpty, Summary};
use funk_state::{EntityClient, import};
use indicatif::HumanDuration;
use serde_json::json;

use super::location::Location;
use super::show_progress;
use super::times::{self, At, now_ms};
use crate::failure::Failure;
use crate::output::{self, errln};
use crate::state::backup::{self, files::Partial};
use crate::state::connection::Connection;
use crate::state::temporary::Temporary;

/// A time that is so recent may still arrive in the archive.
const MAX_LAG_MS: u64 = 6_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub(in crate::state) struct RestoreArgs {
    /// The backup, or - for standard input
    #[arg(required_unless_present = "archive", conflicts_with_all = ["archive", "at", "only", "output"])]
    file: Option<PathBuf>,
    /// Restore from this archive instead, as `funk state archive` was given it
    #[arg(long, value_name = "URL", value_parser = Location::parse)]
    archive: Option<Location>,
    /// The time to restore, such as '2027-01-05 14:06:30 +01:00' or '10 minutes ago' (default: latest)
    #[arg(long, value_name = "TIME", value_parser = times::at)]
    at: Option<At>,
    /// Put back only this entity, while the cluster serves. Messages that it has sent since are not undone
    #[arg(long, num_args = 2, value_names = ["KIND", "KEY"], action = clap::ArgAction::Set, requires = "at", conflicts_with = "suspended")]
    only: Vec<String>,
    /// Only write a backup of that time to this file; needs no cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["only", "suspended", "replace"])]
    output: Option<PathBuf>,
    /// Run no timer, message or job, and accept no change, until `funk state resume`
    #[arg(long, visible_alias = "suspend")]
    suspended: bool,
    /// Confirm that all existing state is to be deleted; with --only, that an entity is deleted if it did not exist then
    #[arg(long, visible_alias = "yes")]
    replace: bool,
    /// Print the summary as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Also tells the operator what it has found.
pub(super) async fn find(archive: &Archive, At(time_ms): At) -> Result<Moment, Failure> {
    let is_recent = || time_ms.is_some_and(|time_ms| time_ms.abs_diff(now_ms()) < MAX_LAG_MS);
    let moment = loop {
        match archive.find(time_ms).await {
            Err(ArchiveError::NoSuchTime(_)) if is_recent() => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            found => break found.map_err(Failure::error)?,
        }
    };
    let age = Duration::from_millis(now_ms().saturating_sub(moment.time_ms()));
    errln!(
        "found the cluster {:?} at {} ({} ago), from the base of {}",
        moment.cluster(),
        format_time(moment.time_ms()),
        HumanDuration(age),
        format_time(moment.base_ms())
    );
    Ok(moment)
}

async fn merge(
    archive: &Archive,
    moment: &Moment,
    output: impl Write,
    compression: Compression,
) -> Result<Summary, Failure> {
    let temporary = Temporary::create().map_err(Failure::error)?;
    let written = archive.write_backup(moment, output, compression, temporary, show_progress());
    let failure = |error| Failure::error(format!("{error}. Nothing has changed"));
    written.await.map_err(failure)
}

/// Lets the archive get the last changes that a restore replaces, so that it can be undone. Returns whether it has suspended the cluster.
async fn archive_the_present(archive: &Archive, entities: &EntityClient) -> Result<bool, Failure> {
    let mut has_all = archive.catch_up(entities).await.map_err(Failure::error)?;
    let is_followed = has_all == Some(true);
    if is_followed {
        errln!("suspending all changes, so that the archive gets the last of them");
        entities.suspend().await.map_err(Failure::error)?;
        has_all = Some(matches!(archive.catch_up(entities).await, Ok(Some(true))));
    }
    if has_all == Some(false) {
        errln!(
            "funk state: warning: the archive lacks the cluster's last changes, so no later restore can bring them back"
        );
    }
    Ok(is_followed)
}

impl RestoreArgs {
    pub(in crate::state) async fn run(&self) -> Result<u8, Failure> {
        let Some(location) = &self.archive else {
            let path = self.file.as_ref().expect("clap requires it");
            let restore = async |entities: &EntityClient, _| {
                let (file, name) = (backup::open(path)?, backup::source(path));
                self.load(entities, file, &name).await
            };
            return self.connection.run(restore).await;
        };
        let archive = &location.open()?;
        let moment = &find(archive, self.at.unwrap_or_default()).await?;
        if let Some(path) = &self.output {
            return self.save(archive, moment, path).await;
        }
        let restore = async |entities: &EntityClient, _| {
            if let [kind, key] = &self.only[..] {
                return self.put_back(entities, archive, moment, kind, key).await;
            }
            let mut file = Temporary::create().map_err(Failure::error)?;
            merge(archive, moment, &mut file, Compression::None).await?;
            let is_suspended = self.replace && archive_the_present(archive, entities).await?;
            let loaded = self.load(entities, file, "the merged backup").await;
            if is_suspended && loaded.is_err() {
                errln!("changes stay suspended until a restore succeeds, or `funk state resume`");
            }
            loaded
        };
        self.connection.run(restore).await
    }

    async fn load(
        &self,
        entities: &EntityClient,
        file: impl crate::state::input::Input,
        name: &str,
    ) -> Result<u8, Failure> {
        let existing = match self.replace {
            true => IfNotEmpty::Replace,
            false => IfNotEmpty::Fail,
        };
        let progress = show_progress();
        let restored = match self.suspended {
            true => entities.restore_suspended(file, existing, progress).await,
            false => entities.restore(file, existing, progress).await,
        };
        let summary = restored.map_err(|error| backup::restore_failure(name, error))?;
        if self.suspended {
            errln!("all changes are suspended until `funk state resume`");
        }
        crate::write_out([backup::describe(&summary, "restored", self.json)])
    }

    async fn save(&self, archive: &Archive, moment: &Moment, path: &Path) -> Result<u8, Failure> {
        if backup::is_standard(path) {
            let stdout = output::binary_stdout()?;
            let written = merge(archive, moment, stdout, Compression::Fast).await;
            return written.map(|_| 0);
        }
        backup::check_regular(path)?;
        let failure = |error| Failure::error(format!("{}: {error}", path.display()));
        let target = std::path::absolute(path).map_err(failure)?;
        backup::files::remove_abandoned(&target);
        let partial = Partial::create(&target).map_err(failure)?;
        let summary = merge(archive, moment, &partial.file, Compression::Fast).await?;
        partial.persist(&target).map_err(failure)?;
        crate::write_out([backup::describe(&summary, "wrote", self.json)])
    }

    async fn put_back(
        &self,
        entities: &EntityClient,
        archive: &Archive,
        moment: &Moment,
        kind: &str,
        key: &str,
    ) -> Result<u8, Failure> {
        let lines = archive.entity(moment, kind, key.as_bytes(), show_progress());
        let lines = lines.await.map_err(Failure::error)?;
        let (deleted, time_ms) = (lines[0].is_empty(), moment.time_ms());
        if deleted && !self.replace {
            return Err(Failure::error(format!(
                "there was no {kind} {key:?} then; see `funk state history`, or confirm its deletion with --replace"
            )));
        }
        if lines[0].expires.is_some_and(|at| at <= now_ms()) {
            return Err(Failure::error(format!(
                "{kind} {key:?} would expire at once; print it with `funk state history --at`, change `expires`, and import that"
            )));
        }
        let file = String::from_iter(lines.into_iter().map(|line| output::json(&line) + "\n"));
        let mut options = import::Options::default();
        (options.allow_delete, options.allow_any_time) = (true, true);
        let imported = entities.import_file(Cursor::new(file), options, |_| {});
        let summary = imported.await.map_err(|error| match error {
            import::ImportError::Incomplete(error) => Failure::error(format!(
                "the entity may be incomplete: {error}. Restore it again"
            )),
            error => Failure::error(error),
        })?;
        for warning in summary.warnings {
            errln!("funk state: warning: {warning}");
        }
        let time = format_time(time_ms);
        crate::write_out([match (self.json, deleted) {
            (true, _) => json!({"kind": kind, "key": key, "time_ms": time_ms, "deleted": deleted})
                .to_string(),
            (_, true) => format!("deleted {kind} {key:?}, which did not exist at {time}"),
            _ => format!("restored {kind} {key:?} as it was at {time}"),
        }])
    }
}
