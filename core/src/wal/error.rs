//! Errors of the data directory.

use std::io;
use std::path::{Path, PathBuf};

/// Why a data directory cannot be used. The text of each error says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The operating system reported an error: no such directory, no permission, no space, a broken disk.
    #[error("{path}: {action}: {source}", path = path.display())]
    Io {
        /// What was attempted.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another process, or another node in this process, has the directory open.
    #[error(
        "{dir} is in use by another process: stop that one first, or give each node a data directory of its own",
        dir = dir.display()
    )]
    Locked {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory holds no node's data.
    #[error("{dir} is not a data directory: no node has stored anything there", dir = dir.display())]
    Empty {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory belongs to a node with another name.
    #[error(
        "{dir} belongs to node `{found}`, not to `{expected}`: give each node a data directory of its own",
        dir = dir.display()
    )]
    OtherNode {
        /// The directory.
        dir: PathBuf,
        /// The node that it belongs to.
        found: String,
        /// The node that was to be started.
        expected: String,
    },
    /// The directory belongs to a node of another cluster.
    #[error(
        "{dir} belongs to cluster `{found}`, not to `{expected}`: start the node with the directory of this cluster, or \
         with an empty one to join it anew",
        dir = dir.display()
    )]
    OtherCluster {
        /// The directory.
        dir: PathBuf,
        /// The cluster that it belongs to.
        found: String,
        /// The cluster that the node was to be started in.
        expected: String,
    },
    /// The node has stopped for a cluster that was [recovered](crate::recover) from its own.
    #[error(
        "{dir} belongs to a cluster that has stopped for cluster {by}, which has replaced it by recovery. Keep the directory, which \
         may have newer writes. To join that cluster, start the node with a new directory. If that cluster is only a copy, stop it, \
         delete the file `successor` in this directory, and start the node again",
        dir = dir.display()
    )]
    Replaced {
        /// The directory.
        dir: PathBuf,
        /// The recovered cluster.
        by: crate::types::ids::ClusterId,
    },
    /// The directory was written by another release, in a format that this one does not read.
    #[error(
        "{file} has format version {found}; this release reads version {supported}: start the release that wrote it, or \
         move the directory away and let the node join anew",
        file = file.display()
    )]
    OtherVersion {
        /// The file that has this version.
        file: PathBuf,
        /// The version found.
        found: u32,
        /// The version that this release reads and writes.
        supported: u32,
    },
    /// A file is corrupt or missing, and an interrupted write cannot explain it.
    #[error(
        "{file} is damaged at offset {offset}: {what}. Data that this node acknowledged may be lost, so it does not start. To \
         rejoin: move the data directory away and start the node again; it comes back as a new member under its name and \
         gets all data from the others. Keep the old directory until they have a majority without it",
        file = file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The byte offset of the corruption.
        offset: u64,
        /// What is wrong.
        what: String,
    },
}

impl StorageError {
    /// Returns a function that wraps an I/O error.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}

/// What an operator should do about a disk that has failed with this error.
///
/// A start needs room for one segment of the log, and for the checkpoint of one entry (rule D16).
pub(crate) fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free some disk space, then restart the node (free at least 128 MiB)"
        }
        io::ErrorKind::NotFound => {
            "stop whatever removes files there, then see \"After the loss of a directory\" in docs/operating/store.md"
        }
        _ => "check the disk and the system log, then restart the node",
    }
}

/// A [`StorageError`] that has only a file name. [`at`](Self::at) adds the directory.
#[derive(Debug)]
pub(crate) enum Fault {
    Io(&'static str, String, io::Error),
    Version(String, u32),
    Corrupt(String, u64, String),
}

impl Fault {
    pub(crate) fn corrupt(file: &str, offset: u64, what: impl ToString) -> Self {
        Self::Corrupt(file.to_owned(), offset, what.to_string())
    }

    /// Returns a function that wraps an I/O error with the action and the file name.
    pub(crate) fn io(action: &'static str, file: &str) -> impl Fn(io::Error) -> Self + use<> {
        let file = file.to_owned();
        move |error| Self::Io(action, file.clone(), error)
    }

    /// Converts to the public error, with the file's full path.
    pub(crate) fn at(self, files: &dyn super::files::Files) -> StorageError {
        match self {
            Self::Io(action, file, source) => StorageError::Io {
                action,
                path: files.path(&file),
                source,
            },
            Self::Version(file, found) => StorageError::OtherVersion {
                file: files.path(&file),
                found,
                supported: super::FORMAT_VERSION,
            },
            Self::Corrupt(file, offset, what) => StorageError::Damaged {
                file: files.path(&file),
                offset,
                what,
            },
        }
    }
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io { ref source, .. } => io::Error::new(source.kind(), error.to_string()),
            error => io::Error::new(io::ErrorKind::InvalidData, error.to_string()),
        }
    }
}
