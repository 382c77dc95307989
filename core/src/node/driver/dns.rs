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
    inputs: mpsc::UnboundedSender<Input>,
) {
    let peer_missing = || (!node.is_stopped()).then(|| is_peer_missing(&node));
    let followed = dns::watch_hostnames(&node.environment, names, peer_missing, |addresses| {
        // Nobody hears it any more: then the node is stopping.
        let _ = inputs.send(Input::SeedsResolved(addresses.iter().copied().collect()));
    });
    followed.await;
}

/// Whoever fell silent or left may be back at another address, which a name leads to.
fn is_peer_missing(node: &Node) -> bool {
    let status = node.status.load();
    let mut members = status.members.values();
    status.state != NodeState::Operational
        || status.members.len() < 2
        || members.any(|member| member.state != MemberState::Alive)
}
