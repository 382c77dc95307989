//! Byte streams to an extension on another node, by whichever route works (rule C8).
//!
//! A stream may open on a link that has just been cut, and waiting for a confirmation would cost every stream a round trip. So
//! until the peer's first byte arrives, what was written is kept. If the route changes before that, the stream is opened again
//! and those bytes are replayed.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::links::{self, CHECK_AFTER};
use super::relay::{self, Purpose};
use crate::node::Node;
use crate::transport::{BoxFuture, Stream};
use crate::types::ids::{NodeId, PeerAddr};
use crate::types::sync::lock;
use crate::wire::{self, StreamKind};

/// Maximum number of bytes kept for a replay. An HTTP server writes far fewer before it first reads from its client.
const MAX_REPLAY_BYTES: usize = 4 << 10;

type Reader = Box<dyn AsyncRead + Send + Unpin>;

/// Opens a stream whose first frame is `head`.
pub(crate) async fn open(
    node: &Arc<Node>,
    peer: &NodeId,
    to: &PeerAddr,
    head: Bytes,
) -> Result<Stream, String> {
    let (via, stream) = connect(node, peer, to, &head).await?;
    let sending = Sending(Arc::new(Mutex::new(SendState {
        send: stream.send,
        replay: Some(Vec::new()),
        blocked: None,
    })));
    let (node, peer, to, shared) = (node.clone(), peer.clone(), to.clone(), sending.clone());
    let reopened = async move {
        links::rerouted(&node, &peer, via.as_ref(), CHECK_AFTER).await;
        shared.state().replay.as_ref()?;
        let (_, stream) = connect(&node, &peer, &to, &head).await.ok()?;
        shared.move_to(stream).await
    };
    let receiving = Receiving {
        recv: stream.recv,
        reopened: Some(Box::pin(reopened)),
    };
    Ok(Stream {
        send: Box::new(Sender(sending)),
        recv: Box::new(receiving),
    })
}

/// Opens a stream by the current route, and returns that route too.
async fn connect(
    node: &Arc<Node>,
    peer: &NodeId,
    to: &PeerAddr,
    head: &[u8],
) -> Result<(Option<PeerAddr>, Stream), String> {
    loop {
        let via = node.calls.detours().relay(peer);
        let opened = tokio::select! {
            biased;
            opened = connect_via(node, to, via.as_ref(), head) => opened,
            () = links::rerouted(node, peer, via.as_ref(), CHECK_AFTER) => continue,
        };
        let stream = opened.inspect_err(|_| links::check(node, peer))?;
        return Ok((via, stream));
    }
}

async fn connect_via(
    node: &Node,
    to: &PeerAddr,
    via: Option<&PeerAddr>,
    head: &[u8],
) -> Result<Stream, String> {
    if let Some(via) = via {
        let (_, mut stream) = relay::connect(node, to, via, Purpose::Extension).await?;
        let written = wire::write_frame(&mut *stream.send, head).await;
        return written.map(|()| stream).map_err(|error| error.to_string());
    }
    let connected = node.rpc.connect_as_call(to).await;
    let (peer, mut stream) = connected.map_err(|error| error.to_string())?;
    let opened = wire::open_with(&mut stream, StreamKind::Extension, peer.version, head).await;
    opened.map(|()| stream).map_err(|error| error.to_string())
}

/// The sending half, shared with the receiving half, which may replace it.
#[derive(Clone)]
struct Sending(Arc<Mutex<SendState>>);

struct SendState {
    send: Box<dyn AsyncWrite + Send + Unpin>,
    /// The bytes to replay on a replacement stream. `None` if there are too many, or this half is closed.
    replay: Option<Vec<u8>>,
    /// The writer's waker, while it is blocked on `send`.
    blocked: Option<Waker>,
}

impl Sending {
    fn state(&self) -> MutexGuard<'_, SendState> {
        lock(&self.0)
    }

    /// Replays what was written, and continues on `stream`. Returns its receiving half.
    async fn move_to(&self, mut stream: Stream) -> Option<Reader> {
        let mut replayed = 0;
        loop {
            let rest = {
                let mut state = self.state();
                let rest = state.replay.as_ref()?[replayed..].to_vec();
                if rest.is_empty() {
                    (state.send, state.replay) = (stream.send, None);
                    if let Some(writer) = state.blocked.take() {
                        writer.wake();
                    }
                    return Some(stream.recv);
                }
                rest
            };
            stream.send.write_all(&rest).await.ok()?;
            stream.send.flush().await.ok()?;
            replayed += rest.len();
        }
    }
}

/// The writer's handle. Dropping it resets the stream at once, although the receiving half may still share the state.
struct Sender(Sending);

impl Drop for Sender {
    fn drop(&mut self) {
        let mut state = self.0.state();
        (state.send, state.replay) = (Box::new(tokio::io::sink()), None);
    }
}

impl SendState {
    fn remember_writer<T>(&mut self, polled: Poll<T>, cx: &Context<'_>) -> Poll<T> {
        if polled.is_pending() && self.replay.is_some() {
            self.blocked = Some(cx.waker().clone());
        }
        polled
    }
}

impl AsyncWrite for Sender {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.state();
        let polled = Pin::new(&mut state.send).poll_write(cx, bytes);
        let written = ready!(state.remember_writer(polled, cx))?;
        match &mut state.replay {
            Some(replay) if replay.len() + written <= MAX_REPLAY_BYTES => {
                replay.extend_from_slice(&bytes[..written]);
            }
            replay => *replay = None,
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.state();
        let polled = Pin::new(&mut state.send).poll_flush(cx);
        state.remember_writer(polled, cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.state();
        state.replay = None;
        Pin::new(&mut state.send).poll_shutdown(cx)
    }
}

struct Receiving {
    recv: Reader,
    /// Yields the receiving half of a stream by another route. `None` once anything has been read.
    reopened: Option<BoxFuture<'static, Option<Reader>>>,
}

impl AsyncRead for Receiving {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let polled = Pin::new(&mut self.recv).poll_read(cx, buffer);
            let (Poll::Pending, Some(reopened)) = (&polled, &mut self.reopened) else {
                self.reopened = None;
                return polled;
            };
            if let Some(recv) = ready!(reopened.as_mut().poll(cx)) {
                self.recv = recv;
            }
            self.reopened = None;
        }
    }
}
