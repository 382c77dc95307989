//! Saves a node's log and state to a new data directory, for a node that has none or has lost its own.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Node;
use crate::storage::private;

/// How long a node waits before it writes to a directory that is being deleted.
const DELETION_TIME: Duration = Duration::from_secs(1);

/// Saves what a node without its directory still has in memory and in its open files (rule 12 of the store).
///
/// It may be the last copy. In `place`, the lost directory, the next start finds it without an operator.
pub(crate) async fn rescue(node: &Node, place: Option<&Path>) {
    if let Some((dir, raft)) = place.zip(node.raft.load_full()) {
        node.environment.sleep(DELETION_TIME).await;
        match raft.save(&node.cluster, dir).await {
            Ok(()) => {
                return tracing::error!(
                    node = %node.instance,
                    "the data directory was gone, so the node has written its log and state to {} again; start the node again",
                    dir.display()
                );
            }
            Err(error) => {
                tracing::error!(node = %node.instance, %error, "the data directory cannot be written again")
            }
        }
    }
    match save_to_new_directory(node).await {
        Ok(dir) => tracing::error!(
            node = %node.instance,
            "the data directory is gone, so the node has saved its log and state in {}; to continue with them, replace the data \
             directory by that one before you start the node again",
            dir.display()
        ),
        Err(error) => {
            tracing::error!(node = %node.instance, error, "the data directory is gone, and the node's log and state could not be saved")
        }
    }
}

/// Writes everything to a new directory below the temporary one, which only this user can read.
pub(crate) async fn save_to_new_directory(node: &Node) -> Result<PathBuf, String> {
    let raft = node.raft.load_full().ok_or("a non-member has no log")?;
    let dir = new_directory(node).map_err(|error| {
        let temporary = std::env::temp_dir();
        format!(
            "no directory can be made in {}: {error}; set TMPDIR when you start a node",
            temporary.display()
        )
    })?;
    let saved = raft.save(&node.cluster, &dir).await;
    saved.map(|()| dir).map_err(|error| error.to_string())
}

fn new_directory(node: &Node) -> io::Result<PathBuf> {
    let stem = format!(
        "{}-{}-{}",
        node.cluster, node.instance.node, node.instance.boot
    );
    private::dir()
        .recursive(true)
        .create(std::env::temp_dir())?;
    let mut number = 1;
    loop {
        let dir = std::env::temp_dir().join(format!("{stem}-{number}"));
        match private::dir().create(&dir) {
            Ok(()) => return Ok(dir),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    }
}
