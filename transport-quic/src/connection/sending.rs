//! The sending half of streams. All streams of a connection share one window and one path, so small messages go before large
//! ones, and large messages of calls take only a part of the window, however slowly the peer reads them.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::SendStream;
use tokio::io::AsyncWrite;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::config::{SEND_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::connection::link::Use;
use crate::connection::refusal::ABANDONED;
use crate::runtime::Tasks;

/// From so many bytes in one write on a message counts as large: it takes a millisecond on a path of 500 Mbit/s.
const LARGE: usize = 64 << 10;
/// KiB of large messages of calls that may be in flight. As much again as the largest one takes is left for others.
const LARGE_AT_ONCE_KIB: u32 = 12 << 10;
const _: () = assert!(
    ((LARGE_AT_ONCE_KIB as u64) << 10) + STREAM_WINDOW_BYTES as u64 <= SEND_WINDOW_BYTES,
    "large messages fill the window"
);

/// The budget for large messages on one connection. Cheap to clone; clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    kib: Arc<Semaphore>,
    tasks: Tasks,
}

impl Budget {
    pub(crate) fn new(tasks: Tasks) -> Self {
        Self {
            kib: Arc::new(Semaphore::new(LARGE_AT_ONCE_KIB as usize)),
            tasks,
        }
    }

    fn take(&self, len: usize) -> Taking {
        let kib = len.min(STREAM_WINDOW_BYTES as usize) >> 10;
        let taken = self.kib.clone().acquire_many_owned(kib as u32);
        Box::pin(async move { taken.await.expect("nobody closes it") })
    }
}

type Taking = Pin<Box<dyn Future<Output = OwnedSemaphorePermit> + Send>>;

/// Quinn finishes a dropped stream as if it were complete; this one is reset instead.
pub(crate) struct SendHalf {
    stream: SendStream,
    /// Whether the message that is being written has turned out to be large. A flush ends a message.
    is_large: bool,
    priority: i32,
    /// None for what keeps the cluster together: it does not wait for calls.
    budget: Option<Budget>,
    taking: Option<Taking>,
    taken: Option<OwnedSemaphorePermit>,
    ended: bool,
    of: Use,
}

impl SendHalf {
    pub(crate) fn new(stream: SendStream, budget: Option<Budget>, of: Use) -> Self {
        Self {
            stream,
            is_large: false,
            priority: 0,
            budget,
            taking: None,
            taken: None,
            ended: false,
            of,
        }
    }

    /// Waits for a share of the budget, if the message needs one and has none.
    fn poll_budget(&mut self, cx: &mut Context<'_>, len: usize) -> Poll<()> {
        if let (Some(budget), None) = (&self.budget, &self.taken) {
            let taking = self.taking.get_or_insert_with(|| budget.take(len));
            self.taken = Some(ready!(taking.as_mut().poll(cx)));
            self.taking = None;
        }
        Poll::Ready(())
    }
}

impl AsyncWrite for SendHalf {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        // A share is held until the stream ends. Byte streams may never end, so they write at most `LARGE` at a time and take none.
        if buf.len() > LARGE {
            ready!(self.poll_budget(cx, buf.len()));
        }
        self.is_large |= buf.len() >= LARGE;
        // Streams of equal priority take turns, but one large message after the other is sooner done than all at once.
        let priority = match self.is_large {
            true => self.of.next_large_priority(),
            false => 0,
        };
        if priority != self.priority {
            // Fails when the stream is closed: writing will tell.
            let _ = self.stream.set_priority(priority);
            self.priority = priority;
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        self.of.wrote();
        Poll::Ready(written.map_err(io::Error::from))
    }

    /// Quinn queues a stream with the priority of its first unsent byte. If the header of a large message counted as small, its body
    /// would overtake, and other large messages could wait without end.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_large |= parts.iter().any(|part| part.len() >= LARGE);
        let first = parts.iter().find(|part| !part.is_empty());
        self.poll_write(cx, first.map_or(&[], |part| part))
    }

    fn poll_flush(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // What quinn still holds of the message keeps its priority until the next one begins.
        self.is_large = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.ended {
            return Poll::Ready(Ok(()));
        }
        self.ended = true;
        let finished = self.stream.finish().map_err(io::Error::from);
        if let (Some(taken), Some(budget)) = (self.taken.take(), &self.budget) {
            // The share is returned once the peer has received everything, not when it responds, which may take long.
            let arrived = self.stream.stopped();
            budget.tasks.spawn(async move {
                let _ = arrived.await;
                drop(taken);
            });
        }
        Poll::Ready(finished)
    }
}

impl Drop for SendHalf {
    fn drop(&mut self) {
        if !self.ended {
            // Fails when the peer has stopped the stream: then there is nothing to reset.
            let _ = self.stream.reset(ABANDONED);
        }
    }
}
