//! Admin commands. Their lasting effects are in the log, so they survive changes of leader and restarts (rules M14, M15).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ids::{NodeId, ShardId};

/// Maximum number of pinned shards. For placement on a larger scale, use weights and capacities.
pub const MAX_PINS: usize = 10_000;
/// Maximum number of admitted nodes. As many as gossip tracks.
pub const MAX_ADMITTED: usize = super::limits::MAX_KNOWN;

/// An admin command: see [`Cluster::order`](crate::Cluster::order).
#[doc(alias("AdminCommand", "Command"))]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Order {
    /// Moves a shard to a node and keeps it there, regardless of balance. While that node is gone, another one owns it.
    Pin {
        /// The shard.
        shard: ShardId,
        /// The node, or `None` for the current owner.
        node: Option<NodeId>,
    },
    /// Removes a shard's pin.
    Unpin {
        /// The shard.
        shard: ShardId,
    },
    /// Suspends rebalancing: a shard moves only if its owner is gone, leaves, or is drained.
    Freeze,
    /// Resumes rebalancing after [`Freeze`](Self::Freeze).
    #[doc(alias = "Unfreeze")]
    Thaw,
    /// Transfers leadership to another node.
    StepDown {
        /// The new leader, or `None` for the best candidate.
        to: Option<NodeId>,
    },
    /// Removes a node from the cluster. A running node hands its shards over and then stops; a dead one is removed at once.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// Lets a node join a cluster that requires admission: see
    /// [`Builder::admit_by_hand`](crate::Builder::admit_by_hand).
    Admit {
        /// The node, which need not be running yet.
        node: NodeId,
    },
}

/// Why an admin command failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum OrderError {
    /// No node of this name is known, or it is a non-member.
    #[error("no node {0} that can own shards is known: check the name")]
    UnknownNode(NodeId),
    /// The cluster has no such shard.
    #[error("there is no shard {0}")]
    UnknownShard(ShardId),
    /// A shard without an owner can only be pinned to a named node.
    #[error("shard {0} has no owner: name the node to pin it to")]
    NoOwner(ShardId),
    /// See [`MAX_PINS`] and [`MAX_ADMITTED`].
    #[error("too many pinned shards or admitted nodes; remove some")]
    TooMany,
    /// Some node speaks a protocol version that lacks the command.
    #[error(
        "some nodes speak an older protocol version, which lacks this command: finish the upgrade"
    )]
    OlderNodes,
    /// No other voter responds.
    #[error("no other node can lead: no other voter responds")]
    NoSuccessor,
    /// The node is not a voter, or does not respond.
    #[error("{0} cannot lead: it is not a voter, or does not respond")]
    CannotLead(NodeId),
    /// A conflicting command was given meanwhile.
    #[error("a conflicting command was given meanwhile")]
    Overruled,
    /// There is no leader to execute the command.
    #[error("no leader can execute the command: {0}")]
    NoLeader(String),
    /// The command has not taken effect in time, but may still do so.
    #[doc(alias = "Timeout")]
    #[error(
        "not done after {0:?}, but it may still take effect: is there a leader, and can these nodes own shards?"
    )]
    NotDone(Duration),
    /// The client does not have an operator's certificate.
    #[error(
        "only operators may order that: issue a certificate with `funk ca issue DIR NAME --operator`, and pass `--client NAME`"
    )]
    NotAllowed,
    /// The node that received the command has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The node that a client contacted did not respond. The command may have taken effect.
    #[error("{0}")]
    Unreachable(String),
}

/// The policies that admin commands have set. Each lasts until it is revoked.
#[doc(alias = "Policies")]
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Orders {
    /// Shards that stay on a node.
    pub pins: BTreeMap<ShardId, NodeId>,
    /// Whether rebalancing is suspended.
    pub frozen: bool,
    /// Nodes that may join a cluster that requires admission.
    pub admitted: BTreeSet<NodeId>,
}

/// A change of [`Orders`], as the log stores it. The order of variants is part of the format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StandingOrder {
    /// The shard belongs on this node, or anywhere (`None`).
    Pin(ShardId, Option<NodeId>),
    /// Suspends or resumes rebalancing.
    Freeze(bool),
    /// The node may join.
    Admit(NodeId),
    /// The node was removed: nothing is pinned to it any more, and it has to be admitted again.
    Forget(NodeId),
}

/// The progress of an admin command, as the leader reports it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Progress {
    /// This node is not the leader.
    Unknown,
    /// The command is not in the log yet, or must be repeated until it is done.
    Going,
    /// The command is in the log, and need not be repeated.
    Stands,
    /// The command has taken effect, or is in the log and cannot take effect at present.
    Done,
    /// The command was rejected.
    Refused(OrderError),
}

impl Orders {
    /// Applies a change. Ignores one that exceeds a limit: the leader rejects such commands before it proposes them.
    pub(crate) fn apply(&mut self, order: &StandingOrder) {
        match order {
            StandingOrder::Pin(shard, None) => drop(self.pins.remove(shard)),
            StandingOrder::Pin(shard, Some(node)) if self.has_room_for_pin(*shard) => {
                self.pins.insert(*shard, node.clone());
            }
            StandingOrder::Admit(node) if self.has_room_for(node) => {
                self.admitted.insert(node.clone());
            }
            StandingOrder::Pin(..) | StandingOrder::Admit(_) => {}
            StandingOrder::Freeze(frozen) => self.frozen = *frozen,
            StandingOrder::Forget(node) => {
                self.pins.retain(|_, pinned| pinned != node);
                self.admitted.remove(node);
            }
        }
    }

    pub(crate) fn has_room_for_pin(&self, shard: ShardId) -> bool {
        self.pins.len() < MAX_PINS || self.pins.contains_key(&shard)
    }

    pub(crate) fn has_room_for(&self, node: &NodeId) -> bool {
        self.admitted.len() < MAX_ADMITTED || self.admitted.contains(node)
    }

    pub(crate) fn mention(&self, node: &NodeId) -> bool {
        self.admitted.contains(node) || self.pins.values().any(|pinned| pinned == node)
    }

    /// Whether the sizes are within the limits that [`apply`](Self::apply) enforces.
    pub(crate) fn are_possible(&self) -> bool {
        self.pins.len() <= MAX_PINS && self.admitted.len() <= MAX_ADMITTED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_stand_until_they_are_taken_back_and_a_full_list_takes_no_more() {
        let name = |n: usize| NodeId::new(&format!("n{n}")).unwrap();
        let pin = |shard, node: usize| StandingOrder::Pin(ShardId(shard), Some(name(node)));
        let mut orders = Orders::default();
        for shard in 0..MAX_PINS as u32 {
            orders.apply(&pin(shard, 1));
        }
        orders.apply(&pin(MAX_PINS as u32, 1));
        assert_eq!(orders.pins.len(), MAX_PINS);
        orders.apply(&pin(7, 2));
        assert_eq!(
            orders.pins[&ShardId(7)],
            name(2),
            "what is pinned can be pinned elsewhere"
        );
        orders.apply(&StandingOrder::Admit(name(1)));
        orders.apply(&StandingOrder::Freeze(true));
        assert!(orders.are_possible() && orders.mention(&name(1)));
        orders.apply(&StandingOrder::Forget(name(1)));
        assert!(!orders.mention(&name(1)) && orders.frozen);
        orders.apply(&StandingOrder::Pin(ShardId(7), None));
        orders.apply(&StandingOrder::Freeze(false));
        assert_eq!(orders, Orders::default());
    }
}
