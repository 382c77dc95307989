//! Offline inspection of a data directory. The node must not be running.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::StorageError;
use crate::types::ids::NodeId;
use crate::wal;
use crate::wal::disk::Disk;
use crate::wal::files::Files;
use crate::wal::volume::Volume;

pub use crate::wal::inspection::{
    Inspection, LogInspection, MembershipInspection, SnapshotInspection,
};

/// Reads and checks every byte of a data directory, without changing it. Blocks the thread meanwhile.
///
/// The file of the entities is only listed. `funk_state::store::inspect` checks that, too.
///
/// # Errors
///
/// Fails if the directory is in use, unreadable or corrupt.
pub fn inspect(dir: &Path) -> Result<Inspection, StorageError> {
    inspect_with(dir, |inspection, _, _| Ok(inspection))
}

/// Like [`inspect`], and calls `more` with the extension's volume and snapshot while the directory is locked. For `funk-state`.
#[doc(hidden)]
pub fn inspect_with<T>(
    dir: &Path,
    more: impl FnOnce(Inspection, Volume, Option<Bytes>) -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let disk = Disk::open(dir).map_err(StorageError::io("open the data directory", dir))?;
    let files: Arc<dyn Files> = Arc::new(disk);
    let _lock = match wal::lock(&*files) {
        // A read-only directory cannot be in use.
        Err(StorageError::Io { source, .. }) if is_read_only(&source) => None,
        locked => Some(locked?),
    };
    let inspection = crate::raft::durable::inspect(&*files, dir)?;
    let snapshot = crate::raft::durable::extension_snapshot(&*files, inspection.store);
    let snapshot = snapshot.map_err(|fault| fault.at(&*files))?;
    more(inspection, Volume::offline(files), snapshot)
}

/// The name of the node that a data directory belongs to, or `None` if it is unused. The node may be running.
pub fn node_name(dir: &Path) -> Result<Option<NodeId>, StorageError> {
    if !dir.exists() {
        return Ok(None);
    }
    let disk = Disk::open(dir).map_err(StorageError::io("open the data directory", dir))?;
    crate::raft::durable::owner(&disk)
}

fn is_read_only(error: &std::io::Error) -> bool {
    use std::io::ErrorKind;
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    )
}
