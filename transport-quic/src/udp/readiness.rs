//! Waits until a UDP socket is ready, with two system calls fewer for each packet than quinn's own socket takes.
//!
//! That one stays registered for writing, so Linux wakes its thread after every packet that it sends. It also reads until a read fails.

use std::io::{self, IoSliceMut};
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use funk::internal::on_local_reactor;
use quinn::udp::{RecvMeta, UdpSocketState};
use quinn::{Runtime, TokioRuntime, UdpPoller};

/// A socket's registration for reading, with the runtime in which it was created.
#[derive(Debug)]
pub(super) struct Reader {
    #[cfg(target_os = "linux")]
    socket: tokio::io::unix::AsyncFd<UdpSocket>,
    #[cfg(not(target_os = "linux"))]
    socket: Arc<dyn quinn::AsyncUdpSocket>,
}

impl Reader {
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        #[allow(
            deprecated,
            reason = "sound, because the socket owns its descriptor and is never replaced"
        )]
        let socket =
            tokio::io::unix::AsyncFd::with_interest(socket, tokio::io::Interest::READABLE)?;
        #[cfg(not(target_os = "linux"))]
        let socket = TokioRuntime.wrap_udp_socket(socket)?;
        Ok(Self { socket })
    }

    #[cfg(target_os = "linux")]
    pub(super) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        state: &UdpSocketState,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readable = ready!(self.socket.poll_read_ready(cx))?;
            // An error is about an earlier packet, and would end the endpoint. Quinn ignores it too.
            if let Ok(Ok(count)) =
                readable.try_io(|socket| state.recv(socket.into(), buffers, meta))
            {
                // The queue was empty then, and the next packet is a new event.
                if count < buffers.len().min(quinn::udp::BATCH_SIZE) {
                    readable.clear_ready();
                }
                return Poll::Ready(Ok(count));
            }
        }
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        _: &UdpSocketState,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_recv(cx, buffers, meta)
    }
}

/// Registers a socket for writing only while it waits. That is costly, so [`Switch`](super::socket::Switch) polls it only after a
/// packet has found the buffer full.
#[derive(Debug)]
pub(super) struct WritePoller {
    socket: Arc<UdpSocket>,
    registered: Option<Pin<Box<dyn UdpPoller>>>,
    has_yielded: bool,
}

impl WritePoller {
    pub(super) fn new(socket: Arc<UdpSocket>) -> Self {
        Self {
            socket,
            registered: None,
            has_yielded: false,
        }
    }
}

impl UdpPoller for WritePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(registered) = &mut self.registered else {
            let register = || TokioRuntime.wrap_udp_socket(self.socket.try_clone()?);
            let Ok(socket) = on_local_reactor(register) else {
                // Without a free file descriptor the sender yields, and tries again. An error would end its connection.
                self.has_yielded = !self.has_yielded;
                if !self.has_yielded {
                    return Poll::Ready(Ok(()));
                }
                cx.waker().wake_by_ref();
                return Poll::Pending;
            };
            self.registered = Some(socket.create_io_poller());
            return self.poll_writable(cx);
        };
        let writable = ready!(registered.as_mut().poll_writable(cx));
        self.registered = None;
        Poll::Ready(writable)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use funk::runtime::Environment;

    use super::*;

    #[tokio::test]
    async fn every_packet_of_a_burst_is_read_whether_or_not_it_fills_the_buffers() {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").unwrap());
        let state = UdpSocketState::new((&*socket).into()).unwrap();
        let reader = Reader::new(socket.try_clone().unwrap()).unwrap();
        let mut writable = Box::pin(WritePoller::new(socket.clone()));
        let bursts = async {
            for mut left in 1..10 {
                poll_fn(|cx| writable.as_mut().poll_writable(cx))
                    .await
                    .unwrap();
                assert!(writable.registered.is_none());
                for _ in 0..left {
                    socket
                        .send_to(b"packet", socket.local_addr().unwrap())
                        .unwrap();
                }
                let (mut buffers, mut meta) = ([[0; 16]; 3], [RecvMeta::default(); 3]);
                let mut buffers = buffers.each_mut().map(|buffer| IoSliceMut::new(buffer));
                while left > 0 {
                    left -= poll_fn(|cx| reader.poll_recv(cx, &state, &mut buffers, &mut meta))
                        .await
                        .unwrap();
                }
            }
        };
        let read = Environment::current().timeout(Duration::from_secs(60), bursts);
        read.await.expect("a packet stays in the queue");
    }
}
