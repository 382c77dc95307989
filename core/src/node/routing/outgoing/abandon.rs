//! When a caller stops waiting for an owner (rule C7).

use std::pin::Pin;
use std::sync::Arc;

use super::Owner;
use crate::node::Node;
use crate::node::routing::links;
use crate::node::routing::timeouts::{
    CLOCK_QUERY_TIMEOUT, FINAL_RESPONSE_TIMEOUT, SILENT_OWNER_TIMEOUT,
};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{PeerAddr, ShardId};
use crate::types::time::Time;

/// Whether the owner has become unreachable or lost the shard since it was looked up.
fn is_outdated(node: &Node, shard: ShardId, owner: &Owner) -> bool {
    let routes = node.routes.load();
    let is_gone = routes.unreachable.contains(&owner.instance.node);
    (is_gone || routes.map.epoch(shard) > owner.epoch) && !mutated(Mutant::SentToFormerOwner)
}

/// Awaits a step that precedes the sending, unless the owner goes meanwhile. Sending to it then could make the call ambiguous.
pub(super) async fn unless_outdated<F: Future>(
    node: &Node,
    shard: ShardId,
    owner: &Owner,
    step: Pin<&mut F>,
) -> Result<F::Output, String> {
    let outdated = async {
        let mut changes = node.changes.subscribe();
        _ = changes.wait_for(|_| is_outdated(node, shard, owner)).await;
    };
    let done = tokio::select! {
        biased;
        done = step => Some(done),
        () = outdated, if !mutated(Mutant::UnsentCallWaits) => None,
    };
    done.filter(|_| !is_outdated(node, shard, owner))
        .ok_or_else(|| "it is gone or no longer owns the shard".to_owned())
}

/// Resolves, with the reason, when the caller should stop waiting for this owner (rule C7).
///
/// If the owner is suspected, or a newer map has dropped it as dead, that is at once for a call that can be repeated, and after
/// [`SILENT_OWNER_TIMEOUT`] for any other. It is after [`FINAL_RESPONSE_TIMEOUT`] if the shard's epoch has changed for another reason,
/// or the owner has left or changed its address.
pub(super) async fn abandoned(
    node: &Arc<Node>,
    shard: ShardId,
    owner: &Owner,
    addr: &PeerAddr,
    is_repeatable: bool,
) -> String {
    let mut changes = node.changes.subscribe();
    let (mut final_response_until, mut silent_until) = (None, None);
    let name = &owner.instance.node;
    loop {
        let routes = node.routes.load_full();
        let is_gone = routes.unreachable.contains(name);
        let has_left = routes.has_left(name) && !mutated(Mutant::GoodbyeEndsCalls);
        let has_passed = routes.map.epoch(shard) > owner.epoch;
        let is_silent = is_gone && !has_left || has_passed && routes.has_dropped(name);
        let now = node.environment.now();
        let has_moved = routes.has_moved(addr);
        let changed = if is_silent && !has_moved {
            let until: Time = *silent_until.get_or_insert(now + SILENT_OWNER_TIMEOUT);
            if is_repeatable || until <= now || mutated(Mutant::SilenceEndsCalls) {
                return format!("{name} stopped responding");
            }
            let waited = node
                .environment
                .timeout(until.since(now), changes.changed());
            waited.await.unwrap_or(Ok(()))
        } else if has_moved || has_left || has_passed {
            let until: Time = *final_response_until.get_or_insert(now + FINAL_RESPONSE_TIMEOUT);
            if until <= now {
                return match (has_moved, has_left) {
                    (true, _) => format!("{name} changed its address"),
                    (_, true) => format!("{name} has left"),
                    _ => format!("shard {shard} moved to another owner"),
                };
            }
            let waited = node
                .environment
                .timeout(until.since(now), changes.changed());
            waited.await.unwrap_or(Ok(()))
        } else if node.open_calls.are_closed() {
            // A node that has left receives no gossip, so it probes the owner itself. Boxed to keep the future of every call
            // small.
            if !Box::pin(is_reachable(node, addr)).await {
                return format!("{} stopped responding", owner.instance.node);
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

/// Whether the node at this address responds to a probe.
async fn is_reachable(node: &Node, addr: &PeerAddr) -> bool {
    let responds = links::responds(node, addr);
    node.environment
        .timeout(CLOCK_QUERY_TIMEOUT, responds)
        .await
        == Some(true)
}
