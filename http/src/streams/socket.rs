//! The owner's end of a connection that changes its protocol. It holds the shard. If it is a managed WebSocket, both sides get a
//! close frame when the shard moves, and [likewise](super::forwarded_socket) when the node that forwards it leaves.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use funk::transport::Stream;
use http::header::UPGRADE;
use http::{Response, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::coop;

use super::guarded_work::{GuardedWork, Side, Work};
use super::response::CUT;
use super::scanner::Scanner;
use super::{CLOSE_TIMEOUT, Streams};
use crate::owner::shard::Shard;

/// A close frame with code 1012, "service restart".
const CLOSE_TO_CLIENT: &[u8] = &[0x88, 0x02, 0x03, 0xf4];
/// The same from a client, whose frames are masked. The payload is constant, so the mask need not be random.
const CLOSE_TO_APPLICATION: &[u8] = &[0x88, 0x82, 0, 0, 0, 0, 0x03, 0xf4];
/// How long a client may take to close in turn. Until then its bytes are discarded: a reset could overtake the close frame.
const LINGER: Duration = Duration::from_secs(1);
/// The largest write. A transport takes a larger one for a large call, and reserves capacity until the stream ends.
const MAX_WRITE_BYTES: usize = 64 << 10;

/// The protocol to which a connection has switched.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    WebSocket,
    Other,
}

impl Protocol {
    /// `None` if the response does not switch. After a request with a body, the first frame cannot be found.
    pub(crate) fn of<B>(response: &Response<B>, request_has_body: bool) -> Option<Self> {
        let name = response.headers().get(UPGRADE);
        let is_websocket =
            name.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let protocol = match is_websocket && !request_has_body {
            true => Self::WebSocket,
            false => Self::Other,
        };
        (response.status() == StatusCode::SWITCHING_PROTOCOLS).then_some(protocol)
    }
}

/// The stream to the client, with the position of each direction.
pub(super) struct Connection {
    /// Always there until this is closed.
    stream: Option<Stream>,
    streams: Arc<Streams>,
    protocol: Arc<OnceLock<Protocol>>,
    /// Whether the two scanners advance.
    is_scanned: bool,
    from_client: Scanner,
    to_client: Scanner,
    /// What the application has yet to read of its close frame.
    unread_close: &'static [u8],
    /// The layer ends the connection, not one of its sides.
    is_interrupted: bool,
}

impl Connection {
    /// `scanner` is the position at which both directions start. Without one, no close frame is sent.
    pub(super) fn new(
        stream: Stream,
        protocol: Arc<OnceLock<Protocol>>,
        scanner: Option<Scanner>,
        streams: &Arc<Streams>,
    ) -> Self {
        let start = scanner.unwrap_or_else(Scanner::websocket);
        Self {
            stream: Some(stream),
            streams: streams.clone(),
            protocol,
            is_scanned: scanner.is_some(),
            from_client: start,
            to_client: start,
            unread_close: CLOSE_TO_APPLICATION,
            is_interrupted: false,
        }
    }

    pub(super) fn stream(&mut self) -> &mut Stream {
        self.stream.as_mut().expect("only closing takes it")
    }

    fn has_frames(&self) -> bool {
        self.protocol.get() == Some(&Protocol::WebSocket) && self.to_client.is_past_head()
    }

    pub(super) fn poll_read(
        &mut self,
        is_closing: bool,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let is_closing = is_closing && self.has_frames();
        if is_closing && self.from_client.is_at_boundary() {
            // The close frame, and after it the end of the stream.
            self.is_interrupted = true;
            if !self.from_client.has_closed() {
                let length = self.unread_close.len().min(buffer.remaining());
                let (read, unread) = self.unread_close.split_at(length);
                buffer.put_slice(read);
                self.unread_close = unread;
            }
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream().recv).poll_read(cx, buffer))?;
        let read = &buffer.filled()[before..];
        if is_closing {
            let kept = self.from_client.advance_to_boundary(read);
            buffer.set_filled(before + kept);
        } else if self.is_scanned {
            self.from_client.advance(read);
        }
        Poll::Ready(Ok(()))
    }

    /// Whether the client has got its last frame from the application.
    fn stops_writing(&mut self, is_closing: bool) -> bool {
        let stops = is_closing && self.has_frames() && self.to_client.is_at_boundary();
        self.is_interrupted |= stops;
        stops
    }

    pub(super) fn poll_write(
        &mut self,
        is_closing: bool,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.stops_writing(is_closing) {
            // Discarded without an error, so that the application lives to read its close frame.
            ready!(coop::poll_proceed(cx)).made_progress();
            return Poll::Ready(Ok(bytes.len()));
        }
        let mut bytes = &bytes[..bytes.len().min(MAX_WRITE_BYTES)];
        if is_closing && self.has_frames() {
            let mut ahead = self.to_client;
            bytes = &bytes[..ahead.advance_to_boundary(bytes)];
        }
        let written = ready!(Pin::new(&mut self.stream().send).poll_write(cx, bytes))?;
        if self.is_scanned {
            self.to_client.advance(&bytes[..written]);
        }
        Poll::Ready(Ok(written))
    }

    pub(super) fn poll_shutdown(
        &mut self,
        is_closing: bool,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        match self.stops_writing(is_closing) {
            true => Poll::Ready(Ok(())),
            false => Pin::new(&mut self.stream().send).poll_shutdown(cx),
        }
    }

    /// Returns the task that sends the client its close frame, if it is to get one.
    pub(super) fn close(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        let can_close =
            self.has_frames() && self.to_client.is_at_boundary() && !self.to_client.has_closed();
        let mut stream = self.stream.take_if(|_| self.is_interrupted && can_close)?;
        let (environment, delay) = (self.streams.environment.clone(), self.streams.close_delay());
        Some(async move {
            environment.sleep(delay).await;
            let close = async {
                stream.send.write_all(CLOSE_TO_CLIENT).await?;
                stream.send.shutdown().await?;
                tokio::io::copy(&mut stream.recv, &mut tokio::io::sink()).await
            };
            environment.timeout(LINGER, close).await;
        })
    }
}

impl Work for Connection {
    const IS_SOCKET: bool = true;

    fn is_due(&self, waited: Duration) -> bool {
        self.protocol.get().is_some() && waited >= CLOSE_TIMEOUT
    }

    fn cut(&mut self) {
        self.is_interrupted = true;
    }
}

/// Finishes the stream, so that written data still arrives, as with a TCP socket.
impl Drop for Connection {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        if let Some(closing) = self.close() {
            self.streams.spawn_closing(closing);
        } else if let Some(mut stream) = self.stream.take() {
            self.streams.environment.spawn(async move {
                let _ = stream.send.shutdown().await;
                drop(stream);
            });
        }
    }
}

/// A connection that holds a shard, from the head of its request on.
pub(crate) struct GuardedSocket(GuardedWork<Connection>);

impl GuardedSocket {
    /// `protocol` must be set before the response that switches to it is written.
    pub(crate) fn new(
        stream: Stream,
        protocol: Arc<OnceLock<Protocol>>,
        shard: Shard,
        streams: &Arc<Streams>,
    ) -> Self {
        let scanner = streams.is_managed.then(Scanner::websocket);
        let connection = Connection::new(stream, protocol, scanner, streams);
        Self(GuardedWork::new(connection, None, shard, streams))
    }

    fn poll<R>(
        &self,
        side: Side,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Connection, bool, &mut Context<'_>) -> Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        let polled = self.0.poll(side, cx, poll);
        polled.map(|result| result.unwrap_or_else(|| Err(io::Error::other(CUT))))
    }
}

impl AsyncRead for GuardedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(Side::Reader, cx, |connection, is_closing, cx| {
            connection.poll_read(is_closing, cx, buffer)
        })
    }
}

impl AsyncWrite for GuardedSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(Side::Writer, cx, |connection, is_closing, cx| {
            connection.poll_write(is_closing, cx, bytes)
        })
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Side::Writer, cx, |connection, _, cx| {
            Pin::new(&mut connection.stream().send).poll_flush(cx)
        })
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Side::Writer, cx, Connection::poll_shutdown)
    }
}
