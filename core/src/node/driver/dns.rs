//! The names of hosts among a node's seeds.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::engine::Input;
use crate::node::Node;
use crate::runtime::dns;
use crate::types::events::{MemberState, NodeState};

/// Tells the engine the addresses behind the names, for as long as the node runs.
pub(super) async fn follow(
    node: Arc<Node>,
    names: Vec<String>,
    facts: mpsc::UnboundedSender<Input>,
) {
    let misses = || (!node.is_stopped()).then(|| misses_somebody(&node));
    let followed = dns::follow(&node.environment, names, misses, |addresses| {
        // Nobody hears it any more: then the node is stopping.
        let _ = facts.send(Input::LookedUp(addresses.iter().copied().collect()));
    });
    followed.await;
}

/// Whoever fell silent or left may be back at another address, which a name leads to.
fn misses_somebody(node: &Node) -> bool {
    let status = node.status.load();
    let mut members = status.members.values();
    status.state != NodeState::Operational
        || status.members.len() < 2
        || members.any(|member| member.state != MemberState::Alive)
}
