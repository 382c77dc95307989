//! A socket that can be switched off for good: the power cut of a node, as its peers see it.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::udp::unknown_senders::UnknownSenders;

/// Passes everything on until it is switched off; from then on it swallows what is sent and receives nothing.
#[derive(Debug)]
pub(crate) struct Switch {
    /// Dropped by switching off, which also frees the port.
    socket: RwLock<Option<Arc<dyn AsyncUdpSocket>>>,
    /// Where it is bound, which tells quinn whether it is one for IPv6. Peers may reach it at another address.
    bound: SocketAddr,
    unknown_senders: Arc<UnknownSenders>,
    /// Whether a packet was refused since the socket was last seen writable. Otherwise there is nothing to wait for.
    is_full: AtomicBool,
}

impl Switch {
    pub(crate) fn new(
        socket: Arc<dyn AsyncUdpSocket>,
        unknown_senders: Arc<UnknownSenders>,
    ) -> io::Result<Self> {
        Ok(Self {
            bound: socket.local_addr()?,
            socket: RwLock::new(Some(socket)),
            unknown_senders,
            is_full: AtomicBool::new(false),
        })
    }

    /// When this returns, the last packet has been sent. Idempotent.
    pub(crate) fn off(&self) {
        let socket = self
            .socket
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        drop(socket);
    }

    fn socket(&self) -> RwLockReadGuard<'_, Option<Arc<dyn AsyncUdpSocket>>> {
        self.socket.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AsyncUdpSocket for Switch {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller {
            switch: self,
            writable: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = match &*self.socket() {
            Some(socket) => socket.try_send(transmit),
            None => Ok(()),
        };
        sent.inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = match &*self.socket() {
            Some(socket) => socket.poll_recv(cx, bufs, meta),
            None => Poll::Pending,
        };
        if let Poll::Ready(Ok(count)) = received {
            for (meta, buf) in meta.iter().zip(bufs.iter()).take(count) {
                let packets = buf.get(..meta.len).unwrap_or_default();
                self.unknown_senders.look(meta.addr, packets, meta.stride);
            }
        }
        received
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.bound)
    }

    fn max_transmit_segments(&self) -> usize {
        let socket = self.socket();
        socket
            .as_ref()
            .map_or(1, |socket| socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        let socket = self.socket();
        socket
            .as_ref()
            .map_or(1, |socket| socket.max_receive_segments())
    }

    fn may_fragment(&self) -> bool {
        self.socket()
            .as_ref()
            .is_none_or(|socket| socket.may_fragment())
    }
}

/// Waits until the socket is writable. Holds the socket's own poller, and so the port, only while it waits.
#[derive(Debug)]
struct Poller {
    switch: Arc<Switch>,
    writable: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let is_full = this.switch.is_full.load(Ordering::Relaxed);
        let Some(socket) = is_full.then(|| this.switch.socket().clone()).flatten() else {
            this.writable = None;
            return Poll::Ready(Ok(()));
        };
        let writable = this
            .writable
            .get_or_insert_with(|| socket.create_io_poller());
        let ready = writable.as_mut().poll_writable(cx);
        if ready.is_ready() {
            this.switch.is_full.store(false, Ordering::Relaxed);
            this.writable = None;
        }
        ready
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// A socket that accepts nothing while the flag is set.
    #[derive(Clone, Debug, Default)]
    struct Full(Arc<AtomicBool>);

    impl UdpPoller for Full {
        fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            match self.0.load(Ordering::Relaxed) {
                true => Poll::Pending,
                false => Poll::Ready(Ok(())),
            }
        }
    }

    impl AsyncUdpSocket for Full {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            Box::pin(Self::clone(&self))
        }

        fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
            match self.0.load(Ordering::Relaxed) {
                true => Err(io::ErrorKind::WouldBlock.into()),
                false => Ok(()),
            }
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Ok(([127, 0, 0, 1], 1).into())
        }
    }

    #[test]
    fn a_sender_whose_packet_was_refused_waits_until_there_is_room() {
        let socket = Full::default();
        let switch = Switch::new(Arc::new(socket.clone()), UnknownSenders::new().0);
        let switch = Arc::new(switch.unwrap());
        let transmit = Transmit {
            destination: switch.bound,
            ecn: None,
            contents: b"packet",
            segment_size: None,
            src_ip: None,
        };
        let (mut poller, mut cx) = (
            switch.clone().create_io_poller(),
            Context::from_waker(Waker::noop()),
        );
        for _ in 0..2 {
            socket.0.store(true, Ordering::Relaxed);
            assert!(switch.try_send(&transmit).is_err());
            assert!(poller.as_mut().poll_writable(&mut cx).is_pending());
            socket.0.store(false, Ordering::Relaxed);
            assert!(poller.as_mut().poll_writable(&mut cx).is_ready());
        }
    }
}
