//! Writes the durable log: in order, in batches, off the asynchronous threads.
//!
//! Whoever changes the log queues a record. One task at a time has all that is queued written and synchronised, by a
//! thread of the log's own, and only then says so; what is queued meanwhile is the next batch. An error is final: what the disk holds is unknown from
//! then on, so nothing is retried, everything that waits is told, and raft stops.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

use super::log_record::{Head, LogRecord};
use super::types::LogId;
use crate::runtime::{Environment, Worker};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::timeout_scale::RecentDurations;
use crate::wal::files::Files;
use crate::wal::segments::Log;

/// The log on the disk.
#[derive(Debug)]
pub(super) struct Journal {
    pub(super) files: Arc<dyn Files>,
    queue: Mutex<Queue>,
    /// Held while a batch is written.
    writer: Mutex<Writer>,
    /// The thread that writes, from the first batch until the log is closed.
    thread: Mutex<Option<Worker>>,
    /// Held while a snapshot is written or read.
    pub(super) snapshots: Mutex<()>,
    /// How long it takes to make a batch durable.
    sync_latencies: Mutex<RecentDurations>,
}

/// What is not yet on the disk.
#[derive(Debug, Default)]
struct Queue {
    batch: Batch,
    /// Written with the next batch; it is not worth one of its own.
    committed: Option<Option<LogId>>,
    is_writing: bool,
    failed: Option<Failure>,
}

/// Records that are written together, and who waits for them.
#[derive(Debug, Default)]
struct Batch {
    records: Vec<LogRecord>,
    /// How many calls of `append` are among them.
    appends: usize,
    acks: Vec<oneshot::Sender<Result<(), Failure>>>,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.records.is_empty() && self.acks.is_empty()
    }

    fn purged(&self) -> Option<u64> {
        let purged = self.records.iter().filter_map(|record| match record {
            LogRecord::Purge(upto) => Some(upto.index),
            _ => None,
        });
        purged.max()
    }
}

/// What became of a batch: whom to tell, and what may be removed.
#[derive(Debug, Default)]
struct Outcome {
    purged: Option<u64>,
    appends: usize,
    acks: Vec<oneshot::Sender<Result<(), Failure>>>,
}

/// Why nothing is written any more.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    kind: io::ErrorKind,
    text: Arc<str>,
}

impl Failure {
    fn new(error: &io::Error) -> Self {
        let advice = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "make room on the disk, then start the node again"
            }
            _ => "look at the disk and at the system's log, then start the node again",
        };
        let text = format!(
            "the data directory cannot be written: {error}. Nothing is retried, since what the disk holds is unknown \
             now: {advice}"
        );
        Self {
            kind: error.kind(),
            text: text.into(),
        }
    }

    fn closed() -> Self {
        Self {
            kind: io::ErrorKind::NotConnected,
            text: "the store was closed".into(),
        }
    }

    pub(super) fn error(&self) -> io::Error {
        io::Error::new(self.kind, &*self.text)
    }
}

/// The files, and what the records in them come to.
#[derive(Debug)]
pub(super) struct Writer {
    log: Log,
    head: Head,
}

pub(super) fn encode(record: &LogRecord) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(record).map_err(io::Error::other)
}

impl Writer {
    pub(super) fn new(log: Log, head: Head) -> Self {
        Self { log, head }
    }

    /// Rolls over at another size, for tests.
    #[cfg(test)]
    pub(super) fn roll_at(&mut self, bytes: u64) {
        self.log.roll_at(bytes);
    }

    fn put(&mut self, record: &LogRecord) -> io::Result<()> {
        if self.log.is_full() {
            let checkpoint = encode(&LogRecord::Checkpoint(self.head.clone()))?;
            self.log.roll(&checkpoint)?;
        }
        let applied = self.head.apply(record);
        applied.map_err(|what| io::Error::new(io::ErrorKind::InvalidInput, what))?;
        self.log.append(&encode(record)?, record.index());
        Ok(())
    }

    /// Hands records to the operating system.
    pub(super) fn write(&mut self, records: &[LogRecord]) -> io::Result<()> {
        records.iter().try_for_each(|record| self.put(record))?;
        self.log.write()
    }

    /// Makes durable what was written, and removes segments whose entries were purged up to `purged`.
    pub(super) fn sync(&mut self, purged: Option<u64>) -> io::Result<()> {
        if !mutated(Mutant::FlushAcknowledgedEarly) {
            self.log.sync()?;
        }
        match purged {
            Some(purged) => self.log.release(purged),
            None => Ok(()),
        }
    }

    /// Writes, without waiting for the disk, that all before is durable: should the last record be damaged one day, it
    /// is not mistaken for a torn one.
    fn mark_durable(&mut self, committed: Option<Option<LogId>>) -> io::Result<()> {
        let committed = committed.unwrap_or(self.head.committed);
        self.write(&[LogRecord::Committed(committed)])
    }
}

impl Journal {
    pub(super) fn new(files: Arc<dyn Files>, writer: Writer) -> Self {
        Self {
            files,
            queue: Mutex::default(),
            writer: Mutex::new(writer),
            thread: Mutex::default(),
            snapshots: Mutex::default(),
            sync_latencies: Mutex::default(),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The queue, unless nothing is written any more.
    fn open_queue(&self) -> io::Result<MutexGuard<'_, Queue>> {
        let queue = self.queue();
        match &queue.failed {
            Some(failure) => Err(failure.error()),
            None => Ok(queue),
        }
    }

    /// An error if nothing is written any more.
    pub(super) fn check(&self) -> io::Result<()> {
        self.open_queue().map(|_| ())
    }

    /// Queues a record that nobody waits for.
    pub(super) fn push(&self, record: LogRecord) -> io::Result<()> {
        self.open_queue()?.batch.records.push(record);
        Ok(())
    }

    /// Queues entries; that they are durable is told to the sink of [`run`](Self::run).
    pub(super) fn push_append(&self, entries: Vec<LogRecord>) -> io::Result<()> {
        let mut queue = self.open_queue()?;
        queue.batch.records.extend(entries);
        queue.batch.appends += 1;
        Ok(())
    }

    /// Notes how far the log is committed; written with whatever is written next.
    pub(super) fn set_committed(&self, committed: Option<LogId>) -> io::Result<()> {
        self.open_queue()?.committed = Some(committed);
        Ok(())
    }

    /// Queues a record, if one is given. What is returned ends when all that was queued is durable.
    pub(super) fn push_and_sync(
        &self,
        record: Option<LogRecord>,
    ) -> io::Result<impl Future<Output = io::Result<()>> + use<>> {
        let (sender, done) = oneshot::channel();
        let mut queue = self.open_queue()?;
        queue.batch.records.extend(record);
        queue.batch.acks.push(sender);
        Ok(async move {
            let done = done.await.unwrap_or_else(|_| Err(Failure::closed()));
            done.map_err(|failure| failure.error())
        })
    }

    /// Sees to it that what is queued is written. `landed` is told how many appends are durable, or that none will be.
    pub(super) fn kick<F>(self: &Arc<Self>, on_flushed: F)
    where
        F: Fn(Result<usize, Failure>) + Send + Sync + 'static,
    {
        {
            let mut queue = self.queue();
            if queue.is_writing || queue.batch.is_empty() {
                return;
            }
            queue.is_writing = true;
        }
        let environment = Environment::current();
        let journal = self.clone();
        let clock = environment.clone();
        environment.spawn(async move { journal.run(clock, on_flushed).await });
    }

    async fn run<F>(self: Arc<Self>, environment: Environment, on_flushed: F)
    where
        F: Fn(Result<usize, Failure>) + Send + Sync + 'static,
    {
        loop {
            {
                let mut queue = self.queue();
                if queue.batch.is_empty() || queue.failed.is_some() {
                    queue.is_writing = false;
                    return;
                }
            }
            let began = environment.now();
            let (outcome, written) = self.flush_batch(&environment).await;
            self.sync_latencies().note(environment.now().since(began));
            let result = written.map_err(|error| self.fail(&error));
            on_flushed(result.clone().map(|()| outcome.appends));
            for ack in outcome.acks {
                let _ = ack.send(result.clone());
            }
            if result.is_err() {
                return;
            }
        }
    }

    fn sync_latencies(&self) -> MutexGuard<'_, RecentDurations> {
        self.sync_latencies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// How long it takes at present to make a batch durable.
    pub(super) fn sync_latency(&self) -> Duration {
        self.sync_latencies().typical()
    }

    /// Has the log's thread do a job.
    fn write<F, T>(
        &self,
        environment: &Environment,
        job: F,
    ) -> io::Result<impl Future<Output = Option<T>> + use<F, T>>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        let worker = match &mut *thread {
            Some(worker) => worker,
            none => none.insert(environment.worker("funk-log")?),
        };
        Ok(worker.run(job))
    }

    /// Writes and synchronises the next batch.
    async fn flush_batch(self: &Arc<Self>, environment: &Environment) -> (Outcome, io::Result<()>) {
        let panicked = || Err(io::Error::other("the writer of the log panicked"));
        let delay = self.files.delay();
        let journal = self.clone();
        let job = move || {
            let mut writer = journal.writer();
            let (outcome, written) = journal.write_batch(&mut writer);
            let synced = match written {
                Ok(()) if delay.is_zero() => journal.sync(&mut writer, outcome.purged),
                written => written,
            };
            (outcome, synced)
        };
        let done = match self.write(environment, job) {
            Ok(done) => done.await,
            Err(error) => return (Outcome::default(), Err(error)),
        };
        let (outcome, written) = done.unwrap_or_else(|| (Outcome::default(), panicked()));
        if delay.is_zero() || written.is_err() {
            return (outcome, written);
        }
        // A simulated disk: the power may go while it is busy.
        environment.sleep(delay).await;
        let (journal, purged) = (self.clone(), outcome.purged);
        let job = move || journal.sync(&mut journal.writer(), purged);
        let synced = match self.write(environment, job) {
            Ok(synced) => synced.await.unwrap_or_else(panicked),
            Err(error) => Err(error),
        };
        (outcome, synced)
    }

    /// Takes all that is queued, and hands it to the operating system. It is taken under the writer's lock: what is
    /// queued first is written first, whoever writes.
    fn write_batch(&self, writer: &mut Writer) -> (Outcome, io::Result<()>) {
        let (batch, committed) = {
            let mut queue = match self.open_queue() {
                Ok(queue) => queue,
                Err(error) => return (Outcome::default(), Err(error)),
            };
            (std::mem::take(&mut queue.batch), queue.committed.take())
        };
        let outcome = Outcome {
            purged: batch.purged(),
            appends: batch.appends,
            acks: batch.acks,
        };
        let mut records = batch.records;
        records.extend(committed.map(LogRecord::Committed));
        let written = writer.write(&records);
        (outcome, written)
    }

    fn sync(&self, writer: &mut Writer, purged: Option<u64>) -> io::Result<()> {
        self.check()?;
        writer.sync(purged)?;
        let committed = {
            let mut queue = self.queue();
            if !queue.batch.is_empty() {
                // What is written next says it as well.
                return Ok(());
            }
            queue.committed.take()
        };
        writer.mark_durable(committed)
    }

    /// From now on nothing is written.
    pub(super) fn fail(&self, error: &io::Error) -> Failure {
        let mut queue = self.queue();
        queue.is_writing = false;
        let failure = queue.failed.get_or_insert_with(|| Failure::new(error));
        let failure = failure.clone();
        let left = std::mem::take(&mut queue.batch);
        drop(queue);
        for ack in left.acks {
            let _ = ack.send(Err(failure.clone()));
        }
        failure
    }

    /// Writes what is queued and refuses everything from then on. Blocks.
    pub(super) fn close(&self) {
        let mut writer = self.writer();
        let (outcome, written) = self.write_batch(&mut writer);
        let closed = written.and_then(|()| self.sync(&mut writer, outcome.purged));
        let was_open = self.queue().failed.replace(Failure::closed()).is_none();
        if let (true, Err(error)) = (was_open, closed) {
            tracing::error!(%error, "the end of the log could not be written");
        }
        *self.thread.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Rolls over at another size, for tests.
    #[cfg(test)]
    pub(super) fn roll_at(&self, bytes: u64) {
        self.writer().roll_at(bytes);
    }
}
