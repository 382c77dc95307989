//! The side that asks: one question, one answer.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::node::Node;
use crate::types::ids::PeerAddr;
use crate::types::limits::MAX_FRAME_BYTES;
use crate::wire::{Rpc, RpcError, StreamKind, decode, encode};

/// Why a question has no answer, as people are told it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    /// It was not sent.
    #[error("{0}")]
    NotSent(String),
    /// It may have been heard.
    #[error("{0}")]
    Lost(String),
}

/// Asks a node one question.
pub(crate) async fn query<T: DeserializeOwned>(
    rpc: &Rpc,
    to: &PeerAddr,
    kind: StreamKind,
    request: &impl Serialize,
    timeout: Duration,
) -> Result<T, QueryError> {
    query_with(rpc, to, kind, request, timeout, |response| decode(response)).await
}

/// As [`query`], for an answer that is read in a way of its own.
pub(crate) async fn query_with<T>(
    rpc: &Rpc,
    to: &PeerAddr,
    kind: StreamKind,
    request: &impl Serialize,
    timeout: Duration,
    read: impl Fn(&[u8]) -> Option<T>,
) -> Result<T, QueryError> {
    let addr = to.addr;
    let lost = |what: &str| QueryError::Lost(format!("{addr}: {what}"));
    let call = rpc.call(to, kind, encode(request), MAX_FRAME_BYTES, timeout);
    match call.await {
        Ok((_, response)) => read(&response)
            .ok_or_else(|| lost("its answer cannot be read; does it run another release?")),
        Err(RpcError::NotSent(reason)) => Err(QueryError::NotSent(reason.describe(addr, timeout))),
        Err(RpcError::Lost(reason)) => Err(lost(&reason.to_string())),
    }
}

/// Tells the leader something, if one is known. Whether it heard is seen from what comes of it. `false`: this node leads.
pub(super) async fn send_to_leader(
    node: &Node,
    kind: StreamKind,
    request: &impl Serialize,
    timeout: Duration,
) -> bool {
    let routes = node.routes.load_full();
    let Some(leader) = &routes.leader else {
        return true;
    };
    if *leader == node.instance.node {
        return false;
    }
    if let Some(peer) = routes.addrs.get(leader) {
        let call = node
            .rpc
            .call(peer, kind, encode(request), MAX_FRAME_BYTES, timeout);
        if let Err(error) = call.await {
            tracing::debug!(node = %node.instance, %leader, ?kind, %error, "the leader was not reached");
        }
    }
    true
}
