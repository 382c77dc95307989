//! An upgraded connection on the node that forwards it. The client of a WebSocket gets a close frame if the owner is gone (rule C7a).
//! Both sides of a managed one get that when this node leaves.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use funk::transport::Stream;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::guarded_work::Work;
use super::scanner::Scanner;
use super::socket::Connection;
use super::{CLOSE_TIMEOUT, Protocol, Streams, Takeover};

struct Client<'a> {
    connection: &'a mut Connection,
    is_closing: &'a AtomicBool,
    is_owner_gone: &'a AtomicBool,
}

impl Client<'_> {
    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }
}

impl AsyncRead for Client<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let is_closing = self.is_closing();
        self.connection.poll_read(is_closing, cx, buffer)
    }
}

impl AsyncWrite for Client<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let is_closing = self.is_closing();
        self.connection.poll_write(is_closing, cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection.stream().send).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_owner_gone.load(Ordering::Relaxed) {
            // Ends the copying in both directions, and leaves the connection open for the close frame.
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let is_closing = self.is_closing();
        self.connection.poll_shutdown(is_closing, cx)
    }
}

struct Owner<'a> {
    tunnel: TokioIo<Upgraded>,
    takeover: Takeover,
    is_gone: &'a AtomicBool,
}

impl AsyncRead for Owner<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.tunnel).poll_read(cx, buffer);
        if !matches!(ready!(self.takeover.check(polled, cx)), Some(Ok(()))) {
            // This reads as the end of the data. An error would discard what the client has yet to get.
            self.is_gone.store(true, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Owner<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.tunnel).poll_write(cx, bytes));
        Poll::Ready(written.inspect_err(|_| self.is_gone.store(true, Ordering::Relaxed)))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tunnel).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tunnel).poll_shutdown(cx)
    }
}

impl Streams {
    /// Connects the client with an owner on another node, until one of them closes or is gone.
    pub(crate) async fn forward_socket(
        self: Arc<Self>,
        client: OnUpgrade,
        owner: OnUpgrade,
        protocol: Protocol,
        takeover: Takeover,
    ) {
        let Ok((client, owner)) = tokio::try_join!(client, owner) else {
            return;
        };
        let (recv, send) = tokio::io::split(TokioIo::new(client));
        let stream = Stream {
            send: Box::new(send),
            recv: Box::new(recv),
        };
        let is_websocket = protocol == Protocol::WebSocket;
        let ends_on_leaving = is_websocket && self.is_managed;
        let scanner = is_websocket.then(Scanner::frames_of_websocket);
        let mut connection = Connection::new(stream, Arc::new(protocol.into()), scanner, &self);
        let forward = async {
            let (is_closing, is_owner_gone) = (AtomicBool::new(false), AtomicBool::new(false));
            {
                let mut client = Client {
                    connection: &mut connection,
                    is_closing: &is_closing,
                    is_owner_gone: &is_owner_gone,
                };
                let mut owner = Owner {
                    tunnel: TokioIo::new(owner),
                    takeover,
                    is_gone: &is_owner_gone,
                };
                let mut copy = pin!(tokio::io::copy_bidirectional(&mut client, &mut owner));
                tokio::select! {
                    biased;
                    _ = &mut copy => {}
                    () = self.leaving.clone(), if ends_on_leaving => {
                        is_closing.store(true, Ordering::Relaxed);
                        self.environment.timeout(CLOSE_TIMEOUT, copy).await;
                    }
                }
            }
            if is_closing.into_inner() || is_owner_gone.into_inner() {
                connection.cut();
            }
            if let Some(closing) = connection.close() {
                closing.await;
            }
        };
        let mut forward = pin!(forward);
        tokio::select! {
            biased;
            () = &mut forward => return,
            () = self.leaving.clone(), if ends_on_leaving => {}
        }
        if let Some(cluster) = self.node.upgrade() {
            cluster.finish_before_stop(forward).await;
        }
    }
}
