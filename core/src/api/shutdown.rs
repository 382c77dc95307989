//! The end of a node: leaving within a time, and how it came out.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::node::{Command, Ending, Node};

/// In this part of the time a node that shuts down waits for others to take its shards. In the rest it puts them down by
/// itself, so that `release` has run when the time is up.
const HAND_OVER_PART: f64 = 0.75;
/// A node that stops waits for nobody else. Should it hang, on a disk that does not answer, it is not waited for.
const STOP_WITHIN: Duration = Duration::from_secs(5);

/// Leaves, within that time, then stops.
pub(crate) async fn shutdown(node: &Arc<Node>, within: Duration) -> Ending {
    let environment = &node.environment;
    let until = environment.now() + within;
    let (done, mut ended) = oneshot::channel();
    let _ = node.commands.send(Command::Leave(done));
    let hand_over = environment.timeout(within.mul_f64(HAND_OVER_PART), &mut ended);
    if let Some(ending) = hand_over.await {
        return ending.unwrap_or(Ending::Stopped);
    }
    let _ = node.commands.send(Command::ReleaseShards { until });
    let left = until.since(environment.now());
    if let Some(ending) = environment.timeout(left, &mut ended).await {
        return ending.unwrap_or(Ending::Stopped);
    }
    let _ = node.commands.send(Command::Stop(None));
    let stopped = environment.timeout(STOP_WITHIN, &mut ended).await;
    stopped.and_then(Result::ok).unwrap_or(Ending::Stopped)
}
