//! Settling the fate of writes that were given up (rule C5).
//!
//! The proposer numbers its writes. To settle those below a number it has the leader set up a *fence*: from then on the
//! leader appends none of them any more, and then it appends an entry without effect. What was appended before is decided
//! once that entry is applied here. What is still on its way to a leader of another term is not appended either, since a
//! write names the term that it is for; and what such a leader had appended alone can never be committed after an entry of
//! a later term.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::open_writes::WriteId;
use super::{ProposeRequest, ProposeResponse, append_in, send};
use crate::node::Node;
use crate::raft::AppendError;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ShardId, Term};
use crate::types::time::Time;

/// Pause before the leader is asked again.
const BACKOFF: Duration = Duration::from_millis(5);
/// How long a fence may take before it is given up for lost. The next one may then take twice as long: the leader may be far
/// away, its disk or its application slow.
const FENCE_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until no earlier write on the shard can be applied any more that has not been; `false`: not by `until`.
pub(crate) async fn settle(node: &Arc<Node>, shard: ShardId, until: Time) -> bool {
    let writes = &node.open_writes;
    if writes.is_settled(shard) || mutated(Mutant::OpenWritesForgotten) {
        return true;
    }
    // It goes on if this caller gives up, for the next one: fences put up anew each time would queue up at the leader.
    let settled = node.environment.spawn({
        let node = node.clone();
        async move { fence_until_settled(&node, shard).await }
    });
    let left = until.since(node.environment.now());
    node.environment.timeout(left, settled).await.is_some() && writes.is_settled(shard)
}

/// Until nothing on the shard is open, or the node has stopped.
async fn fence_until_settled(node: &Arc<Node>, shard: ShardId) {
    let writes = &node.open_writes;
    let _exclusive = writes.settling.lock().await;
    let mut timeout = FENCE_TIMEOUT;
    while !writes.is_settled(shard) && !node.is_stopped() {
        let below = writes.next.load(Ordering::Relaxed);
        let term = node.routes.load().leader_term;
        let is_set = tokio::select! {
            biased;
            is_set = node.environment.timeout(timeout, set_fence(node, below)) => is_set,
            () = term_ended(node, term), if !mutated(Mutant::FenceWaitsForFormerLeader) => Some(false),
        };
        // Only a timeout shows that the leader is slow. Tries without a leader fail by the dozen, and the shard is not served
        // while a lost fence is waited for.
        timeout = match is_set.is_none() || mutated(Mutant::RefusalsLengthenFenceWait) {
            true => (timeout * 2).min(MAX_FENCE_TIMEOUT),
            false => FENCE_TIMEOUT,
        };
        if is_set == Some(true) {
            node.counters.add("open writes settled");
            writes.settled_below(below);
        } else {
            node.environment.sleep(BACKOFF).await;
        }
    }
}

/// Resolves when the node knows of another term.
async fn term_ended(node: &Node, term: Term) {
    let mut changes = node.changes.subscribe();
    while node.routes.load().leader_term == term && changes.changed().await.is_ok() {}
}

/// Whether all writes with lower numbers are decided, and what was applied of them is applied here.
async fn set_fence(node: &Arc<Node>, below: u64) -> bool {
    let routes = node.routes.load_full();
    let (Some(leader), Some(raft)) = (&routes.leader, node.raft.load_full()) else {
        return false;
    };
    let id = WriteId {
        proposer: node.open_writes.proposer,
        number: below,
        term: routes.leader_term,
        is_fence: true,
    };
    let nothing = ProposeRequest {
        guard: None,
        bytes: bytes::Bytes::new(),
    };
    match send(node, &routes, leader, nothing, Some(id)).await {
        ProposeResponse::Settled(index) => raft.wait_applied(index).await.is_ok(),
        _ => false,
    }
}

/// The leader's side: a guard's write, or a fence.
pub(super) async fn append(
    node: &Arc<Node>,
    request: ProposeRequest,
    id: WriteId,
) -> ProposeResponse {
    let fence = node.open_writes.fence(&id);
    if !id.is_fence {
        let below = fence.read().await;
        if id.number < *below {
            return ProposeResponse::NotLeader;
        }
        return append_in(node, Some(id.term), request).await;
    }
    {
        // Once nobody reads it, all earlier writes are in raft's hands, which keep their order; later ones see the new number.
        let mut below = fence.write().await;
        *below = id.number.max(*below);
    }
    let Some(raft) = node.raft.load_full() else {
        return ProposeResponse::NotLeader;
    };
    match raft.append_noop(Some(id.term)).await {
        Ok(index) => ProposeResponse::Settled(index),
        Err(AppendError::Unknown) => ProposeResponse::Unknown("not known".to_owned()),
        Err(_) => ProposeResponse::NotLeader,
    }
}
