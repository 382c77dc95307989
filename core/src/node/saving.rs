//! Saves a node's log and state to a new data directory, for a node that has none or has lost its own.

use std::io;
use std::path::PathBuf;

use super::Node;
use crate::storage::private;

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
