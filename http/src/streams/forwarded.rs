//! A managed WebSocket on the node that forwards it. Both sides get a close frame when that node leaves.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use funk::transport::Stream;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::guarded_work::Work;
use super::scanner::Scanner;
use super::socket::Connection;
use super::{CLOSE_TIMEOUT, Protocol, Streams};

struct Client<'a> {
    connection: &'a mut Connection,
    is_closing: &'a AtomicBool,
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
        let is_closing = self.is_closing();
        self.connection.poll_shutdown(is_closing, cx)
    }
}

impl Streams {
    /// Connects the client with the owner, until one of them closes or this node leaves.
    pub(crate) async fn forward_websocket(self: Arc<Self>, client: OnUpgrade, owner: OnUpgrade) {
        let Ok((client, owner)) = tokio::try_join!(client, owner) else {
            return;
        };
        let (recv, send) = tokio::io::split(TokioIo::new(client));
        let stream = Stream {
            send: Box::new(send),
            recv: Box::new(recv),
        };
        let protocol = Arc::new(Protocol::WebSocket.into());
        let mut connection =
            Connection::new(stream, protocol, Scanner::frames_of_websocket(), &self);
        let forward = async {
            let is_closing = AtomicBool::new(false);
            {
                let mut client = Client {
                    connection: &mut connection,
                    is_closing: &is_closing,
                };
                let mut owner = TokioIo::new(owner);
                let mut copy = pin!(tokio::io::copy_bidirectional(&mut client, &mut owner));
                tokio::select! {
                    biased;
                    _ = &mut copy => return,
                    () = self.leaving.clone() => {}
                }
                is_closing.store(true, Ordering::Relaxed);
                self.environment.timeout(CLOSE_TIMEOUT, copy).await;
            }
            connection.cut();
            if let Some(closing) = connection.close() {
                closing.await;
            }
        };
        let mut forward = pin!(forward);
        tokio::select! {
            biased;
            () = &mut forward => return,
            () = self.leaving.clone() => {}
        }
        if let Some(cluster) = self.node.upgrade() {
            cluster.finish_before_stop(forward).await;
        }
    }
}
