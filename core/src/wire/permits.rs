//! Limits on concurrent calls to each peer, so that hanging calls cannot starve other services or the cluster's own traffic.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::transport::Stream;
use crate::types::limits::{MAX_CALLS_TO_PEER, MAX_CALLS_TO_SERVICE};

/// The limits for all peers. Cheap to clone; clones share them.
#[derive(Clone, Default)]
pub(super) struct CallLimits(Arc<Mutex<BTreeMap<SocketAddr, Peer>>>);

struct Peer {
    all: Arc<Semaphore>,
    proposals: Arc<Semaphore>,
    services: BTreeMap<String, Arc<Semaphore>>,
}

impl Default for Peer {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(MAX_CALLS_TO_PEER)),
            proposals: new_share(),
            services: BTreeMap::new(),
        }
    }
}

fn new_share() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_CALLS_TO_SERVICE))
}

/// Permission for one call in flight.
pub(crate) struct Permit {
    _of_service: OwnedSemaphorePermit,
    _of_peer: OwnedSemaphorePermit,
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
        let closed = "the semaphore is never closed";
        Permit {
            _of_service: of_service.acquire_owned().await.expect(closed),
            _of_peer: of_peer.acquire_owned().await.expect(closed),
        }
    }

    fn semaphores(
        &self,
        to: SocketAddr,
        service: Option<&str>,
    ) -> (Arc<Semaphore>, Arc<Semaphore>) {
        let mut peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Each permit and each waiter holds a reference to its semaphore.
        let in_use = |semaphores: &Arc<Semaphore>| Arc::strong_count(semaphores) > 1;
        if !peers.contains_key(&to) {
            peers.retain(|_, peer| in_use(&peer.all));
        }
        let peer = peers.entry(to).or_default();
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
