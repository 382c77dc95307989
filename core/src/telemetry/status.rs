//! [`NodeStatus`], a node's view of itself and of the cluster, for operators and monitoring.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::traffic::TrafficCounts;
use crate::types::conditions::Condition;
use crate::types::cordons::Cordon;
use crate::types::events::{MemberState, NodeState, Role};
use crate::types::ids::{
    BootId, ClusterId, ClusterName, LogIndex, MemberKind, NodeId, Term, WorkerId,
};
use crate::types::orders::Orders;
use crate::types::versions::VersionRange;

/// A node's status at one moment, with its view of the other nodes. Those may see things differently.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Name of the node's cluster.
    pub cluster: ClusterName,
    /// The cluster's random id, or `None` until the node has joined one.
    #[serde(with = "cluster_id")]
    pub cluster_id: Option<ClusterId>,
    /// Name of the node.
    pub node: NodeId,
    /// The id of its current incarnation, which changes with every restart.
    #[doc(alias = "incarnation")]
    #[serde(with = "boot_id")]
    pub boot: BootId,
    /// The address where peers reach it.
    pub addr: SocketAddr,
    /// Its current state.
    pub state: NodeState,
    /// Its current role.
    pub role: Role,
    /// The protocol versions that it supports.
    pub versions: VersionRange,
    /// The protocol version that the cluster has reached: nothing newer is in its log. The leader raises it once all nodes
    /// support the next one.
    pub cluster_version: u8,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The newest raft term that the node has seen.
    pub term: Term,
    /// Number of shards of the cluster; 0 until the node knows a shard map.
    pub shards: u32,
    /// Log index of the committed shard map; 0 until the node knows one.
    pub map_index: LogIndex,
    /// Log index of the pending shard map, if there is one: shards are then being handed over.
    pub pending: Option<LogIndex>,
    /// Time left on the node's lease, in milliseconds. At 0 it must not serve.
    pub lease_left_ms: u64,
    /// All nodes that gossip knows, this one included, sorted by name.
    pub members: Vec<MemberStatus>,
    /// Counters of rare events since the node started, by name.
    pub counters: BTreeMap<String, u64>,
    /// Why the node is stalled, and the remedy, if it has not become operational for a while.
    #[doc(alias = "stalled")]
    #[serde(default)]
    pub waits_for: Option<String>,
    /// Problems that an operator should fix before they stop the node, such as a certificate that expires soon.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The endpoints that the nodes offer, by endpoint name and then by node. See
    /// [`Cluster::set_endpoint`](crate::Cluster::set_endpoint).
    #[serde(default)]
    pub endpoints: BTreeMap<String, BTreeMap<NodeId, String>>,
    /// The operator's standing orders: policies that apply until they are revoked.
    #[doc(alias = "policies")]
    #[serde(default)]
    pub orders: Orders,
    /// Numbers of calls and requests since the node started.
    #[serde(default)]
    pub traffic: TrafficCounts,
    /// How many more voters can fail before the cluster stops (rule M17). `None` if the node does not know the voters: it is a
    /// non-member, or has not joined yet.
    #[serde(default)]
    pub fault_tolerance: Option<u32>,
    /// Why no voter should be stopped now, and the remedy. See [`settled`](Self::settled).
    #[serde(default)]
    pub quorum_risk: Option<String>,
    /// Figures about the node's entities, if its program uses `funk-state`.
    #[serde(default)]
    pub entities: Option<EntityCounts>,
    /// Why the node cannot handle requests: the reason of the most severe [condition](Self::conditions) that has this effect.
    #[serde(default)]
    pub unhealthy: Option<String>,
    /// The [application's version](crate::Builder::app_version) on each member that states one.
    #[serde(default)]
    pub app_versions: BTreeMap<NodeId, String>,
    /// Everything that is wrong with the node, the most severe first.
    #[serde(default)]
    pub conditions: Vec<Condition>,
    /// How long a failover would take now, and why.
    #[serde(default)]
    pub failover: Option<Failover>,
}

/// How long the shards of a node that dies now would be unserved. With [`Timing::auto`](crate::Timing::auto) this changes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Failover {
    /// The length of a lease, in milliseconds. A failover takes about that long.
    pub lease_ms: u64,
    /// Why the lease is that long.
    pub cause: String,
}

/// Figures about the entities of one node, updated every second.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EntityCounts {
    /// Entities and idempotency keys in memory.
    pub loaded: u64,
    /// The memory that they take, in bytes.
    pub loaded_bytes: u64,
    /// Mean latency of the commits of the last second, in microseconds.
    pub commit_micros: u64,
    /// Mean number of records in those commits.
    pub commit_records: u64,
    /// Timers that were more than a second late at the last scan.
    pub overdue_timers: u64,
    /// Size of all entities in bytes, if the log is their store.
    pub log_bytes: u64,
    /// Why the store is unavailable, if it is.
    pub store_error: Option<String>,
}

/// A member of the cluster, as the reporting node sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's name.
    pub node: NodeId,
    /// The id of its latest incarnation.
    #[doc(alias = "incarnation")]
    #[serde(with = "boot_id")]
    pub boot: BootId,
    /// The address where peers reach it.
    pub addr: SocketAddr,
    /// Whether it was started as a voter, a non-voter or a non-member.
    pub kind: MemberKind,
    /// Its role, according to the reporting node's raft configuration.
    pub role: Role,
    /// The protocol versions that it supports.
    pub versions: VersionRange,
    /// Whether it is alive, according to gossip.
    pub state: MemberState,
    /// Its worker id, if it is in the committed shard map.
    pub worker: Option<WorkerId>,
    /// Its share of the load relative to the other nodes.
    pub capacity: u32,
    /// Number of shards that its latest incarnation owns in the committed map.
    pub shards: usize,
    /// The operator's cordon on this node, if any.
    pub cordon: Option<Cordon>,
    /// Whether its services are ready for shards.
    pub ready: bool,
    /// Time until it may get shards again after flapping, in milliseconds; 0 if it is not held back (rule M11).
    pub waits_ms: u64,
}

/// Serializes a boot id as the hexadecimal text that logs show. JSON readers lose digits of 64-bit numbers.
mod boot_id {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::types::ids::BootId;

    pub(crate) fn serialize<S: Serializer>(id: &BootId, serializer: S) -> Result<S::Ok, S::Error> {
        id.to_string().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BootId, D::Error> {
        let text = String::deserialize(deserializer)?;
        match u64::from_str_radix(&text, 16) {
            Ok(id) => Ok(BootId(id)),
            Err(error) => Err(D::Error::custom(format!("boot id {text:?}: {error}"))),
        }
    }
}

/// Serializes a cluster id as the hexadecimal text that logs show. Text formats do not support 128-bit numbers.
mod cluster_id {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::types::ids::ClusterId;

    pub(crate) fn serialize<S: Serializer>(
        id: &Option<ClusterId>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        id.map(|id| id.to_string()).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<ClusterId>, D::Error> {
        let Some(text) = Option::<String>::deserialize(deserializer)? else {
            return Ok(None);
        };
        match u128::from_str_radix(&text, 16) {
            Ok(id) => Ok(Some(ClusterId(id))),
            Err(error) => Err(D::Error::custom(format!("cluster id {text:?}: {error}"))),
        }
    }
}

/// The request for a status. A node of 0.1.4 omits [`NodeStatus::failover`] if the request is empty.
pub(crate) const REQUEST: u8 = 1;
