//! Matches the tunnels that owners open with the requests that this node has forwarded.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use funk::transport::Stream;
use tokio::sync::mpsc;

/// Most tunnels that wait to be handled for one request. Each owner that tried to respond opens one.
const MAX_WAITING: usize = 8;

/// A tunnel that an owner has opened, by its number.
pub(crate) type Arrival = (u64, Stream);

pub(crate) struct Exchanges {
    next: AtomicU64,
    open: Mutex<BTreeMap<u64, mpsc::Sender<Arrival>>>,
}

/// One request. While it exists, tunnels for it are taken.
pub(crate) struct Exchange {
    pub(crate) id: u64,
    exchanges: Arc<Exchanges>,
    arrivals: mpsc::Receiver<Arrival>,
}

impl Exchanges {
    /// `first` is random, so that tunnels for requests of an earlier incarnation are rejected.
    pub(crate) fn new(first: u64) -> Arc<Self> {
        Arc::new(Self {
            next: AtomicU64::new(first),
            open: Mutex::default(),
        })
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, mpsc::Sender<Arrival>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(self: &Arc<Self>) -> Exchange {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, arrivals) = mpsc::channel(MAX_WAITING);
        self.open().insert(id, sender);
        Exchange {
            id,
            exchanges: self.clone(),
            arrivals,
        }
    }

    /// Passes a stream to its request. If the request has completed, the stream is dropped, which the owner notices.
    pub(crate) fn arrived(&self, head: &[u8], stream: Stream) {
        let Ok(((exchange, tunnel), [])) = postcard::take_from_bytes::<(u64, u64)>(head) else {
            return;
        };
        if let Some(sender) = self.open().get(&exchange) {
            let _ = sender.try_send((tunnel, stream));
        }
    }
}

/// What names a tunnel of a request.
pub(crate) fn tunnel_head(exchange: u64, tunnel: u64) -> bytes::Bytes {
    let head = postcard::to_stdvec(&(exchange, tunnel));
    head.expect("numbers always encode").into()
}

impl Exchange {
    pub(crate) async fn arrival(&mut self) -> Arrival {
        let arrival = self.arrivals.recv().await;
        arrival.expect("its sender stays as long as this")
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.exchanges.open().remove(&self.id);
    }
}
