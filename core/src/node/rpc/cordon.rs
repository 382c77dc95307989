//! Cordoning, draining and uncordoning nodes, from any node or client (rule M9).
//!
//! A request names the desired state of a node, so it is idempotent. It is resent to the current leader until this node sees it
//! committed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::send::{QueryError, query, send_to_leader};
use crate::node::{Command, Node};
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::{Peer, PeerKind};
use crate::types::cordons::Cordon;
use crate::types::ids::{MemberKind, NodeId, PeerAddr};
use crate::wire::{Rpc, StreamKind, decode, encode};

/// Timeout for a cordon to be set or lifted: 30 s, longer than an election takes.
#[doc(alias = "CORDON_TIMEOUT")]
pub const CORDON_DEADLINE: Duration = Duration::from_secs(30);
/// Timeout for a drained node to lose all its shards: 60 s, enough for shards whose guards are held for too long.
#[doc(alias = "DRAIN_TIMEOUT")]
pub const DRAIN_DEADLINE: Duration = Duration::from_secs(60);
/// How often the request is resent. The leader may have been deposed before it appended the change.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client waits for a node: both deadlines, and a generous round trip.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(95);

/// Why a node could not be cordoned, drained or uncordoned.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum CordonError {
    /// No node of this name is known, or it is a non-member and never owns shards.
    #[error("no node {0} that can own shards is known: check the name")]
    Unknown(NodeId),
    /// The change was not committed in time: there is no leader, or a conflicting change was requested at the same time. It may
    /// still be committed.
    #[doc(alias = "NotCommitted")]
    #[error(
        "the change was not committed within {0:?}, but still may be: check that there is a leader"
    )]
    NotInForce(Duration),
    /// The drain is committed, but the node still has shards: no other node can take them, or guards are held on them. The
    /// drain continues.
    #[error("{node} still has {shards} shards after {after:?}; the drain continues")]
    StillOwns {
        /// The node that is being drained.
        node: NodeId,
        /// Number of shards that it still has.
        shards: usize,
        /// How long the caller has waited.
        after: Duration,
    },
    /// The node that received the request has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The node that the client contacted did not respond. The change may have been made.
    #[error("{0}")]
    Unreachable(String),
    /// The client's certificate is not an operator's.
    #[error(
        "only operators may cordon and drain nodes: issue a certificate with `funk ca issue DIR NAME --operator`, and pass `--client NAME`"
    )]
    NotAllowed,
}

#[derive(Serialize, Deserialize)]
struct CordonRequest {
    node: NodeId,
    cordon: Option<Cordon>,
}

/// Requests the change and waits until it is committed. A drain also waits until the committed map gives the target no shards.
pub(crate) async fn set(
    node: &Arc<Node>,
    target: &NodeId,
    cordon: Option<Cordon>,
) -> Result<(), CordonError> {
    let committed = commit(node, target, cordon);
    let result = node.environment.timeout(CORDON_DEADLINE, committed).await;
    result.unwrap_or(Err(CordonError::NotInForce(CORDON_DEADLINE)))?;
    if cordon != Some(Cordon::Drained) {
        return Ok(());
    }
    let empty = until_empty(node, target);
    let result = node.environment.timeout(DRAIN_DEADLINE, empty).await;
    result.unwrap_or_else(|| {
        Err(CordonError::StillOwns {
            node: target.clone(),
            shards: owned(node, target),
            after: DRAIN_DEADLINE,
        })
    })
}

async fn commit(
    node: &Arc<Node>,
    target: &NodeId,
    cordon: Option<Cordon>,
) -> Result<(), CordonError> {
    let mut changes = node.changes.subscribe();
    let is_committed = || node.routes.load().cordons.get(target).copied() == cordon;
    loop {
        if node.is_stopped() {
            return Err(CordonError::Stopped);
        }
        changes.mark_unchanged();
        if !is_known(node, target) {
            return Err(CordonError::Unknown(target.clone()));
        }
        if is_committed() {
            return Ok(());
        }
        request_change(node, target, cordon).await;
        let changed = async {
            while !node.is_stopped() && !is_committed() && changes.changed().await.is_ok() {}
        };
        node.environment.timeout(RETRY_INTERVAL, changed).await;
    }
}

async fn until_empty(node: &Node, target: &NodeId) -> Result<(), CordonError> {
    let mut changes = node.changes.subscribe();
    loop {
        if node.is_stopped() {
            return Err(CordonError::Stopped);
        }
        changes.mark_unchanged();
        if owned(node, target) == 0 {
            return Ok(());
        }
        if changes.changed().await.is_err() {
            return Err(CordonError::Stopped);
        }
    }
}

/// The number of shards that any incarnation of the target has in the committed map.
fn owned(node: &Node, target: &NodeId) -> usize {
    let routes = node.routes.load();
    let members = routes.map.members().iter().zip(routes.map.counts());
    let mut counts = members.filter(|(member, _)| member.instance.node == *target);
    counts.next().map_or(0, |(_, count)| count)
}

fn is_known(node: &Node, target: &NodeId) -> bool {
    let status = node.status.load();
    let member = status.members.get(target);
    member.is_some_and(|member| member.kind != MemberKind::NonMember)
        || node.routes.load().cordons.contains_key(target)
}

/// Sends the request to the leader, if one is known. Only the committed cordons show whether it took effect.
async fn request_change(node: &Node, target: &NodeId, cordon: Option<Cordon>) {
    let request = CordonRequest {
        node: target.clone(),
        cordon,
    };
    if !send_to_leader(node, StreamKind::Cordon, &request, RETRY_INTERVAL).await {
        submit(node, request.node, cordon).await;
    }
}

async fn submit(node: &Node, target: NodeId, cordon: Option<Cordon>) {
    let (done, submitted) = oneshot::channel();
    let _ = node.commands.send(Command::SetCordon(target, cordon, done));
    let _ = submitted.await;
}

/// The receiving side. Returns `None` if the request is malformed.
///
/// A node sends this only to the leader and watches for the outcome itself, so it gets an immediate response. A client gets the
/// outcome.
pub(crate) async fn serve(node: &Arc<Node>, from: &Peer, request: &[u8]) -> Option<Bytes> {
    let CordonRequest {
        node: target,
        cordon,
    } = decode(request)?;
    let result = match from.kind {
        PeerKind::Node => {
            submit(node, target, cordon).await;
            Ok(())
        }
        PeerKind::Client
            if node.transport.may_operate(from) || mutated(Mutant::AnyClientOperates) =>
        {
            set(node, &target, cordon).await
        }
        PeerKind::Client => {
            node.counters.add("orders of others than operators refused");
            Err(CordonError::NotAllowed)
        }
    };
    Some(encode(&result))
}

/// The client's side.
pub(crate) async fn request(
    rpc: &Rpc,
    to: &PeerAddr,
    target: &NodeId,
    cordon: Option<Cordon>,
) -> Result<(), CordonError> {
    let request = CordonRequest {
        node: target.clone(),
        cordon,
    };
    let result = query(rpc, to, StreamKind::Cordon, &request, RESPONSE_TIMEOUT);
    result.await.unwrap_or_else(|error| {
        let reason = match error {
            QueryError::NotSent(reason) => reason,
            QueryError::Lost(reason) => format!("{reason}; the change may have been made"),
        };
        Err(CordonError::Unreachable(reason))
    })
}
