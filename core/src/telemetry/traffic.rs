//! How many calls and requests a node has to do with, and how much work each shard makes. Written by every request: no lock, no
//! allocation.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::telemetry::spans::CallStats;
use crate::types::call::{Answer, CallError};

/// Numbers of calls and requests since a node started. See [`NodeStatus::traffic`](crate::NodeStatus::traffic).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrafficCounts {
    /// Calls that the node has delivered to itself, since it owned the shard.
    pub local: u64,
    /// Calls that it has delivered to other nodes.
    pub forwarded: u64,
    /// Calls that nobody has answered.
    pub failed: u64,
    /// Requests that its services have worked on, whoever delivered them.
    pub served: u64,
}

/// Who has answered a call that this node has delivered.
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

/// The same while they are counted.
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

/// What a shard's requests have cost on this node since it started.
#[derive(Debug, Default)]
pub(crate) struct ShardLoad {
    requests: AtomicU64,
    busy_nanos: AtomicU64,
}

impl ShardLoad {
    pub(crate) fn add(&self, busy: Duration) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let nanos = busy.as_nanos() as u64;
        // In a simulation, and for what is answered at once, it is nothing.
        if nanos > 0 {
            self.busy_nanos.fetch_add(nanos, Ordering::Relaxed);
        }
    }

    /// Requests, and the time in which the service worked on them.
    pub(crate) fn totals(&self) -> (u64, Duration) {
        let busy = Duration::from_nanos(self.busy_nanos.load(Ordering::Relaxed));
        (self.requests.load(Ordering::Relaxed), busy)
    }
}
