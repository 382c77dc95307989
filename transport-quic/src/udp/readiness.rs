//! Tells when a UDP socket can receive or send.
//!
//! Linux reports a UDP socket as writable after every packet that leaves it. With tokio's `UdpSocket` each packet therefore costs a turn
//! of the reactor, and often wakes a thread. So the socket is watched for writing only while its send buffer is full.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use quinn::UdpPoller;
#[cfg(unix)]
use tokio::net::unix::pipe::Receiver;
use tokio::runtime::Handle;

/// A non-blocking socket, registered with one reactor.
#[derive(Debug)]
pub(crate) struct Watched {
    socket: Arc<UdpSocket>,
    /// Never read from. The end of a pipe is tokio's one safe type that watches any descriptor for reading alone.
    #[cfg(unix)]
    reader: Receiver,
    #[cfg(not(unix))]
    reader: tokio::net::UdpSocket,
    /// A second registration, while the send buffer is full.
    writer: Mutex<Option<Arc<tokio::net::UdpSocket>>>,
    reactor: Handle,
}

impl Watched {
    /// Must be called within the runtime.
    pub(crate) fn new(socket: Arc<UdpSocket>) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            #[cfg(unix)]
            reader: Receiver::from_owned_fd_unchecked(socket.try_clone()?.into())?,
            #[cfg(not(unix))]
            reader: tokio::net::UdpSocket::from_std(socket.try_clone()?)?,
            socket,
            writer: Mutex::default(),
            reactor: Handle::current(),
        }))
    }

    pub(crate) fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Waits until the socket may be readable, and calls `receive` at most once. `WouldBlock` from it clears the readiness, and its
    /// other errors are ignored.
    pub(crate) fn poll_receive(
        &self,
        cx: &mut Context<'_>,
        receive: impl FnOnce(&UdpSocket) -> io::Result<()>,
    ) -> Poll<io::Result<()>> {
        #[cfg(unix)]
        ready!(self.reader.poll_read_ready(cx))?;
        #[cfg(not(unix))]
        ready!(self.reader.poll_recv_ready(cx))?;
        let _ = self.reader.try_io(
            #[cfg(not(unix))]
            tokio::io::Interest::READABLE,
            || receive(&self.socket),
        );
        Poll::Ready(Ok(()))
    }

    /// After `WouldBlock`, the [pollers](Self::poller) wait for space. If they cannot, for lack of a file descriptor for example,
    /// that error is returned instead.
    pub(crate) fn try_send(
        &self,
        send: impl FnOnce(&UdpSocket) -> io::Result<()>,
    ) -> io::Result<()> {
        let sent = send(&self.socket);
        if matches!(&sent, Err(error) if error.kind() == ErrorKind::WouldBlock)
            && let writer @ None = &mut *self.writer()
        {
            let _reactor = self.reactor.enter();
            *writer = Some(tokio::net::UdpSocket::from_std(self.socket.try_clone()?)?.into());
        }
        sent
    }

    pub(crate) fn poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable {
            watched: self,
            waiting: None,
        })
    }

    fn writer(&self) -> MutexGuard<'_, Option<Arc<tokio::net::UdpSocket>>> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn writable(self: Arc<Self>, writer: Arc<tokio::net::UdpSocket>) -> io::Result<()> {
        let result = writer.writable().await;
        // Another connection may have filled the buffer again.
        self.writer().take_if(|latest| Arc::ptr_eq(latest, &writer));
        result
    }
}

type Waiting = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

/// One for each connection. Tokio's `poll_send_ready` would wake only the last of them.
struct Writable {
    watched: Arc<Watched>,
    waiting: Option<Waiting>,
}

impl fmt::Debug for Writable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Writable")
    }
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { watched, waiting } = &mut *self;
        let Some(writer) = watched.writer().clone() else {
            *waiting = None;
            return Poll::Ready(Ok(()));
        };
        let future = waiting.get_or_insert_with(|| Box::pin(watched.clone().writable(writer)));
        let result = ready!(future.as_mut().poll(cx));
        *waiting = None;
        Poll::Ready(result)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::future::poll_fn;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;
    use std::time::Duration;

    use funk::runtime::Environment;

    use super::*;

    /// Ends what would hang; no test measures time.
    const HANG: Duration = Duration::from_secs(60);

    fn send(watched: &Watched) -> io::Result<()> {
        watched.try_send(|socket| socket.send(&[0; 1_200]).map(drop))
    }

    async fn turn_reactor() {
        for _ in 0..3 {
            tokio::task::yield_now().await;
        }
    }

    #[cfg(tokio_unstable)]
    #[tokio::test]
    async fn sending_causes_no_event_in_the_reactor() {
        let [socket, peer] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        socket.connect(peer.local_addr().unwrap()).unwrap();
        socket.set_nonblocking(true).unwrap();
        let watched = Watched::new(socket.into()).unwrap();
        for _ in 0..10 {
            send(&watched).unwrap();
            turn_reactor().await;
        }
        assert_eq!(Handle::current().metrics().io_driver_ready_count(), 0);
    }

    #[tokio::test]
    async fn all_connections_wait_while_the_send_buffer_is_full_and_then_resume() {
        // UDP on loopback drops packets instead of filling the sender's buffer.
        let (socket, peer) = UnixDatagram::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        peer.set_nonblocking(true).unwrap();
        let watched = Watched::new(Arc::new(OwnedFd::from(socket).into())).unwrap();
        let environment = Environment::current();
        for _ in 0..2 {
            let full = std::iter::repeat_with(|| send(&watched)).find_map(Result::err);
            assert_eq!(full.unwrap().kind(), ErrorKind::WouldBlock);
            let connections = [(); 3].map(|()| {
                let mut poller = watched.clone().poller();
                environment.spawn(poll_fn(move |cx| poller.as_mut().poll_writable(cx)))
            });
            turn_reactor().await;
            assert!(connections.iter().all(|task| !task.is_finished()));

            while peer.recv(&mut [0]).is_ok() {}
            for connection in connections {
                let resumed = environment.timeout(HANG, connection).await;
                resumed.expect("hung").unwrap().unwrap();
            }
            assert!(watched.writer().is_none());
            send(&watched).unwrap();
        }
    }
}
