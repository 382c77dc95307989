//! The sending side of simple RPCs.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::node::Node;
use crate::types::ids::PeerAddr;
use crate::types::limits::MAX_FRAME_BYTES;
use crate::wire::{Rpc, RpcError, StreamKind, decode, encode};

/// Why a query got no response, worded for users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    /// The request was not sent.
    #[error("{0}")]
    NotSent(String),
    /// The request may have been received.
    #[error("{0}")]
    Lost(String),
}

/// Sends one request and decodes the response.
pub(crate) async fn query<T: DeserializeOwned>(
    rpc: &Rpc,
    to: &PeerAddr,
    kind: StreamKind,
    request: &impl Serialize,
    timeout: Duration,
) -> Result<T, QueryError> {
    query_with(rpc, to, kind, request, timeout, |response| decode(response)).await
}

/// Like [`query`], with a custom decoder.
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
            .ok_or_else(|| lost("its response is malformed; it may run an incompatible release")),
        Err(RpcError::NotSent(reason)) => Err(QueryError::NotSent(reason.describe(addr, timeout))),
        Err(RpcError::Lost(reason)) => Err(lost(&reason.to_string())),
    }
}

/// Sends a request to the leader, if one is known, and ignores the response. Returns `false` if this node is the leader.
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
            tracing::debug!(node = %node.instance, %leader, ?kind, %error, "could not reach the leader");
        }
    }
    true
}
