//! Sets the repeating timers that a program declares with its kinds.

use std::sync::Arc;
use std::time::Duration;

use funk::Request;

use crate::shell::Shell;
use crate::shell::registry::Schedule;
use crate::wire::{Call, Inspect, SERVICE, decode_response};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Fewer failures are normal while a cluster forms.
const FAILURES_PER_WARNING: u32 = 60;

/// The node's task. Any error may pass: during a rollout, the key's owner may not know the kind yet.
pub(super) async fn set_all(shell: Arc<Shell>) {
    for Schedule {
        kind,
        key,
        timer,
        rule,
    } in &shell.kinds.schedules
    {
        let body = Call::Inspect(Inspect::RepeatTimer(
            kind.clone(),
            timer.clone(),
            rule.clone(),
        ))
        .encode();
        let mut failures = 0_u32;
        while let Ok(cluster) = shell.node.cluster() {
            let answer = cluster
                .call(
                    Request::key(key.clone(), body.clone())
                        .service(SERVICE)
                        .idempotent(),
                )
                .await;
            let error = match answer.map(|answer| decode_response(answer.body)) {
                Ok(Ok(_)) => break,
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            failures += 1;
            if failures.is_multiple_of(FAILURES_PER_WARNING) {
                tracing::warn!(node = %shell.node.name(), kind, timer, error, "a scheduled timer is not set yet");
            }
            shell.node.environment().sleep(RETRY_INTERVAL).await;
        }
    }
    std::future::pending().await
}
