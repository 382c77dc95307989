//! The file layer on a real file system.

use std::fs::{self, OpenOptions, TryLockError};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use super::files::{File, Files, Lock, STEP_BYTES};
use super::private;

/// The file that is locked while the directory is in use. It is not removed on unlock.
pub const LOCK_FILE: &str = "lock";

/// A directory in the file system.
#[derive(Clone, Debug)]
pub struct Disk {
    dir: PathBuf,
}

impl Disk {
    /// Opens the directory, creating it and its parents if necessary. Only their owner can read those that are new.
    pub fn create(dir: &Path) -> io::Result<Self> {
        let parent = dir.parent().filter(|parent| *parent != Path::new(""));
        if let Some(parent) = parent.filter(|parent| !parent.exists()) {
            Self::create(parent)?;
        }
        match private::dir().create(dir) {
            Ok(()) => sync_directory(parent.unwrap_or(Path::new(".")))?,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
            Err(error) => return Err(error),
        }
        Self::open(dir)
    }

    /// Opens an existing directory.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::read_dir(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
        })
    }
}

#[cfg(unix)]
fn sync_directory(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

// A directory cannot be opened as a file here; the file system's journal keeps creations in order.
#[cfg(not(unix))]
fn sync_directory(_dir: &Path) -> io::Result<()> {
    Ok(())
}

impl Files for Disk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for file in fs::read_dir(&self.dir)? {
            let file = file?;
            // Subdirectories (`lost+found`) and names that are not UTF-8 are not ours.
            if file.path().is_file() {
                names.extend(file.file_name().into_string().ok());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        let mut options = private::file();
        let options = options.read(true).write(true).create(true).truncate(true);
        let file = options.open(self.path(name))?;
        Ok(Box::new(DiskFile(file)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let mut options = OpenOptions::new();
        let path = self.path(name);
        // A read-only copy can still be inspected. Writing to it fails.
        let file = match options.read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => fs::File::open(&path)?,
            opened => opened?,
        };
        Ok(Box::new(DiskFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        sync_directory(&self.dir)
    }

    fn lock(&self) -> io::Result<Option<Box<dyn Lock>>> {
        let mut options = private::file();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(self.path(LOCK_FILE))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Box::new(DiskLock(file)))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    #[cfg(unix)]
    fn inode(&self, name: &str) -> io::Result<u64> {
        Ok(std::os::unix::fs::MetadataExt::ino(&fs::metadata(
            self.path(name),
        )?))
    }

    #[cfg(unix)]
    fn space(&self) -> Option<super::files::Space> {
        let found = rustix::fs::statvfs(&self.dir).ok()?;
        // Some virtual file systems report no size.
        (found.f_blocks > 0).then(|| super::files::Space {
            available: found.f_bavail.saturating_mul(found.f_frsize),
            total: found.f_blocks.saturating_mul(found.f_frsize),
        })
    }

    #[cfg(target_os = "linux")]
    fn pins_extents(&self) -> bool {
        const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;
        // The type of the field depends on the platform, and the number fits 32 bits.
        rustix::fs::statfs(&self.dir).is_ok_and(|found| found.f_type as u32 == BTRFS_SUPER_MAGIC)
    }
}

/// The operating system releases the lock when the file is closed, however the process exits.
#[derive(Debug)]
struct DiskLock(fs::File);

impl Drop for DiskLock {
    fn drop(&mut self) {
        // Closing is not enough: a child process that another thread is starting shares the file until its `exec`.
        _ = self.0.unlock();
    }
}

impl Lock for DiskLock {}

#[derive(Debug)]
struct DiskFile(fs::File);

#[cfg(unix)]
impl DiskFile {
    fn read_some(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        std::os::unix::fs::FileExt::read_at(&self.0, bytes, offset)
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.0, bytes, offset)
    }
}

#[cfg(windows)]
impl DiskFile {
    fn read_some(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        std::os::windows::fs::FileExt::seek_read(&self.0, bytes, offset)
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.seek(SeekFrom::Start(offset))?;
        self.0.write_all(bytes)
    }
}

impl File for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, mut len: usize) -> io::Result<Vec<u8>> {
        // A corrupt header may claim any length.
        if len as u64 > STEP_BYTES {
            len = self.len()?.saturating_sub(offset).min(len as u64) as usize;
        }
        let (mut bytes, mut filled) = (vec![0; len], 0);
        while filled < len {
            match self.read_some(&mut bytes[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        bytes.truncate(filled);
        Ok(bytes)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.seek(SeekFrom::End(0))?;
        self.0.write_all(bytes)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&mut self) -> io::Result<()> {
        // This syncs the length with the data, but not the timestamps.
        self.0.sync_data()
    }

    #[cfg(unix)]
    fn allocated(&self) -> io::Result<u64> {
        Ok(std::os::unix::fs::MetadataExt::blocks(&self.0.metadata()?) * 512)
    }

    #[cfg(target_os = "linux")]
    fn punch_hole(&mut self, range: std::ops::Range<u64>) -> io::Result<bool> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::{Errno, retry_on_intr};

        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match retry_on_intr(|| fallocate(&self.0, flags, range.start, range.end - range.start)) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(unix)]
    fn free(&mut self) {
        use std::os::unix::fs::MetadataExt;

        // A backup may have a hard link to it.
        let unlinked = self.0.metadata().ok().filter(|file| file.nlink() == 0);
        let mut len = unlinked.map_or(0, |file| file.len());
        while len > 0 {
            len = len.saturating_sub(STEP_BYTES);
            if self.truncate(len).and_then(|()| self.sync()).is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_process_does_not_keep_the_directory_locked() {
        let dir = std::env::temp_dir().join(format!("funk-unlock-{}", std::process::id()));
        let disk = Disk::create(&dir).unwrap();
        let file = fs::File::create(disk.path(LOCK_FILE)).unwrap();
        file.try_lock().unwrap();
        let _inherited = file.try_clone().unwrap();
        let lock = DiskLock(file);
        assert!(disk.lock().unwrap().is_none());
        drop(lock);
        let is_free = disk.lock().unwrap().is_some();
        fs::remove_dir_all(dir).unwrap();
        assert!(is_free);
    }
}
