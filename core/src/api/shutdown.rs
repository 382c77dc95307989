//! Graceful shutdown with a time limit.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::node::rpc::status;
use crate::node::{Command, Ending, Node};

/// Share of the timeout in which the node waits for others to take its shards. It then releases them without a successor, so
/// that `release` has run when the time is up.
const HAND_OVER_SHARE: f64 = 0.75;
/// Stopping does not depend on other nodes, but can hang on an unresponsive disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Leaves the cluster within `timeout`, then stops.
pub(crate) async fn shutdown(node: &Arc<Node>, timeout: Duration) -> Ending {
    let environment = &node.environment;
    let until = environment.now() + timeout;
    let (done, mut ended) = oneshot::channel();
    let _ = node.commands.send(Command::Leave(done));
    let hand_over = environment.timeout(timeout.mul_f64(HAND_OVER_SHARE), &mut ended);
    if let Some(ending) = hand_over.await {
        return ending.unwrap_or(Ending::Stopped);
    }
    if let Some(lags) = status::lags(&node.status.load()) {
        tracing::warn!(node = %node.instance, "the cluster may still need this node's vote, but its time to leave is up: {lags}");
    }
    let _ = node.commands.send(Command::ReleaseShards { until });
    let left = until.since(environment.now());
    if let Some(ending) = environment.timeout(left, &mut ended).await {
        return ending.unwrap_or(Ending::Stopped);
    }
    let _ = node.commands.send(Command::Stop(None));
    let stopped = environment.timeout(STOP_TIMEOUT, &mut ended).await;
    stopped.and_then(Result::ok).unwrap_or(Ending::Stopped)
}
