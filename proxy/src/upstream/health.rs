//! The program's health, which is the node's health: what requests and probes find out, and what follows from it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use funk::internal::lock;
use funk_http::Shard;
use tokio::sync::{Notify, watch};

/// Signals that are sent to the program and the proxy together may arrive this far apart.
const SIGNAL_SKEW: Duration = Duration::from_millis(500);
/// The monitor notices an exit of the program within this time.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A request that takes this long may have waited for a worker.
const SLOW: Duration = Duration::from_millis(200);

/// Why the program is unhealthy.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error("is down: {0}")]
    Down(String),
    #[error("hangs: it has not responded for {0:?}")]
    Hangs(Duration),
    #[error("is not ready: {0}")]
    NotReady(String),
}

/// What requests and probes have seen.
pub(crate) struct Traffic {
    /// When the program last showed that it does not hang: by a response, or by refusing a connection.
    pub(crate) reacted_at: Instant,
    /// When the first request was sent since then.
    pub(crate) awaited_since: Option<Instant>,
    /// When the last [`SLOW`] request got its response.
    slow_at: Option<Instant>,
    /// When the first connection was refused since the monitor last found the program running.
    pub(crate) refused_since: Option<Instant>,
}

/// The state that requests, hooks and the monitor share.
pub(crate) struct Health {
    traffic: Mutex<Traffic>,
    closes_connections: AtomicBool,
    /// Wakes the monitor when a connection is refused.
    pub(crate) refusal: Notify,
    /// The monitor's latest finding.
    pub(crate) fault: watch::Sender<Option<Fault>>,
    /// `None` until the first probe has ended.
    pub(crate) may_own_shards: watch::Sender<Option<bool>>,
    pub(crate) is_leaving: watch::Sender<bool>,
}

impl Health {
    pub(crate) fn new() -> Self {
        Self {
            traffic: Mutex::new(Traffic {
                reacted_at: Instant::now(),
                awaited_since: None,
                slow_at: None,
                refused_since: None,
            }),
            closes_connections: AtomicBool::new(false),
            refusal: Notify::new(),
            fault: watch::Sender::new(None),
            may_own_shards: watch::Sender::new(None),
            is_leaving: watch::Sender::new(false),
        }
    }

    pub(crate) fn traffic(&self) -> MutexGuard<'_, Traffic> {
        lock(&self.traffic)
    }

    /// Records that a request is about to be sent. Fails if the program hangs: the request would time out, and could then not be
    /// retried safely.
    pub(crate) fn begin_request(&self) -> Result<(), String> {
        if let Some(fault @ Fault::Hangs(_)) = &*self.fault.borrow() {
            return Err(format!("it {fault}"));
        }
        self.traffic()
            .awaited_since
            .get_or_insert_with(Instant::now);
        Ok(())
    }

    pub(crate) fn end_request(&self, sent_at: Instant) {
        let (now, mut traffic) = (Instant::now(), self.traffic());
        (traffic.reacted_at, traffic.awaited_since) = (now, None);
        if now >= sent_at + SLOW {
            traffic.slow_at = Some(now);
        }
    }

    /// Whether requests are slow too, and the program has been working on them without a response for less than `patience`.
    pub(crate) fn is_busy(&self, patience: Duration) -> bool {
        let traffic = self.traffic();
        let awaited_since = traffic.awaited_since.filter(|at| at.elapsed() >= SLOW);
        (traffic.slow_at.max(awaited_since)).is_some_and(|at| at.elapsed() < patience)
    }

    pub(crate) fn record_close(&self) {
        self.closes_connections.store(true, Ordering::Relaxed);
    }

    /// Whether the program has ever closed a connection without a request. Only then does a wait for that mean anything.
    pub(crate) fn can_probe_workers(&self) -> bool {
        self.closes_connections.load(Ordering::Relaxed)
    }

    pub(crate) fn record_response(&self) {
        let mut traffic = self.traffic();
        (traffic.reacted_at, traffic.awaited_since) = (Instant::now(), None);
    }

    pub(crate) fn record_refusal(&self) {
        self.record_response();
        let mut traffic = self.traffic();
        if traffic.refused_since.is_none() {
            traffic.refused_since = Some(traffic.reacted_at);
            self.refusal.notify_one();
        }
    }

    /// Whether the program is healthy and its backoff has passed. Waits for the first probe, so that a proxy whose program
    /// already runs is ready before it joins.
    pub(crate) async fn may_own_shards(&self) -> bool {
        let mut may_own = self.may_own_shards.subscribe();
        may_own
            .wait_for(Option::is_some)
            .await
            .is_ok_and(|may_own| *may_own == Some(true))
    }

    /// Whether the monitor has logged that the program is down or hangs.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(*self.fault.borrow(), Some(Fault::Down(_) | Fault::Hangs(_)))
            && !*self.is_leaving.borrow()
    }

    /// Completes when the program is found to hang.
    pub(crate) async fn hangs(&self) {
        let mut fault = self.fault.subscribe();
        let _ = fault
            .wait_for(|fault| matches!(fault, Some(Fault::Hangs(_))))
            .await;
    }

    /// Whether a failure that was just seen is part of an outage, which the monitor logs, or of a shutdown.
    pub(crate) async fn explains_failure(&self) -> bool {
        let mut fault = self.fault.subscribe();
        let found = tokio::time::timeout(DETECTION_TIMEOUT, fault.wait_for(Option::is_some));
        *self.is_leaving.borrow() || found.await.is_ok()
    }

    /// Whether this node is giving up the shard. Right after the program has exited, this waits briefly for the proxy's own signal.
    pub(crate) async fn is_giving_up(&self, shard: &Shard) -> bool {
        let refused_since = self.traffic().refused_since;
        let wait = refused_since.map_or(Duration::ZERO, |since| {
            SIGNAL_SKEW.saturating_sub(since.elapsed())
        });
        let mut is_leaving = self.is_leaving.subscribe();
        tokio::select! {
            biased;
            _ = is_leaving.wait_for(|is_leaving| *is_leaving) => true,
            () = shard.draining() => true,
            () = tokio::time::sleep(wait) => false,
        }
    }
}
