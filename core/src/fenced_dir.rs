//! [`FencedDir`]: files that several owners share, one after the other.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::ids::Epoch;
use crate::runtime::Environment;

/// Longest name of a file here, in bytes, of 255 that file systems take: there is an ending to it.
const MAX_FILE_NAME_BYTES: usize = 240;
/// Digits of a token in its file: always as many, so that one write replaces them all.
const DIGITS: usize = 20;
/// How soon a file that is locked is tried again. Its owner usually needs no longer than the disk.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
/// The pause doubles up to this, because an owner that stands still may keep the lock for a long time.
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// A folder of files that only the newest owner of a shard can change: a store that checks fencing tokens.
///
/// Each file remembers the largest token by which it was read or written, and refuses smaller ones. So when a new owner has
/// read a file, an earlier one that was paused in the middle of a write cannot change it any more. Files are replaced as a
/// whole, and are on the disk when [`write`](Self::write) returns.
///
/// All nodes need the same folder, for example on NFS 4: its file system must have locks and replace files atomically.
///
/// A file is locked while it is read or written. If a process is paused just then, the next owner waits for that one file
/// until the process goes on or ends, or NFS takes its lock away. To give up, drop the future, as the deadline of a request
/// does. A write whose future was dropped may still happen, but never after a read or write that was begun later.
///
/// ```
/// # async fn carts(request: funk::ServiceRequest) -> Result<(), funk::FencedError> {
/// let carts = funk::FencedDir::open("/shared/carts")?;
/// let token = request.guard.epoch();
/// let cart = carts.read("ann", token).await?.unwrap_or_default();
/// carts.write("ann", token, [&cart[..], b"apples\n"].concat()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct FencedDir {
    path: Arc<PathBuf>,
    /// By the names of the files that are in use.
    queues: Arc<Mutex<BTreeMap<String, Weak<Queue>>>>,
}

/// Those who want one file take turns, so that only the first of them tries its lock and needs a thread.
type Queue = tokio::sync::Mutex<()>;

/// Why a [`FencedDir`] did not do it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FencedError {
    /// A later owner has read or written the file. This one has lost the shard: it must not go on with what it knows.
    #[error("token {used} is too old: a later owner has used this file with token {newest}")]
    Stale {
        /// The token that was refused.
        used: Epoch,
        /// The newest one that the file has seen.
        newest: Epoch,
    },
    /// The name is empty or too long for a file.
    #[error(
        "{0:?} cannot be the name of a file: it must have 1 to 240 bytes, or fewer with characters that must be escaped"
    )]
    Name(String),
    /// The folder cannot be read or written.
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
    /// Opens a folder, or creates it.
    pub fn open(dir: impl Into<PathBuf>) -> Result<Self, FencedError> {
        let dir = dir.into();
        fs::create_dir_all(&dir).map_err(io_error(&dir))?;
        Ok(Self {
            path: Arc::new(dir),
            queues: Arc::default(),
        })
    }

    /// Reads a file, `None` if there is none, and refuses older tokens from now on.
    pub async fn read(&self, name: &str, token: Epoch) -> Result<Option<Vec<u8>>, FencedError> {
        self.on_file(name, token, |path| match fs::read(path) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        })
        .await
    }

    /// Writes a file, in place of what was there.
    pub async fn write(
        &self,
        name: &str,
        token: Epoch,
        content: impl Into<Vec<u8>>,
    ) -> Result<(), FencedError> {
        let content = content.into();
        self.on_file(name, token, move |path| replace(path, &content))
            .await
    }

    /// Removes a file, if it is there. Its token stays.
    pub async fn remove(&self, name: &str, token: Epoch) -> Result<(), FencedError> {
        self.on_file(name, token, |path| match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => sync(path),
        })
        .await
    }

    /// Works on a file while nobody else does, if the token is good.
    async fn on_file<T: Send + 'static>(
        &self,
        name: &str,
        token: Epoch,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, FencedError> {
        let file = file_name(name).ok_or_else(|| FencedError::Name(name.to_owned()))?;
        let path = self.path.join(&file);
        // A name of a user never begins with a dot.
        let token_path = self.path.join(format!(".{file}.token"));
        let turn = self.queue(file).lock_owned().await;
        // The receiver goes with this future, and the thread sees that.
        let (caller, _waiting) = oneshot::channel::<()>();
        let job = move || {
            // A thread outlives a future that is dropped. It keeps the turn, so that threads do not pile up on a slow disk.
            let _turn = turn;
            let mut lock = lock(&token_path, &caller).map_err(io_error(&token_path))?;
            claim(&mut lock, &token_path, token)?;
            work(&path).map_err(io_error(&path))
        };
        let done = Environment::current().blocking(job).await;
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

/// Opens and locks the file of a token, unless the caller gives up first. The lock ends when the file is dropped.
#[allow(clippy::disallowed_methods, reason = "on a thread of its own")]
fn lock(path: &Path, caller: &oneshot::Sender<()>) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(false);
    let (file, mut pause) = (options.open(path)?, FIRST_PAUSE);
    loop {
        let tried = file.try_lock();
        // Asked after the lock was taken: if the caller gives up later, whatever it does next has to wait for this work.
        if caller.is_closed() {
            return Err(ErrorKind::Interrupted.into());
        }
        match tried {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(pause),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}

/// Notes the token in its locked file, unless that has seen a newer one.
fn claim(file: &mut File, path: &Path, token: Epoch) -> Result<(), FencedError> {
    let mut claim = || {
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let newest = match text.trim_end() {
            "" => 0,
            digits => digits
                .parse()
                .map_err(|_| io::Error::new(ErrorKind::InvalidData, "this is no token"))?,
        };
        if newest < token.0 {
            file.rewind()?;
            file.write_all(format!("{:0DIGITS$}\n", token.0).as_bytes())?;
            file.sync_all()?;
        }
        Ok(Epoch(newest))
    };
    let newest = claim().map_err(io_error(path))?;
    match newest > token {
        true => Err(FencedError::Stale {
            used: token,
            newest,
        }),
        false => Ok(()),
    }
}

/// Whoever reads sees the old content or the new one.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let new = path.with_file_name(format!(".{name}.new"));
    let mut file = File::create(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    sync(path)
}

/// Makes a change of the folder last.
fn sync(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(dir) if cfg!(unix) => File::open(dir)?.sync_all(),
        _ => Ok(()),
    }
}

/// A name as a file's: what could mean something to a file system is written as `%` and two digits.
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

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Barrier;

    use futures_util::FutureExt;
    use futures_util::future::try_join_all;
    use tokio::sync::mpsc;

    use super::*;

    /// Only a hang takes so long.
    const PATIENCE: Duration = Duration::from_secs(30);

    struct Scratch(FencedDir);

    impl Scratch {
        fn new(name: &str) -> Self {
            let dir = std::env::temp_dir().join(format!("funk-{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&dir);
            Self(FencedDir::open(dir).unwrap())
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&*self.0.path);
        }
    }

    #[tokio::test]
    async fn who_has_lost_the_shard_cannot_write_once_the_next_owner_has_read() {
        let scratch = Scratch::new("fenced");
        let dir = &scratch.0;
        let (old, new) = (Epoch(7), Epoch(9));
        assert_eq!(dir.read("ann", old).await.unwrap(), None);
        dir.write("ann", old, "apples").await.unwrap();
        assert_eq!(dir.read("ann", new).await.unwrap().unwrap(), b"apples");
        for refused in [
            dir.write("ann", old, "pears").await,
            dir.remove("ann", old).await,
            dir.read("ann", old).await.map(drop),
        ] {
            let Err(FencedError::Stale { used, newest }) = refused else {
                panic!("{refused:?}");
            };
            assert_eq!((used, newest), (old, new));
        }
        assert_eq!(dir.read("ann", new).await.unwrap().unwrap(), b"apples");
        dir.remove("ann", new).await.unwrap();
        assert_eq!(dir.read("ann", new).await.unwrap(), None);
        let refused = dir.write("ann", old, "pears").await;
        assert!(refused.is_err(), "the token goes with the file");
        dir.write("bob", old, "each file has its own")
            .await
            .unwrap();
    }

    /// Locks "ann", as an owner does that is then paused.
    fn lock_elsewhere(dir: &FencedDir) -> File {
        let file = File::create(dir.path.join(".ann.token")).unwrap();
        file.lock().unwrap();
        file
    }

    /// Starts to work on "ann" and gives up at once. The channel gets a message if the work is done all the same, and is
    /// closed when no thread has the work any more.
    fn abandon_work(dir: &FencedDir) -> mpsc::UnboundedReceiver<()> {
        let (sender, worked) = mpsc::unbounded_channel();
        let work = move |_: &Path| sender.send(()).map_err(io::Error::other);
        assert!(dir.on_file("ann", Epoch(1), work).now_or_never().is_none());
        worked
    }

    #[tokio::test]
    async fn no_thread_waits_for_a_lock_on_behalf_of_a_dropped_future() {
        let scratch = Scratch::new("fenced-threads");
        let _paused = lock_elsewhere(&scratch.0);
        let mut worked = abandon_work(&scratch.0);
        let ended = Environment::current().timeout(PATIENCE, worked.recv());
        assert_eq!(ended.await, Some(None));
    }

    #[tokio::test]
    async fn work_that_was_dropped_before_it_had_the_lock_is_never_done() {
        let scratch = Scratch::new("fenced-dropped");
        let paused = lock_elsewhere(&scratch.0);
        let mut worked = abandon_work(&scratch.0);
        drop(paused);
        assert_eq!(worked.recv().await, None);
    }

    #[tokio::test]
    async fn a_write_that_was_dropped_midway_ends_before_the_next_begins() {
        let scratch = Scratch::new("fenced-midway");
        let (dir, token) = (&scratch.0, Epoch(1));
        let (sender, mut begun) = mpsc::unbounded_channel();
        let slow_disk = Arc::new(Barrier::new(2));
        let disk = slow_disk.clone();
        let slow = dir.on_file("ann", token, move |path| {
            sender.send(()).unwrap();
            disk.wait();
            replace(path, b"dropped")
        });
        tokio::select! {
            _ = slow => unreachable!("the disk has not answered"),
            _ = begun.recv() => {}
        }
        // Opened anew, so that only the lock on the file stands between the two.
        let other = FencedDir::open(&*dir.path).unwrap();
        let mut later = pin!(other.write("ann", token, "acknowledged"));
        let tried = Environment::current().timeout(Duration::from_millis(20), &mut later);
        assert!(tried.await.is_none());
        slow_disk.wait();
        later.await.unwrap();
        let content = dir.read("ann", token).await.unwrap();
        assert_eq!(content.unwrap(), b"acknowledged");
    }

    #[tokio::test]
    async fn writes_that_wait_for_a_lock_keep_their_order() {
        let scratch = Scratch::new("fenced-order");
        let (dir, token) = (&scratch.0, Epoch(1));
        let paused = lock_elsewhere(dir);
        let writes = (0..5).map(|n| dir.write("ann", token, n.to_string()));
        let mut writes = pin!(try_join_all(writes));
        assert!((&mut writes).now_or_never().is_none());
        dir.write("bob", token, "need not wait").await.unwrap();
        drop(paused);
        writes.await.unwrap();
        assert_eq!(dir.read("ann", token).await.unwrap().unwrap(), b"4");
    }

    #[tokio::test]
    async fn any_text_is_a_name() {
        let scratch = Scratch::new("fenced-names");
        let (dir, token) = (&scratch.0, Epoch(1));
        let names = ["a/b", "..", ".hidden", "a b", "ä", "%2F", "a.b", ".a.token"];
        for name in names {
            dir.write(name, token, name).await.unwrap();
        }
        for name in names {
            let content = dir.read(name, token).await.unwrap().unwrap();
            assert_eq!(content, name.as_bytes());
        }
        for wrong in ["", &"x".repeat(241)] {
            let refused = dir.read(wrong, token).await;
            assert!(matches!(refused, Err(FencedError::Name(_))), "{refused:?}");
        }
    }

    #[tokio::test]
    async fn a_token_that_cannot_be_read_is_an_error() {
        let scratch = Scratch::new("fenced-damaged");
        let dir = &scratch.0;
        fs::write(dir.path.join(".ann.token"), "nonsense").unwrap();
        let refused = dir.write("ann", Epoch(1), "x").await.unwrap_err();
        assert!(refused.to_string().contains(".ann.token"), "{refused}");
    }
}
