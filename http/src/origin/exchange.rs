//! Matches the tunnels and interim responses of owners with the requests that this node has forwarded.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use bytes::Bytes;
use funk::internal::lock;
use funk::transport::Stream;

use crate::internal::proxy::Interim;
use crate::wire::head::read_response;

/// Most tunnels that wait to be handled for one request. Each owner that tried to respond opens one.
const MAX_WAITING: usize = 8;

/// A tunnel that an owner has opened, by its number.
pub(crate) type Arrival = (u64, Stream);

struct Open {
    /// Not a channel, which would allocate for each request, though few have a tunnel.
    arrivals: VecDeque<Arrival>,
    waker: Option<Waker>,
    interim: Option<Interim>,
}

pub(crate) struct Exchanges {
    next: AtomicU64,
    open: Mutex<BTreeMap<u64, Open>>,
}

/// One request. While it exists, tunnels for it are taken.
pub(crate) struct Exchange {
    pub(crate) id: u64,
    exchanges: Arc<Exchanges>,
}

impl Exchanges {
    /// `first` is random, so that tunnels for requests of an earlier incarnation are rejected.
    pub(crate) fn new(first: u64) -> Arc<Self> {
        Arc::new(Self {
            next: AtomicU64::new(first),
            open: Mutex::default(),
        })
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Open>> {
        lock(&self.open)
    }

    pub(crate) fn begin(self: &Arc<Self>, interim: Option<Interim>) -> Exchange {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.open().insert(
            id,
            Open {
                arrivals: VecDeque::new(),
                waker: None,
                interim,
            },
        );
        Exchange {
            id,
            exchanges: self.clone(),
        }
    }

    /// Passes a stream to its request. If the request has completed, the stream is dropped, which the owner notices.
    pub(crate) fn arrived(&self, exchange: u64, tunnel: u64, stream: Stream) {
        if let Some(open) = self.open().get_mut(&exchange)
            && open.arrivals.len() < MAX_WAITING
        {
            open.arrivals.push_back((tunnel, stream));
            open.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Passes an interim response to the client of a request.
    pub(crate) fn interim(&self, exchange: u64, encoded: &Bytes) {
        let interim = self
            .open()
            .get(&exchange)
            .and_then(|open| open.interim.clone());
        if let (Some(interim), Some((response, _))) = (interim, read_response(encoded))
            && response.status().is_informational()
        {
            interim.0(response.map(drop));
        }
    }
}

impl Exchange {
    pub(crate) async fn arrival(&mut self) -> Arrival {
        poll_fn(|cx| {
            let mut all = self.exchanges.open();
            let open = all.get_mut(&self.id).expect("it stays as long as this");
            let Some(arrival) = open.arrivals.pop_front() else {
                open.waker = Some(cx.waker().clone());
                return Poll::Pending;
            };
            Poll::Ready(arrival)
        })
        .await
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        // Its streams are closed after the lock is released.
        let _open = self.exchanges.open().remove(&self.id);
    }
}
