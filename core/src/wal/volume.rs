//! [`Volume`]: the part of a data directory that belongs to the extension's state, and the threads that read it.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use futures_util::FutureExt;
use tokio::sync::Notify;

use super::files::{File, Files, Space};
use super::{StorageError, sync_dir};
use crate::runtime::{Environment, Worker};
use crate::types::sync::lock;
use crate::types::unfinished::{Tracker, Unfinished, Work};

/// The file's name. It has no store id, so that a recovery can keep the file.
pub const FILE: &str = "entities";
const DRAFT_SUFFIX: &str = ".new";
/// An empty file that exists while [`FILE`] may hold an incomplete update (rule D12).
pub const PARTIAL_MARK: &str = "entities.partial";

/// Whether the directory has the [`PARTIAL_MARK`].
pub(crate) fn is_partial(files: &dyn Files) -> io::Result<bool> {
    Ok(files.list()?.iter().any(|name| name == PARTIAL_MARK))
}

/// Durably removes [`FILE`] and its mark, if they exist.
pub(crate) fn remove(files: &dyn Files) -> io::Result<()> {
    let names = files.list()?;
    for name in [FILE, PARTIAL_MARK] {
        if names.iter().any(|found| found == name) {
            files.remove(name)?;
            files.sync_dir()?;
        }
    }
    Ok(())
}

/// Whether this is the name of a file that never replaced [`FILE`].
pub(crate) fn is_temporary(name: &str) -> bool {
    name.starts_with(FILE) && name.ends_with(DRAFT_SUFFIX)
}

/// Each lane has a thread, so that a long scan delays no load.
#[derive(Clone, Copy, Debug)]
pub enum Lane {
    /// Few rows, for which requests wait.
    Loads,
    /// Ranges, which requests may wait for.
    Scans,
    /// Backups and other long reads.
    Background,
}

/// One for each start of raft. Clones share it.
#[derive(Clone)]
pub struct Volume(Arc<Shared>);

struct Shared {
    files: Arc<dyn Files>,
    is_durable: bool,
    environment: Environment,
    /// Each operation on a file holds it for reading, so none is in flight once it is set.
    is_closed: RwLock<bool>,
    /// Whether it is closed or has failed.
    is_stopped: AtomicBool,
    /// Whether a task writes the requested checkpoints.
    has_checkpoint_task: AtomicBool,
    known_space: Mutex<Option<Space>>,
    checkpoint: Notify,
    drafts: AtomicU64,
    readers: [OnceLock<Option<Worker>>; 3],
    /// Set once the node runs.
    tracker: OnceLock<Tracker>,
    on_failure: Box<dyn Fn(String) + Send + Sync>,
    /// The offset and the description of the first corruption.
    corruption: OnceLock<(u64, String)>,
}

impl fmt::Debug for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Volume({:?})", self.0.files.path(FILE))
    }
}

impl Volume {
    /// A volume of no running node, in a directory that the caller has locked.
    pub fn offline(files: Arc<dyn Files>) -> Self {
        Self::new(files, true, drop)
    }

    pub(crate) fn new(
        files: Arc<dyn Files>,
        is_durable: bool,
        on_failure: impl Fn(String) + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            files,
            is_durable,
            environment: Environment::current().ordinary(),
            is_closed: RwLock::new(false),
            is_stopped: AtomicBool::new(false),
            has_checkpoint_task: AtomicBool::new(false),
            known_space: Mutex::default(),
            checkpoint: Notify::new(),
            drafts: AtomicU64::new(0),
            readers: Default::default(),
            tracker: OnceLock::new(),
            on_failure: Box::new(on_failure),
            corruption: OnceLock::new(),
        }))
    }

    /// Whether it is on a disk. A node without a data directory has one in memory, for a state that it receives.
    pub fn is_durable(&self) -> bool {
        self.0.is_durable
    }

    /// Notes whether a task writes the requested checkpoints.
    pub fn set_has_checkpoint_task(&self, has_task: bool) {
        self.0.has_checkpoint_task.store(has_task, Relaxed);
    }

    /// Whether a thread may block until a requested checkpoint has ended. A simulation has only one thread.
    pub fn can_await_checkpoint(&self) -> bool {
        self.0.has_checkpoint_task.load(Relaxed)
            && !self.0.environment.is_simulated()
            && !self.is_stopped()
    }

    /// Has the node begin a checkpoint soon.
    pub fn request_checkpoint(&self) {
        self.0.checkpoint.notify_one();
    }

    pub(crate) async fn checkpoint_requested(&self) {
        self.0.checkpoint.notified().await;
    }

    /// The size of the file system, if it is known. Blocks.
    pub fn space(&self) -> Option<Space> {
        let space = self.0.files.space();
        *lock(&self.0.known_space) = space;
        space
    }

    /// See [`Files::pins_extents`]. Blocks.
    pub fn pins_extents(&self) -> bool {
        self.0.files.pins_extents()
    }

    /// The latest result of [`space`](Self::space). Does not block.
    pub fn known_space(&self) -> Option<Space> {
        *lock(&self.0.known_space)
    }

    /// Whether the directory has the [`PARTIAL_MARK`].
    pub fn is_partial(&self) -> io::Result<bool> {
        self.gated(|| is_partial(&*self.0.files))
    }

    /// Durably creates or removes the [`PARTIAL_MARK`].
    pub fn set_partial(&self, is_wanted: bool) -> io::Result<()> {
        let files = &*self.0.files;
        self.gated(|| {
            match (is_partial(files)?, is_wanted) {
                (false, true) => drop(files.create(PARTIAL_MARK)?),
                (true, false) => files.remove(PARTIAL_MARK)?,
                _ => return Ok(()),
            }
            sync_dir(files)
        })
    }

    /// Durably removes [`FILE`] and its mark.
    pub fn remove(&self) -> io::Result<()> {
        self.gated(|| remove(&*self.0.files))
    }

    /// See [`Files::delay`].
    pub(crate) fn delay(&self) -> std::time::Duration {
        self.0.files.delay()
    }

    /// Opens [`FILE`], if it exists.
    pub fn open(&self) -> io::Result<Option<VolumeFile>> {
        match self.gated(|| self.0.files.open(FILE)) {
            Ok(writer) => self.file(FILE, writer, None).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates a draft, which is removed again unless it is [published](VolumeFile::publish).
    pub fn create(&self) -> io::Result<VolumeFile> {
        let number = self.0.drafts.fetch_add(1, Relaxed);
        let name = format!("{FILE}-{number}{DRAFT_SUFFIX}");
        let writer = self.gated(|| self.0.files.create(&name))?;
        self.file(&name, writer, Some(name.clone()))
    }

    fn file(
        &self,
        name: &str,
        writer: Box<dyn File>,
        draft: Option<String>,
    ) -> io::Result<VolumeFile> {
        Ok(VolumeFile {
            volume: self.clone(),
            reader: self.gated(|| self.0.files.open(name))?,
            writer: Some(Mutex::new(writer)),
            draft: Mutex::new(draft),
        })
    }

    fn gated<T>(&self, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_closed = self.0.is_closed.read();
        match *is_closed.as_deref().unwrap_or(&true) {
            true => Err(io::Error::other("the store was closed")),
            false => operation(),
        }
    }

    /// Makes all later operations fail, so that another incarnation can use the directory. Blocks.
    pub(crate) fn close(&self) {
        self.0.is_stopped.store(true, Relaxed);
        let is_closed = self.0.is_closed.write();
        *is_closed.unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// Whether it is closed or has failed.
    pub fn is_stopped(&self) -> bool {
        self.0.is_stopped.load(Relaxed)
    }

    /// Runs a job that reads the disk. The result is `None` if it panicked, or no thread could be started.
    pub fn read<T: Send + 'static>(
        &self,
        lane: Lane,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Pin<Box<dyn Future<Output = Option<T>> + Send>> {
        let start = || self.0.environment.worker("funk-reader").ok();
        match self.0.readers[lane as usize].get_or_init(start) {
            Some(reader) => Box::pin(reader.run(job)),
            None => Box::pin(std::future::ready(None)),
        }
    }

    /// Like [`read`](Self::read), for rows that requests wait for. The job counts as unfinished work while it runs (rule M26).
    pub fn load<T: Send + 'static>(
        &self,
        lane: Lane,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Pin<Box<dyn Future<Output = Option<T>> + Send>> {
        let (volume, delay) = (self.clone(), self.0.files.read_delay());
        if delay.is_zero() {
            return self.read(lane, move || volume.track_read(job));
        }
        let (environment, work) = (&self.0.environment, self.begin_read());
        let read = environment.sleep(delay).map(|()| {
            work.into_iter().for_each(Unfinished::succeed);
            job()
        });
        // Spawned, because a real read cannot be cancelled either.
        Box::pin(environment.spawn(read).map(Result::ok))
    }

    /// Runs a job that reads the disk on this thread. It counts as unfinished work meanwhile.
    pub fn track_read<T>(&self, job: impl FnOnce() -> T) -> T {
        let work = self.begin_read();
        let result = job();
        work.into_iter().for_each(Unfinished::succeed);
        result
    }

    fn begin_read(&self) -> Option<Unfinished> {
        Some(self.0.tracker.get()?.begin(Work::DiskRead))
    }

    /// Reports later reads to this tracker.
    pub(crate) fn report_to(&self, tracker: &Tracker) {
        self.0.tracker.get_or_init(|| tracker.clone());
    }

    /// The error for a file whose content is wrong. It says how to rejoin.
    pub fn corrupt(&self, offset: u64, what: impl ToString) -> io::Error {
        let found = (offset, what.to_string());
        self.damaged(self.0.corruption.get_or_init(|| found)).into()
    }

    /// The first error of [`corrupt`](Self::corrupt).
    pub fn corruption(&self) -> Option<StorageError> {
        Some(self.damaged(self.0.corruption.get()?))
    }

    fn damaged(&self, (offset, what): &(u64, String)) -> StorageError {
        StorageError::Damaged {
            file: self.0.files.path(FILE),
            offset: *offset,
            what: what.clone(),
        }
    }

    /// The error for a file of a later release.
    pub fn other_version(&self, found: u32, supported: u32) -> io::Error {
        let file = self.0.files.path(FILE);
        let error = StorageError::OtherVersion {
            file,
            found,
            supported,
        };
        error.into()
    }

    /// Stops the node, unless it has stopped already.
    pub fn fail(&self, error: &io::Error) {
        self.0.is_stopped.store(true, Relaxed);
        let reason = match self.corruption() {
            Some(corruption) => corruption.to_string(),
            None => {
                let file = self.0.files.path(FILE);
                let advice = super::advice(error);
                format!("{} cannot be used: {error}; {advice}", file.display())
            }
        };
        let report = || {
            (self.0.on_failure)(reason);
            Ok(())
        };
        // Fails if the volume is closed, which has then caused the error.
        let _ = self.gated(report);
    }
}

/// An open file of a [`Volume`]. Reads do not wait for writes.
#[derive(Debug)]
pub struct VolumeFile {
    volume: Volume,
    reader: Box<dyn File>,
    /// Taken only by `drop`.
    writer: Option<Mutex<Box<dyn File>>>,
    /// Its name until it is published.
    draft: Mutex<Option<String>>,
}

impl VolumeFile {
    /// The volume that it belongs to.
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    fn writer(&self) -> MutexGuard<'_, Box<dyn File>> {
        let writer = self.writer.as_ref().expect("not dropped yet");
        writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`File::len`].
    pub fn size(&self) -> io::Result<u64> {
        self.volume.gated(|| self.reader.len())
    }

    /// See [`File::read`].
    pub fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.volume.gated(|| self.reader.read(offset, len))
    }

    /// See [`File::write_at`].
    pub fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.volume.gated(|| self.writer().write_at(offset, bytes))
    }

    /// See [`File::allocated`].
    pub fn allocated(&self) -> io::Result<u64> {
        self.volume.gated(|| self.reader.allocated())
    }

    /// See [`File::punch_hole`].
    pub fn punch_hole(&self, range: std::ops::Range<u64>) -> io::Result<bool> {
        self.volume.gated(|| self.writer().punch_hole(range))
    }

    /// See [`File::sync`].
    pub fn sync(&self) -> io::Result<()> {
        self.volume.gated(|| self.writer().sync())
    }

    /// Durably replaces [`FILE`] by this draft, whose content must be durable.
    pub fn publish(&self) -> io::Result<()> {
        let draft = self.draft.lock();
        let Some(name) = draft.unwrap_or_else(PoisonError::into_inner).take() else {
            return Ok(());
        };
        let files = &*self.volume.0.files;
        let publish = || files.rename(&name, FILE).and_then(|()| sync_dir(files));
        self.volume.gated(publish)
    }
}

impl Drop for VolumeFile {
    /// Rule 10 of the store: a file that was replaced or abandoned is freed in the background.
    fn drop(&mut self) {
        let (shared, writer) = (&self.volume.0, self.writer.take());
        let draft = self.draft.get_mut().ok().and_then(Option::take);
        let remove = || draft.map_or(Ok(()), |name| shared.files.remove(&name));
        // The next start removes a draft that is left.
        if self.volume.gated(remove).is_ok()
            && let Some(Ok(mut file)) = writer.map(Mutex::into_inner)
            && let Ok(cleaner) = shared.environment.worker("funk-cleaner")
        {
            drop(cleaner.run(move || file.free()));
        }
    }
}
