//! Polls the services' `ready` hooks, on a task separate from the driver (rule M10).

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use crate::node::Node;
use crate::types::conditions::Effect;

/// The name of the condition.
pub(super) const SERVICES: &str = "services";
/// Interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A service whose hook takes longer than this is not ready.
const HOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls all services for as long as the node runs, and reports the result as a condition.
pub(super) fn start(node: &Arc<Node>, starts_unready: bool) {
    report(
        node,
        starts_unready.then(|| "the services have not been ready yet".to_owned()),
    );
    node.spawn_supervised("the readiness check", watch(node.clone()));
}

async fn watch(node: Arc<Node>) {
    while !node.is_stopped() {
        report(&node, why_unready(&node).await);
        node.environment.sleep(POLL_INTERVAL).await;
    }
}

fn report(node: &Node, reason: Option<String>) {
    node.set_condition(SERVICES, Effect::NoShards, reason);
}

async fn why_unready(node: &Node) -> Option<String> {
    for (name, service) in &node.services {
        let hook = AssertUnwindSafe(service.clone().ready()).catch_unwind();
        let reason = match node.environment.timeout(HOOK_TIMEOUT, hook).await {
            Some(Ok(true)) => continue,
            Some(Ok(false)) => "its ready hook returned false",
            Some(Err(_)) => "its ready hook panicked",
            None => "its ready hook timed out",
        };
        tracing::debug!(node = %node.instance, service = %name, reason, "a service is not ready");
        return Some(format!(
            "service {name:?} is not ready for shards: {reason}"
        ));
    }
    None
}
