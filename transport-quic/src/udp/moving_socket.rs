//! A UDP socket that follows the transport's tasks to the node's standby thread and back.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use funk::internal::{is_on_standby, on_local_reactor};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::udp::mtu::SmallMtus;
use crate::udp::system_socket::SystemSocket;

type Registered = Arc<dyn AsyncUdpSocket>;

/// An overloaded runtime reports late that a socket is ready, so the standby registers the same socket with its own reactor.
#[derive(Debug)]
pub(crate) struct MovingSocket {
    socket: Arc<UdpSocket>,
    small_mtus: Arc<SmallMtus>,
    at_home: Registered,
    /// Only while the standby runs the tasks. Otherwise each packet would wake its thread.
    on_standby: Mutex<Option<Registered>>,
}

impl MovingSocket {
    /// Must be called within the runtime.
    pub(crate) fn wrap(socket: UdpSocket, small_mtus: Arc<SmallMtus>) -> io::Result<Registered> {
        let socket = Arc::new(socket);
        Ok(Arc::new(Self {
            at_home: SystemSocket::wrap(socket.clone(), small_mtus.clone())?,
            socket,
            small_mtus,
            on_standby: Mutex::new(None),
        }))
    }

    fn on_standby(&self) -> MutexGuard<'_, Option<Registered>> {
        (self.on_standby.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Uses the registration for the calling thread.
    fn with<T>(&self, act: impl FnOnce(&Registered) -> T) -> T {
        if !is_on_standby() {
            return act(&self.at_home);
        }
        let mut registered = self.on_standby();
        if registered.is_none() {
            let register = || SystemSocket::wrap(self.socket.clone(), self.small_mtus.clone());
            *registered = on_local_reactor(register).ok();
        }
        // Without a free file descriptor, a late packet is better than none.
        act(registered.as_ref().unwrap_or(&self.at_home))
    }
}

impl AsyncUdpSocket for MovingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable {
            socket: self,
            poller: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.with(|socket| socket.try_send(transmit))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if !is_on_standby() {
            self.on_standby().take();
        }
        self.with(|socket| socket.poll_recv(cx, bufs, meta))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.at_home.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.at_home.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.at_home.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.at_home.may_fragment()
    }
}

/// Waits until the socket is writable, on the reactor of the thread that polls.
#[derive(Debug)]
struct Writable {
    socket: Arc<MovingSocket>,
    /// With whether it was made on the standby.
    poller: Option<(bool, Pin<Box<dyn UdpPoller>>)>,
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (this, here) = (&mut *self, is_on_standby());
        this.poller.take_if(|(there, _)| *there != here);
        let create = || (here, this.socket.with(|own| own.clone().create_io_poller()));
        let (_, poller) = this.poller.get_or_insert_with(create);
        poller.as_mut().poll_writable(cx)
    }
}
