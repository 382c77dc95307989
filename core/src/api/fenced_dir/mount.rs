//! The paths that belong to one file, and the seam at which tests imitate other file systems.

use std::fmt::Debug;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Sees the path of each operation just before the operating system does.
pub(super) trait Mount: Debug + Send + Sync {
    /// For an operation on an existing entry, which a network file system may look up in its cache.
    fn lookup(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(path.to_owned())
    }

    /// For an operation that creates or replaces an entry, which always reaches the server.
    fn create(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }

    fn try_lock(&self, file: &File) -> Result<(), TryLockError> {
        file.try_lock()
    }
}

/// The file system as it is.
#[derive(Debug)]
pub(super) struct System;

impl Mount for System {}

/// One file of a folder.
pub(super) struct Paths {
    pub(super) mount: Arc<dyn Mount>,
    pub(super) dir: Arc<PathBuf>,
    /// Escaped, so it never begins with a dot.
    pub(super) file: String,
}

impl Paths {
    pub(super) fn content(&self) -> PathBuf {
        self.dir.join(&self.file)
    }

    pub(super) fn hidden(&self, suffix: &str) -> PathBuf {
        self.dir.join(format!(".{}.{suffix}", self.file))
    }

    pub(super) fn fence(&self) -> PathBuf {
        self.hidden("fence")
    }

    /// Creates an empty directory in the fence, and the fence if it is missing.
    pub(super) fn create_in_fence(&self, name: &str) -> io::Result<()> {
        fs::create_dir_all(self.mount.create(&self.fence().join(name)))
    }

    /// The names in a directory; none if it is missing.
    pub(super) fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries = if_exists(self.mount.lookup(dir).and_then(fs::read_dir))?;
        let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        let entries = entries.into_iter().flatten();
        entries.map(|entry| entry.map(name)).collect()
    }

    pub(super) fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(if_exists(self.mount.lookup(path).and_then(fs::metadata))?.is_some())
    }

    /// Removes a file if it is there.
    pub(super) fn remove_file(&self, path: &Path) -> io::Result<()> {
        if_exists(self.mount.lookup(path).and_then(fs::remove_file)).map(drop)
    }

    /// Makes the entries of a directory durable.
    pub(super) fn sync(&self, dir: &Path) -> io::Result<()> {
        match cfg!(unix) {
            true => File::open(self.mount.lookup(dir)?)?.sync_all(),
            false => Ok(()),
        }
    }
}

/// `None` in place of "no such file".
pub(super) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
