//! Limits on concurrent calls and byte streams to each peer, so that they cannot starve other services or the cluster's own traffic.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::transport::Stream;
use crate::types::limits::{MAX_CALLS_TO_PEER, MAX_CALLS_TO_SERVICE, MAX_STREAMS_TO_PEER};
use crate::types::sync::lock;

/// The limits for all peers. Cheap to clone; clones share them.
#[derive(Clone, Default)]
pub(super) struct CallLimits(Arc<Mutex<BTreeMap<SocketAddr, Peer>>>);

struct Peer {
    all: Arc<Semaphore>,
    proposals: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    services: BTreeMap<String, Arc<Semaphore>>,
}

impl Default for Peer {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(MAX_CALLS_TO_PEER)),
            proposals: new_share(),
            streams: Arc::new(Semaphore::new(MAX_STREAMS_TO_PEER)),
            services: BTreeMap::new(),
        }
    }
}

fn new_share() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_CALLS_TO_SERVICE))
}

const NEVER_CLOSED: &str = "the semaphore is never closed";

/// Each permit and each waiter holds a reference to its semaphore.
fn in_use(semaphore: &Arc<Semaphore>) -> bool {
    Arc::strong_count(semaphore) > 1
}

/// The limits for a peer. Adding one removes those that are not in use.
fn entry(peers: &mut BTreeMap<SocketAddr, Peer>, to: SocketAddr) -> &mut Peer {
    if !peers.contains_key(&to) {
        peers.retain(|_, peer| in_use(&peer.all) || in_use(&peer.streams));
    }
    peers.entry(to).or_default()
}

/// Permission for one call in flight, or for one byte stream.
pub(crate) struct Permit {
    _of_share: OwnedSemaphorePermit,
    /// Byte streams have none.
    _of_peer: Option<OwnedSemaphorePermit>,
}

impl Permit {
    /// Holds the permit until the stream's sending half is dropped.
    pub(crate) fn held_by(self, stream: Stream) -> Stream {
        Stream {
            send: Box::new(WithPermit {
                inner: stream.send,
                _permit: self,
            }),
            recv: stream.recv,
        }
    }
}

/// A stream's sending half, with its permit.
struct WithPermit {
    inner: Box<dyn AsyncWrite + Send + Unpin>,
    _permit: Permit,
}

impl AsyncWrite for WithPermit {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl CallLimits {
    /// Waits for a permit for a call to this service of the peer.
    pub(super) async fn acquire(&self, to: SocketAddr, service: Option<&str>) -> Permit {
        let (of_service, of_peer) = self.semaphores(to, service);
        // The service's permit comes first, so that a call that waits for it does not block other services.
        Permit {
            _of_share: of_service.acquire_owned().await.expect(NEVER_CLOSED),
            _of_peer: Some(of_peer.acquire_owned().await.expect(NEVER_CLOSED)),
        }
    }

    /// Waits for a permit for a byte stream to the peer.
    pub(super) async fn acquire_stream(&self, to: SocketAddr) -> Permit {
        let streams = entry(&mut self.peers(), to).streams.clone();
        Permit {
            _of_share: streams.acquire_owned().await.expect(NEVER_CLOSED),
            _of_peer: None,
        }
    }

    /// The number of byte streams that are open to the peer.
    pub(super) fn open_streams(&self, to: SocketAddr) -> usize {
        let open = |peer: &Peer| MAX_STREAMS_TO_PEER - peer.streams.available_permits();
        self.peers().get(&to).map_or(0, open)
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Peer>> {
        lock(&self.0)
    }

    fn semaphores(
        &self,
        to: SocketAddr,
        service: Option<&str>,
    ) -> (Arc<Semaphore>, Arc<Semaphore>) {
        let mut peers = self.peers();
        let peer = entry(&mut peers, to);
        let Some(service) = service else {
            return (peer.proposals.clone(), peer.all.clone());
        };
        if let Some(of_service) = peer.services.get(service) {
            return (of_service.clone(), peer.all.clone());
        }
        peer.services.retain(|_, semaphores| in_use(semaphores));
        let of_service = new_share();
        peer.services.insert(service.to_owned(), of_service.clone());
        (of_service, peer.all.clone())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn byte_streams_are_counted_and_take_no_permits_from_calls() {
        let limits = CallLimits::default();
        let (peer, other) = (([127, 0, 0, 1], 1).into(), ([127, 0, 0, 1], 2).into());
        let stream = |to| limits.acquire_stream(to).now_or_never();
        let mut streams: Vec<_> = std::iter::from_fn(|| stream(peer)).collect();
        assert!(stream(other).is_some(), "each peer has its own limit");
        assert_eq!(streams.len(), MAX_STREAMS_TO_PEER);
        assert!(limits.acquire(peer, None).now_or_never().is_some());
        streams.pop();
        assert_eq!(limits.open_streams(peer), MAX_STREAMS_TO_PEER - 1);
    }

    #[test]
    fn a_service_that_hangs_leaves_room_for_others_and_for_proposals() {
        let limits = CallLimits::default();
        let (peer, other) = (([127, 0, 0, 1], 1).into(), ([127, 0, 0, 1], 2).into());
        let acquire = |to, service| limits.acquire(to, service).now_or_never();
        let mut hanging: Vec<_> = (0..MAX_CALLS_TO_SERVICE)
            .map(|_| acquire(peer, Some("hangs")).expect("a place"))
            .collect();
        assert!(acquire(peer, Some("hangs")).is_none(), "it has its share");
        let free = MAX_CALLS_TO_PEER - MAX_CALLS_TO_SERVICE;
        let healthy: Vec<_> = (0..free)
            .map(|n| acquire(peer, (n % 2 == 0).then_some("healthy")).expect("a place"))
            .collect();
        assert!(acquire(peer, None).is_none(), "all places are taken");
        assert!(
            acquire(other, Some("hangs")).is_some(),
            "each peer has its own"
        );
        hanging.pop();
        assert!(acquire(peer, None).is_some());
        drop((hanging, healthy));
        drop(acquire(other, None));
        assert_eq!(limits.0.lock().unwrap().len(), 2);
        drop(acquire(([127, 0, 0, 1], 3).into(), None));
        assert_eq!(
            limits.0.lock().unwrap().len(),
            1,
            "what is not used is forgotten"
        );
    }
}
