//! The file layer: the few operations on one directory that the durable store needs.
//!
//! [`Disk`](super::disk::Disk) implements it on the file system. [`SimDisk`](super::sim_disk::SimDisk) simulates a disk that
//! loses unsynced data when its power is cut.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

/// Bytes that background work writes or frees between two syncs. A sync of the log may wait for as many.
pub const STEP_BYTES: u64 = 2 << 20;

/// A directory without subdirectories. Names are plain file names.
///
/// Writes are durable only after [`File::sync`]. Creations, removals and renames are durable only after
/// [`sync_dir`](Self::sync_dir).
pub trait Files: Send + Sync + Debug + 'static {
    /// The names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates an empty file, truncating any existing one.
    fn create(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Opens an existing file for reading and appending.
    fn open(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Renames a file, replacing any file named `to`. Atomic: after a power loss the file has one of the two names.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// Locks the directory against this and other processes until the lock is dropped. `None` if it is already locked.
    fn lock(&self) -> io::Result<Option<Box<dyn Lock>>>;

    /// The path of a file, for messages.
    fn path(&self, name: &str) -> PathBuf;

    /// The number of the file that has this name now. It differs for a file that has replaced an open one.
    fn inode(&self, _name: &str) -> io::Result<u64> {
        Ok(0)
    }

    /// The simulated latency of the next fsync, which the caller must wait out. Zero on a real disk.
    fn delay(&self) -> Duration {
        Duration::ZERO
    }

    /// The simulated latency of a read that begins now, which the caller must wait out. Zero on a real disk.
    fn read_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// The size of the file system, if it is known.
    fn space(&self) -> Option<Space> {
        None
    }

    /// Whether a block that a file frees or overwrites may stay in use until all of its extent is unused, as on btrfs (rule D15).
    fn pins_extents(&self) -> bool {
        false
    }

    /// Whether the entities get no file, so that snapshots hold them. A simulated disk uses it to prepare a migration (rule D7).
    fn keeps_entities_in_memory(&self) -> bool {
        false
    }
}

/// The size of a file system, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    /// What this process can still write.
    pub available: u64,
    /// All of it.
    pub total: u64,
}

impl Space {
    /// The free space below which the entities must not grow: 1 GiB, or a quarter of a smaller disk (rule D9).
    pub fn reserve(self) -> u64 {
        (self.total / 4).min(1 << 30)
    }

    /// The part of the reserve that not even a restore or a transfer may take: 256 MiB, or half of a smaller reserve.
    pub fn floor(self) -> u64 {
        (self.reserve() / 2).min(256 << 20)
    }
}

/// An open file.
pub trait File: Send + Sync + Debug {
    /// Its length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether it has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Up to `len` bytes from `offset` on; fewer only where the file ends.
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>>;

    /// Appends bytes at the end.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Writes bytes at an offset. A gap before it reads as zeros.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file to this length.
    fn truncate(&mut self, len: u64) -> io::Result<()>;

    /// Returns when all bytes and the length are durable.
    fn sync(&mut self) -> io::Result<()>;

    /// The bytes that the file takes on the disk. Holes take none.
    fn allocated(&self) -> io::Result<u64> {
        self.len()
    }

    /// Returns the blocks of a range to the file system, after which they read as zeros. Returns `false`, without effect, if the
    /// file system has no holes.
    fn punch_hole(&mut self, _range: Range<u64>) -> io::Result<bool> {
        Ok(false)
    }

    /// Frees the space of a removed file in small steps, so that syncs of other files do not wait for all of it. Closing the
    /// file frees whatever is left.
    fn free(&mut self) {}
}

/// Held as long as a directory is in use.
pub trait Lock: Send + Sync + Debug {}
