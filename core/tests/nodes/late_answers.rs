//! A transport on which a test can hold back the answers to calls, so that other messages overtake them.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use funk::ids::PeerAddr;
use funk::transport::memory::MemoryTransport;
use funk::transport::{
    BoxFuture, Incoming, LocalNode, Peer, Stream, Transport, TransportCounters, TransportError,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, mpsc};

pub(crate) struct LateAnswers {
    pub(crate) transport: Arc<MemoryTransport>,
    /// No answer arrives while this is locked.
    pub(crate) gate: Arc<Mutex<()>>,
}

impl Transport for LateAnswers {
    fn open_stream_for_call<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        let gate = self.gate.clone();
        Box::pin(async move {
            let (peer, Stream { send, mut recv }) = self.open_stream(to).await?;
            let mut chunk = [0; 4_096];
            let (mut late, arrived) = tokio::io::duplex(chunk.len());
            tokio::spawn(async move {
                while let length @ 1.. = recv.read(&mut chunk).await? {
                    drop(gate.lock().await);
                    late.write_all(&chunk[..length]).await?;
                }
                std::io::Result::Ok(())
            });
            let recv = Box::new(arrived);
            Ok((peer, Stream { send, recv }))
        })
    }

    fn open_stream<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        self.transport.open_stream(to)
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
