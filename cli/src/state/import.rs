//! `funk state import`: its arguments, its progress and its summary.

use std::path::PathBuf;

use clap::Args;
use funk_state::internal::import::{
    ImportError, Options, Phase, Progress, Refusal, RefusedKey, Summary,
};

use super::shards::Shards;
use crate::failure::Failure;
use crate::hints::command;
use crate::output::errln;

#[derive(Args, Debug)]
pub(super) struct ImportArgs {
    /// The export, or - for standard input
    file: PathBuf,
    /// Let a line with neither state nor timers, as `list --json` prints it, delete its entity
    #[arg(long)]
    allow_delete: bool,
    /// Accept times that look like seconds, microseconds or nanoseconds, and take them as milliseconds
    #[arg(long)]
    allow_any_time: bool,
    /// Accept kinds that no route and no entity has yet; a cluster without entities needs no such flag
    #[arg(long)]
    allow_unknown: bool,
    /// Also replace the keys that have changed since `get` printed their lines, which erases those changes
    #[arg(long)]
    force: bool,
    /// Print the summary as JSON
    #[arg(long)]
    json: bool,
}

impl ImportArgs {
    pub(super) async fn run(&self, all: Shards<'_>) -> Result<u8, Failure> {
        let path = &self.file;
        let input = tokio::task::block_in_place(|| super::input::open(path));
        let input = input.map_err(|error| {
            Failure::error(format!("{} cannot be read: {error}", path.display()))
        })?;
        let mut options = Options::default();
        options.allow_delete = self.allow_delete;
        options.allow_any_time = self.allow_any_time;
        options.force = self.force;
        options.check_kinds = (!self.allow_unknown).then_some(all.count);
        let bar = super::progress(None, "{spinner} {msg}: line {human_pos}");
        let progress = |progress: Progress| {
            bar.set_position(progress.lines);
            bar.set_message(match progress.phase {
                Phase::Checking => "checking",
                Phase::Messages => "importing messages",
                _ => "importing entities",
            });
        };
        let imported = all.entities.import_file(input, options, progress).await;
        bar.finish_and_clear();
        match imported {
            Ok(summary) => self.report(&summary),
            Err(ImportError::Refused { keys, summary, .. }) => {
                self.report(&summary)?;
                for key in &keys {
                    errln!("funk state: {}", describe_refused(key));
                }
                Err(Failure::error(format!(
                    "nothing was written for {} of the file's keys. To replace them anyway, which erases what they have now, add --force",
                    keys.len()
                )))
            }
            Err(error) => Err(Failure::error(error)),
        }
    }

    fn report(&self, summary: &Summary) -> Result<u8, Failure> {
        for warning in &summary.warnings {
            errln!("funk state: warning: {warning}");
        }
        if self.json {
            return crate::write_out([crate::output::json(summary)]);
        }
        let mut text = format!("{} entities imported", summary.entities);
        if self.allow_delete {
            text += &format!(", {} deleted", summary.deleted);
        }
        if summary.unchanged > 0 {
            text += &format!("; {} were already as in the file", summary.unchanged);
        }
        if summary.absent > 0 {
            text += &format!(
                "; {} had no entity to delete: check the key",
                summary.absent
            );
        }
        if summary.messages + summary.discarded_messages > 0 {
            text += &format!(
                "; {} messages imported in place of {} that were waiting",
                summary.messages, summary.discarded_messages
            );
        }
        errln!("{text}");
        Ok(0)
    }
}

fn describe_refused(refused: &RefusedKey) -> String {
    let RefusedKey {
        line,
        entity,
        refusal,
        ..
    } = refused;
    let next_step = match refusal {
        Refusal::Changed => format!(
            "Print it again with `{}`, and repeat your edit if it is missing",
            command(
                &["state", "get"],
                &[&entity.kind, entity.key.as_deref().unwrap_or("KEY")]
            )
        ),
        Refusal::TooLarge => "Edit it in smaller steps, or stop its requests first".to_owned(),
        Refusal::OlderOwner => {
            "Finish the upgrade, print it again, and repeat your edit".to_owned()
        }
        _ => "Check the key and the cluster".to_owned(),
    };
    let key = super::kind_and_key(entity);
    format!("line {line}: {key} {refusal}. {next_step}")
}
