//! Orders (administrative commands of an operator), from any node or client (rules M14, M15).
//!
//! An order names a desired state, so it is idempotent. It is resent to the current leader until it is in the log. After that
//! only its progress is queried, so that it does not override a later order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::send::{QueryError, query};
use crate::engine::membership::Member;
use crate::node::{Command, Node};
use crate::transport::{Peer, PeerKind};
use crate::types::ids::{NodeId, PeerAddr};
use crate::types::orders::{Order, OrderError, Progress};
use crate::wire::{Rpc, StreamKind, decode, encode};

/// Timeout for an order to complete: 60 s, enough to drain a node whose guards are held for too long.
#[doc(alias = "ORDER_TIMEOUT")]
pub const ORDER_DEADLINE: Duration = Duration::from_secs(60);
/// How long a client waits for a node: [`ORDER_DEADLINE`] plus a generous round trip.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(65);
/// How often the leader is polled for progress.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of one request to the leader, or to a node that should leave.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Submits an order and waits until it is complete.
pub(crate) async fn give(node: &Arc<Node>, order: Order) -> Result<(), OrderError> {
    let done = until_done(node, &order);
    let result = node.environment.timeout(ORDER_DEADLINE, done).await;
    result.unwrap_or(Err(OrderError::NotDone(ORDER_DEADLINE)))
}

/// A node's request to the leader: execute an order, or only report its progress.
#[derive(Serialize, Deserialize)]
struct OrderRequest {
    order: Order,
    query_only: bool,
}

async fn until_done(node: &Arc<Node>, order: &Order) -> Result<(), OrderError> {
    let mut changes = node.changes.subscribe();
    let mut first_leader = None;
    let mut request = OrderRequest {
        order: order.clone(),
        query_only: false,
    };
    loop {
        if node.is_stopped() {
            return Err(OrderError::Stopped);
        }
        changes.mark_unchanged();
        let routes = node.routes.load_full();
        let progress = match &routes.leader {
            None => match &node.status.load().standstill {
                Some(why) => return Err(OrderError::NoLeader(why.to_string())),
                None => Progress::Unknown,
            },
            Some(leader) => {
                let first_leader = first_leader.get_or_insert_with(|| leader.clone());
                if has_stepped_down(order, first_leader, leader) {
                    return Ok(());
                }
                match routes.addrs.get(leader) {
                    _ if *leader == node.instance.node => execute(node, &request).await,
                    Some(peer) => {
                        let kind = StreamKind::Order;
                        let response = query(&node.rpc, peer, kind, &request, PEER_TIMEOUT).await;
                        response.unwrap_or(Progress::Unknown)
                    }
                    None => Progress::Unknown,
                }
            }
        };
        match progress {
            Progress::Done => return Ok(()),
            Progress::Refused(error) => return Err(error),
            // Resending it now could override a later order.
            Progress::Stands => request.query_only = true,
            Progress::Going if request.query_only => return Err(OrderError::Overruled),
            Progress::Going | Progress::Unknown => {}
        }
        node.environment
            .timeout(RETRY_INTERVAL, changes.changed())
            .await;
    }
}

/// Whether a step-down is complete: the requested node leads or, if none was requested, the leader has changed.
fn has_stepped_down(order: &Order, first_leader: &NodeId, leader: &NodeId) -> bool {
    match order {
        Order::StepDown { to: Some(to) } => leader == to,
        Order::StepDown { to: None } => leader != first_leader,
        _ => false,
    }
}

/// The leader's side: starts the order, unless this is only a query, and returns its progress.
async fn execute(node: &Arc<Node>, request: &OrderRequest) -> Progress {
    let (done, progress) = oneshot::channel();
    let OrderRequest { order, query_only } = request;
    let command = Command::Order {
        order: order.clone(),
        query_only: *query_only,
        done,
    };
    let _ = node.commands.send(command);
    let progress = progress.await.unwrap_or(Progress::Unknown);
    if let (Order::Remove { node: target }, Progress::Going) = (order, &progress) {
        request_leave(node, target).await;
    }
    progress
}

/// Tells a running node to hand its shards over and leave. If that is the leader, it steps down and its successor continues.
async fn request_leave(node: &Arc<Node>, target: &NodeId) {
    if *target == node.instance.node {
        let _ = node.commands.send(Command::StepDown);
        return;
    }
    let member = node.status.load().members.get(target).cloned();
    let Some(member) = member.filter(Member::is_present) else {
        return;
    };
    let to = PeerAddr {
        node: Some(target.clone()),
        addr: member.addr,
    };
    let response = query::<()>(&node.rpc, &to, StreamKind::Leave, &(), PEER_TIMEOUT);
    if let Err(error) = response.await {
        tracing::debug!(node = %node.instance, %target, %error, "could not reach the node that should leave");
    }
}

/// The receiving side. A node sends this only to the leader. A client's order is authorized here and then forwarded. Returns
/// `None` if the request is malformed.
pub(crate) async fn serve(node: &Arc<Node>, from: &Peer, request: &[u8]) -> Option<Bytes> {
    if from.kind == PeerKind::Node {
        return Some(encode(&execute(node, &decode(request)?).await));
    }
    let order: Order = decode(request)?;
    if !node.transport.may_operate(from) {
        node.counters.add("orders of others than operators refused");
        return Some(encode(&Err::<(), _>(OrderError::NotAllowed)));
    }
    tracing::info!(node = %node.instance, operator = %from.instance.node, ?order, "received an operator's order");
    Some(encode(&give(node, order).await))
}

/// Serves the leader's request that this node leave, on an operator's order.
pub(crate) fn leave(node: &Node) -> Bytes {
    let (done, _) = oneshot::channel();
    let _ = node.commands.send(Command::Leave(done));
    encode(&())
}

/// The client's side.
pub(crate) async fn request(rpc: &Rpc, to: &PeerAddr, order: &Order) -> Result<(), OrderError> {
    let response = query(rpc, to, StreamKind::Order, order, RESPONSE_TIMEOUT);
    response.await.unwrap_or_else(|error| {
        let reason = match error {
            QueryError::NotSent(reason) => reason,
            QueryError::Lost(reason) => format!("{reason}; the order may have been carried out"),
        };
        Err(OrderError::Unreachable(reason))
    })
}
