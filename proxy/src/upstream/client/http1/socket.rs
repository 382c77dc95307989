//! A connection to the program as hyper sees it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::files::FilePermit;
use crate::transport::{Stream, poll_write_joined};

/// Discards output after a write error, at which hyper would stop reading. A program that rejects an upload often responds and
/// closes at once. If it has not responded, the next read fails.
pub(super) struct Socket {
    stream: Box<dyn Stream>,
    has_failed: bool,
    /// Whether the system has accepted all that hyper has tried to write.
    pub(super) is_flushed: Arc<AtomicBool>,
    permit: Option<FilePermit>,
}

impl Socket {
    pub(super) fn new(stream: Box<dyn Stream>, permit: Option<FilePermit>) -> Self {
        Self {
            stream,
            has_failed: false,
            is_flushed: Arc::default(),
            permit,
        }
    }

    /// The stream, which reports its errors again, and its permit.
    pub(super) fn into_parts(self) -> (Box<dyn Stream>, Option<FilePermit>) {
        (self.stream, self.permit)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_flushed.store(false, Ordering::Relaxed);
        if !self.has_failed
            && let Ok(written) = ready!(poll_write_joined(&mut *self.stream, cx, slices))
        {
            return Poll::Ready(Ok(written));
        }
        self.has_failed = true;
        Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_failed |= ready!(Pin::new(&mut self.stream).poll_flush(cx)).is_err();
        self.is_flushed.store(!self.has_failed, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
