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

async fn latest(archive: &Archive) -> Option<Undo> {
    let moment = archive.find(None).await.ok()?;
    Some(Undo {
        time_ms: moment.time_ms(),
        window: moment.window(),
    })
}

/// Runs before the restore, so that the operator also knows the time after an interruption.
fn announce(undo: Option<Undo>, has_all: Option<bool>) -> Option<Undo> {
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
    errln!(
        "to undo this, run the same restore with --at {} --window {} --replace",
        format_time(undo.time_ms),
        undo.window
    );
    Some(undo)
}

/// Before a restore of the whole cluster. Also returns whether it has suspended the cluster.
pub(super) async fn archive_the_present(
    archive: &Archive,
    entities: &EntityClient,
) -> Result<(bool, Option<Undo>), Failure> {
    match archive.catch_up(entities).await.map_err(unchanged)? {
        None => return Ok((false, announce(None, None))),
        Some(false) => return Ok((false, announce(latest(archive).await, Some(false)))),
        Some(true) => {}
    }
    errln!("suspending all changes, so that the archive gets the last of them");
    entities.suspend().await.map_err(Failure::error)?;
    let last = tokio::time::timeout(SUSPENDED_TIMEOUT, async {
        let has_all = matches!(archive.catch_up(entities).await, Ok(Some(true)));
        (latest(archive).await, has_all)
    });
    let (undo, has_all) = last.await.unwrap_or_default();
    Ok((true, announce(undo, Some(has_all))))
}

/// Before a restore of some entities, while the cluster serves.
pub(super) async fn before_import(
    archive: &Archive,
    entities: &EntityClient,
) -> Result<Option<Undo>, Failure> {
    let has_all = archive.catch_up(entities).await.map_err(unchanged)?;
    let undo = match has_all {
        Some(_) => latest(archive).await,
        None => None,
    };
    Ok(announce(undo, has_all))
}
