//! Brings this node's copy of the log up to date for a read, without writing an entry (rule R7).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

use super::{ProposeRequest, ProposeResponse, back_off, send, term_ended};
use crate::node::Node;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::call::{PROPOSE_DEADLINE, ProposeError};
use crate::types::ids::LogIndex;

/// Lets concurrent barriers share one request to the leader.
#[derive(Default)]
pub(crate) struct Barriers {
    /// How many requests have begun.
    begun: AtomicU64,
    /// The number of the latest request that succeeded, and its result. Locked while a request is in flight.
    latest: Mutex<(u64, LogIndex)>,
}

/// Returns once this node has applied every entry that was committed before the call.
pub(crate) async fn barrier(node: &Arc<Node>) -> Result<(), ProposeError> {
    let (own, earlier) = (node.clone(), node.barriers.begun.load(Ordering::SeqCst));
    // Spawned, because a caller that is held without a lease (rule S6b) must not keep the lock from the others.
    let index = node.environment.spawn(async move {
        let index = read_index(&own, earlier);
        let index = own.environment.timeout(PROPOSE_DEADLINE, index).await;
        index.unwrap_or(Err(ProposeError::NoLeader(PROPOSE_DEADLINE)))
    });
    let index = index.await.map_err(|_| ProposeError::Stopped)??;
    let raft = node.raft.load_full().ok_or(ProposeError::Stopped)?;
    let applied = node.wait_applied(&raft, index).await;
    applied.map_err(|_| ProposeError::Stopped)
}

/// The result of any request after the first `earlier` ones.
async fn read_index(node: &Arc<Node>, earlier: u64) -> Result<LogIndex, ProposeError> {
    let barriers = &node.barriers;
    let is_in_flight = || barriers.latest.try_lock().is_err();
    let earlier = earlier
        - u64::from(mutated(Mutant::BarrierSharesEarlierRequest) && earlier > 0 && is_in_flight());
    let mut latest = barriers.latest.lock().await;
    let mut changes = node.changes.subscribe();
    while latest.0 <= earlier {
        if node.is_stopped() {
            return Err(ProposeError::Stopped);
        }
        changes.mark_unchanged();
        let number = barriers.begun.fetch_add(1, Ordering::SeqCst) + 1;
        match ask_leader(node).await {
            Some(index) => *latest = (number, index),
            None => back_off(node, &mut changes).await,
        }
    }
    Ok(latest.1)
}

async fn ask_leader(node: &Arc<Node>) -> Option<LogIndex> {
    let routes = node.routes.load_full();
    let leader = routes.leader.as_ref()?;
    let response = tokio::select! {
        biased;
        response = send(node, &routes, leader, ProposeRequest::barrier()) => response,
        () = term_ended(node, routes.leader_term) => return None,
    };
    let ProposeResponse::ReadIndex(index) = response else {
        return None;
    };
    node.counters.add("barriers confirmed");
    Some(index)
}

/// The leader's side.
pub(super) async fn serve(node: &Node) -> ProposeResponse {
    let Some(raft) = node.raft.load_full() else {
        return ProposeResponse::NotLeader;
    };
    let index = raft.read_index().await;
    index.map_or(ProposeResponse::NotLeader, ProposeResponse::ReadIndex)
}
