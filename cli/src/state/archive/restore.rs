//! `funk state restore`: its arguments, and restores from an archive.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use funk_config::internal::hide_passwords;
use funk_state::EntityClient;
use funk_state::archive::{Archive, ArchiveError, Compression, Moment, format_time};
use funk_state::backup::{IfNotEmpty, Summary};
use indicatif::{HumanBytes, HumanDuration};
use serde_json::json;

use super::put_back::{self, PutBack};
use super::times::{self, At, now_ms};
use super::undo::{self, Undo};
use super::{location, owner, show_progress};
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
    #[arg(required_unless_present = "archive", conflicts_with_all = ["archive", "at", "window", "only", "keys_from", "keep_new", "dry_run", "output", "take_over", "allow_empty"])]
    file: Option<PathBuf>,
    /// Restore from this archive instead, as `funk state archive` was given it
    #[arg(long, value_name = "URL")]
    archive: Option<String>,
    /// The time to restore, such as '2027-01-05 14:06:30 +01:00' or '10 minutes ago' (default: latest)
    #[arg(long, value_name = "TIME", value_parser = times::at)]
    at: Option<At>,
    /// The window that has the time, as `funk state archive --list` numbers them; for a time that the clock has shown twice
    #[arg(long, value_name = "NUMBER")]
    window: Option<u64>,
    /// Put back only these keys of a kind, or without keys all of it, while the cluster serves. Messages that they have sent since are not undone
    #[arg(long, num_args = 1.., value_names = ["KIND", "KEY"], action = clap::ArgAction::Set, requires = "at", conflicts_with = "suspended")]
    only: Vec<String>,
    /// With --only KIND: read the keys from this file, one on each line, or from standard input with -
    #[arg(long, value_name = "FILE", requires = "only")]
    keys_from: Option<PathBuf>,
    /// With --only: keep the entities that did not exist then
    #[arg(long, requires = "only", conflicts_with = "replace")]
    keep_new: bool,
    /// Only print how many entities would change, appear and disappear
    #[arg(long)]
    dry_run: bool,
    /// Only write a backup of that time to this file; needs no cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["only", "keys_from", "keep_new", "suspended", "replace", "dry_run"])]
    output: Option<PathBuf>,
    /// This cluster replaces the archived one, which is lost: pass the archive to it. Never use this for a copy
    #[arg(long, conflicts_with_all = ["only", "output"])]
    take_over: bool,
    /// Confirm a time at which there was no entity
    #[arg(long)]
    allow_empty: bool,
    /// Run no timer, message or job, and accept no change, until `funk state resume`
    #[arg(long, visible_alias = "suspend")]
    suspended: bool,
    /// Confirm that all existing state is to be deleted; with --only, that entities are deleted if they did not exist then
    #[arg(long, visible_alias = "yes")]
    replace: bool,
    /// Print the summary as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Also tells the operator what it has found.
pub(super) async fn find(
    archive: &Archive,
    At(time_ms): At,
    window: Option<u64>,
) -> Result<Moment, Failure> {
    let is_recent = || time_ms.is_some_and(|time_ms| time_ms.abs_diff(now_ms()) < MAX_LAG_MS);
    let moment = loop {
        let found = match window {
            Some(window) => archive.find_in(window, time_ms).await,
            None => archive.find(time_ms).await,
        };
        match found {
            Err(ArchiveError::NoSuchTime(_)) if is_recent() => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            found => break found.map_err(Failure::error)?,
        }
    };
    let distance = HumanDuration(Duration::from_millis(now_ms().abs_diff(moment.time_ms())));
    let age = match moment.time_ms() > now_ms() + MAX_LAG_MS {
        true => format!("{distance} ahead of this machine's clock"),
        false => format!("{distance} ago"),
    };
    let id = moment.cluster_id().map(|id| format!(" with the id {id}"));
    errln!(
        "found the cluster {:?}{} at {} ({age}), from the base of {}",
        moment.cluster(),
        id.unwrap_or_default(),
        format_time(moment.time_ms()),
        format_time(moment.base_ms())
    );
    Ok(moment)
}

pub(super) fn unchanged(error: impl std::fmt::Display) -> Failure {
    Failure::error(format!("{error}. Nothing has changed"))
}

impl RestoreArgs {
    pub(in crate::state) async fn run(&self) -> Result<u8, Failure> {
        let Some(url) = &self.archive else {
            return self.restore_file().await;
        };
        let archive = &location::open(url)?;
        let selection = put_back::selection(&self.only, self.keys_from.as_deref())?;
        let put_back = PutBack {
            selection,
            replaces: self.replace,
            keeps_new: self.keep_new,
            allows_empty: self.allow_empty,
            is_dry_run: self.dry_run,
            json: self.json,
        };
        put_back.check_confirmed()?;
        let moment = &find(archive, self.at.unwrap_or_default(), self.window).await?;
        if let Some(path) = &self.output {
            return self.save(archive, moment, path).await;
        }
        let restore =
            async |entities: &EntityClient, shards| match self.only.is_empty() && !self.dry_run {
                true => self.restore_cluster(entities, archive, moment).await,
                false => put_back.run(entities, shards, archive, moment).await,
            };
        self.connection.run(restore).await
    }

    async fn restore_file(&self) -> Result<u8, Failure> {
        let path = self.file.as_ref().expect("clap requires it");
        let name = backup::source(path);
        if name.contains("://") && !path.exists() {
            return Err(Failure::bad_arguments(format!(
                "{} is no file; the URL of an archive follows --archive",
                hide_passwords(&name)
            )));
        }
        let restore = async |entities: &EntityClient, _| {
            let summary = self.load(entities, backup::open(path)?, &name).await?;
            crate::write_out([backup::describe(&summary, "restored", self.json)])
        };
        self.connection.run(restore).await
    }

    async fn restore_cluster(
        &self,
        entities: &EntityClient,
        archive: &Archive,
        moment: &Moment,
    ) -> Result<u8, Failure> {
        if self.take_over {
            owner::check_abandoned(archive, entities).await?;
        }
        let mut file = Temporary::create().map_err(Failure::error)?;
        self.merge(archive, moment, &mut file, Compression::None)
            .await?;
        let (is_suspended, undo) = match self.replace {
            true => undo::archive_the_present(archive, entities).await?,
            false => (false, None),
        };
        let loaded = self.load(entities, file, "the merged backup").await;
        if is_suspended && loaded.is_err() {
            errln!("changes stay suspended until a restore succeeds, or `funk state resume`");
        }
        self.print(&loaded?, "restored", moment, undo)?;
        if self.take_over {
            let passed = owner::take_over(archive, entities).await;
            passed.map_err(|failure| {
                Failure::error(format!(
                    "{}. The restore is complete; finish with `funk state archive URL --take-over`",
                    failure.message
                ))
            })?;
        } else if !is_suspended {
            owner::mention_other_owner(archive, entities).await;
        }
        Ok(0)
    }

    /// Writes a backup of the moment, and tells the operator how much it has.
    async fn merge(
        &self,
        archive: &Archive,
        moment: &Moment,
        output: impl Write,
        compression: Compression,
    ) -> Result<Summary, Failure> {
        let temporary = Temporary::create().map_err(Failure::error)?;
        let written = archive.write_backup(moment, output, compression, temporary, show_progress());
        let summary = written.await.map_err(unchanged)?;
        let (entities, records) = (summary.entities, summary.records);
        errln!(
            "it had {entities} entities ({records} records, {})",
            HumanBytes(summary.bytes)
        );
        if entities == 0
            && !self.allow_empty
            && let Some(window) = archive.fullest_window().await.map_err(unchanged)?
        {
            return Err(unchanged(format!(
                "the cluster was empty at that time, but the archive has data from {window} (--window {}). Choose such a time with --at, or confirm this one with --allow-empty",
                window.number
            )));
        }
        Ok(summary)
    }

    async fn load(
        &self,
        entities: &EntityClient,
        file: impl crate::state::input::Input,
        name: &str,
    ) -> Result<Summary, Failure> {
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
        Ok(summary)
    }

    fn print(
        &self,
        summary: &Summary,
        verb: &str,
        moment: &Moment,
        undo: Option<Undo>,
    ) -> Result<u8, Failure> {
        let mut fields = json!(summary);
        fields["cluster_id"] = json!(moment.cluster_id().map(|id| id.to_string()));
        fields["undo"] = json!(undo);
        crate::write_out([match self.json {
            true => fields.to_string(),
            false => backup::describe(summary, verb, false),
        }])
    }

    async fn save(&self, archive: &Archive, moment: &Moment, path: &Path) -> Result<u8, Failure> {
        if backup::is_standard(path) {
            let stdout = output::binary_stdout()?;
            let written = self.merge(archive, moment, stdout, Compression::Fast);
            return written.await.map(|_| 0);
        }
        backup::check_regular(path)?;
        let failure = |error| Failure::error(format!("{}: {error}", path.display()));
        let target = std::path::absolute(path).map_err(failure)?;
        backup::files::remove_abandoned(&target);
        let partial = Partial::create(&target).map_err(failure)?;
        let summary = self.merge(archive, moment, &partial.file, Compression::Fast);
        let summary = summary.await?;
        partial.persist(&target).map_err(failure)?;
        self.print(&summary, "wrote", moment, None)
    }
}
