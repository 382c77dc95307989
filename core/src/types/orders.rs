//! What operators order. Standing orders are in the log, so they survive any change of leader and any restart (rules M14, M15).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ids::{NodeId, ShardId};

/// Maximum number of pinned shards. Who has more to say about where shards are should use weights and capacities.
pub const MAX_PINS: usize = 10_000;
/// Maximum number of admitted nodes. As many as gossip knows at once.
pub const MAX_ADMITTED: usize = super::limits::MAX_KNOWN;

/// An order of an operator: see [`Cluster::order`](crate::Cluster::order).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Order {
    /// A shard moves to a node and stays there, whatever the balance. While that node is gone, another one has it.
    Pin {
        /// The shard.
        shard: ShardId,
        /// The node; `None`: the one that has it.
        node: Option<NodeId>,
    },
    /// A shard may be anywhere again.
    Unpin {
        /// The shard.
        shard: ShardId,
    },
    /// Shards stay where they are, unless their owner is gone, leaves, or is drained.
    Freeze,
    /// The end of [`Freeze`](Self::Freeze).
    Thaw,
    /// The leader hands leadership to another node.
    StepDown {
        /// The node that is to lead; `None`: whichever is best prepared.
        to: Option<NodeId>,
    },
    /// A node leaves the cluster: one that runs hands its shards over first and then stops, a dead one goes at once.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// A node may join a cluster that waits for this word: see
    /// [`Builder::admit_by_hand`](crate::Builder::admit_by_hand).
    Admit {
        /// The node, which need not be there yet.
        node: NodeId,
    },
}

/// Why an order is not carried out.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum OrderError {
    /// No node of this name is known, or it is a non-member.
    #[error("no node {0} that can own shards is known: check the name")]
    UnknownNode(NodeId),
    /// The cluster has no such shard.
    #[error("there is no shard {0}")]
    UnknownShard(ShardId),
    /// A shard that nobody owns can be pinned to a named node only.
    #[error("shard {0} has no owner: name the node that it is to stay on")]
    NoOwner(ShardId),
    /// See [`MAX_PINS`] and [`MAX_ADMITTED`].
    #[error("there are too many orders of this kind; take some back")]
    TooMany,
    /// A node of an earlier release would not understand the order.
    #[error(
        "some nodes run an earlier release, which does not know this order: finish the upgrade"
    )]
    OlderNodes,
    /// No other voter answers.
    #[error("no other node can lead: none that votes answers")]
    NoSuccessor,
    /// The node does not vote, or does not answer.
    #[error("{0} cannot lead: it does not vote, or does not answer")]
    CannotLead(NodeId),
    /// Somebody has ordered something else meanwhile.
    #[error("somebody has ordered something else meanwhile")]
    Overruled,
    /// There is no leader who could carry it out.
    #[error("nobody can carry it out: {0}")]
    NoLeader(String),
    /// The order stands, but what it asks for has not come about in time.
    #[error(
        "not done after {0:?}, but it may still be: is there a leader, and can the nodes in question have shards?"
    )]
    NotDone(Duration),
    /// The certificate of the client is not one for operators.
    #[error(
        "only operators may order that: issue a certificate with `funk ca issue DIR NAME --operator`, and pass `--client NAME`"
    )]
    NotAllowed,
    /// The node that was asked has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The node that a client asked did not answer. The order may have been carried out.
    #[error("{0}")]
    Unreachable(String),
}

/// The orders that stand until they are taken back.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Orders {
    /// Shards that stay on a node.
    pub pins: BTreeMap<ShardId, NodeId>,
    /// Whether shards stay where they are.
    pub frozen: bool,
    /// Nodes that may join a cluster in which somebody admits them.
    pub admitted: BTreeSet<NodeId>,
}

/// A change of the standing orders, as the log has it. The order of variants is part of the format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StandingOrder {
    /// The shard belongs on this node, or anywhere (`None`).
    Pin(ShardId, Option<NodeId>),
    /// Whether shards stay where they are.
    Freeze(bool),
    /// The node may join.
    Admit(NodeId),
    /// The node was removed: nothing is pinned to it any more, and it has to be admitted again.
    Forget(NodeId),
}

/// How far an order is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Progress {
    /// This node does not lead, and cannot say.
    Unknown,
    /// It is not in the log yet, or has to be given again until it is done.
    Going,
    /// It is in the log, and need not be given again.
    Stands,
    /// What was ordered is so, or stands and cannot be so at present.
    Done,
    /// It cannot be.
    Refused(OrderError),
}

impl Orders {
    /// Changes what stands. Where there is no more room, nothing happens: whoever asks is refused before.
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

    /// Whether they are few enough to have come about by [`apply`](Self::apply).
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
