//! `--one-at-a-time`: a lock for each key, for programs with a store of their own.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk_http::proxy::{Failure, is_grpc};
use funk_http::{Body, Shard};
use funk_state::limits::MAX_WAITING;
use http::{Request, Response};
use tokio::sync::oneshot;
use tracing::Instrument;

use crate::proxy::upstream::{Guard, Upstream};

type Lock = Arc<tokio::sync::Mutex<()>>;

pub(super) struct Serial {
    /// Each key's lock, and how many requests hold or await it.
    locks: Mutex<BTreeMap<Bytes, (Lock, usize)>>,
    lock_timeout: Duration,
}

/// A request that holds or awaits the lock of its key.
struct Ticket {
    serial: Arc<Serial>,
    key: Bytes,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut locks = self.serial.locks();
        match locks.get_mut(&self.key) {
            Some((_, requests)) if *requests > 1 => *requests -= 1,
            _ => drop(locks.remove(&self.key)),
        }
    }
}

impl Serial {
    pub(super) fn new(lock_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            locks: Mutex::default(),
            lock_timeout,
        })
    }

    fn locks(&self) -> MutexGuard<'_, BTreeMap<Bytes, (Lock, usize)>> {
        self.locks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enqueue(self: &Arc<Self>, key: &Bytes) -> Option<(Lock, Ticket)> {
        let mut locks = self.locks();
        let (lock, requests) = locks.entry(key.clone()).or_default();
        if *requests > MAX_WAITING {
            return None;
        }
        *requests += 1;
        let (serial, key) = (self.clone(), key.clone());
        Some((lock.clone(), Ticket { serial, key }))
    }

    /// Forwards a request once the responses to all earlier ones of its key have begun.
    pub(super) async fn forward(
        self: Arc<Self>,
        upstream: Upstream,
        shard: Shard,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let is_grpc = is_grpc(request.headers());
        let Some((lock, ticket)) = self.enqueue(shard.key()) else {
            let text = format!("{MAX_WAITING} requests are waiting for this key; retry later");
            return Failure::NotExecuted(text).response(is_grpc);
        };
        let locked = lock.lock_owned().await;
        request.extensions_mut().remove::<Shard>();
        let (sender, output) = oneshot::channel();
        // Most programs continue with a request whose connection is closed, so the lock outlasts the client.
        let task = async move {
            let _held = (locked, ticket);
            let (shard, environment) = (Arc::new(shard), Environment::current());
            let weak = Arc::downgrade(&shard);
            let response = upstream.forward_under(Guard::Weak(&weak), request);
            let mut response = pin!(environment.timeout(self.lock_timeout, response));
            tokio::select! {
                biased;
                () = shard.ended() => {}
                response = &mut response => return drop(sender.send(response)),
            }
            // It outlasts the guard too, because the lease may return under the same epoch.
            drop((shard, sender));
            response.await;
        };
        Environment::current().spawn(task.in_current_span());
        let reason = match output.await {
            Ok(Some(response)) => return response,
            Ok(None) => "the program did not respond within --lock-timeout",
            Err(_) => "this node lost the shard while it worked on the request",
        };
        Failure::Lost(reason.to_owned()).response(is_grpc)
    }
}
