//! [`Transport`], the interface between a node and the network: lossy datagrams and byte streams between named,
//! authenticated nodes.
//!
//! A transport does not handle framing, RPC, deadlines or size limits: this crate adds them on top.
//! [`memory`] is a transport for unit tests, and [`conformance`] has the tests that every transport must pass. The manual has a guide to
//! writing one, `docs/building/transports.md`.

use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::types::ids::{BootId, ClusterName, Instance, PeerAddr};
use crate::types::versions::VersionRange;

pub mod conformance;
mod gate;
pub mod memory;
#[doc(hidden)]
pub mod pipes;

pub use crate::types::peer::{Peer, PeerKind};
pub use gate::{ClusterGate, ForeignCluster};

/// A boxed future, as methods of trait objects such as [`Transport`] return it.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A bidirectional byte stream. Dropping one half resets that direction; `shutdown` ends it cleanly.
pub struct Stream {
    /// Bytes to the peer.
    pub send: Box<dyn AsyncWrite + Send + Unpin>,
    /// Bytes from the peer.
    pub recv: Box<dyn AsyncRead + Send + Unpin>,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Stream")
    }
}

/// Something that arrives from the network.
#[derive(Debug)]
pub enum Incoming {
    /// A datagram, at most [`crate::limits::MAX_DATAGRAM_BYTES`].
    Datagram {
        /// The sender.
        from: Peer,
        /// The bytes that it sent.
        payload: Bytes,
    },
    /// A stream that the peer opened.
    Stream {
        /// The peer that opened it.
        from: Peer,
        /// The stream.
        stream: Stream,
    },
    /// A peer rejects this incarnation of the node because it has seen a newer one. A transport may report this more than once.
    Superseded {
        /// The newer incarnation, if the peer named it.
        by: Option<BootId>,
    },
}

/// The identity that a node presents in every handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalNode {
    /// The name of its cluster. Peers of another cluster are refused.
    pub cluster: ClusterName,
    /// Its name and incarnation. The name must be the one in the node's credentials.
    pub instance: Instance,
    /// The protocol versions that it speaks. Peers that speak none of them are refused.
    pub versions: VersionRange,
    /// Whether it is a node, or a client, which only connects to others.
    pub kind: PeerKind,
}

/// Why a transport failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TransportError {
    /// The transport cannot listen on this address.
    #[error(
        "cannot listen on {addr}: {reason}; choose another address, or port 0 for any free one"
    )]
    Bind {
        /// The address that was asked for.
        addr: SocketAddr,
        /// The operating system's error.
        reason: String,
    },
    /// The credentials cannot be read, or are not this node's.
    #[error("credentials: {0}")]
    Credentials(String),
    /// Nothing responds at the address, or the connection broke.
    #[error("{addr} is unreachable: {reason}")]
    Unreachable {
        /// The peer's address.
        addr: SocketAddr,
        /// What happened.
        reason: String,
    },
    /// The two sides do not accept each other: this one refused the peer, or the peer refused this one.
    #[error("{addr} refused the connection or was refused: {reason}")]
    Refused {
        /// The peer's address.
        addr: SocketAddr,
        /// The reason: certificate, name, cluster or protocol version.
        reason: String,
    },
    /// The transport was closed, or has not been started yet.
    #[error("the transport is closed")]
    Closed,
}

/// How often a transport has dropped or refused something since its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransportCounters {
    /// Connections that either side refused because of a certificate, name, cluster or version.
    pub refused: u64,
    /// Datagrams dropped because a queue was full or the peer was not connected in time.
    pub datagrams_dropped: u64,
    /// Packets and frames that were invalid.
    pub malformed: u64,
    /// Connections that peers closed explicitly. Not counted if a second connection of the same pair was kept instead,
    /// nor after a power cut ([`Transport::abort`]).
    pub closed_by_peer: u64,
}

/// Connects a node with its peers. Implement this to run a cluster over a network of your own; `funk-quic` has one for
/// QUIC.
///
/// Connections are up to the transport: it makes them on demand, keeps one for each pair of nodes, replaces it when the
/// peer comes back with a newer [`BootId`], and closes it when idle.
pub trait Transport: Send + Sync + 'static {
    /// Starts to listen, and returns what arrives. Called once, inside the tokio runtime that the node runs on.
    ///
    /// The channel is bounded: if it is full, datagrams are dropped and counted, and streams wait.
    fn start(&self, local: LocalNode) -> Result<mpsc::Receiver<Incoming>, TransportError>;

    /// Gives a node's transport the gate that keeps other clusters of the same name out. Called once, before
    /// [`start`](Self::start). Ignored by default: a node of another cluster can then supersede one of the same name.
    fn set_gate(&self, _gate: ClusterGate) {}

    /// The address where peers reach this node. Known before [`start`](Self::start). It may change while the node runs.
    fn local_addr(&self) -> SocketAddr;

    /// Whether the system chose this node's address at this start, so that no peer can know it from an earlier incarnation;
    /// `false` by default. If it is `false`, a node that would form a cluster alone first waits for its former cluster to
    /// find it.
    fn has_new_address(&self) -> bool {
        false
    }

    /// Sends a datagram, or drops and counts it. Never waits; connects in the background if necessary.
    fn send_datagram(&self, to: &PeerAddr, payload: Bytes);

    /// Opens a stream to a peer, and returns it with the authenticated peer.
    fn open_stream<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>>;

    /// Opens a stream for a call or a proposal. The same as [`open_stream`](Self::open_stream) by default.
    ///
    /// Applications may have any number of these, with bodies of any size. A transport on which all streams share one
    /// path should reserve part of it for the cluster's control traffic.
    fn open_stream_for_call<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        self.open_stream(to)
    }

    /// Closes all connections, so that the peers notice, and stops listening. Idempotent.
    fn close(&self) -> BoxFuture<'_, ()>;

    /// Cuts all connections at once, like a power cut: nothing is sent any more, not even a closing frame. Idempotent.
    fn abort(&self);

    /// How often this transport has dropped or refused something so far.
    fn counters(&self) -> TransportCounters;

    /// Whether a stream opens without a round trip, as in QUIC. A new stream then proves no more about the peer's liveness than a
    /// used one, so calls reuse streams. `false` by default.
    #[doc(alias = "reuses_streams")]
    fn opens_unheard(&self) -> bool {
        false
    }

    /// Number of connections that are open, for metrics. 0 by default.
    fn connections(&self) -> usize {
        0
    }

    /// Whether a client is authenticated as an operator, and so may send [admin commands](crate::Cluster::order), and export and
    /// import entities. `false` by default.
    #[doc(alias = "is_operator")]
    fn may_operate(&self, _client: &Peer) -> bool {
        false
    }

    /// Problems that an operator should fix before they stop the node, for example a certificate that expires soon. One sentence
    /// each, with what to do. Shown in [`NodeStatus::warnings`](crate::NodeStatus::warnings). None by default.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}
