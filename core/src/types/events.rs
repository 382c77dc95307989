//! States, roles and events of a node, as its application sees them.

use std::fmt;
use std::time::Duration;

use super::ids::{BootId, ClusterId, Epoch, Instance, LogIndex, NodeId, ShardId};
use super::stall::Standstill;

/// State of a node: `Starting -> Joining -> { Voting | Resharding | Operational }* -> Stopping -> Invalid`.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    Default,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node has stopped, and its handle can no longer be used.
    #[doc(alias = "Stopped")]
    Invalid,
    /// The node has just been started, and does not look for others yet.
    #[default]
    Starting,
    /// The node is looking for a cluster, or forming one.
    Joining,
    /// The node knows no leader.
    Voting,
    /// Shards are being handed over, or the node's lease has expired.
    Resharding,
    /// The node knows the leader and the committed shard map, and holds a valid lease.
    Operational,
    /// The node is leaving or stopping.
    Stopping,
}

/// One word in lower case, as in JSON.
impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Invalid => "invalid",
            Self::Starting => "starting",
            Self::Joining => "joining",
            Self::Voting => "voting",
            Self::Resharding => "resharding",
            Self::Operational => "operational",
            Self::Stopping => "stopping",
        })
    }
}

impl NodeState {
    /// Whether a node may change from this state to `next` (invariant I7, section 5 of `docs/internals/protocol.md`).
    pub fn may_become(self, next: NodeState) -> bool {
        use NodeState::*;
        match (self, next) {
            (Invalid, _) => false,
            (_, Stopping) => self != Stopping,
            (Stopping, Invalid) | (Starting, Joining) => true,
            (Joining | Voting | Resharding | Operational, Voting | Resharding | Operational) => {
                self != next
            }
            _ => false,
        }
    }
}

/// Current role of a node.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    Default,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Not known yet.
    #[default]
    Unknown,
    /// A voter that does not lead.
    Follower,
    /// The leader.
    Leader,
    /// Replicates the log and owns shards, without a vote.
    NonVoter,
    /// Sees the cluster through gossip, without a log and without shards.
    NonMember,
}

/// One word in lower case, as in JSON.
impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Unknown => "unknown",
            Self::Follower => "follower",
            Self::Leader => "leader",
            Self::NonVoter => "nonvoter",
            Self::NonMember => "nonmember",
        })
    }
}

/// Whether a member is alive, according to gossip.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// The node responds.
    Alive,
    /// The node did not respond to a probe, and has not yet refuted the suspicion.
    Suspect,
    /// The node has announced that it is leaving, and still runs.
    Leaving,
    /// The node has left as announced.
    Left,
    /// The node stopped responding without an announcement.
    Failed,
}

/// One word in lower case, as in JSON.
impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        })
    }
}

impl MemberState {
    /// Whether the node still runs, as far as is known: it is alive, suspect or leaving.
    #[doc(alias = "is_running")]
    pub fn is_there(self) -> bool {
        !matches!(self, MemberState::Left | MemberState::Failed)
    }
}

/// Something that happened to this node or in its cluster. See [`Cluster::events`](crate::Cluster::events).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// This node's state changed.
    StateChanged {
        /// The state before.
        from: NodeState,
        /// The state now.
        to: NodeState,
    },
    /// This node's role changed.
    RoleChanged {
        /// The role before.
        from: Role,
        /// The role now.
        to: Role,
    },
    /// The cluster has a new leader.
    LeaderChanged {
        /// The new leader.
        leader: NodeId,
    },
    /// This node knows no leader any more.
    LeaderLost,
    /// A node joined the cluster, or was restarted.
    NodeJoined(Instance),
    /// A node left the cluster, as it had announced.
    NodeLeft(Instance),
    /// A node stopped responding without an announcement.
    NodeFailed(Instance),
    /// A node's tags, address or readiness changed, or it announced that it is about to leave.
    NodeUpdated(Instance),
    /// A new shard map was proposed, with this log index. Shards that move are about to stop here.
    MapProposed(LogIndex),
    /// The shard map with this log index was committed.
    MapCommitted(LogIndex),
    /// This node serves these shards from now on, under these fencing tokens.
    ShardsGained(Vec<(ShardId, Epoch)>),
    /// This node does not serve these shards any more.
    ShardsLost(Vec<(ShardId, Epoch)>),
    /// A shard could not be acquired. It is not served until that is tried again, or another node gets it.
    AcquireFailed {
        /// The shard.
        shard: ShardId,
        /// Its fencing token.
        epoch: Epoch,
    },
    /// This node rejected a node of another cluster with the same name. The configuration is wrong, or the nodes
    /// formed two clusters when they were first started.
    ForeignClusterRefused(NodeId),
    /// A cluster that was [recovered](crate::recover) from this node's cluster is running, and this node's cluster does not
    /// serve. So the node ends with a [failure](crate::Cluster::failure). To join the new cluster it needs a new data directory.
    ClusterReplaced {
        /// Id of the new cluster.
        by: ClusterId,
    },
    /// A node has another [`bootstrap_expect`](crate::Builder::bootstrap_expect) than this one. No cluster is formed
    /// while it is there.
    BootstrapMismatch {
        /// The other node.
        instance: Instance,
        /// The number of nodes that it expects.
        expect: u16,
    },
    /// A newer incarnation of this node is in the cluster, so this one stops serving at once and exits. Two processes have
    /// the same node name, or the machine's clock went back between two starts.
    Superseded {
        /// The newer incarnation, if known.
        by: Option<BootId>,
    },
    /// The node was started on an older copy of its data directory, such as a restored backup: entries that it has
    /// acknowledged are missing. It does not vote until the other nodes have sent them again.
    #[doc(alias = "RolledBack")]
    StoreIsOlder {
        /// Index of the last entry that the node has acknowledged.
        acknowledged: LogIndex,
        /// Index of the last entry that its store holds.
        found: LogIndex,
    },
    /// The node has not become operational for a while. The value gives the cause and a remedy.
    #[doc(alias = "Stalled")]
    StandsStill(Standstill),
    /// The network or the disks are too slow for this node's timeouts: leaders are lost, and leases expire. Use
    /// [`Timing::auto`](crate::Timing::auto) or longer timeouts on all nodes.
    #[doc(alias = "TimeoutsTooShort")]
    TimesTooShort {
        /// The measured response time, including disk latency.
        slowness: Duration,
        /// The longest response time that the timeouts tolerate.
        holds: Duration,
    },
    /// The node is stopping.
    Stopping,
}

impl Event {
    /// The kind of event as a machine-readable name, such as `leader_changed`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::StateChanged { .. } => "state_changed",
            Self::RoleChanged { .. } => "role_changed",
            Self::LeaderChanged { .. } => "leader_changed",
            Self::LeaderLost => "leader_lost",
            Self::NodeJoined(_) => "node_joined",
            Self::NodeLeft(_) => "node_left",
            Self::NodeFailed(_) => "node_failed",
            Self::NodeUpdated(_) => "node_updated",
            Self::MapProposed(_) => "map_proposed",
            Self::MapCommitted(_) => "map_committed",
            Self::ShardsGained(_) => "shards_gained",
            Self::ShardsLost(_) => "shards_lost",
            Self::AcquireFailed { .. } => "acquire_failed",
            Self::ForeignClusterRefused(_) => "foreign_cluster_refused",
            Self::ClusterReplaced { .. } => "cluster_replaced",
            Self::BootstrapMismatch { .. } => "bootstrap_mismatch",
            Self::Superseded { .. } => "superseded",
            Self::StoreIsOlder { .. } => "store_is_older",
            Self::StandsStill(_) => "stands_still",
            Self::TimesTooShort { .. } => "times_too_short",
            Self::Stopping => "stopping",
        }
    }
}

/// A short sentence, for logs and for people.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards = |shards: &[_]| match shards.len() {
            1 => "1 shard".to_owned(),
            count => format!("{count} shards"),
        };
        match self {
            Self::StateChanged { from, to } => write!(f, "state changed from {from} to {to}"),
            Self::RoleChanged { from, to } => write!(f, "role changed from {from} to {to}"),
            Self::LeaderChanged { leader } => write!(f, "leader is now {leader}"),
            Self::LeaderLost => f.write_str("no leader is known"),
            Self::NodeJoined(other) => write!(f, "{} joined", other.node),
            Self::NodeLeft(other) => write!(f, "{} left", other.node),
            Self::NodeFailed(other) => write!(f, "{} failed", other.node),
            Self::NodeUpdated(other) => write!(f, "{} announced a change", other.node),
            Self::MapProposed(index) => write!(f, "shard map {index} proposed"),
            Self::MapCommitted(index) => write!(f, "shard map {index} committed"),
            Self::ShardsGained(gained) => write!(f, "{} gained", shards(gained)),
            Self::ShardsLost(lost) => write!(f, "{} lost", shards(lost)),
            Self::AcquireFailed { shard, .. } => write!(f, "shard {shard} could not be acquired"),
            Self::ForeignClusterRefused(node) => {
                write!(
                    f,
                    "{node} rejected: it is in another cluster of the same name"
                )
            }
            Self::ClusterReplaced { by } => write!(
                f,
                "this node's cluster was replaced by cluster {by}, which was recovered from it (`funk recover`). Keep the data \
                 directory, which may have newer writes. To join that cluster, start the node with a new directory. If that cluster \
                 is only a copy, stop it, delete the file `successor` in this directory, and start the node again"
            ),
            Self::BootstrapMismatch { instance, expect } => {
                write!(
                    f,
                    "{} has another bootstrap_expect: {expect}",
                    instance.node
                )
            }
            Self::Superseded { .. } => f.write_str("a newer run of this node has taken over"),
            Self::StoreIsOlder {
                acknowledged,
                found,
            } => write!(
                f,
                "the data directory is an older copy: it ends at entry {found}, but {acknowledged} was acknowledged"
            ),
            Self::StandsStill(standstill) => standstill.fmt(f),
            Self::TimesTooShort { slowness, holds } => write!(
                f,
                "the configured timeouts tolerate responses of up to {holds:.1?}, but they take {slowness:.1?}; use \
                 `Timing::auto` (`--timing auto`) or longer timeouts on all nodes"
            ),
            Self::Stopping => f.write_str("the node is stopping"),
        }
    }
}
