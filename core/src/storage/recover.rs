//! Recovery after a majority of the voters is lost for good: forms a new cluster from one node's data directory. The
//! node must not be running.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StorageError;
use crate::types::ids::StoreId;
use crate::types::state::ReplicatedState;
use crate::wal;
use crate::wal::disk::{Disk, LOCK_FILE};
use crate::wal::files::Files;
use crate::wal::sim_disk::SimDisk;

pub use crate::engine::log::state::EPOCH_LEAP;
pub use crate::raft::recover::{RecoverError, Recovered};

/// Makes the directory's node the only member of a new cluster, with everything that its log holds, committed or not.
///
/// Entries that only the lost nodes had are lost. The other nodes of the old cluster must join the new one with empty
/// directories: it has another id, and with their old directories they stop as soon as they meet it. Start them with
/// [`bootstrap_expect(0)`](crate::Builder::bootstrap_expect), or they may form a second, empty cluster.
///
/// `state` is an empty instance of the application's state, to which the log is applied. If you have none, call
/// [`force_new_cluster_of_any`]. The directory is first copied to `DIR.backup-STORE` (or `DIR.backup-STORE-2` and so on, if an
/// earlier attempt has left that). It is unchanged unless this returns success. Blocks the thread meanwhile.
pub fn force_new_cluster(
    dir: &Path,
    state: Box<dyn ReplicatedState>,
) -> Result<Recovered, RecoverError> {
    recover(dir, Some(state))
}

/// Like [`force_new_cluster`], for a program that does not know the application's state, such as `funk recover`.
///
/// The application's snapshot is kept as it is, together with the entries after it. The node applies these when it starts,
/// before anything else. A node that speaks only protocol version 1 cannot do that, and fails to start.
pub fn force_new_cluster_of_any(dir: &Path) -> Result<Recovered, RecoverError> {
    recover(dir, None)
}

/// The same on a simulated disk, without a backup.
#[doc(hidden)]
pub fn force_new_cluster_on(disk: SimDisk) -> Result<Recovered, RecoverError> {
    let (files, dir): (Arc<dyn Files>, _) = (Arc::new(disk), Path::new(""));
    let found = crate::raft::recover::read(&files, dir)?;
    crate::raft::recover::rewrite(&files, dir, found, None, PathBuf::new())
}

fn recover(dir: &Path, state: Option<Box<dyn ReplicatedState>>) -> Result<Recovered, RecoverError> {
    let disk = Disk::open(dir).map_err(StorageError::io("open the data directory", dir))?;
    let files: Arc<dyn Files> = Arc::new(disk);
    let _lock = wal::lock(&*files)?;
    let found = crate::raft::recover::read(&files, dir)?;
    let backup = backup_of(dir, found.store());
    copy(&*files, dir, &backup).map_err(|source| RecoverError::Backup {
        path: backup.clone(),
        source,
    })?;
    crate::raft::recover::rewrite(&files, dir, found, state, backup)
}

/// An unused path for the backup.
fn backup_of(dir: &Path, store: StoreId) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let mut backup = dir.with_file_name(format!("{name}.backup-{store}"));
    let mut attempt = 1;
    while backup.exists() {
        attempt += 1;
        backup = dir.with_file_name(format!("{name}.backup-{store}-{attempt}"));
    }
    backup
}

fn copy(files: &dyn Files, dir: &Path, backup: &Path) -> io::Result<()> {
    fs::create_dir(backup)?;
    fill(files, dir, backup).inspect_err(|_| {
        // A partial backup could be mistaken for a complete one.
        let _ = fs::remove_dir_all(backup);
    })
}

fn fill(files: &dyn Files, dir: &Path, backup: &Path) -> io::Result<()> {
    for name in files.list()?.iter().filter(|name| *name != LOCK_FILE) {
        fs::copy(dir.join(name), backup.join(name))?;
        fs::File::open(backup.join(name))?.sync_all()?;
    }
    Disk::open(backup)?.sync_dir()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_copy_is_not_left_behind() {
        let dir = std::env::temp_dir().join(format!("funk-half-a-copy-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("a"), "there").unwrap();
        // It names a second file, which cannot be copied.
        let files = SimDisk::new();
        for name in ["a", "b"] {
            files.create(name).unwrap();
        }
        let backup = dir.join("backup");
        let error = copy(&files, &dir, &backup).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(!backup.exists());
        fs::remove_dir_all(&dir).unwrap();
    }
}
