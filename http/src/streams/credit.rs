//! Flow control for a tunnel that carries raw bytes.
//!
//! All streams between two nodes share the window of one connection, and bytes that are not read keep their part of it. A few
//! clients that stop reading would thus stall calls and raft. So each end reads its stream at all times, and the other end sends
//! only what it has credit for. Tunnels for bodies get the same from HTTP/2.
//!
//! A frame begins with a big-endian 32-bit word. With its top bit set, the other bits are new credit. Otherwise it is the number
//! of bytes that follow, and zero ends the data. Each end starts with a credit of [`WINDOW_BYTES`].

use std::io;
use std::mem::take;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BufMut, BytesMut};
use funk::internal::lock;
use funk::runtime::Environment;
use funk::transport::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::Notify;
use tokio::task::coop;

use super::WINDOW_BYTES;

/// Marks a frame that grants credit.
const CREDIT: u32 = 1 << 31;
/// The largest payload of a frame, and the largest write to the stream.
const MAX_FRAME_BYTES: usize = 64 << 10;
/// Credit is returned in portions of at least this size.
const MIN_GRANT_BYTES: u32 = WINDOW_BYTES / 4;

/// Wraps one end of a stream. The other end must be wrapped too.
pub(crate) fn wrap(stream: Stream, environment: &Environment) -> Stream {
    let shared = Arc::new(Shared::default());
    shared.state().credit = WINDOW_BYTES;
    let (recv, send) = tokio::io::split(End(shared.clone()));
    environment.spawn(async move {
        tokio::select! {
            biased;
            () = shared.receive(stream.recv) => {}
            () = shared.send(stream.send) => {}
        }
        let mut state = shared.state();
        state.is_disconnected = true;
        wake(&mut state.reader);
        wake(&mut state.writer);
    });
    Stream {
        send: Box::new(send),
        recv: Box::new(recv),
    }
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when there is something to send, or the end is dropped.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// Data that has not been read. Invariant: with `ungranted`, at most [`WINDOW_BYTES`].
    inbox: BytesMut,
    /// Bytes that were read, and for which no credit has been returned.
    ungranted: u32,
    /// Frames that have not been sent.
    outbox: BytesMut,
    credit: u32,
    has_received_end: bool,
    has_sent_end: bool,
    /// The peer has dropped its end, or the stream broke.
    is_disconnected: bool,
    is_dropped: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns when the stream ends, or the peer exceeds a limit.
    async fn receive(&self, mut recv: impl AsyncRead + Unpin) {
        while let Ok(word) = recv.read_u32().await {
            if word & CREDIT != 0 {
                let mut state = self.state();
                state.credit = WINDOW_BYTES.min(state.credit + (word & !CREDIT));
                wake(&mut state.writer);
                continue;
            }
            if word as usize > MAX_FRAME_BYTES {
                return;
            }
            let mut data = BytesMut::zeroed(word as usize);
            if recv.read_exact(&mut data).await.is_err() {
                return;
            }
            let mut state = self.state();
            if state.inbox.len() + data.len() > (WINDOW_BYTES - state.ungranted) as usize {
                return;
            }
            state.has_received_end |= data.is_empty();
            state.inbox.unsplit(data);
            wake(&mut state.reader);
        }
    }

    /// Returns when the end is dropped and all is sent.
    async fn send(&self, mut send: impl AsyncWrite + Unpin) {
        loop {
            let (frames, is_dropped) = {
                let mut state = self.state();
                (take(&mut state.outbox), state.is_dropped)
            };
            // After an error, `receive` still has to read what the peer sent before it left.
            for chunk in frames.chunks(MAX_FRAME_BYTES) {
                let _ = send.write_all(chunk).await;
            }
            drop(frames);
            let _ = send.flush().await;
            if is_dropped {
                let _ = send.shutdown().await;
                return;
            }
            self.changed.notified().await;
        }
    }
}

/// Like a TCP socket, it delivers what was written even if it is dropped.
struct End(Arc<Shared>);

impl End {
    fn send_end(&self, state: &mut State) {
        if !std::mem::replace(&mut state.has_sent_end, true) {
            state.outbox.put_u32(0);
        }
        self.0.changed.notify_one();
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.is_dropped = true;
        self.send_end(&mut state);
    }
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let budget = ready!(coop::poll_proceed(cx));
        let mut state = self.0.state();
        if state.inbox.is_empty() && !state.has_received_end {
            if state.is_disconnected {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            state.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        budget.made_progress();
        let length = state.inbox.len().min(buffer.remaining());
        buffer.put_slice(&state.inbox[..length]);
        state.inbox.advance(length);
        if state.inbox.is_empty() {
            // An idle connection keeps no buffer.
            state.inbox = BytesMut::new();
        }
        state.ungranted += length as u32;
        if state.ungranted >= MIN_GRANT_BYTES {
            let granted = take(&mut state.ungranted);
            state.outbox.put_u32(CREDIT | granted);
            self.0.changed.notify_one();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for End {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let budget = ready!(coop::poll_proceed(cx));
        let mut state = self.0.state();
        if state.is_disconnected || state.has_sent_end {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if state.credit == 0 {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        budget.made_progress();
        let length = bytes.len().min(MAX_FRAME_BYTES).min(state.credit as usize);
        if length > 0 {
            state.credit -= length as u32;
            state.outbox.put_u32(length as u32);
            state.outbox.put_slice(&bytes[..length]);
            self.0.changed.notify_one();
        }
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send_end(&mut self.0.state());
        Poll::Ready(Ok(()))
    }
}
