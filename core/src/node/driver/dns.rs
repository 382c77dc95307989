//! DNS resolution of a node's seed hostnames.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::engine::Input;
use crate::node::Node;
use crate::runtime::dns;
use crate::types::events::{MemberState, NodeState};

/// Passes the hostnames' addresses to the engine, for as long as the node runs.
pub(super) async fn follow(
    node: Arc<Node>,
    names: Vec<String>,
    inputs: mpsc::UnboundedSender<Input>,
) {
    let peer_missing = || (!node.is_stopped()).then(|| is_peer_missing(&node));
    let followed = dns::watch_hostnames(&node.environment, names, peer_missing, |addresses| {
        // Fails only when the node is stopping.
        let _ = inputs.send(Input::SeedsResolved(addresses.iter().copied().collect()));
    });
    followed.await;
}

/// Whether a peer is missing. One that failed or left may be back at a new address, which DNS would reveal.
fn is_peer_missing(node: &Node) -> bool {
    let status = node.status.load();
    let mut members = status.members.values();
    status.state != NodeState::Operational
        || status.members.len() < 2
        || members.any(|member| member.state != MemberState::Alive)
}
