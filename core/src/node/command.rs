//! Commands that handles and RPC handlers send to the driver, and the outcome of a shutdown.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::types::cordons::Cordon;
use crate::types::ids::NodeId;
use crate::types::orders::{Order, Progress};
use crate::types::shard_map::ShardMap;
use crate::types::tags::TagError;
use crate::types::time::Time;

/// The outcome of [`Cluster::shutdown`](crate::Cluster::shutdown).
#[doc(alias = "ShutdownOutcome")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Ending {
    /// The node has left the cluster. [`release`](crate::Service::release) has run for all its shards, and other nodes
    /// have them, unless all nodes have left.
    Left,
    /// The timeout passed before the node could leave, but `release` has run for all its shards. The other nodes take them over
    /// as after a crash.
    Released,
    /// The timeout passed while some shards were still in use or being released. The node was stopped anyway.
    CutShort {
        /// Number of these shards.
        shards: usize,
    },
    /// The node had already stopped, or stopped for another reason: see [`Cluster::failure`](crate::Cluster::failure).
    Stopped,
}

/// A short sentence for logs and users.
impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Left => f.write_str("the node has left the cluster"),
            Self::Released => f.write_str("time ran out, but all shards were released"),
            Self::CutShort { shards: 1 } => f.write_str("time ran out with 1 shard still in use"),
            Self::CutShort { shards } => {
                write!(f, "time ran out with {shards} shards still in use")
            }
            Self::Stopped => f.write_str("the node had stopped already"),
        }
    }
}

/// A request to the driver.
pub(crate) enum Command {
    SetTag {
        name: String,
        value: Option<String>,
        done: oneshot::Sender<Result<(), TagError>>,
    },
    /// Sets the shards' weights. Acknowledged once the engine has received them.
    SetWeights(Option<Arc<[u32]>>, oneshot::Sender<()>),
    /// A committed map that this node's log has not reached yet (rule M28).
    RouteBy(Arc<ShardMap>),
    /// Transfers leadership, even to a voter that lags (rule M27).
    YieldLeadership,
    /// Asks for gossip's longest round trip to a voter.
    SlowestRoundTrip(oneshot::Sender<Duration>),
    /// Sets or lifts a node's cordon. Acknowledged once the engine has received it.
    SetCordon(NodeId, Option<Cordon>, oneshot::Sender<()>),
    /// The measured load of each shard.
    SetLoads(Arc<[u32]>),
    /// Addresses at which peers may be found.
    SetSeedAddresses(Vec<SocketAddr>),
    /// Executes an operator's order, unless `query_only` is set, and reports its progress.
    Order {
        order: Order,
        query_only: bool,
        done: oneshot::Sender<Progress>,
    },
    /// A condition has begun or ended.
    ConditionsChanged,
    StepDown,
    /// Leaves the cluster. Acknowledged once the node has stopped.
    Leave(oneshot::Sender<Ending>),
    /// The shutdown timeout is close: release all shards by `until`, without waiting for a hand-over.
    ReleaseShards {
        until: Time,
    },
    /// The last open call of a leaving node has ended.
    LastCallEnded,
    /// Stops the node without leaving. `None` if no caller waits, as when the last handle is dropped.
    Stop(Option<oneshot::Sender<()>>),
}
