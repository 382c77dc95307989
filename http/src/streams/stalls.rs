//! The budget of memory for readers that accept no more of a response.
//!
//! Each stream has bounded buffers, but a client can open thousands. So the readers that have stalled share a budget, and beyond it
//! the one that has waited longest is dropped. A reader that makes progress is never counted.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::lock;
use funk::runtime::Environment;
use http_body::{Body as _, Frame, SizeHint};
use tokio::sync::{oneshot, watch};

use super::WINDOW_BYTES;
use super::response::Polled;
use crate::message::body::{Body, BoxError, boxed, empty};

/// The memory for a node's stalled clients. An owner has as much again for the responses that it sends to other nodes.
const MAX_STALLED_BYTES: usize = 256 << 20;
/// What a stalled reader counts as beside its unsent data: the window of a tunnel, and as much for the buffers before and after it.
const READER_BYTES: usize = 2 * WINDOW_BYTES as usize;
/// A reader has stalled when it has accepted nothing for this long.
pub(super) const STALL_TIME: Duration = Duration::from_secs(2);
/// The largest piece of a watched body. Progress shows only between pieces.
const PIECE_BYTES: usize = 64 << 10;

/// The stalled readers that share one budget.
pub(crate) struct Stalls(Mutex<Readers>);

struct Readers {
    /// By the order in which they have stalled. Dropping the sender evicts its reader.
    stalled: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
    next_number: u64,
    bytes: usize,
    evictions: usize,
}

/// Counts a reader against the budget until it is dropped.
struct Charge<'a> {
    stalls: &'a Stalls,
    number: u64,
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        let mut readers = self.stalls.readers();
        if let Some((bytes, _)) = readers.stalled.remove(&self.number) {
            readers.bytes -= bytes;
        }
    }
}

impl Stalls {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Readers {
            stalled: BTreeMap::new(),
            next_number: 0,
            bytes: 0,
            evictions: 0,
        }))
    }

    fn readers(&self) -> MutexGuard<'_, Readers> {
        lock(&self.0)
    }

    fn charge(&self, bytes: usize, evict: oneshot::Sender<()>) -> Charge<'_> {
        let mut readers = self.readers();
        let number = readers.next_number;
        readers.next_number += 1;
        readers.bytes += bytes;
        readers.stalled.insert(number, (bytes, evict));
        // One response may be larger than the budget.
        while readers.bytes > MAX_STALLED_BYTES
            && readers.stalled.len() > 1
            && let Some((_, (bytes, _))) = readers.stalled.pop_first()
        {
            readers.bytes -= bytes;
            readers.evictions += 1;
            if readers.evictions.is_power_of_two() {
                tracing::warn!(
                    dropped = readers.evictions,
                    "dropped a reader of a stream: those that do not read hold more than {} MiB. \
                     Find the clients that have stalled, or spread them over more nodes",
                    MAX_STALLED_BYTES >> 20
                );
            }
        }
        Charge {
            stalls: self,
            number,
        }
    }

    /// Counts a reader that has stalled, and completes if it is to be dropped. Cancel this when the reader makes progress.
    pub(super) async fn evicted(&self, unsent_bytes: usize) {
        let (evict, evicted) = oneshot::channel();
        let _charge = self.charge(READER_BYTES + unsent_bytes, evict);
        let _ = evicted.await;
    }

    /// Completes if the reader of a [`Progress`] is to be dropped.
    pub(crate) async fn watch(&self, environment: &Environment, mut unsent: Unsent) {
        while let Ok(Some(bytes)) = unsent.wait_for(Option::is_some).await.map(|bytes| *bytes) {
            // Not woken by each piece of a body that flows.
            environment.sleep(STALL_TIME).await;
            tokio::select! {
                biased;
                changed = unsent.changed() => match changed {
                    Ok(()) => {}
                    Err(_) => break,
                },
                () = self.evicted(bytes) => return,
            }
        }
        pending().await
    }
}

/// The bytes of a body that wait for its reader. `None` while the reader waits for the body.
pub(crate) type Unsent = watch::Receiver<Option<usize>>;

/// Reports how a body is read.
pub(crate) struct Progress(watch::Sender<Option<usize>>);

impl Progress {
    pub(crate) fn new() -> (Self, Unsent) {
        let (sender, unsent) = watch::channel(None);
        (Self(sender), unsent)
    }

    pub(crate) fn of(self, body: Body) -> Body {
        boxed(Watched {
            body,
            rest: Bytes::new(),
            next: None,
            progress: self,
        })
    }
}

struct Watched {
    body: Body,
    /// What is left of a frame that is sent in pieces.
    rest: Bytes,
    /// The frame after `rest`. Reading ahead lets a complete body release its shard while its pieces are still being sent.
    next: Option<Result<Frame<Bytes>, BoxError>>,
    progress: Progress,
}

impl Watched {
    /// Polls the next frame, and drops the body at its end.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Polled {
        if let Some(next) = self.next.take() {
            return Poll::Ready(Some(next));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() || self.body.is_end_stream() {
            self.body = empty();
        }
        Poll::Ready(frame)
    }
}

impl http_body::Body for Watched {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        if this.rest.is_empty() {
            match this.poll_next(cx) {
                Poll::Ready(Some(Ok(frame))) if frame.is_data() => {
                    this.rest = frame.into_data().unwrap_or_default();
                }
                other => {
                    let unsent = &this.progress.0;
                    unsent.send_if_modified(|bytes| bytes.take().is_some());
                    return other;
                }
            }
        }
        this.progress.0.send_replace(Some(this.rest.len()));
        let piece = this.rest.split_to(this.rest.len().min(PIECE_BYTES));
        if !this.rest.is_empty()
            && let Poll::Ready(next) = this.poll_next(cx)
        {
            this.next = next;
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.next.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest.is_empty() && self.next.is_none() {
            true => self.body.size_hint(),
            false => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::stream::{StreamExt, repeat};
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    const QUARTER: usize = MAX_STALLED_BYTES / 4 - READER_BYTES;

    #[test]
    fn the_reader_that_has_waited_longest_makes_room() {
        let stalls = Stalls::new();
        let stall = |bytes| {
            let mut reader = stalls.evicted(bytes).boxed();
            assert!((&mut reader).now_or_never().is_none());
            reader
        };
        let [oldest, resumed, kept @ ..] = [QUARTER; 4].map(stall);
        drop(resumed);
        let later = [QUARTER; 2].map(stall);
        assert!(oldest.now_or_never().is_some());
        let mut others = kept.into_iter().chain(later);
        assert!(others.all(|reader| reader.now_or_never().is_none()));
        assert_eq!(stalls.readers().bytes, 0);
        drop(stall(2 * MAX_STALLED_BYTES));
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_is_dropped_only_if_its_reader_has_stalled() {
        let (stalls, environment) = (Stalls::new(), Environment::current());
        // The body is slow, its reader is slow, or its reader has stalled.
        for (frames, pause, is_dropped) in [
            (1, STALL_TIME / 2, false),
            (100, STALL_TIME / 2, false),
            (100, STALL_TIME * 10, true),
        ] {
            let (progress, unsent) = Progress::new();
            let data = repeat(Bytes::from(vec![0; 2 * PIECE_BYTES]));
            let data = data.take(frames).chain(futures_util::stream::pending());
            let data = data.map(|data| Ok::<_, BoxError>(Frame::data(data)));
            let mut body = progress.of(boxed(StreamBody::new(data)));
            let read = async {
                while body.frame().await.is_some() {
                    environment.sleep(pause).await;
                }
            };
            let crowd = async {
                environment.sleep(STALL_TIME * 5).await;
                let others = stalls.evicted(MAX_STALLED_BYTES);
                environment.timeout(STALL_TIME, others).await;
            };
            let has_ended = tokio::select! {
                () = stalls.watch(&environment, unsent) => true,
                () = read => unreachable!("the body has no end"),
                () = crowd => false,
            };
            assert_eq!(has_ended, is_dropped, "{frames} {pause:?}");
        }
    }
}
