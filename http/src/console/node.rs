//! [`NodeSummary`]: what both consoles say about a node.

use std::net::SocketAddr;

use funk::status::{EntityCounts, MemberStatus};
use funk::{Cordon, MemberState, NodeId, NodeState, NodeStatus, Role};
use serde::Serialize;

/// A member, as the consoles show it. A page without a login gets this, so it has only counts of entities.
#[derive(Debug, Serialize)]
pub struct NodeSummary {
    name: NodeId,
    address: SocketAddr,
    role: Role,
    shards: usize,
    version: Option<String>,
    tone: Tone,
    /// Continues a sentence that begins with the node's name.
    condition: &'static str,
    /// Whether it is gone, or has not reported on itself.
    is_silent: bool,
    entities: Option<EntityCounts>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Tone {
    Good,
    Warn,
    Bad,
}

impl NodeSummary {
    /// `member` is from the status `seen_by`. `own` is the member's own status, if it has responded.
    pub fn new(member: &MemberStatus, seen_by: &NodeStatus, own: Option<&NodeStatus>) -> Self {
        let own = own.filter(|_| !matches!(member.state, MemberState::Failed | MemberState::Left));
        let (tone, condition) = match (member.state, own) {
            (MemberState::Left, _) => (Tone::Bad, "has left"),
            (MemberState::Failed | MemberState::Suspect, None) => (Tone::Bad, "is down"),
            (_, None) => (Tone::Warn, "does not respond"),
            (MemberState::Leaving, _) => (Tone::Warn, "is leaving"),
            (_, Some(own)) if own.ready().is_err() => (Tone::Bad, "does not serve"),
            _ if member.cordon == Some(Cordon::Cordoned) => (Tone::Warn, "is cordoned"),
            _ if member.cordon.is_some() => (Tone::Warn, "is drained"),
            _ if !member.ready => (Tone::Warn, "has a service that is not ready"),
            (_, Some(own)) if own.state == NodeState::Resharding => (Tone::Warn, "moves shards"),
            (_, Some(own)) if !own.warnings.is_empty() => (Tone::Warn, "serves, with warnings"),
            _ => (Tone::Good, "serves"),
        };
        Self {
            name: member.node.clone(),
            address: member.addr,
            role: member.role,
            shards: member.shards,
            version: seen_by.app_versions.get(&member.node).cloned(),
            tone,
            condition,
            is_silent: own.is_none(),
            entities: own.and_then(|own| own.entities.clone()),
        }
    }
}
