//! Work that continues on a shard after its handler has returned: a response body, or an upgraded connection.
//!
//! The work is cancelled when the shard must be released, even if nothing polls it. So a client that stops reading cannot keep
//! the shard. Managed work is also held while the lease is out (rule S6a), and is ended early in a hand-over.

use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Task;

use super::{Gate, Streams};
use crate::mutants::{Mutant, mutated};
use crate::owner::shard::Shard;

/// How long managed work is held for the lease to return. A node that is cut off never learns that its shards have moved.
const MAX_HOLD: Duration = Duration::from_secs(5);
/// How often a hand-over asks whether managed work is [due](Work::is_due).
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Who polls: a connection may be read and written by different tasks.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Reader,
    Writer,
}

pub(super) trait Work: Send + 'static {
    const IS_SOCKET: bool = false;

    /// Whether managed work is to be cut, now that a hand-over has waited this long for it.
    fn is_due(&self, waited: Duration) -> bool;

    /// Called before work that is cut is dropped.
    fn cut(&mut self) {}
}

/// Work that holds a shard until this is dropped, or the shard must go.
pub(super) struct GuardedWork<T> {
    shared: Arc<Shared<T>>,
    watch: Task<()>,
}

struct Shared<T> {
    streams: Arc<Streams>,
    state: Mutex<State<T>>,
}

struct State<T> {
    /// `None`: it was cut.
    running: Option<Running<T>>,
    /// The work is managed, and a hand-over of its shard has begun.
    is_closing: bool,
    /// Of each [`Side`].
    wakers: [Option<Waker>; 2],
}

/// The fields are dropped in this order, so the guard goes last.
struct Running<T> {
    work: T,
    upload: Option<Gate>,
    shard: Shard,
}

impl<T> Shared<T> {
    fn state(&self) -> MutexGuard<'_, State<T>> {
        lock(&self.state)
    }

    /// Changes the state, and wakes the tasks that wait for the work.
    fn update<R>(&self, update: impl FnOnce(&mut State<T>) -> R) -> R {
        let mut state = self.state();
        let (result, wakers) = (update(&mut state), take(&mut state.wakers));
        drop(state);
        wakers.into_iter().flatten().for_each(Waker::wake);
        result
    }
}

impl<T: Work> Shared<T> {
    fn cut(&self) {
        // The tasks are woken first, since the work's own code may panic when it is dropped.
        let Some(mut running) = self.update(|state| state.running.take()) else {
            return;
        };
        if !running.shard.is_valid() {
            self.streams.record_expiry();
        }
        running.upload.iter().for_each(Gate::close);
        running.work.cut();
    }

    fn resume(&self, shard: &Shard) {
        self.update(|state| {
            if let Some(running) = &mut state.running {
                running.upload.iter().for_each(|gate| gate.resume(shard));
                running.shard = shard.clone();
            }
        });
    }

    fn is_due(&self, waited: Duration) -> bool {
        let state = self.state();
        let running = state.running.as_ref();
        running.is_none_or(|running| running.work.is_due(waited))
    }
}

/// Follows managed work from guard to guard. Returns when it is to be cut. What is rarely awaited is boxed, to keep the task small.
async fn manage<T: Work>(shared: &Weak<Shared<T>>, mut shard: Shard) -> Option<()> {
    let streams = shared.upgrade()?.streams.clone();
    let environment = &streams.environment;
    let mut closes_sockets = streams.closes_sockets.subscribe();
    loop {
        tokio::select! {
            biased;
            () = streams.draining(&shard) => {}
            _ = closes_sockets.wait_for(|closes| *closes), if T::IS_SOCKET => {}
        }
        if shard.is_valid() {
            break;
        }
        let successor = Box::pin(environment.timeout(MAX_HOLD, shard.successor())).await?;
        if successor.is_none() && mutated(Mutant::HeldStreamKeepsShard) {
            environment.sleep(MAX_HOLD).await;
        }
        shard = successor?;
        shared.upgrade()?.resume(&shard);
    }
    shared.upgrade()?.update(|state| state.is_closing = true);
    let began = environment.now();
    while !shared.upgrade()?.is_due(environment.now().since(began)) {
        let ended = Box::pin(environment.timeout(POLL_INTERVAL, shard.ended()));
        if ended.await.is_some() {
            break;
        }
    }
    Some(())
}

impl<T: Work> GuardedWork<T> {
    /// `upload` is held, resumed and cut together with the work.
    pub(super) fn new(work: T, upload: Option<Gate>, shard: Shard, streams: &Arc<Streams>) -> Self {
        let shard = shard.fixed();
        let running = Running {
            work,
            upload,
            shard: shard.clone(),
        };
        let shared = Arc::new(Shared {
            streams: streams.clone(),
            state: Mutex::new(State {
                running: Some(running),
                is_closing: false,
                wakers: [None, None],
            }),
        });
        let (watched, own_streams) = (Arc::downgrade(&shared), streams.clone());
        let watch = streams.environment.spawn(async move {
            if own_streams.is_managed {
                manage(&watched, shard).await;
            } else {
                own_streams.draining(&shard).await;
                let ended = Box::pin(shard.ended());
                drop(shard);
                ended.await;
            }
            if let Some(shared) = watched.upgrade() {
                shared.cut();
            }
        });
        Self { shared, watch }
    }

    /// Polls the work, which is told whether it should close for a hand-over. `None`: it was cut.
    pub(super) fn poll<R>(
        &self,
        side: Side,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut T, bool, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<Option<R>> {
        let is_managed = self.shared.streams.is_managed;
        let mut state = self.shared.state();
        let is_closing = state.is_closing;
        let Some(running) = &mut state.running else {
            return Poll::Ready(None);
        };
        // After a suspension of the process, this may run before the watching task does.
        let polled = if running.shard.is_valid() || (is_managed && mutated(Mutant::HeldStreamFlows))
        {
            poll(&mut running.work, is_closing, cx)
        } else if is_managed {
            Poll::Pending
        } else {
            drop(state);
            self.shared.cut();
            return Poll::Ready(None);
        };
        if polled.is_pending() {
            state.wakers[side as usize] = Some(cx.waker().clone());
        }
        polled.map(Some)
    }

    /// Cuts the work now.
    pub(super) fn cut(&self) {
        self.shared.cut();
    }

    /// Inspects the work, unless it was cut.
    pub(super) fn inspect<R>(&self, inspect: impl FnOnce(&T) -> R) -> Option<R> {
        let state = self.shared.state();
        state.running.as_ref().map(|running| inspect(&running.work))
    }
}

impl<T> Drop for GuardedWork<T> {
    fn drop(&mut self) {
        self.watch.abort();
        let streams = &self.shared.streams;
        // A handler that watches its guard may close before the work is cut.
        let has_expired = |running: &Running<T>| !running.shard.is_valid();
        if !streams.is_managed
            && self
                .shared
                .state()
                .running
                .as_ref()
                .is_some_and(has_expired)
        {
            streams.record_expiry();
        }
    }
}
