//! `funk state import`: its progress and its summary.

use std::path::Path;

use funk_state::EntityClient;
use funk_state::import::{Options, Phase, Progress};

use crate::failure::Failure;
use crate::output::errln;

pub(super) async fn run(
    entities: &EntityClient,
    path: &Path,
    options: Options,
    json: bool,
) -> Result<u8, Failure> {
    let input = tokio::task::block_in_place(|| super::input::open(path))
        .map_err(|error| Failure::error(format!("{} cannot be read: {error}", path.display())))?;
    let bar = super::progress(None, "{spinner} {msg}: line {human_pos}");
    let progress = |progress: Progress| {
        bar.set_position(progress.lines);
        bar.set_message(match progress.phase {
            Phase::Checking => "checking",
            Phase::Messages => "importing messages",
            _ => "importing entities",
        });
    };
    let summary = entities.import_file(input, options, progress).await;
    bar.finish_and_clear();
    let summary = summary.map_err(Failure::error)?;
    for warning in &summary.warnings {
        errln!("funk state: warning: {warning}");
    }
    if json {
        let line = serde_json::to_string(&summary).map_err(Failure::error)?;
        return crate::write_out([line]);
    }
    let mut text = format!("{} entities imported", summary.entities);
    if options.allow_delete {
        text += &format!(", {} deleted", summary.deleted);
    }
    if summary.absent > 0 {
        text += &format!(
            "; {} had no entity to delete: check the kind and the key",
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
