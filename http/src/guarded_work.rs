//! Work that continues on a shard after its handler has returned: a response body, or an upgraded connection.
//!
//! The work is cancelled when the shard must be released, even if nothing polls it. So a client that stops reading cannot keep
//! the shard.

use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use funk::runtime::{Environment, Task};

use crate::shard::Shard;

/// Who polls: a connection may be read and written by different tasks.
#[derive(Clone, Copy)]
pub(crate) enum Side {
    Reader,
    Writer,
}

/// Work that holds a shard until this is dropped, or the shard must go.
pub(crate) struct GuardedWork<T> {
    state: Arc<Mutex<State<T>>>,
    watch: Task<()>,
}

struct State<T> {
    /// `None`: it was cut off.
    work: Option<(T, Shard)>,
    /// Of each [`Side`].
    wakers: [Option<Waker>; 2],
}

fn lock<T>(state: &Mutex<State<T>>) -> MutexGuard<'_, State<T>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Wakes the tasks that wait for the work, then drops the work, then the guard.
fn cut_off<T>(state: &Mutex<State<T>>) {
    let mut locked = lock(state);
    let (work, wakers) = (locked.work.take(), take(&mut locked.wakers));
    drop(locked);
    // They come first, since the work's own code may panic when it is dropped.
    wakers.into_iter().flatten().for_each(Waker::wake);
    drop(work);
}

impl<T: Send + 'static> GuardedWork<T> {
    pub(crate) fn new(work: T, shard: Shard, environment: &Environment) -> Self {
        let ended = shard.ended();
        let state = Arc::new(Mutex::new(State {
            work: Some((work, shard)),
            wakers: [None, None],
        }));
        let watched = Arc::downgrade(&state);
        let watch = environment.spawn(async move {
            ended.await;
            if let Some(state) = watched.upgrade() {
                cut_off(&state);
            }
        });
        Self { state, watch }
    }

    /// Polls the work. `None`: it was cut off.
    pub(crate) fn poll<R>(
        &self,
        side: Side,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut T, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<Option<R>> {
        let mut state = lock(&self.state);
        // After a suspension of the process, this may run before the watching task does.
        if let Some((work, shard)) = &mut state.work
            && shard.is_valid()
        {
            let polled = poll(work, cx);
            if polled.is_pending() {
                state.wakers[side as usize] = Some(cx.waker().clone());
            }
            return polled.map(Some);
        }
        drop(state);
        cut_off(&self.state);
        Poll::Ready(None)
    }

    /// Looks at the work, unless it was cut off.
    pub(crate) fn look<R>(&self, look: impl FnOnce(&T) -> R) -> Option<R> {
        let state = lock(&self.state);
        state.work.as_ref().map(|(work, _)| look(work))
    }
}

impl<T> Drop for GuardedWork<T> {
    fn drop(&mut self) {
        self.watch.abort();
    }
}
