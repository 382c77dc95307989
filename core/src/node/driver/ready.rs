//! Whether the services say that they are ready: asked again and again, outside the driver (rule M10).

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use crate::node::{Command, Node};

/// Pause between two questions.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A service that does not answer within this is not ready.
const HOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks all services, for as long as the node runs, and tells the driver when the answer changes.
pub(super) async fn watch(node: Arc<Node>) {
    let mut reported = true;
    while !node.is_stopped() {
        let ready = all_are_ready(&node).await;
        if ready != reported {
            reported = ready;
            if node.commands.send(Command::Ready(ready)).is_err() {
                return;
            }
        }
        node.environment.sleep(POLL_INTERVAL).await;
    }
}

async fn all_are_ready(node: &Node) -> bool {
    for (name, service) in &node.services {
        let hook = AssertUnwindSafe(service.clone().ready()).catch_unwind();
        let reason = match node.environment.timeout(HOOK_TIMEOUT, hook).await {
            Some(Ok(true)) => continue,
            Some(Ok(false)) => "its ready hook says so",
            Some(Err(_)) => "its ready hook panicked",
            None => "its ready hook did not answer in time",
        };
        tracing::debug!(node = %node.instance, service = %name, reason, "a service is not ready");
        return false;
    }
    true
}
