//! The operating system's UDP socket for quinn. Quinn's own hides the error that reveals too small an MTU.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tracing::debug;

use crate::udp::mtu::SmallMtus;
use crate::udp::readiness::{Reader, WritePoller};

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
    socket: Arc<UdpSocket>,
    reader: Reader,
    state: UdpSocketState,
    small_mtus: Arc<SmallMtus>,
}

impl SystemSocket {
    /// Must be called within the runtime.
    pub(crate) fn wrap(
        socket: Arc<UdpSocket>,
        small_mtus: Arc<SmallMtus>,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // Also makes the socket non-blocking.
        let state = UdpSocketState::new((&*socket).into())?;
        Ok(Arc::new(Self {
            reader: Reader::new(socket.try_clone()?)?,
            socket,
            state,
            small_mtus,
        }))
    }
}

impl AsyncUdpSocket for SystemSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller::new(self.socket.clone()))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let to = transmit.destination;
        let bytes = transmit.segment_size.unwrap_or(transmit.contents.len());
        match self.state.try_send((&*self.socket).into(), transmit) {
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
        self.reader.poll_recv(cx, &self.state, buffers, meta)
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
