//! Whether a connection waits for the server or for its client.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use funk::runtime::Environment;
use tokio::sync::Notify;
use tokio::time::Sleep;

/// A connection is idle while it has no [`Work`] and writes nothing. Reads do not count, so a head that trickles in times out too.
pub(super) struct Activity {
    environment: Environment,
    pub(super) timeout: Duration,
    works: AtomicUsize,
    /// When the connection was opened, last wrote, or ended a work.
    active_at_nanos: AtomicU64,
    pub(super) evicted: Notify,
}

/// Something that the server owes the client: a response, or more of its body.
pub(super) struct Work(Arc<Activity>);

impl Activity {
    pub(super) fn new(environment: Environment, timeout: Duration) -> Arc<Self> {
        let activity = Self {
            environment,
            timeout,
            works: AtomicUsize::new(0),
            active_at_nanos: AtomicU64::new(0),
            evicted: Notify::new(),
        };
        activity.touch();
        Arc::new(activity)
    }

    pub(super) fn touch(&self) {
        let now = self.environment.monotonic().as_nanos() as u64;
        self.active_at_nanos.store(now, Relaxed);
    }

    pub(super) fn work(self: &Arc<Self>) -> Work {
        self.works.fetch_add(1, Relaxed);
        Work(self.clone())
    }

    /// The connection is never idle again. Its new protocol decides when it ends.
    pub(super) fn upgrade(&self) {
        self.works.fetch_add(1, Relaxed);
    }

    pub(super) fn last_active(&self) -> Duration {
        Duration::from_nanos(self.active_at_nanos.load(Relaxed))
    }

    /// `None` while it has work.
    pub(super) fn idle_time(&self) -> Option<Duration> {
        let now = self.environment.monotonic();
        (self.works.load(Acquire) == 0).then(|| now.saturating_sub(self.last_active()))
    }

    /// Completes when the connection has been idle for its timeout.
    pub(super) async fn timed_out(&self) {
        loop {
            let idle_time = self.idle_time().unwrap_or_default();
            if idle_time >= self.timeout {
                return;
            }
            self.environment.sleep(self.timeout - idle_time).await;
        }
    }

    /// Starts the timeout for one wait for the client.
    pub(super) fn timer(&self) -> Sleep {
        self.environment.sleep(self.timeout)
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.0.touch();
        self.0.works.fetch_sub(1, Release);
    }
}
