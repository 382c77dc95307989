//! A client's connection as hyper sees it.

use std::any::Any;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use funk_http::internal::Stall;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::interim::Interims;
use crate::files::FilePermit;
use crate::transport::{Stream, poll_write_joined};

/// Adds interim responses and a write timeout to a stream. It counts against the budget of files, also after an upgrade.
pub(super) struct Socket {
    stream: Box<dyn Stream>,
    /// What was read to find the HTTP version.
    unread: Bytes,
    interims: Arc<Interims>,
    /// The rest of the interim responses that are being written.
    interim: Bytes,
    write_timeout: Duration,
    /// Runs while the client accepts nothing.
    stalled: Option<Stall>,
    _permit: FilePermit,
}

impl Socket {
    pub(super) fn new(
        stream: Box<dyn Stream>,
        unread: Bytes,
        interims: Arc<Interims>,
        write_timeout: Duration,
        permit: FilePermit,
    ) -> Self {
        Self {
            stream,
            unread,
            interims,
            interim: Bytes::new(),
            write_timeout,
            stalled: None,
            _permit: permit,
        }
    }

    /// Closes the connection so that the client sees an error: with a reset, or without the closing alert of TLS.
    pub(super) fn abort(self) {
        self.discard_on_close();
    }

    fn discard_on_close(&self) {
        if let Some(stream) = (&*self.stream as &dyn Any).downcast_ref::<TcpStream>() {
            let _ = stream.set_zero_linger();
        }
    }

    fn limit<T>(
        &mut self,
        cx: &mut Context<'_>,
        unsent_bytes: usize,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.stalled = None;
            return polled;
        }
        let timeout = self.write_timeout;
        let stalled = self
            .stalled
            .get_or_insert_with(|| Stall::new(unsent_bytes, timeout));
        ready!(Pin::new(stalled).poll(cx));
        // Otherwise the kernel would keep its buffer for the client.
        self.discard_on_close();
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Completes the interim responses that have been taken from the queue. Nothing else may be written before that.
    fn poll_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.interim.is_empty() {
            let polled = Pin::new(&mut self.stream).poll_write(cx, &self.interim);
            match ready!(self.limit(cx, self.interim.len(), polled))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.interim.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_interim(cx))?;
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.limit(cx, bytes.len(), polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_interim(cx))?;
        let polled = poll_write_joined(&mut *self.stream, cx, slices);
        self.limit(cx, slices.iter().map(|slice| slice.len()).sum(), polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Hyper flushes only after it has written all that it has buffered, so the previous response is complete here.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_interim(cx))?;
        if let Some(queued) = self.interims.take() {
            self.interim = queued;
            ready!(self.poll_interim(cx))?;
        }
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.limit(cx, 0, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.limit(cx, 0, polled)
    }
}
