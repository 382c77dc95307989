//! Writes the durable log in order, with group commit, off the async threads.
//!
//! Each change of the log queues a record. A single task has the log's own thread write and fsync everything that is queued, and
//! only then acknowledges it. Records queued meanwhile form the next batch.
//!
//! An I/O error is final, because the disk's contents are unknown afterwards: nothing is retried, all waiters fail, and raft
//! stops.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::oneshot;

use super::cleaner::Cleaner;
use super::log_record::{Head, LogRecord};
use super::types::LogId;
use crate::runtime::{Environment, Worker};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::types::timeout_scale::RecentDurations;
use crate::wal::files::Files;
use crate::wal::segments::Log;

/// An idle log is synced this often, so that a disk that hangs is noticed before it is needed.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The log on the disk.
#[derive(Debug)]
pub(super) struct Journal {
    pub(super) files: Arc<dyn Files>,
    pub(super) cleaner: Cleaner,
    queue: Mutex<Queue>,
    /// Held while a batch is written.
    writer: Mutex<Writer>,
    /// The thread that writes, from the first batch until the log is closed.
    thread: Mutex<Option<Worker>>,
    /// Held while a snapshot is written or read.
    pub(super) snapshots: Mutex<()>,
    /// Recent times to make a batch durable.
    sync_latencies: Mutex<RecentDurations>,
    /// Gets the first error.
    on_failure: Mutex<Option<OnFailure>>,
}

struct OnFailure(Box<dyn FnOnce(String) + Send>);

impl fmt::Debug for OnFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnFailure")
    }
}

/// What is not yet on the disk.
#[derive(Debug, Default)]
struct Queue {
    batch: Batch,
    /// Written with the next batch. It does not justify a batch of its own.
    committed: Option<Option<LogId>>,
    is_writing: bool,
    /// When the latest batch was begun.
    began: Option<Time>,
    failed: Option<Failure>,
}

/// Records that are written together, and their waiters.
#[derive(Debug, Default)]
struct Batch {
    records: Vec<LogRecord>,
    /// The index of an earlier purge that has left segments to remove.
    unreleased: Option<u64>,
    /// The number of `append` calls in the batch.
    appends: usize,
    /// Whether to sync even if there is nothing to write.
    is_probe: bool,
    acks: Vec<oneshot::Sender<Result<(), Failure>>>,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.records.is_empty()
            && self.acks.is_empty()
            && !self.is_probe
            && self.unreleased.is_none()
    }

    fn purged(&self) -> Option<u64> {
        let purged = self.records.iter().filter_map(|record| match record {
            LogRecord::Purge(upto) => Some(upto.index),
            _ => None,
        });
        purged.max().max(self.unreleased)
    }
}

/// What remains to do once a batch is written: the waiters to notify, and the index up to which segments can be removed.
#[derive(Debug, Default)]
struct Outcome {
    purged: Option<u64>,
    appends: usize,
    acks: Vec<oneshot::Sender<Result<(), Failure>>>,
}

/// Why the journal has stopped writing.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    kind: io::ErrorKind,
    text: Arc<str>,
}

impl Failure {
    fn new(error: &io::Error) -> Self {
        let advice = crate::wal::advice(error);
        let text = format!(
            "the data directory cannot be written: {error}. Nothing is retried, because the disk's contents are now \
             unknown: {advice}"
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

/// The segment files, and the metadata that results from their records.
#[derive(Debug)]
pub(super) struct Writer {
    log: Log,
    head: Head,
    /// Whether the last record proves all earlier ones durable.
    is_marked: bool,
}

pub(super) fn encode(record: &LogRecord) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(record).map_err(io::Error::other)
}

impl Writer {
    pub(super) fn new(log: Log, head: Head) -> Self {
        Self {
            log,
            head,
            is_marked: false,
        }
    }

    /// Overrides the segment size, for tests.
    #[cfg(test)]
    pub(super) fn roll_at(&mut self, bytes: u64) {
        self.log.roll_at(bytes);
    }

    fn roll(&mut self) -> io::Result<()> {
        let checkpoint = encode(&LogRecord::Checkpoint(self.head.clone()))?;
        self.log.roll(&checkpoint)
    }

    fn put(&mut self, record: &LogRecord) -> io::Result<()> {
        self.is_marked = false;
        if self.log.is_full() {
            self.roll()?;
        }
        let applied = self.head.apply(record);
        applied.map_err(|what| io::Error::new(io::ErrorKind::InvalidInput, what))?;
        self.log.append(&encode(record)?, record.index());
        Ok(())
    }

    /// Writes records without syncing them.
    pub(super) fn write(&mut self, records: &[LogRecord]) -> io::Result<()> {
        records.iter().try_for_each(|record| self.put(record))?;
        self.log.write()
    }

    /// Syncs all written records, then removes the segments that hold only entries up to `purged`.
    pub(super) fn sync(&mut self, purged: Option<u64>) -> io::Result<()> {
        if !mutated(Mutant::FlushAcknowledgedEarly) {
            self.log.sync()?;
        }
        if let Some(purged) = purged {
            while self.log.release(purged)?.is_some() {}
        }
        Ok(())
    }

    /// Writes, without syncing, a record that proves all earlier ones durable. Later corruption of the last synced record is then
    /// not mistaken for a torn write.
    fn mark_durable(&mut self, committed: Option<Option<LogId>>) -> io::Result<()> {
        // Or probes would make an idle log grow.
        if self.is_marked && committed.is_none() {
            return Ok(());
        }
        let committed = committed.unwrap_or(self.head.committed);
        self.write(&[LogRecord::Committed(committed)])?;
        self.is_marked = true;
        Ok(())
    }
}

impl Journal {
    pub(super) fn new(files: Arc<dyn Files>, writer: Writer) -> Self {
        Self {
            files,
            cleaner: Cleaner::default(),
            queue: Mutex::default(),
            writer: Mutex::new(writer),
            thread: Mutex::default(),
            snapshots: Mutex::default(),
            sync_latencies: Mutex::default(),
            on_failure: Mutex::default(),
        }
    }

    /// Sets the function that gets the first error. Raft alone would miss the error of a write that it has not requested, such as
    /// a probe or the sync before a checkpoint.
    pub(super) fn on_failure(&self, report: impl FnOnce(String) + Send + 'static) {
        if !mutated(Mutant::FailedLogUnnoticed) {
            *lock(&self.on_failure) = Some(OnFailure(Box::new(report)));
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        lock(&self.writer)
    }

    /// Locks the queue. Fails if the journal has failed or is closed.
    fn open_queue(&self) -> io::Result<MutexGuard<'_, Queue>> {
        let queue = self.queue();
        match &queue.failed {
            Some(failure) => Err(failure.error()),
            None => Ok(queue),
        }
    }

    /// Fails if the journal has failed or is closed.
    pub(super) fn check(&self) -> io::Result<()> {
        self.open_queue().map(|_| ())
    }

    /// Queues a record without waiting for it.
    pub(super) fn push(&self, record: LogRecord) -> io::Result<()> {
        self.open_queue()?.batch.records.push(record);
        Ok(())
    }

    /// Queues entries. The callback of [`kick`](Self::kick) is called when they are durable.
    pub(super) fn push_append(&self, entries: Vec<LogRecord>) -> io::Result<()> {
        let mut queue = self.open_queue()?;
        queue.batch.records.extend(entries);
        queue.batch.appends += 1;
        Ok(())
    }

    /// Sets the commit index, to be written with the next batch.
    pub(super) fn set_committed(&self, committed: Option<LogId>) -> io::Result<()> {
        self.open_queue()?.committed = Some(committed);
        Ok(())
    }

    /// Queues `record`, if any. The returned future completes when everything queued so far is durable.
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

    /// Starts the writing task unless it is running. After each batch, `on_flushed` gets the number of appends that became
    /// durable, or the failure.
    pub(super) fn kick<F>(self: &Arc<Self>, on_flushed: F)
    where
        F: Fn(Result<usize, Failure>) + Send + Sync + 'static,
    {
        {
            let mut queue = self.queue();
            if queue.is_writing || queue.batch.is_empty() {
                return;
            }
            (queue.is_writing, queue.began) = (true, None);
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
            self.queue().began = Some(began);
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

    /// Rule M20: returns how long the current batch has been in flight. Queues an empty one if the log is idle.
    pub(super) fn probe(&self, now: Time) -> Duration {
        let mut queue = self.queue();
        let elapsed = now.since(*queue.began.get_or_insert(now));
        if queue.is_writing {
            return elapsed;
        }
        queue.batch.is_probe |= elapsed >= PROBE_INTERVAL
            && queue.failed.is_none()
            && !mutated(Mutant::IdleDiskUnprobed);
        Duration::ZERO
    }

    /// Whether [`probe`](Self::probe) has queued a batch.
    pub(super) fn has_probe(&self) -> bool {
        self.queue().batch.is_probe
    }

    fn sync_latencies(&self) -> MutexGuard<'_, RecentDurations> {
        lock(&self.sync_latencies)
    }

    /// The typical recent time to make a batch durable.
    pub(super) fn sync_latency(&self) -> Duration {
        self.sync_latencies().typical()
    }

    pub(super) fn last_sync_latency(&self) -> Duration {
        self.sync_latencies().last()
    }

    /// Runs a job on the log's thread.
    fn write<F, T>(
        &self,
        environment: &Environment,
        job: F,
    ) -> io::Result<impl Future<Output = Option<T>> + use<F, T>>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let mut thread = lock(&self.thread);
        let worker = match &mut *thread {
            Some(worker) => worker,
            none => none.insert(environment.worker("funk-log")?),
        };
        Ok(worker.run(job))
    }

    /// Writes and synchronises the next batch.
    async fn flush_batch(self: &Arc<Self>, environment: &Environment) -> (Outcome, io::Result<()>) {
        let panicked = || Err(io::Error::other("the log writer panicked"));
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
        // A simulated disk can lose power between the write and the sync.
        environment.sleep(delay).await;
        let (journal, purged) = (self.clone(), outcome.purged);
        let job = move || journal.sync(&mut journal.writer(), purged);
        let synced = match self.write(environment, job) {
            Ok(synced) => synced.await.unwrap_or_else(panicked),
            Err(error) => Err(error),
        };
        (outcome, synced)
    }

    /// Takes the queued batch and writes it without syncing. Taking it under the writer's lock keeps records in queue order,
    /// whichever thread writes.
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
        writer.sync(None)?;
        writer.log.check_in_place()?;
        // One segment for each batch, because its appends wait for the removal (rule 10).
        if let Some(purged) = purged
            && let Some(segment) = writer.log.release(purged)?
        {
            self.cleaner.free(segment);
            self.queue().batch.unreleased = writer.log.can_release(purged).then_some(purged);
        }
        let committed = {
            let mut queue = self.queue();
            if !queue.batch.is_empty() {
                // The next batch will prove this one durable.
                return Ok(());
            }
            queue.committed.take()
        };
        writer.mark_durable(committed)
    }

    /// Begins a new segment. Returns its number, and the highest index in the earlier ones. Blocks.
    pub(super) fn seal(&self) -> io::Result<(u64, Option<u64>)> {
        let mut writer = self.writer();
        self.check()?;
        writer.roll().map_err(|error| self.fail(&error).error())?;
        Ok((*writer.log.segments().end(), writer.log.highest_sealed()))
    }

    /// The number of the oldest segment. Blocks.
    pub(super) fn oldest_segment(&self) -> io::Result<u64> {
        self.check()?;
        Ok(*self.writer().log.segments().start())
    }

    /// Stops the journal permanently, reports the error and fails all waiters.
    pub(super) fn fail(&self, error: &io::Error) -> Failure {
        let mut queue = self.queue();
        queue.is_writing = false;
        let is_first = queue.failed.is_none();
        let failure = queue.failed.get_or_insert_with(|| Failure::new(error));
        let failure = failure.clone();
        let left = std::mem::take(&mut queue.batch);
        drop(queue);
        let report = lock(&self.on_failure).take();
        if let Some(OnFailure(report)) = report.filter(|_| is_first) {
            report(failure.text.to_string());
        }
        for ack in left.acks {
            let _ = ack.send(Err(failure.clone()));
        }
        failure
    }

    /// Rejects all later writes, including the mark that [`close`](Self::close) appends.
    pub(super) fn refuse_writes(&self) {
        self.queue().failed.get_or_insert_with(Failure::closed);
    }

    /// Flushes the queue and rejects all later writes. Blocks.
    pub(super) fn close(&self) {
        let mut writer = self.writer();
        let (outcome, written) = self.write_batch(&mut writer);
        let closed = written
            .and_then(|()| writer.sync(outcome.purged))
            .and_then(|()| writer.mark_durable(None));
        let was_open = self.queue().failed.replace(Failure::closed()).is_none();
        if let (true, Err(error)) = (was_open, closed) {
            tracing::error!(%error, "the end of the log could not be written");
        }
        *lock(&self.thread) = None;
    }

    /// Overrides the segment size, for tests.
    #[cfg(test)]
    pub(super) fn roll_at(&self, bytes: u64) {
        self.writer().roll_at(bytes);
    }
}
