//! Commands that handles and RPC handlers send to the driver, and the outcome of a shutdown.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::types::cordons::Cordon;
use crate::types::ids::NodeId;
use crate::types::orders::{Order, Progress};
use crate::types::tags::TagError;
use crate::types::time::Time;

/// How far [`Cluster::shutdown`](crate::Cluster::shutdown) got.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Ending {
    /// The node has left the cluster. [`release`](crate::Service::release) has run for all its shards, and other nodes
    /// have them, unless all nodes have left.
    Left,
    /// Time ran out before the node could leave, but `release` has run for all its shards. The other nodes take them
    /// over as after a crash.
    Released,
    /// Time ran out while some shards were still in use, or being released. The node was stopped all the same.
    CutShort {
        /// Number of these shards.
        shards: usize,
    },
    /// The node had stopped before, or stopped for another reason: see [`Cluster::failure`](crate::Cluster::failure).
    Stopped,
}

/// A short sentence, for logs and for people.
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

/// What handles ask of the driver.
pub(crate) enum Command {
    SetTag {
        name: String,
        value: Option<String>,
        done: oneshot::Sender<Result<(), TagError>>,
    },
    /// Weights of the shards; done when the engine has heard of them.
    SetWeights(Option<Arc<[u32]>>, oneshot::Sender<()>),
    /// A node's cordon; done when the engine has heard of it.
    SetCordon(NodeId, Option<Cordon>, oneshot::Sender<()>),
    /// How much work each shard makes.
    SetLoads(Arc<[u32]>),
    /// Nodes of the cluster may be at these addresses.
    SetSeedAddresses(Vec<SocketAddr>),
    /// An operator's order, or only a look at it; how far it is.
    Order {
        order: Order,
        query_only: bool,
        done: oneshot::Sender<Progress>,
    },
    /// Whether all services are ready.
    Ready(bool),
    StepDown,
    /// Done when the node has stopped.
    Leave(oneshot::Sender<Ending>),
    /// The time to leave is up at this moment.
    ReleaseShards {
        until: Time,
    },
    /// Of the calls that a node that goes has waited for.
    LastCallEnded,
    /// `None`: the last handle was dropped.
    Stop(Option<oneshot::Sender<()>>),
}
