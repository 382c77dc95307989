//! [`FencedDir`]: files that successive owners of a shard share.
//!
//! | entry in the folder | content |
//! | --- | --- |
//! | `NAME` | what was written |
//! | `.NAME.token` | the lock and the newest token, which all releases share: [`token_file`] |
//! | `.NAME.fence/` | the newest token and the operations in flight, which fence without the lock: [`fence`] |

use std::collections::BTreeMap;
use std::io;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::oneshot;

use crate::runtime::Environment;
use crate::storage::private;
use crate::types::ids::Epoch;

mod fence;
mod mount;
mod spelling;
#[cfg(test)]
mod tests;
mod token_file;

use fence::Fence;
use mount::{Mount, Paths, System};
use token_file::TokenFile;

/// Maximum length of a file name, in bytes. File systems allow 255, and the hidden entries add a suffix.
const MAX_FILE_NAME_BYTES: usize = 240;

/// A folder of files that only the newest owner of a shard can change: a store that checks fencing tokens.
///
/// Each file remembers the largest token with which it was read or written, and rejects smaller ones. So once a new owner has
/// read a file, an earlier one that was suspended in the middle of a write cannot change it any more. Files are replaced
/// atomically, and are durable when [`write`](Self::write) returns.
///
/// # Concurrent requests
///
/// **It does not serialize the requests of one owner.** They all have the same token, so two that each read a file, change it
/// and write it back both succeed, and one update is lost. Hold a lock from the read to the write:
///
/// ```
/// use funk::{FencedDir, FencedError, ServiceRequest};
/// use tokio::sync::Mutex;
///
/// // One mutex for all requests of this process; or one for each shard or file.
/// async fn add_apples(carts: &Mutex<FencedDir>, request: ServiceRequest) -> Result<(), FencedError> {
///     let carts = carts.lock().await;
///     let token = request.guard.epoch();
///     let cart = carts.read("ann", token).await?.unwrap_or_default();
///     carts.write("ann", token, [&cart[..], b"apples\n"].concat()).await
/// }
/// ```
///
/// # File systems
///
/// All nodes need the same folder, on a file system that renames atomically and shows a client the current entries of a
/// directory that it has just changed. Local file systems and NFS do. Mounts of object stores and folders that are
/// synchronised in the background do not.
///
/// - A file is locked while it is read or written. If a process is suspended just then, the next owner waits for that one file
///   until the process resumes or exits, or NFS takes its lock away.
/// - Fencing does not depend on that lock: a new owner revokes the writes in flight before it reads. So it holds after a lock
///   was lost, and on NFS mounts with `nolock` or `local_lock`. The exception is a node that still runs a release without
///   revocation, which creates no `.NAME.fence` directories: it fences, and is fenced, reliably only while locks hold.
/// - Where the file system ignores case, the first spelling of a name keeps the file, and any other fails with
///   [`FencedError::CaseConflict`].
///
/// # Cancel safety
///
/// The methods may be cancelled by dropping their futures, as a request's deadline does. A cancelled write may still happen, but
/// never after a read or write that began later.
#[derive(Clone, Debug)]
pub struct FencedDir {
    path: Arc<PathBuf>,
    mount: Arc<dyn Mount>,
    /// By the names of the files that are in use.
    queues: Arc<Mutex<BTreeMap<String, Weak<Queue>>>>,
}

// Part of the released API, and not inferred through `dyn Mount`. The real mount has no state.
impl UnwindSafe for FencedDir {}
impl RefUnwindSafe for FencedDir {}

/// Serializes the operations on one file, so that only the first of them tries its lock and needs a thread.
type Queue = tokio::sync::Mutex<()>;

/// Why an operation of a [`FencedDir`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FencedError {
    /// A later owner has read or written the file. The caller has lost the shard and must discard its state.
    #[error("token {used} is too old: a later owner has used this file with token {newest}")]
    Stale {
        /// The token that was rejected.
        used: Epoch,
        /// The newest one that the file has seen.
        newest: Epoch,
    },
    /// The name is empty or too long for a file.
    #[error(
        "{0:?} cannot be the name of a file: it must have 1 to 240 bytes, or fewer with characters that must be escaped"
    )]
    Name(String),
    /// The file system ignores case, and the folder has a name that differs from this one only in case.
    #[error(
        "{name:?} and {existing:?} are the same file on this file system: use names in one case, or a case-sensitive file system"
    )]
    CaseConflict {
        /// The file name that was rejected.
        name: String,
        /// The file name that was used first.
        existing: String,
    },
    /// The folder cannot be read or written. A write or removal may have happened all the same.
    #[error("{path}: {error}")]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> FencedError + use<> {
    let path = path.to_owned();
    move |error| FencedError::Io { path, error }
}

impl FencedDir {
    /// Opens a folder, or creates it. Only its owner can read a new one. If the nodes run as different users, create it beforehand.
    ///
    /// # Errors
    ///
    /// [`FencedError::Io`] if the folder cannot be created.
    pub fn open(dir: impl Into<PathBuf>) -> Result<Self, FencedError> {
        let dir = dir.into();
        private::dir()
            .recursive(true)
            .create(&dir)
            .map_err(io_error(&dir))?;
        Ok(Self {
            path: Arc::new(dir),
            mount: Arc::new(System),
            queues: Arc::default(),
        })
    }

    /// Reads a file, or returns `None` if it does not exist. Older tokens are rejected from now on.
    ///
    /// # Errors
    ///
    /// [`FencedError::Stale`] if the file has seen a newer token. The other variants report a bad name or an IO error.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, though the token may be recorded all the same.
    pub async fn read(&self, name: &str, token: Epoch) -> Result<Option<Vec<u8>>, FencedError> {
        self.on_file(name, token, |fence| fence.read()).await
    }

    /// Creates or atomically replaces a file.
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read). After [`FencedError::Io`] the write may have happened.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the write may still happen, but never after an operation that began later.
    pub async fn write(
        &self,
        name: &str,
        token: Epoch,
        content: impl Into<Vec<u8>>,
    ) -> Result<(), FencedError> {
        let content = content.into();
        self.on_file(name, token, move |fence| fence.write(&content))
            .await
    }

    /// Removes a file if it exists. Its token is kept.
    ///
    /// # Errors
    ///
    /// As for [`write`](Self::write).
    ///
    /// # Cancel safety
    ///
    /// As for [`write`](Self::write).
    pub async fn remove(&self, name: &str, token: Epoch) -> Result<(), FencedError> {
        self.on_file(name, token, |fence| fence.remove()).await
    }

    /// Works on a file under its lock, on a thread that may block.
    async fn on_file<T: Send + 'static>(
        &self,
        name: &str,
        token: Epoch,
        work: impl FnOnce(&Fence) -> Result<T, FencedError> + Send + 'static,
    ) -> Result<T, FencedError> {
        let file = file_name(name).ok_or_else(|| FencedError::Name(name.to_owned()))?;
        let turn = self.queue(file.clone()).lock_owned().await;
        let paths = Paths {
            mount: self.mount.clone(),
            dir: self.path.clone(),
            file,
        };
        let environment = Environment::current();
        let id = environment.next_seed();
        // The receiver is dropped with this future, which tells the thread to give up.
        let (caller, _waiting) = oneshot::channel::<()>();
        let job = move || {
            // A thread outlives a future that is dropped. It keeps the turn, so that threads do not pile up on a slow disk.
            let _turn = turn;
            let mut token_file = TokenFile::lock(&paths, &caller)?;
            spelling::check(&paths, token_file.is_new)?;
            token_file.claim(token)?;
            work(&Fence::new(paths, token, id))
        };
        let done = environment.blocking(job).await;
        let no_thread = || io::Error::other("no thread could be started for it");
        done.unwrap_or_else(|| Err(io_error(&self.path)(no_thread())))
    }

    fn queue(&self, file: String) -> Arc<Queue> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        queues
            .get(&file)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                queues.retain(|_, queue| queue.strong_count() > 0);
                let queue = Arc::default();
                queues.insert(file, Arc::downgrade(&queue));
                queue
            })
    }
}

/// Rejects a token that is older than the newest one.
fn check_token(used: Epoch, newest: Epoch) -> Result<(), FencedError> {
    match newest > used {
        true => Err(FencedError::Stale { used, newest }),
        false => Ok(()),
    }
}

/// For the mock of a [`FencedDir`], which must refuse the same names.
///
/// # Errors
///
/// [`FencedError::Name`].
pub fn check_file_name(name: &str) -> Result<(), FencedError> {
    let file = file_name(name).map(drop);
    file.ok_or_else(|| FencedError::Name(name.to_owned()))
}

/// Escapes a name for the file system: any byte with a possible special meaning becomes `%` and two hex digits.
fn file_name(name: &str) -> Option<String> {
    let mut file = String::new();
    for (at, byte) in name.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => file.push(byte as char),
            b'.' if at > 0 => file.push('.'),
            _ => file += &format!("%{byte:02X}"),
        }
    }
    (1..=MAX_FILE_NAME_BYTES)
        .contains(&file.len())
        .then_some(file)
}
