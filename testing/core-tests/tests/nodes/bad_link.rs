//! A transport on which a test can delay, hold back or lose answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ids::PeerAddr;
use funk::transport::memory::MemoryTransport;
use funk::transport::{
    BoxFuture, Incoming, LocalNode, Peer, Stream, Transport, TransportCounters, TransportError,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, mpsc, watch};

/// What happens to a new stream for a call or a proposal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Answered,
    Refused,
    /// The answer never arrives.
    Lost,
    /// It opens only when `connections` is unlocked, and the response never arrives.
    Stalled,
}

pub(crate) struct BadLink {
    transport: Arc<MemoryTransport>,
    /// How late the answers on all streams are.
    delay: watch::Sender<Duration>,
    fate: watch::Sender<Fate>,
    /// No answer to a call arrives while this is locked.
    pub(crate) gate: Arc<Mutex<()>>,
    pub(crate) connections: Mutex<()>,
}

impl BadLink {
    pub(crate) fn new(transport: Arc<MemoryTransport>, delay: Duration) -> Arc<Self> {
        Arc::new(Self {
            transport,
            delay: watch::Sender::new(delay),
            fate: watch::Sender::new(Fate::Answered),
            gate: Arc::default(),
            connections: Mutex::default(),
        })
    }

    pub(crate) fn set(&self, fate: Fate) {
        self.fate.send_replace(fate);
    }

    /// Applies to open streams too, from their next response on.
    pub(crate) fn set_delay(&self, delay: Duration) {
        self.delay.send_replace(delay);
    }

    async fn open(
        &self,
        to: &PeerAddr,
        fate: Fate,
        gate: Arc<Mutex<()>>,
    ) -> Result<(Peer, Stream), TransportError> {
        if fate == Fate::Refused {
            return Err(TransportError::Unreachable {
                addr: to.addr,
                reason: "the link is down".to_owned(),
            });
        }
        if fate == Fate::Stalled {
            drop(self.connections.lock().await);
        }
        let (peer, Stream { send, mut recv }) = self.transport.open_stream(to).await?;
        let (mut chunk, delay) = ([0; 4_096], self.delay.subscribe());
        let (mut late, arrived) = tokio::io::duplex(chunk.len());
        tokio::spawn(async move {
            if matches!(fate, Fate::Lost | Fate::Stalled) {
                std::future::pending::<()>().await;
            }
            while let length @ 1.. = recv.read(&mut chunk).await? {
                drop(gate.lock().await);
                let delay = *delay.borrow();
                tokio::time::sleep(delay).await;
                late.write_all(&chunk[..length]).await?;
            }
            std::io::Result::Ok(())
        });
        let recv = Box::new(arrived);
        Ok((peer, Stream { send, recv }))
    }
}

impl Transport for BadLink {
    fn open_stream_for_call<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        Box::pin(self.open(to, *self.fate.borrow(), self.gate.clone()))
    }

    fn open_stream<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        Box::pin(self.open(to, Fate::Answered, Arc::default()))
    }

    fn start(&self, local: LocalNode) -> Result<mpsc::Receiver<Incoming>, TransportError> {
        self.transport.start(local)
    }

    fn local_addr(&self) -> SocketAddr {
        self.transport.local_addr()
    }

    fn send_datagram(&self, to: &PeerAddr, payload: Bytes) {
        self.transport.send_datagram(to, payload);
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.transport.close()
    }

    fn abort(&self) {
        self.transport.abort();
    }

    fn counters(&self) -> TransportCounters {
        self.transport.counters()
    }
}
