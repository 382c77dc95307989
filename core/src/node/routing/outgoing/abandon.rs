//! When a caller stops waiting for an owner (rule C7).

use std::sync::Arc;

use super::Owner;
use crate::node::Node;
use crate::node::routing::links;
use crate::node::routing::timeouts::{CLOCK_QUERY_TIMEOUT, FINAL_RESPONSE_TIMEOUT};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{PeerAddr, ShardId};
use crate::types::time::Time;

/// Whether the owner has gone, or given the shard up, since it was looked up.
pub(super) fn is_outdated(node: &Node, shard: ShardId, owner: &Owner) -> bool {
    let routes = node.routes.load();
    let is_gone = routes.unreachable.contains(&owner.instance.node);
    (is_gone || routes.map.epoch(shard) > owner.epoch) && !mutated(Mutant::SentToFormerOwner)
}

/// Resolves when waiting for this owner is no use any more: it is suspect, or it had time for a last word since the shard got a
/// newer epoch, or the owner has left or got another address (rule C7).
pub(super) async fn abandoned(
    node: &Arc<Node>,
    shard: ShardId,
    owner: &Owner,
    addr: &PeerAddr,
    is_idempotent: bool,
) -> String {
    let mut changes = node.changes.subscribe();
    let mut final_response_until = None;
    let name = &owner.instance.node;
    loop {
        let routes = node.routes.load_full();
        let is_gone = routes.unreachable.contains(name);
        let has_left =
            is_gone && routes.leaving.contains(name) && !mutated(Mutant::GoodbyeEndsCalls);
        let has_passed = routes.map.epoch(shard) > owner.epoch;
        if is_gone && !has_left || is_idempotent && has_passed && routes.has_dropped(name) {
            return format!("{name} fell silent");
        }
        let now = node.environment.now();
        let has_moved = routes.has_moved(addr);
        let changed = if has_moved || has_left || has_passed {
            let until: Time = *final_response_until.get_or_insert(now + FINAL_RESPONSE_TIMEOUT);
            if until <= now {
                return match (has_moved, has_left) {
                    (true, _) => format!("{name} got another address meanwhile"),
                    (_, true) => format!("{name} has left"),
                    _ => format!("shard {shard} went to another owner meanwhile"),
                };
            }
            let waited = node
                .environment
                .timeout(until.since(now), changes.changed());
            waited.await.unwrap_or(Ok(()))
        } else if node.open_calls.are_closed() {
            // A node that has left hears no gossip any more.
            // Seldom needed, so it takes no room in the future of every call.
            if !Box::pin(is_reachable(node, addr)).await {
                return format!("{} fell silent", owner.instance.node);
            }
            let waited = node
                .environment
                .timeout(CLOCK_QUERY_TIMEOUT, changes.changed());
            waited.await.unwrap_or(Ok(()))
        } else {
            changes.changed().await
        };
        if changed.is_err() {
            return "the node was stopped".to_owned();
        }
    }
}

/// Whether the node at this address answers a question that costs it nothing.
async fn is_reachable(node: &Node, addr: &PeerAddr) -> bool {
    let responds = links::responds(node, addr);
    node.environment
        .timeout(CLOCK_QUERY_TIMEOUT, responds)
        .await
        == Some(true)
}
