//! The operating system's UDP socket for quinn. Quinn's own hides the error that reveals too small an MTU.

use std::fmt;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tracing::debug;

use crate::mtu::SmallMtus;

/// `EMSGSIZE`, for which the standard library has no [`ErrorKind`].
const MESSAGE_TOO_LONG: i32 = if cfg!(any(target_os = "linux", target_os = "android")) {
    90
} else if cfg!(windows) {
    10_040
} else {
    40
};

#[derive(Debug)]
pub(crate) struct SystemSocket {
    socket: UdpSocket,
    state: UdpSocketState,
    small_mtus: Arc<SmallMtus>,
}

impl SystemSocket {
    /// Must be called within the runtime.
    pub(crate) fn wrap(
        socket: std::net::UdpSocket,
        small_mtus: Arc<SmallMtus>,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // Also makes the socket non-blocking.
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Arc::new(Self {
            socket: UdpSocket::from_std(socket)?,
            state,
            small_mtus,
        }))
    }
}

impl AsyncUdpSocket for SystemSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let send = || self.state.try_send((&self.socket).into(), transmit);
        let to = transmit.destination;
        let bytes = transmit.segment_size.unwrap_or(transmit.contents.len());
        match self.socket.try_io(Interest::WRITABLE, send) {
            Ok(()) => self.small_mtus.sent(to, bytes),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(error),
            Err(error) if error.raw_os_error() == Some(MESSAGE_TOO_LONG) => {
                self.small_mtus.rejected(to, bytes);
            }
            // Counts as packet loss: an error would end the connection, and the route may come back.
            Err(error) => debug!(%to, %error, "a packet was not sent"),
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.socket.poll_recv_ready(cx))?;
            let mut received = None;
            // An error is about one earlier packet, and must not end the endpoint.
            let _ = self.socket.try_io(Interest::READABLE, || {
                let count = self.state.recv((&self.socket).into(), buffers, meta)?;
                received = Some(count);
                // This clears the readiness, and saves the system call that would find the queue empty.
                match is_alone(&meta[..count], buffers.len()) {
                    true => Err(ErrorKind::WouldBlock.into()),
                    false => Ok(()),
                }
            });
            if let Some(count) = received {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Whether a single packet was all that had arrived. Linux fills as many buffers as it can. After several packets more are likely
/// to follow, and looking again is quicker than waiting for the reactor.
fn is_alone(received: &[RecvMeta], buffers: usize) -> bool {
    cfg!(target_os = "linux")
        && buffers > 1
        && matches!(received, [only] if only.len <= only.stride)
}

type Waiting = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

/// One for each connection. Tokio's `poll_send_ready` would wake only the last of them.
struct Writable {
    socket: Arc<SystemSocket>,
    waiting: Option<Waiting>,
}

impl fmt::Debug for Writable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Writable")
    }
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, waiting } = &mut *self;
        // Usually it is, and then no future has to be allocated.
        if socket.socket.try_io(Interest::WRITABLE, || Ok(())).is_ok() {
            *waiting = None;
            return Poll::Ready(Ok(()));
        }
        let future = waiting.get_or_insert_with(|| {
            let socket = socket.clone();
            Box::pin(async move { socket.socket.writable().await })
        });
        let result = ready!(future.as_mut().poll(cx));
        *waiting = None;
        Poll::Ready(result)
    }
}
