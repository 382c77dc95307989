//! Holds the body of a request while the lease is out, and cuts it with its response (rules S6a and S6b).

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use funk::internal::lock;
use funk::runtime::Task;
use funk::transport::BoxFuture;
use http_body::{Body as _, Frame, SizeHint};

use super::Streams;
use crate::message::body::{Body, BoxError, boxed};
use crate::owner::shard::Shard;

/// Controls an upload. An application may respond before it has read all of it. So if this is dropped under a valid guard, the rest
/// passes until that guard expires or the shard drains.
pub(crate) struct Gate {
    state: Arc<Mutex<State>>,
    streams: Arc<Streams>,
}

struct State {
    passage: Passage,
    reader: Option<Waker>,
    /// Closes the passage once the response has ended.
    watch: Option<Task<()>>,
    /// Wakes the reader of a request that is held. Once the response has begun, that is done by [`Gate::resume`].
    resumed: Option<BoxFuture<'static, bool>>,
}

enum Passage {
    /// While this guard is valid.
    Guarded(Shard),
    /// Nothing is left to pass.
    Complete,
    Closed,
}

/// Replaces a guarded passage. The others are final.
fn change(state: &Mutex<State>, next: Passage) {
    let mut state = lock(state);
    if !matches!(state.passage, Passage::Guarded(_)) {
        return;
    }
    (state.passage, state.resumed) = (next, None);
    let (reader, watch) = (state.reader.take(), state.watch.take());
    drop(state);
    watch.iter().for_each(Task::abort);
    reader.into_iter().for_each(Waker::wake);
}

impl Gate {
    /// Puts a gate before the body, if streams are managed and there is a body.
    pub(crate) fn before(body: &mut Body, shard: &Shard, streams: &Arc<Streams>) -> Option<Self> {
        if !streams.is_managed || body.is_end_stream() {
            return None;
        }
        let state = Arc::new(Mutex::new(State {
            passage: Passage::Guarded(shard.clone()),
            reader: None,
            watch: None,
            resumed: None,
        }));
        *body = boxed(Gated(std::mem::take(body), state.clone()));
        let streams = streams.clone();
        Some(Self { state, streams })
    }

    pub(super) fn resume(&self, shard: &Shard) {
        change(&self.state, Passage::Guarded(shard.clone()));
    }

    pub(super) fn close(&self) {
        change(&self.state, Passage::Closed);
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        let shard = match &lock(&self.state).passage {
            Passage::Guarded(shard) => shard.fixed(),
            Passage::Complete | Passage::Closed => return,
        };
        if !shard.is_valid() || tokio::runtime::Handle::try_current().is_err() {
            return self.close();
        }
        let (state, streams) = (self.state.clone(), self.streams.clone());
        let watch = self.streams.environment.spawn(async move {
            streams.draining(&shard).await;
            change(&state, Passage::Closed);
        });
        let mut state = lock(&self.state);
        match state.passage {
            Passage::Guarded(_) => state.watch = Some(watch),
            Passage::Complete | Passage::Closed => watch.abort(),
        }
    }
}

struct Gated(Body, Arc<Mutex<State>>);

impl Drop for Gated {
    fn drop(&mut self) {
        change(&self.1, Passage::Closed);
    }
}

impl http_body::Body for Gated {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut state = lock(&self.1);
        state.reader = Some(cx.waker().clone());
        match &state.passage {
            Passage::Closed => return Poll::Ready(Some(Err(super::response::CUT.into()))),
            Passage::Complete => return Poll::Ready(None),
            Passage::Guarded(shard) if shard.guard().is_valid() => {}
            Passage::Guarded(shard) => {
                let shard = shard.clone();
                let wait = || Box::pin(async move { shard.guard().resumed().await }) as _;
                let is_valid = ready!(state.resumed.get_or_insert_with(wait).as_mut().poll(cx));
                if !is_valid {
                    state.resumed = None;
                    return Poll::Pending;
                }
            }
        }
        state.resumed = None;
        drop(state);
        let frame = ready!(Pin::new(&mut self.0).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) if frame.is_data() && !self.0.is_end_stream() => {}
            Some(Err(_)) => change(&self.1, Passage::Closed),
            _ => change(&self.1, Passage::Complete),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
