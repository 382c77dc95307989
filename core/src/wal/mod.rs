//! The write-ahead log and the other files of a data directory. This module makes records durable, and the `raft` module defines
//! their meaning. `docs/internals/store.md` describes the format and its rules.
//!
//! | file | contents |
//! | --- | --- |
//! | [`files`] | the traits of the file layer |
//! | [`disk`], [`sim_disk`] | the real file system, and a simulated disk that loses and tears writes |
//! | `record` | one record, its checksum, and the proof that an earlier one was durable |
//! | `segments` | the log: crash recovery, appending, rolling over, removing old segments |
//! | `identity` | the cluster, node and store that the directory belongs to |
//! | `small_file`, `incarnation` | small files beside the log: the cluster's successor, and the latest incarnation |
//! | `snapshot_file` | a snapshot of the state machine |
//! | [`volume`], `memory` | the file of the extension's state, and its home on a node without a directory |
//! | `inspection` | a description of a directory, for operators |
//! | `error` | why a directory cannot be used |

pub mod disk;
mod error;
pub mod files;
pub(crate) mod identity;
pub(crate) mod incarnation;
pub(crate) mod inspection;
pub(crate) mod memory;
pub(crate) mod private;
pub(crate) mod record;
pub(crate) mod segments;
pub mod sim_disk;
pub(crate) mod small_file;
pub(crate) mod snapshot_file;
pub mod volume;

pub use error::StorageError;

pub(crate) use crate::types::ids::StoreId;
pub(crate) use error::{Fault, advice};

use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::LogIndex;

/// How much of a store is durable. For simulators, which compare it before and after a crash (invariant I9).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Durability {
    /// The index after the last entry that would survive a loss of power now.
    pub survives: LogIndex,
    /// The index after the last entry when the store was opened.
    pub found: LogIndex,
    /// Bytes of torn tail that were truncated at that time.
    pub torn_bytes: u64,
}

/// The format version of all files. Any other is rejected.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// The deliberate fault that skips checksum verification.
fn ignores_checksums() -> bool {
    mutated(Mutant::ChecksumIgnored)
}

/// Locks the directory for exclusive use.
pub(crate) fn lock(files: &dyn files::Files) -> Result<Box<dyn files::Lock>, StorageError> {
    let dir = files.path("");
    let lock = files.lock().map_err(StorageError::io("lock", &dir))?;
    lock.ok_or(StorageError::Locked { dir })
}

/// Makes all creations, renames and removals durable.
fn sync_dir(files: &dyn files::Files) -> std::io::Result<()> {
    if mutated(Mutant::DirectoryNotSynced) {
        return Ok(());
    }
    files.sync_dir()
}
