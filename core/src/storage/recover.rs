//! Recovery after a majority of the voters is lost for good: forms a new cluster from one node's data directory. The
//! node must not be running.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StorageError;
use super::copy::{Entities, copy};
use crate::types::ids::StoreId;
use crate::types::state::ReplicatedState;
use crate::wal;
use crate::wal::disk::Disk;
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
///
/// A recovery does not change the file `entities`. The copy [omits it](Recovered::omits_entities) if it would leave the node short of
/// space. `funk recover --backup-dir` makes a complete copy on another disk.
pub fn force_new_cluster(
    dir: &Path,
    state: Box<dyn ReplicatedState>,
) -> Result<Recovered, RecoverError> {
    recover(dir, Some(state), None)
}

/// Like [`force_new_cluster`], for a program that does not know the application's state, such as `funk recover`.
///
/// The application's snapshot is kept as it is, together with the entries after it. The node applies these when it starts,
/// before anything else.
pub fn force_new_cluster_of_any(dir: &Path) -> Result<Recovered, RecoverError> {
    recover(dir, None, None)
}

/// For `funk recover`: like [`force_new_cluster_of_any`], but makes the copy in the existing `folder`.
///
/// That copy has all files. If they do not fit, this fails with [`RecoverError::Backup`].
#[doc(hidden)]
pub fn force_new_cluster_with_backup_in(
    dir: &Path,
    folder: &Path,
) -> Result<Recovered, RecoverError> {
    recover(dir, None, Some(folder))
}

/// The same on a simulated disk, without a backup.
#[doc(hidden)]
pub fn force_new_cluster_on(disk: SimDisk) -> Result<Recovered, RecoverError> {
    let (files, dir): (Arc<dyn Files>, _) = (Arc::new(disk), Path::new(""));
    let found = crate::raft::recover::read(&files, dir)?;
    crate::raft::recover::rewrite(&files, dir, found, None, PathBuf::new())
}

fn recover(
    dir: &Path,
    state: Option<Box<dyn ReplicatedState>>,
    folder: Option<&Path>,
) -> Result<Recovered, RecoverError> {
    let disk = Disk::open(dir).map_err(StorageError::io("open the data directory", dir))?;
    let files: Arc<dyn Files> = Arc::new(disk);
    let _lock = wal::lock(&*files)?;
    let found = crate::raft::recover::read(&files, dir)?;
    let backup = backup_of(dir, folder, found.store());
    let entities = folder.map_or(Entities::IfThereIsRoom, |_| Entities::Required);
    copy(&*files, dir, &backup, entities).map_err(|source| RecoverError::Backup {
        path: backup.clone(),
        source,
    })?;
    crate::raft::recover::rewrite(&files, dir, found, state, backup)
}

impl Recovered {
    /// Whether the backup of `dir` omits the file `entities`, for lack of room. Call it before the node starts.
    pub fn omits_entities(&self, dir: &Path) -> bool {
        dir.join(wal::volume::FILE).exists() && !self.backup.join(wal::volume::FILE).exists()
    }
}

/// An unused path for the backup, in `folder` or else beside `dir`.
fn backup_of(dir: &Path, folder: Option<&Path>, store: StoreId) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let first = format!("{name}.backup-{store}");
    let mut backup =
        folder.map_or_else(|| dir.with_file_name(&first), |folder| folder.join(&first));
    let mut attempt = 1;
    while backup.exists() {
        attempt += 1;
        backup.set_file_name(format!("{first}-{attempt}"));
    }
    backup
}
