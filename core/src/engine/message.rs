//! The datagrams that engines exchange.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::bootstrap::BootstrapMessage;
use crate::types::ids::{BootId, ClusterId, LogIndex, ShardId, Term};
use crate::types::time::Time;

/// One datagram of the protocol. It may be lost, so every message is repeated until its effect is observed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Message {
    /// A SWIM packet, opaque outside [`membership`](super::membership).
    Gossip(Bytes),
    /// Leader to member: a liveness check that may carry a lease grant. The duration is the leader's heartbeat interval, from which
    /// a receiver with adaptive timing derives its timeout scale (rule L7). Zero means unknown.
    Ping(Ping, Duration),
    /// Member to leader: the response, with the member's progress and its response latency (rule L7). The latency's lowest bit says
    /// whether the sender is idle (rule L9).
    Pong(Pong, Duration),
    /// Between candidates that form a new cluster.
    Bootstrap(BootstrapMessage),
}

/// Sent by a ready leader in every ping interval (rule L1).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ping {
    /// The leader's cluster. Pings from another cluster with the same name are ignored.
    pub cluster: ClusterId,
    /// The leader's term.
    pub term: Term,
    /// The intended incarnation of the receiver. Any other rejects the grant.
    pub boot: BootId,
    /// The lease, if the leader may grant one now.
    pub grant: Option<Grant>,
    /// The receiver may exit: it owns nothing, and the quorum does not need it (rule M5).
    pub dismissed: bool,
}

/// A promise not to give the receiver's shards away until `stamp + lease` on the receiver's clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// The newest stamp that the leader has received from the receiver, on the receiver's clock.
    pub stamp: Time,
    /// The leader's committed map. The grant takes effect once the receiver has applied that proposal.
    pub map: LogIndex,
    /// `L`: the leader's lease duration, which applies whatever the receiver's configuration.
    #[serde(with = "crate::types::timing::nanos")]
    pub lease: Duration,
}

/// The response to a ping. Also sent unsolicited when a drain completes, because it carries the acknowledgement (rule S2).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pong {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender's incarnation.
    pub boot: BootId,
    /// The sender's lease clock when it sent this.
    pub stamp: Time,
    /// Newest term that the sender has seen.
    pub term: Term,
    /// The latest proposal that the sender has applied; 0 before any.
    pub applied: LogIndex,
    /// The latest proposal whose lost shards the sender has fully drained; acknowledges it in `term`.
    pub acked: Option<LogIndex>,
    /// The committed map, once the sender serves all its shards in it; 0 while it is still acquiring some (rule M8).
    pub served: LogIndex,
    /// Shards that the sender owns but could not acquire, at most [`MAX_UNACQUIRABLE`](super::MAX_UNACQUIRABLE) of them.
    pub unacquirable: Vec<ShardId>,
}
