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
pub(crate) enum Unanswered {
    /// It was not sent.
    #[error("{0}")]
    NotSent(String),
    /// It may have been heard.
    #[error("{0}")]
    Lost(String),
}

/// Asks a node one question.
pub(crate) async fn ask<A: DeserializeOwned>(
    rpc: &Rpc,
    to: &PeerAddr,
    kind: StreamKind,
    question: &impl Serialize,
    within: Duration,
) -> Result<A, Unanswered> {
    ask_for(rpc, to, kind, question, within, |answer| decode(answer)).await
}

/// As [`ask`], for an answer that is read in a way of its own.
pub(crate) async fn ask_for<A>(
    rpc: &Rpc,
    to: &PeerAddr,
    kind: StreamKind,
    question: &impl Serialize,
    within: Duration,
    read: impl Fn(&[u8]) -> Option<A>,
) -> Result<A, Unanswered> {
    let addr = to.addr;
    let lost = |what: &str| Unanswered::Lost(format!("{addr}: {what}"));
    let asked = rpc.call(to, kind, encode(question), MAX_FRAME_BYTES, within);
    match asked.await {
        Ok((_, answer)) => read(&answer)
            .ok_or_else(|| lost("its answer cannot be read; does it run another release?")),
        Err(RpcError::NotSent(reason)) => Err(Unanswered::NotSent(reason.in_words(addr, within))),
        Err(RpcError::Lost(reason)) => Err(lost(&reason.to_string())),
    }
}

/// Tells the leader something, if one is known. Whether it heard is seen from what comes of it. `false`: this node leads.
pub(super) async fn tell_leader(
    node: &Node,
    kind: StreamKind,
    what: &impl Serialize,
    within: Duration,
) -> bool {
    let routes = node.routes.load_full();
    let Some(leader) = &routes.leader else {
        return true;
    };
    if *leader == node.instance.node {
        return false;
    }
    if let Some(peer) = routes.addrs.get(leader) {
        let told = node
            .rpc
            .call(peer, kind, encode(what), MAX_FRAME_BYTES, within);
        if let Err(error) = told.await {
            tracing::debug!(node = %node.instance, %leader, ?kind, %error, "the leader was not reached");
        }
    }
    true
}
