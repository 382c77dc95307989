//! The authenticated sender of a message.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::ids::{ClusterId, Instance, NodeId};

/// Whether a peer is a node or a client.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub enum PeerKind {
    /// A node of the cluster.
    #[default]
    Node,
    /// A client, which calls nodes and is never called. Nodes do not connect to clients. Clients and nodes have separate
    /// namespaces, and any number of clients may share a name.
    Client,
}

impl fmt::Display for PeerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node => "node",
            Self::Client => "client",
        })
    }
}

/// The sender of a message, authenticated by the transport.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// Its authenticated name, and the incarnation that it announced.
    pub instance: Instance,
    /// Whether it is a node or a client. Authenticated, too.
    pub kind: PeerKind,
    /// The protocol version spoken with it: the highest that both sides know.
    pub version: u8,
    /// The address that the message came from. Responses go there.
    pub addr: SocketAddr,
}

/// A node of another cluster with the same name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Rival {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    /// Its cluster's rank; 0 if the node does not serve, or is too old to have one.
    pub(crate) rank: u64,
}

impl fmt::Display for Rival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "node {} serves another cluster with the same name (id {}), which is older or was recovered; save what was written \
             here, then restart this cluster's nodes with empty data directories and --bootstrap-expect 0",
            self.node, self.cluster
        )
    }
}
