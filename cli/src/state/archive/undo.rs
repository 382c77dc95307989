//! Lets the archive get what a restore replaces, and names the time that brings it back.

use std::time::Duration;

use funk_state::EntityClient;
use funk_state::internal::archive::{Archive, ArchiveError, format_time};
use funk_state::internal::{feed, lineage};
use serde::Serialize;
use tokio::time::Instant;

use super::restore::{POLL_INTERVAL, unchanged};
use crate::failure::Failure;
use crate::output::errln;

/// How long a suspended cluster waits for the archive, also if the bucket is down.
const SUSPENDED_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an archiver may take to begin a window. One that has just started waits for ten seconds (rule A6).
const WINDOW_TIMEOUT: Duration = Duration::from_secs(15);
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Rule A14. After a restore, the archive has none of the cluster's changes until it has a new base.
pub(super) async fn await_window(
    archive: &Archive,
    entities: &EntityClient,
) -> Result<(), Failure> {
    let read_head = async || {
        let head = tokio::time::timeout(HEAD_TIMEOUT, feed::head(entities));
        head.await.ok()?.ok()
    };
    // No archive can follow a cluster without a feed.
    let Some(head) = read_head().await else {
        return Ok(());
    };
    let is_missing = async || match archive.find(None).await {
        Ok(moment) => Ok(lineage::timeline_of(&moment) != head.end.timeline),
        Err(ArchiveError::NoSuchTime(_)) => Ok(true),
        // Damage must not prevent the restore of an earlier time.
        Err(ArchiveError::Damaged(_)) => Ok(false),
        Err(error) => Err(unchanged(error)),
    };
    if !is_missing().await? || !archive.belongs_to(entities).await.map_err(unchanged)? {
        return Ok(());
    }
    errln!("waiting until the archive has a base of the cluster's present state");
    let deadline = Instant::now() + WINDOW_TIMEOUT;
    while Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !is_missing().await? {
            return Ok(());
        }
    }
    match read_head().await {
        Some(head) if head.oldest == head.end => Ok(()),
        _ => Err(unchanged(
            "the archive has no base of the cluster's present state, so this restore would erase changes for good. \
             Check that an archiver runs, and repeat this command when it has reported a base",
        )),
    }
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
    await_window(archive, entities).await?;
    let has_all = archive.catch_up(entities).await.map_err(unchanged)?;
    let undo = match has_all {
        Some(_) => latest(archive).await,
        None => None,
    };
    Ok(announce(recipe, undo, has_all))
}
