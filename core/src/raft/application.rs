//! The application's state, on a thread of its own: the state machine hands it what is due, in order, and goes on with the
//! shard maps. So nothing of the protocol waits for the application.
//!
//! What the engine is told of the maps may therefore be ahead of the application. Where that matters, in giving shards to this
//! node, it is told so first ([`Input::Behind`]), and again when the application has come so far (rule S8).

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::ApplyResponder;
use tokio::sync::{mpsc, oneshot, watch};

use super::types::{Response, TypeConfig};
use super::{Failure, Stopped};
use crate::engine::Input;
use crate::runtime::{Environment, Worker};
use crate::types::ids::{Epoch, LogIndex, ShardId};
use crate::types::limits::MAX_STATE_BYTES;
use crate::types::state::{Applied, NoState, ReplicatedState, SnapshotWriter};

/// How long those who wait for an entry may wait for others to be applied after it: to wake them for each would cost more
/// than to apply it.
const NOTIFY_INTERVAL: Duration = Duration::from_millis(1);
/// What is told once nothing is applied any more.
const CLOSED: u64 = u64::MAX;

/// The application's state. It outlives a raft member that is thrown away. Clones are the same state.
#[derive(Clone)]
pub(crate) struct SharedState(Arc<Inner>);

struct Inner {
    state: Mutex<Box<dyn ReplicatedState>>,
    /// As it was at the start.
    initial: Bytes,
    /// The application has none: it is not worth a thread.
    is_empty: bool,
}

impl SharedState {
    /// `None`: the application has none.
    pub(crate) fn new(state: Option<Box<dyn ReplicatedState>>) -> io::Result<Self> {
        let is_empty = state.is_none();
        let state = state.unwrap_or_else(|| Box::new(NoState));
        let initial = state
            .begin_snapshot()
            .write(MAX_STATE_BYTES, MAX_STATE_BYTES)?;
        Ok(Self(Arc::new(Inner {
            initial: initial.into_iter().next().unwrap_or_default(),
            state: Mutex::new(state),
            is_empty,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Box<dyn ReplicatedState>> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes it what it was at the start. Waits for a call that is under way.
    pub(crate) fn reset(&self) {
        if let Err(error) = self.lock().restore(self.0.initial.clone()) {
            tracing::error!(%error, "the application cannot restore its own empty state");
        }
    }
}

/// Calls the application. A panic there leaves its state unknown: the node must not go on with it.
pub(super) fn guarded<T>(what: &str, call: impl FnOnce() -> T) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|_| {
        io::Error::other(format!(
            "the application panicked in {what} of its replicated state"
        ))
    })
}

/// How far the application has come.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// One more than the index of the latest entry that was applied.
    applied: AtomicU64,
    /// The same, now and then; [`CLOSED`]: no more will be.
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

    /// From now on nothing is applied.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.published.send_replace(CLOSED);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }
}

/// An entry that is the application's to apply: its token was its shard's.
pub(super) struct AppEntry {
    pub(super) index: LogIndex,
    pub(super) shard: Option<ShardId>,
    pub(super) epoch: Epoch,
    pub(super) bytes: Bytes,
    /// Whoever proposed it on this node.
    pub(super) responder: Option<ApplyResponder<TypeConfig>>,
}

/// What the state machine hands its work to.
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
    /// How many jobs the thread was given, and how many it has done.
    submitted: AtomicU64,
    done: AtomicU64,
    /// What the engine waits for.
    mark: Mutex<Option<Mark>>,
}

/// The engine was told of maps to which the application has still to come.
struct Mark {
    /// The entry that put them in force.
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

    /// Queues a job; after an error the node stops. Nothing comes of it if it failed, or if nothing is applied any more.
    fn submit<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&Shared, &mut dyn ReplicatedState) -> io::Result<T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.shared.submitted.fetch_add(1, Ordering::Relaxed);
        let (sender, done) = oneshot::channel();
        let shared = self.shared.clone();
        let job = move || {
            let mut state = shared.state.lock();
            if !shared.progress.is_closed() {
                match job(&shared, &mut **state) {
                    Ok(result) => drop(sender.send(result)),
                    Err(error) => shared.fail(&error),
                }
            }
            drop(state);
            shared.finish_job();
        };
        drop(self.thread.run(job));
        done
    }

    /// Applies these entries, after which all before `end` are applied.
    pub(super) fn apply(&mut self, entries: Vec<AppEntry>, end: u64) {
        if entries.is_empty() && self.shared.is_idle() {
            return self.shared.progress.reach(end);
        }
        let bytes: usize = entries.iter().map(|pending| pending.bytes.len()).sum();
        let unapplied = &self.shared.progress.unapplied;
        unapplied.fetch_add(bytes, Ordering::Relaxed);
        drop(self.submit(move |shared, state| shared.apply(state, entries, end)));
    }

    /// The maps that the engine is told next are those after the entry at `index`: tells it first, if the application has not
    /// come so far, and again when it has (rule S8). A node that owns nothing waits for more: that the application has nothing
    /// left to do. It may have come to the map, and still have a long log before it.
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
        // The driver gone: the node is stopping, and nobody asks any more.
        let _ = self.shared.inputs.send(Input::Behind(index));
    }

    /// The state as it is after all entries so far.
    pub(super) fn begin_snapshot(&mut self) -> oneshot::Receiver<SnapshotWriter> {
        self.submit(|_, state| guarded("snapshot", || state.begin_snapshot()))
    }

    /// Replaces the state by a snapshot, which holds all entries before `end`; `None`: by what it was at the start.
    pub(super) fn restore(&mut self, snapshot: Option<Bytes>, end: u64) {
        drop(self.submit(move |shared, state| {
            let snapshot = snapshot.unwrap_or_else(|| shared.state.0.initial.clone());
            let restored = guarded("restore", || state.restore(snapshot))?;
            restored.map_err(io::Error::other)?;
            shared.progress.reach(end);
            Ok(())
        }));
    }

    /// Returns when all is done that was given.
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
        self.mark.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether all is done that was given.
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

    fn apply(
        &self,
        state: &mut dyn ReplicatedState,
        entries: Vec<AppEntry>,
        end: u64,
    ) -> io::Result<()> {
        let mut published_at = self.environment.now();
        for pending in entries {
            if self.progress.is_closed() {
                return Ok(());
            }
            let entry = Applied {
                index: pending.index,
                shard: pending.shard,
                epoch: pending.epoch,
                bytes: &pending.bytes,
            };
            let answer = guarded("apply", || state.apply(entry))?;
            let (applied, now) = (pending.index.0 + 1, self.environment.now());
            if now >= published_at + NOTIFY_INTERVAL {
                published_at = now;
                self.progress.reach(applied);
            } else {
                self.progress.applied.store(applied, Ordering::Release);
            }
            let unapplied = &self.progress.unapplied;
            unapplied.fetch_sub(pending.bytes.len(), Ordering::Relaxed);
            if let Some(responder) = pending.responder {
                responder.send(Response::Applied(answer));
            }
        }
        self.progress.reach(end);
        Ok(())
    }
}
