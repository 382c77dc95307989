//! Back-pressure for HTTP clients: connections beyond a limit wait in the kernel's backlog.
//!
//! Without it a burst could use up the process's file descriptors, and a node whose store cannot open a file stops.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::node::open_files;

/// Clients get one in so many file descriptors. The others are for connections to the program, and for the node.
const FILES_PER_CLIENT: u64 = 3;
/// The limit where the system sets none.
const MAX_CLIENTS: u64 = 1 << 20;

pub(super) struct LimitedListener {
    listener: TcpListener,
    limit: u64,
    permits: Arc<Semaphore>,
    /// How often a client had to wait.
    waits: u64,
}

impl LimitedListener {
    pub(super) fn new(listener: TcpListener) -> Self {
        let limit = open_files::limit().map_or(MAX_CLIENTS, |files| files / FILES_PER_CLIENT);
        let limit = limit.min(MAX_CLIENTS);
        Self {
            listener,
            limit,
            permits: Arc::new(Semaphore::new(limit as usize)),
            waits: 0,
        }
    }
}

impl Listener for LimitedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        if self.permits.available_permits() == 0 {
            self.waits += 1;
            if self.waits.is_power_of_two() {
                tracing::warn!(
                    connections = self.limit,
                    "new HTTP clients wait until others disconnect; to serve more at once, raise the limit on open files \
                     (`ulimit -n`, or `LimitNOFILE` of systemd)"
                );
            }
        }
        let permit = self.permits.clone().acquire_owned().await;
        let _permit = permit.expect("the semaphore is never closed");
        let (stream, client) = Listener::accept(&mut self.listener).await;
        (Connection { stream, _permit }, client)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A client's connection, which counts against the limit until it is dropped.
pub(super) struct Connection {
    stream: TcpStream,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
