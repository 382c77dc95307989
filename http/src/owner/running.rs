//! The forwarded requests that an owner is handling: their origins can cancel them, and continue them in further calls.
//!
//! A call has a fixed deadline, but an upload or a gRPC call may last for any time. So the owner *suspends* such a request halfway
//! to the call's deadline, and the origin *resumes* it with a new call. A suspended handler is not polled. It therefore runs only
//! within a call, and cannot run after its origin has given up (rule C4).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk::{Epoch, ServiceError};
use tokio::sync::oneshot;

use crate::owner::shard::Shard;
use crate::wire::head::{ResponseContent, write_notice};

/// How long a suspended request waits for its origin.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);
/// A cancellation may overtake its request. It is tried once more after this time.
const CANCEL_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A request's handler, up to its encoded response.
pub(crate) struct Handler {
    future: BoxFuture<'static, Result<Bytes, ServiceError>>,
    shard: Shard,
    /// Whether its guard is that of an earlier call, which the present call does not watch.
    was_suspended: bool,
}

impl Handler {
    pub(crate) fn new(
        future: BoxFuture<'static, Result<Bytes, ServiceError>>,
        shard: Shard,
    ) -> Self {
        Self {
            future,
            shard,
            was_suspended: false,
        }
    }
}

/// Dropping an entry cancels its request, or ends the task that watches it.
struct Entry {
    /// Tells this entry from a later one of the same exchange.
    number: u64,
    suspended: Option<Handler>,
    _alive: oneshot::Sender<()>,
}

#[derive(Default)]
struct Entries {
    next: u64,
    by_exchange: BTreeMap<u64, Entry>,
}

pub(crate) struct Running {
    environment: Environment,
    entries: Mutex<Entries>,
}

/// Removes its entry when dropped.
struct Registration {
    running: Arc<Running>,
    exchange: u64,
    number: u64,
    /// Completes when the entry has been removed.
    removed: oneshot::Receiver<()>,
}

impl Running {
    pub(crate) fn new(environment: Environment) -> Arc<Self> {
        let entries = Mutex::default();
        Arc::new(Self {
            environment,
            entries,
        })
    }

    /// Handlers run code of the application when they are dropped, so that must not happen under this lock.
    fn entries(&self) -> MutexGuard<'_, Entries> {
        lock(&self.entries)
    }

    fn register(self: &Arc<Self>, exchange: u64, suspended: Option<Handler>) -> Registration {
        let (_alive, removed) = oneshot::channel();
        let mut entries = self.entries();
        entries.next += 1;
        let number = entries.next;
        let entry = Entry {
            number,
            suspended,
            _alive,
        };
        let _replaced = entries.by_exchange.insert(exchange, entry);
        drop(entries);
        Registration {
            running: self.clone(),
            exchange,
            number,
            removed,
        }
    }

    fn remove(&self, exchange: u64, matches: impl FnOnce(&Entry) -> bool) -> Option<Entry> {
        let mut entries = self.entries();
        matches(entries.by_exchange.get(&exchange)?)
            .then(|| entries.by_exchange.remove(&exchange))?
    }

    /// Runs a handler until it responds, its request is cancelled, or `suspend_after` has passed.
    pub(crate) async fn run(
        self: &Arc<Self>,
        exchange: u64,
        mut handler: Handler,
        suspend_after: Option<Duration>,
    ) -> Result<Bytes, ServiceError> {
        let mut registration = self.register(exchange, None);
        let shard = &handler.shard;
        let is_due = async {
            let Some(delay) = suspend_after else {
                return false;
            };
            // No call enters a shard that is draining, so the request could not be resumed.
            self.environment
                .timeout(delay, shard.guard().draining())
                .await
                .is_none()
        };
        let handled = async {
            match handler.was_suspended {
                true => Box::pin(shard.guard().run(&mut handler.future)).await,
                false => Some((&mut handler.future).await),
            }
        };
        let gone = || Ok(write_notice(ResponseContent::Gone));
        tokio::select! {
            biased;
            _ = &mut registration.removed => return gone(),
            response = handled => return response.unwrap_or_else(gone),
            true = is_due => {}
        }
        let (shard, environment) = (shard.clone(), self.environment.clone());
        handler.was_suspended = true;
        let mut registration = self.register(exchange, Some(handler));
        self.environment.spawn(async move {
            tokio::select! {
                biased;
                _ = &mut registration.removed => {}
                () = shard.guard().draining() => {}
                () = shard.guard().ended() => {}
                () = environment.sleep(RESUME_TIMEOUT) => {}
            }
            drop(registration);
        });
        Ok(write_notice(ResponseContent::Suspended))
    }

    /// Takes a suspended handler, if it may continue under this epoch.
    pub(crate) fn resume(&self, exchange: u64, epoch: Epoch) -> Option<Handler> {
        let handler = self
            .remove(exchange, |entry| entry.suspended.is_some())?
            .suspended;
        handler.filter(|handler| {
            let guard = handler.shard.guard();
            guard.is_valid() && guard.epoch() == epoch
        })
    }

    pub(crate) async fn cancel(&self, exchange: u64) {
        if self.remove(exchange, |_| true).is_none() {
            self.environment.sleep(CANCEL_RETRY_DELAY).await;
            self.remove(exchange, |_| true);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Otherwise the removal would wake this very task, and the runtime another thread for it.
        self.removed.close();
        self.running
            .remove(self.exchange, |entry| entry.number == self.number);
    }
}
