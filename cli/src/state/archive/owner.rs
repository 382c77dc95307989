//! `--take-over`: passes an archive to the cluster that replaces a lost one.

use std::time::Duration;

use funk_state::EntityClient;
use funk_state::internal::archive::Archive;

use super::restore::unchanged;
use crate::failure::Failure;
use crate::output::errln;

/// A note must not hold up a restore that is complete.
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps a drill that has copied the commands for a loss from taking the archive of a cluster that is alive.
pub(super) async fn check_abandoned(
    archive: &Archive,
    entities: &EntityClient,
) -> Result<(), Failure> {
    errln!("checking that no other cluster is writing the archive");
    if archive.is_being_written().await.map_err(unchanged)?
        && !matches!(archive.belongs_to(entities).await, Ok(true))
    {
        return Err(unchanged(
            "the archive's cluster is alive, because its archiver is writing. For a copy, leave out --take-over. To replace that cluster, first stop its archivers",
        ));
    }
    Ok(())
}

pub(super) async fn take_over(archive: &Archive, entities: &EntityClient) -> Result<(), Failure> {
    let passed = archive.take_over(entities).await;
    passed.map_err(|error| Failure::error(format!("the archive was not taken over: {error}")))?;
    match archive.windows().await {
        Ok(windows) if windows.is_empty() => errln!(
            "the archive has no base yet, so check its URL; this cluster's archivers can start"
        ),
        _ => errln!("the archive now belongs to this cluster; its archivers can start"),
    }
    Ok(())
}

pub(super) async fn mention_other_owner(archive: &Archive, url: &str, entities: &EntityClient) {
    let belongs = tokio::time::timeout(NOTE_TIMEOUT, archive.belongs_to(entities));
    if let Ok(Ok(false)) = belongs.await {
        errln!(
            "this archive belongs to another cluster, so the archivers of this one need their own URL. If it replaces a lost cluster, run `{}`",
            crate::hints::command(&["state", "archive", url, "--take-over"], &[])
        );
    }
}
