//! Tests of raft in single-process clusters, and openraft's own storage suite.

use std::time::Duration;

use bytes::Bytes;
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::sync::mpsc;

use super::rpc::{Call, Rejection, Reply, Request};
use super::testing::{CLUSTER, Cluster, addr, name, simulate};
use super::types::{Entry, TypeConfig};
use super::*;
use crate::engine::log::entry::LogMessage;
use crate::engine::log::state::{Change, VoidReason};
use crate::engine::map::encoding::encode_assignment;
use crate::engine::map::placement::{Candidate, place};
use crate::types::ids::{BootId, Epoch, NodeId, ShardId};
use crate::types::limits::MAX_APP_ENTRY_BYTES;
use crate::types::shard_map::ShardMap;
use crate::types::state::ReplicatedState;

mod deferred;
mod durable;
mod forgotten;
mod giving_way;
mod golden;
mod guards;
mod heartbeats;
mod keeping;
mod leading;
mod members;
mod overtaken;
mod pressed;
mod resuming;
mod trust;

const MS: Duration = Duration::from_millis(1);

fn proposal(cluster: &Cluster, nodes: &[u64]) -> LogMessage {
    let candidate = |n: &u64| Candidate {
        instance: cluster.nodes[n].instance.clone(),
        capacity: 1,
    };
    let nodes: Vec<Candidate> = nodes.iter().map(candidate).collect();
    let assignment = place(&ShardMap::empty(), 16, &nodes, &Default::default());
    LogMessage::ProposedShardMap {
        base: LogIndex(0),
        assignment: encode_assignment(&assignment, None),
        reason: "test".into(),
    }
}
