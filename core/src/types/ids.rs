//! Ids of clusters, nodes, shards and log entries, each a type of its own so that they cannot be confused.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

pub use crate::types::names::{ClusterName, NameError, NodeId};

macro_rules! number_type {
    ($(#[$doc:meta])* $name:ident($inner:ty), $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

number_type! {
    /// Incarnation number of a node. Each start has a new one, larger than any earlier one under the same name.
    #[doc(alias = "Incarnation")]
    BootId(u64), "{:x}"
}
number_type! {
    /// Id of a node's raft store, chosen at random when the store is created. A node that has lost its store comes back
    /// as another raft member, so it cannot vote twice (rule M0).
    StoreId(u64), "{:016x}"
}
number_type! {
    /// Id of a cluster, chosen at random when the cluster is formed. That of a recovered cluster is derived from its
    /// predecessor's (rule B4a).
    ClusterId(u128), "{:032x}"
}

impl ClusterId {
    /// The lowest bits, which tell two recoveries of one cluster apart. Above them are the generation (16 bits) and the lineage.
    const RANDOM_BITS: u32 = 48;

    fn lineage(self) -> u64 {
        (self.0 >> 64) as u64
    }

    fn generation(self) -> u16 {
        (self.0 >> Self::RANDOM_BITS) as u16
    }

    /// The id of a cluster that is recovered from this one.
    pub(crate) fn successor(self, random: u64) -> Self {
        let generation = u64::from(self.generation().wrapping_add(1)) << Self::RANDOM_BITS;
        let low = generation | random & ((1 << Self::RANDOM_BITS) - 1);
        Self(u128::from(self.lineage()) << 64 | u128::from(low))
    }

    /// Whether this cluster is a later generation of `other`. The first generation is random, so generations wrap around.
    #[doc(hidden)]
    pub fn replaces(self, other: Self) -> bool {
        let ahead = self.generation().wrapping_sub(other.generation()) as i16;
        self.lineage() == other.lineage() && ahead > 0
    }
}

number_type! {
    /// Number of a shard, counted from 0.
    ShardId(u32), "{}"
}
number_type! {
    /// Fencing token of a shard. It grows with every change of owner, and from one cluster of a name to the next.
    ///
    /// Always below 2^53, so JSON numbers can hold it. 0 means that the shard never had an owner.
    #[doc(alias("FencingToken", "Token"))]
    Epoch(u64), "{}"
}
number_type! {
    /// Index of an entry in the raft log, counted from 0. A shard map is identified by the index of the entry that
    /// proposed it.
    LogIndex(u64), "{}"
}
number_type! {
    /// A raft term: it grows with every election.
    Term(u64), "{}"
}
number_type! {
    /// Small number of a node in the shard map: the lowest one that was free when the node joined, kept until it leaves. 0
    /// means none.
    WorkerId(u16), "{}"
}

/// One incarnation of a node. Shards and leases belong to an incarnation, so a restarted node does not inherit them.
#[doc(alias = "Incarnation")]
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Instance {
    /// The node's name, which stays the same when it restarts.
    pub node: NodeId,
    /// The incarnation number.
    pub boot: BootId,
}

impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.boot)
    }
}

impl fmt::Debug for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A member of the raft group: a node together with the store that holds its log (rule M0).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RaftId {
    /// The node's name.
    pub node: NodeId,
    /// Id of its store.
    pub store: StoreId,
}

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.store)
    }
}

impl fmt::Debug for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A peer's address and, if known, the node that is expected there.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PeerAddr {
    /// The node expected at the address; `None` for a seed address, whose name is learnt in the handshake.
    pub node: Option<NodeId>,
    /// The peer's UDP address.
    pub addr: SocketAddr,
}

/// What a node is started as: a voter, a non-voter or a non-member. Its current [`Role`](crate::Role) follows from
/// this.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub enum MemberKind {
    /// Owns shards, replicates the log and may become a voter and the leader.
    #[default]
    Voter,
    /// Owns shards and replicates the log, but never votes or leads.
    NonVoter,
    /// Sees the cluster through gossip and calls its services. Owns no shards and has no log.
    NonMember,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovered_cluster_replaces_its_ancestors_and_no_other() {
        for first in [ClusterId(7), ClusterId(u128::MAX)] {
            let (second, sibling) = (first.successor(u64::MAX), first.successor(1));
            let third = second.successor(2);
            assert!(second.replaces(first) && third.replaces(second) && third.replaces(first));
            assert!(!first.replaces(second) && !first.replaces(first));
            assert!(second != sibling && !second.replaces(sibling) && !sibling.replaces(second));
            assert!(!second.replaces(ClusterId(first.0 ^ 1 << 64)));
        }
    }
}
