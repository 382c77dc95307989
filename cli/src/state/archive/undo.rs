//! Lets the archive get what a restore replaces, and names the time that brings it back.

use std::time::Duration;

use funk_state::EntityClient;
use funk_state::archive::{Archive, format_time};
use serde::Serialize;

use super::restore::unchanged;
use crate::failure::Failure;
use crate::output::errln;

/// How long a suspended cluster waits for the archive, also if the bucket is down.
const SUSPENDED_TIMEOUT: Duration = Duration::from_secs(15);

/// The arguments of the restore that undoes another.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Undo {
    time_ms: u64,
    window: u64,
}

/// How the command that undoes a restore differs from that restore, apart from its time.
pub(super) struct Recipe {
    /// The restore's command without its time, and without the flags that the undo must not have.
    pub(super) command: String,
    /// The flags that the undo needs in addition.
    pub(super) further: Vec<&'static str>,
    /// Whether the restore's own flags are all valid for the undo.
    pub(super) keeps_flags: bool,
}

async fn latest(archive: &Archive) -> Option<Undo> {
    let moment = archive.find(None).await.ok()?;
    Some(Undo {
        time_ms: moment.time_ms(),
        window: moment.window(),
    })
}

/// Runs before the restore, so that the operator also knows the time after an interruption.
fn announce(recipe: &Recipe, undo: Option<Undo>, has_all: Option<bool>) -> Option<Undo> {
    let warning = match (undo, has_all) {
        (_, None) => {
            Some("this archive does not follow the cluster, so it cannot undo this restore")
        }
        (Some(_), Some(true)) => None,
        _ => Some(
            "the archive lacks the cluster's last changes, so no later restore can bring them back",
        ),
    };
    if let Some(warning) = warning {
        errln!("funk state: warning: {warning}");
    }
    let undo = undo?;
    let time = format!(
        "--at {} --window {}",
        format_time(undo.time_ms),
        undo.window
    );
    let flags = [&[time.as_str()], &recipe.further[..]].concat().join(" ");
    let difference = match recipe.keeps_flags {
        true => format!(" the same restore with {flags}"),
        false => String::new(),
    };
    errln!(
        "to undo this, run{difference}\n`{} {flags}`",
        recipe.command
    );
    Some(undo)
}

/// Before a restore of the whole cluster. Also returns whether it has suspended the cluster.
pub(super) async fn archive_the_present(
    archive: &Archive,
    entities: &EntityClient,
    recipe: &Recipe,
) -> Result<(bool, Option<Undo>), Failure> {
    match archive.catch_up(entities).await.map_err(unchanged)? {
        None => return Ok((false, announce(recipe, None, None))),
        Some(false) => return Ok((false, announce(recipe, latest(archive).await, Some(false)))),
        Some(true) => {}
    }
    errln!("suspending all changes, so that the archive gets the last of them");
    entities.suspend().await.map_err(Failure::error)?;
    let last = tokio::time::timeout(SUSPENDED_TIMEOUT, async {
        let has_all = matches!(archive.catch_up(entities).await, Ok(Some(true)));
        (latest(archive).await, has_all)
    });
    let (undo, has_all) = last.await.unwrap_or_default();
    Ok((true, announce(recipe, undo, Some(has_all))))
}

/// Before a restore of some entities, while the cluster serves.
pub(super) async fn before_import(
    archive: &Archive,
    entities: &EntityClient,
    recipe: &Recipe,
) -> Result<Option<Undo>, Failure> {
    let has_all = archive.catch_up(entities).await.map_err(unchanged)?;
    let undo = match has_all {
        Some(_) => latest(archive).await,
        None => None,
    };
    Ok(announce(recipe, undo, has_all))
}
