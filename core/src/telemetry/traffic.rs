//! Counts of a node's calls and requests, and the cost of each shard. Every request updates them, without locks or allocation.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::telemetry::spans::CallStats;
use crate::types::call::{Answer, CallError};

/// Numbers of calls and requests since a node started. See [`NodeStatus::traffic`](crate::NodeStatus::traffic).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrafficCounts {
    /// Calls that the node served itself, as the shard's owner.
    pub local: u64,
    /// Calls that it forwarded to another node, which responded.
    pub forwarded: u64,
    /// Calls that got no response from a service. A service's own error counts as a response.
    pub failed: u64,
    /// Requests that its services have worked on, from any origin.
    pub served: u64,
}

/// Which node's service responded to a call that this node delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Responder {
    Local,
    Remote,
    None,
}

impl Responder {
    pub(crate) fn of(result: &Result<Answer, CallError>, stats: &CallStats) -> Self {
        match result {
            Ok(_) | Err(CallError::Service(_)) if stats.is_local => Self::Local,
            Ok(_) | Err(CallError::Service(_)) => Self::Remote,
            Err(_) => Self::None,
        }
    }
}

/// The atomic counters behind [`TrafficCounts`].
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    local: AtomicU64,
    forwarded: AtomicU64,
    failed: AtomicU64,
    served: AtomicU64,
}

impl Traffic {
    pub(crate) fn record_call(&self, responder: Responder) {
        let counter = match responder {
            Responder::Local => &self.local,
            Responder::Remote => &self.forwarded,
            Responder::None => &self.failed,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_served(&self) {
        self.served.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> TrafficCounts {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        TrafficCounts {
            local: count(&self.local),
            forwarded: count(&self.forwarded),
            failed: count(&self.failed),
            served: count(&self.served),
        }
    }
}

/// The cost of a shard's requests since this node started.
#[derive(Debug, Default)]
pub(crate) struct ShardLoad {
    requests: AtomicU64,
    busy_nanos: AtomicU64,
}

impl ShardLoad {
    pub(crate) fn add(&self, busy: Duration) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let nanos = busy.as_nanos() as u64;
        // Zero in simulations and for instant responses, which saves the atomic operation.
        if nanos > 0 {
            self.busy_nanos.fetch_add(nanos, Ordering::Relaxed);
        }
    }

    /// The request count and the total busy time.
    pub(crate) fn totals(&self) -> (u64, Duration) {
        let busy = Duration::from_nanos(self.busy_nanos.load(Ordering::Relaxed));
        (self.requests.load(Ordering::Relaxed), busy)
    }
}
