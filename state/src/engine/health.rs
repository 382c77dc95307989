//! Whether the store works, for requests that should fail quickly and for the log.

use std::sync::Mutex;
use std::time::Duration;

use funk::time::Time;

use super::Engine;
use crate::lock;
use crate::store::{Pending, StoreError};

/// How long a request to the store may take.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for a store that fails. Longer than an election, which the log store must ride out.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Health(Mutex<State>);

#[derive(Default)]
struct State {
    /// Since when every request has failed, and the last reason.
    failing: Option<(Time, String)>,
    /// Whether more than one has. A single timeout is no outage, however long it took.
    is_repeated: bool,
    warned_at: Option<Time>,
    /// Whether the current outage was logged.
    is_reported: bool,
}

impl Engine {
    /// Awaits a request to the store with a timeout, and records the outcome.
    pub(super) async fn request<T>(&self, request: Pending<'_, T>) -> Result<T, StoreError> {
        let node = self.node();
        let begun = node.environment.now();
        let timed_out = || {
            Err(StoreError::Unknown(format!(
                "the store did not respond within {STORE_TIMEOUT:?}"
            )))
        };
        let result = node
            .environment
            .timeout(STORE_TIMEOUT, request)
            .await
            .unwrap_or_else(timed_out);
        let (mut state, now) = (lock(&self.health.0), node.environment.now());
        let Err(error) = &result else {
            state.failing = None;
            if std::mem::take(&mut state.is_reported) {
                tracing::info!(node = %node.name, "the store of the entities works again");
            }
            return result;
        };
        node.metrics.store_failed();
        let since = state.failing.as_ref().map_or(begun, |(since, _)| *since);
        state.is_repeated = state.failing.is_some();
        state.failing = Some((since, error.to_string()));
        if now.since(since) >= OUTAGE_TIMEOUT
            && state
                .warned_at
                .is_none_or(|at| now.since(at) >= WARNING_INTERVAL)
        {
            (state.warned_at, state.is_reported) = (Some(now), true);
            tracing::warn!(node = %node.name, %error, "the store of the entities is unavailable; their requests fail until it is back");
        }
        result
    }

    /// The store's last error, and whether it has been failing for so long that requests should not wait.
    pub(super) fn store_failure(&self) -> Option<(String, bool)> {
        let state = lock(&self.health.0);
        let (since, reason) = state.failing.clone()?;
        Some((
            reason,
            state.is_repeated && self.node().environment.now().since(since) >= OUTAGE_TIMEOUT,
        ))
    }
}
