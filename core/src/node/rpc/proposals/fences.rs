//! Settles open writes, so that none can be applied after a later request on its shard (rule C5).
//!
//! The proposer numbers its writes. To settle all below a number, it asks the leader for a *fence*: the leader rejects those
//! writes from then on, and appends a no-op entry. Once the proposer has applied that entry, each earlier write has either been
//! applied or never will be:
//!
//! - A write that this leader appended precedes the no-op.
//! - A write in flight to a leader of another term is rejected, because a write names its term.
//! - A write that an earlier leader appended only to its own log can never commit after an entry of a later term.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::open_writes::WriteId;
use super::{ProposeRequest, ProposeResponse, append_in, send, term_ended};
use crate::node::Node;
use crate::raft::AppendError;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::ShardId;
use crate::types::time::Time;

/// Backoff before a fence is requested again.
const BACKOFF: Duration = Duration::from_millis(5);
/// Initial timeout of a fence. It doubles after each timeout, since the leader may be far away, or its disk or application
/// slow.
const FENCE_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until the shard has no open writes. Returns `false` if `until` passes first.
pub(crate) async fn settle(node: &Arc<Node>, shard: ShardId, until: Time) -> bool {
    let writes = &node.open_writes;
    if writes.is_settled(shard) || mutated(Mutant::OpenWritesForgotten) {
        return true;
    }
    // Spawned, so that the next caller benefits if this one gives up. A new fence for each caller would queue up at the leader.
    let settled = node.environment.spawn({
        let node = node.clone();
        async move { fence_until_settled(&node, shard).await }
    });
    let left = until.since(node.environment.now());
    node.environment.timeout(left, settled).await.is_some() && writes.is_settled(shard)
}

/// Requests fences until the shard has no open writes or the node has stopped.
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
        // Only a timeout shows that the leader is slow. Without a leader, dozens of attempts fail quickly, and a timeout
        // inflated by them would keep the shard unserved after a lost fence.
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

/// Requests one fence. Returns whether all writes numbered below `below` are now applied here or will never be.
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
    let fence = ProposeRequest {
        id: Some(id),
        ..ProposeRequest::default()
    };
    match send(node, &routes, leader, fence).await {
        ProposeResponse::Settled(index) => node.wait_applied(&raft, index).await.is_ok(),
        _ => false,
    }
}

/// The leader's side: appends a guarded write, or sets a fence.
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
        // The write lock waits until all earlier writes have reached raft, which keeps their order. Later ones see the new
        // bound.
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
