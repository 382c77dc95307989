//! Runs the application's replicated state on its own thread, so that the protocol never waits for the application. The state
//! machine queues the application's entries in order and continues with the shard maps. While that thread is idle, small entries of
//! the extension are applied without waking it (rule D11).
//!
//! The maps that the engine sees may therefore be ahead of the application. That matters when this node acquires shards, so the
//! engine first gets [`Input::Behind`], and [`Input::CaughtUp`] once the application has reached the map (rule S8).

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::ApplyResponder;
use tokio::sync::{mpsc, oneshot, watch};

use super::combined_state::{CombinedSnapshot, CombinedState};
use super::extension_state::ExtensionState;
use super::types::{Response, TypeConfig};
use super::{Failure, Stopped};
use crate::engine::Input;
use crate::runtime::{Environment, Worker};
use crate::types::ids::{Epoch, LogIndex, ShardId};
use crate::types::limits::MAX_STATE_BYTES;
use crate::types::state::{Applied, ReplicatedState};
use crate::types::sync::lock;

/// How often waiters are woken while a batch is applied. Waking them for each entry would cost more than applying it.
const NOTIFY_INTERVAL: Duration = Duration::from_millis(1);
/// Entries of more bytes than this, together, would keep an async thread too long.
const MAX_INLINE_BYTES: usize = 32 << 10;
/// Published in place of an index once nothing more will be applied.
const CLOSED: u64 = u64::MAX;

/// The application's state. It outlives a discarded raft member. Clones share it.
#[derive(Clone)]
pub(crate) struct SharedState(Arc<Inner>);

struct Inner {
    state: Mutex<CombinedState>,
    /// A part of `state`, for those who must not wait for its lock.
    extension: Option<Arc<dyn ExtensionState>>,
    /// A snapshot of the initial state.
    initial: Bytes,
    /// The application has no replicated state, so it needs no thread.
    is_empty: bool,
}

impl SharedState {
    /// Either state is `None` if the program has none.
    pub(crate) fn new(
        application: Option<Box<dyn ReplicatedState>>,
        extension: Option<Arc<dyn ExtensionState>>,
    ) -> io::Result<Self> {
        let is_empty = application.is_none() && extension.is_none();
        let state = CombinedState::new(application, extension.clone())?;
        let initial = state
            .begin_snapshot(LogIndex(0))
            .write(MAX_STATE_BYTES, MAX_STATE_BYTES)?;
        Ok(Self(Arc::new(Inner {
            initial: initial.into_iter().next().unwrap_or_default(),
            state: Mutex::new(state),
            extension,
            is_empty,
        })))
    }

    pub(super) fn extension(&self) -> Option<Arc<dyn ExtensionState>> {
        self.0.extension.clone()
    }

    fn lock(&self) -> MutexGuard<'_, CombinedState> {
        lock(&self.0.state)
    }

    /// Restores the initial state, after any call in progress has returned. The extension's is reset when raft opens it.
    pub(crate) fn reset(&self) {
        if let Err(error) = self.lock().restore(self.0.initial.clone(), LogIndex(0)) {
            tracing::error!(%error, "the application cannot restore its own empty state");
        }
    }
}

/// Calls the application and turns a panic into an error. The state is unknown after a panic, so the node must stop.
pub(super) fn guarded<T>(what: &str, call: impl FnOnce() -> T) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|_| {
        io::Error::other(format!(
            "the application panicked in {what} of its replicated state"
        ))
    })
}

/// How much of the log the application has applied.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// One more than the index of the latest entry that was applied.
    applied: AtomicU64,
    /// `applied` as last published to waiters, or [`CLOSED`].
    published: watch::Sender<u64>,
    /// Bytes of entries that are still to be applied.
    unapplied: AtomicUsize,
    is_closed: AtomicBool,
}

impl Progress {
    fn reach(&self, applied: u64) {
        self.applied.store(applied, Ordering::Release);
        self.published.send_if_modified(|published| {
            let is_open = *published != CLOSED;
            if is_open {
                *published = applied;
            }
            is_open
        });
    }

    /// Returns once the entry at `index` has been applied.
    pub(super) async fn wait_for(&self, index: LogIndex) -> Result<(), Stopped> {
        if self.applied.load(Ordering::Acquire) > index.0 {
            return Ok(());
        }
        let mut published = self.published.subscribe();
        let reached = published.wait_for(|applied| *applied > index.0).await;
        match reached.map(|applied| *applied) {
            Ok(CLOSED) | Err(_) => Err(Stopped),
            Ok(_) => Ok(()),
        }
    }

    /// Bytes of entries that are still to be applied.
    pub(super) fn unapplied(&self) -> usize {
        self.unapplied.load(Ordering::Relaxed)
    }

    /// Stops applying entries, and fails all waiters.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.published.send_replace(CLOSED);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }
}

/// An application entry that passed the epoch check and is waiting to be applied.
pub(super) struct AppEntry {
    pub(super) index: LogIndex,
    pub(super) shard: Option<ShardId>,
    pub(super) epoch: Epoch,
    pub(super) bytes: Bytes,
    /// Present if the entry was proposed on this node.
    pub(super) responder: Option<ApplyResponder<TypeConfig>>,
}

impl AppEntry {
    fn as_applied(&self) -> Applied<'_> {
        Applied {
            index: self.index,
            shard: self.shard,
            epoch: self.epoch,
            bytes: &self.bytes,
        }
    }
}

/// The state machine's handle to the application's thread.
pub(super) struct Application {
    shared: Arc<Shared>,
    thread: Worker,
}

struct Shared {
    state: SharedState,
    progress: Arc<Progress>,
    inputs: mpsc::UnboundedSender<Input>,
    failure: Failure,
    environment: Environment,
    /// The numbers of submitted and of completed jobs.
    submitted: AtomicU64,
    done: AtomicU64,
    /// The point that the engine is waiting for the application to reach.
    mark: Mutex<Option<Mark>>,
}

/// A shard map that the engine has seen, but that the application has not reached yet.
struct Mark {
    /// The entry that committed the map.
    index: LogIndex,
    /// The last job before it.
    job: u64,
    is_owner: bool,
}

impl Application {
    pub(super) fn new(
        state: SharedState,
        progress: Arc<Progress>,
        inputs: mpsc::UnboundedSender<Input>,
        failure: Failure,
    ) -> io::Result<Self> {
        let environment = Environment::current();
        let thread = match state.0.is_empty {
            true => Worker::inline(),
            false => environment.state_worker()?,
        };
        let shared = Shared {
            state,
            progress,
            inputs,
            failure,
            environment,
            submitted: AtomicU64::new(0),
            done: AtomicU64::new(0),
            mark: Mutex::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
            thread,
        })
    }

    /// Queues a job. If it fails, the node stops. The receiver gets no value if the job fails or applying has stopped.
    fn submit<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&Shared, &mut CombinedState) -> io::Result<T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.shared.submitted.fetch_add(1, Ordering::Relaxed);
        let (sender, done) = oneshot::channel();
        let shared = self.shared.clone();
        let job =
            move || shared.run(|state| job(&shared, state).map(|result| drop(sender.send(result))));
        drop(self.thread.run(job));
        done
    }

    /// Queues these entries. Once they are applied, so is every entry before index `end`.
    pub(super) fn apply(&mut self, entries: Vec<AppEntry>, end: u64) {
        if entries.is_empty() && self.shared.is_idle() {
            return self.shared.progress.reach(end);
        }
        let bytes: usize = entries.iter().map(|pending| pending.bytes.len()).sum();
        let unapplied = &self.shared.progress.unapplied;
        unapplied.fetch_add(bytes, Ordering::Relaxed);
        let mut entries = VecDeque::from(entries);
        if bytes > MAX_INLINE_BYTES || !self.shared.is_idle() {
            return drop(self.submit(move |shared, state| shared.apply(state, entries, end)));
        }
        self.shared.submitted.fetch_add(1, Ordering::Relaxed);
        let shared = self.shared.clone();
        self.thread.begin_inline(move || {
            shared.try_apply(&mut entries);
            if entries.is_empty() {
                shared.progress.reach(end);
                shared.finish_job();
                return None;
            }
            Some(move || shared.run(|state| shared.apply(state, entries, end)))
        });
    }

    /// Call before sending the engine the maps as of `index`. If the application is behind, sends [`Input::Behind`] now and
    /// [`Input::CaughtUp`] when it reaches `index` (rule S8). A node that owns nothing also waits for the queue to empty, because
    /// a long backlog may follow the map.
    pub(super) fn mark(&mut self, index: LogIndex, is_owner: bool) {
        let mut mark = self.shared.mark();
        if self.shared.is_idle() {
            return;
        }
        let job = self.shared.submitted.load(Ordering::Relaxed);
        *mark = Some(Mark {
            index,
            job,
            is_owner,
        });
        // Fails only if the driver has exited, which means that the node is stopping.
        let _ = self.shared.inputs.send(Input::Behind(index));
    }

    /// Begins a snapshot of the state after all entries queued so far, which are those before `end`.
    pub(super) fn begin_snapshot(&mut self, end: LogIndex) -> oneshot::Receiver<CombinedSnapshot> {
        self.submit(move |_, state| guarded("snapshot", || state.begin_snapshot(end)))
    }

    /// Restores a snapshot that covers all entries before `end`. `None` restores the initial state.
    pub(super) fn restore(&mut self, snapshot: Option<Bytes>, end: u64) {
        drop(self.submit(move |shared, state| {
            let snapshot = snapshot.unwrap_or_else(|| shared.state.0.initial.clone());
            guarded("restore", || state.restore(snapshot, LogIndex(end)))??;
            shared.progress.reach(end);
            Ok(())
        }));
    }

    /// Waits until all queued jobs have completed.
    pub(super) async fn wait_idle(&mut self) -> io::Result<()> {
        let done = self.submit(|_, _| Ok(()));
        done.await.map_err(|_| {
            let reason = self.shared.failure.reason();
            io::Error::other(reason.unwrap_or_else(|| "raft has stopped".to_owned()))
        })
    }
}

impl Shared {
    fn mark(&self) -> MutexGuard<'_, Option<Mark>> {
        lock(&self.mark)
    }

    /// Whether all queued jobs have completed.
    fn is_idle(&self) -> bool {
        self.done.load(Ordering::Acquire) == self.submitted.load(Ordering::Relaxed)
    }

    fn finish_job(&self) {
        let done = self.done.fetch_add(1, Ordering::Release) + 1;
        let reached = |mark: &mut Mark| done >= mark.job && (mark.is_owner || self.is_idle());
        if let Some(mark) = self.mark().take_if(reached) {
            let _ = self.inputs.send(Input::CaughtUp(mark.index));
        }
    }

    fn fail(&self, error: &io::Error) {
        self.progress.close();
        self.failure.record(error.to_string());
    }

    /// Runs a submitted job, unless applying has stopped.
    fn run(&self, job: impl FnOnce(&mut CombinedState) -> io::Result<()>) {
        let mut state = self.state.lock();
        if !self.progress.is_closed()
            && let Err(error) = job(&mut state)
        {
            self.fail(&error);
        }
        drop(state);
        self.finish_job();
    }

    fn apply(
        &self,
        state: &mut CombinedState,
        entries: VecDeque<AppEntry>,
        end: u64,
    ) -> io::Result<()> {
        let mut published_at = self.environment.now();
        for entry in entries {
            if self.progress.is_closed() {
                return Ok(());
            }
            let applied = guarded("apply", || state.apply(entry.as_applied()));
            let response = applied.map_err(|error| {
                io::Error::other(format!(
                    "{error}, at entry {}; start the node with a release that can apply this entry",
                    entry.index
                ))
            })??;
            let now = self.environment.now();
            if now >= published_at + NOTIFY_INTERVAL {
                published_at = now;
                self.progress.reach(entry.index.0 + 1);
            }
            self.complete(entry, response);
        }
        self.progress.reach(end);
        Ok(())
    }

    /// Applies and removes the first entries, as long as that does not block.
    fn try_apply(&self, entries: &mut VecDeque<AppEntry>) {
        let Ok(mut state) = self.state.0.state.try_lock() else {
            return;
        };
        while !self.progress.is_closed()
            && let Some(entry) = entries.pop_front()
        {
            let applied = guarded("apply", || state.try_apply(entry.as_applied()));
            match applied.inspect_err(|error| self.fail(error)) {
                Ok(Some(response)) => self.complete(entry, response),
                _ => return entries.push_front(entry),
            }
        }
    }

    fn complete(&self, entry: AppEntry, response: Bytes) {
        let Progress {
            applied, unapplied, ..
        } = &*self.progress;
        applied.store(entry.index.0 + 1, Ordering::Release);
        unapplied.fetch_sub(entry.bytes.len(), Ordering::Relaxed);
        if let Some(responder) = entry.responder {
            responder.send(Response::Applied(response));
        }
    }
}
