//! Proposing application entries to the log, from any node.
//!
//! A proposal goes to the leader and is never forwarded further (rule P1). It completes only once the proposer has applied the
//! entry, so a node reads its own writes. A [deferred](Urgency::Deferred) one leaves that to its caller.
//!
//! A guarded proposal that is abandoned, or whose response is lost, is an *open write*: it may still be applied. It is
//! [settled](fences) before the next request on its shard is served (rule C5).

mod barrier;
mod fences;
mod open_writes;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::engine::Routes;
use crate::node::Node;
use crate::node::routing::FINAL_RESPONSE_TIMEOUT;
use crate::raft::combined_state::is_extension_entry;
use crate::raft::{AppendError, Urgency};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::call::{PROPOSE_DEADLINE, ProposeError, Proposed};
use crate::types::ids::{Epoch, LogIndex, NodeId, PeerAddr, ShardId, Term};
use crate::types::limits::{MAX_APP_ENTRY_BYTES, MAX_FRAME_BYTES};
use crate::types::register;
use crate::types::shard_map::StaleEpoch;
use crate::types::unfinished::{Unfinished, Work};
use crate::wire::{Content, NotSent, RpcError, decode, encode};
pub(crate) use barrier::{Barriers, barrier};
pub(crate) use fences::settle;
pub(crate) use open_writes::OpenWrites;
use open_writes::{Write, WriteId};

/// Backoff between attempts. Any change of routes cuts it short.
const BACKOFF: Duration = Duration::from_millis(5);
/// How long a proposal waits for a former leader, unless a lease is longer (rule C7).
const FORMER_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Default, PartialEq, Debug)]
struct ProposeRequest {
    guard: Option<(ShardId, Epoch)>,
    bytes: Bytes,
    /// The id of a guarded write or a fence.
    id: Option<WriteId>,
    urgency: Urgency,
    /// Appends nothing, and has no other content. Its encoding is empty.
    is_barrier: bool,
    /// Only this node appends it, and only in this term (rule P9). So it is never encoded.
    own_term: Option<Term>,
}

impl ProposeRequest {
    fn barrier() -> Self {
        Self {
            is_barrier: true,
            ..Self::default()
        }
    }

    fn encode(&self) -> Bytes {
        match self.is_barrier {
            true => Bytes::new(),
            false => encode(&(self.guard, &self.bytes, self.id, self.urgency)),
        }
    }

    fn decode(request: &[u8]) -> Option<Self> {
        if request.is_empty() {
            return Some(Self::barrier());
        }
        let (guard, bytes, id, urgency) = decode(request)?;
        Some(Self {
            guard,
            bytes,
            id,
            urgency,
            ..Self::default()
        })
    }
}

#[derive(Serialize, Deserialize)]
enum ProposeResponse {
    Applied(LogIndex, Bytes),
    Stale(StaleEpoch),
    /// Not appended.
    NotLeader,
    /// Not appended.
    Overloaded,
    /// May have been appended.
    Unknown(String),
    /// The fence is set: the proposer's earlier writes either precede this entry or are rejected.
    Settled(LogIndex),
    /// No later entry was committed when the barrier arrived.
    ReadIndex(LogIndex),
}

impl ProposeResponse {
    /// Counts the work as a success if its entry was committed.
    fn ends(self, work: Option<Unfinished>) -> Self {
        if let (Some(work), Self::Applied(..) | Self::Stale(_) | Self::Settled(_)) = (work, &self) {
            work.succeed();
        }
        self
    }
}

/// The outcome of one attempt.
enum Attempt {
    Done(Result<Proposed, ProposeError>),
    /// Not appended.
    Retry,
}

/// Appends an entry, and waits until it is applied here or, if it is deferred, on the leader.
pub(crate) async fn propose(
    node: &Arc<Node>,
    guard: Option<(ShardId, Epoch)>,
    bytes: Bytes,
    urgency: Urgency,
) -> Result<Proposed, ProposeError> {
    let request = ProposeRequest {
        guard,
        bytes,
        urgency,
        ..ProposeRequest::default()
    };
    submit(node, request).await
}

/// Panics if the program's replicated state cannot read this entry. Once committed, it would stop every node, in every release.
pub(crate) fn assert_readable(node: &Node, entry: &[u8]) {
    if let Err(reason) = (node.reader.check_entry)(entry) {
        panic!("{reason}; propose it through the `Replicated` that `Builder::state` has got");
    }
}

/// Proposes an entry without a guard. With `own_term`, it is appended only while this node leads that term (rule P9).
pub(crate) async fn propose_in(
    node: &Arc<Node>,
    own_term: Option<Term>,
    bytes: Bytes,
) -> Result<Proposed, ProposeError> {
    let request = ProposeRequest {
        bytes,
        urgency: Urgency::Immediate,
        own_term,
        ..ProposeRequest::default()
    };
    submit(node, request).await
}

async fn submit(node: &Arc<Node>, request: ProposeRequest) -> Result<Proposed, ProposeError> {
    if request.bytes.len() > MAX_APP_ENTRY_BYTES {
        return Err(ProposeError::TooLarge {
            found: request.bytes.len(),
            max: MAX_APP_ENTRY_BYTES,
        });
    }
    node.usage.record();
    let Ok(_permit) = node.proposals.try_acquire() else {
        return Err(ProposeError::Overloaded);
    };
    let mut write = node.open_writes.begin(served_shard(request.guard));
    let attempts = retry(node, request, &mut write);
    let result = node.environment.timeout(PROPOSE_DEADLINE, attempts).await;
    result.unwrap_or_else(|| {
        Err(if write.is_open {
            ProposeError::Ambiguous(format!(
                "no outcome was reported within {PROPOSE_DEADLINE:?}"
            ))
        } else {
            ProposeError::NoLeader(PROPOSE_DEADLINE)
        })
    })
}

/// The shard whose requests must wait for this write to be settled. The register has no requests.
fn served_shard(guard: Option<(ShardId, Epoch)>) -> Option<ShardId> {
    guard
        .map(|(shard, _)| shard)
        .filter(|shard| *shard != register::SHARD)
}

async fn retry(
    node: &Arc<Node>,
    mut request: ProposeRequest,
    write: &mut Write<'_>,
) -> Result<Proposed, ProposeError> {
    let mut changes = node.changes.subscribe();
    loop {
        if node.is_stopped() {
            return Err(ProposeError::Stopped);
        }
        changes.mark_unchanged();
        let routes = node.routes.load_full();
        write.is_open = true;
        let attempt = match &routes.leader {
            Some(leader) => {
                request.id = served_shard(request.guard).map(|_| write.next_id(routes.leader_term));
                let response = send(node, &routes, leader, request.clone()).await;
                interpret(node, response, leader.as_str(), request.urgency).await
            }
            None => Attempt::Retry,
        };
        write.is_open = matches!(
            attempt,
            Attempt::Done(Err(ProposeError::Ambiguous(_) | ProposeError::Stopped))
        );
        match attempt {
            Attempt::Done(result) => return result,
            Attempt::Retry => back_off(node, &mut changes).await,
        }
    }
}

/// Resolves when the node learns of another term.
async fn term_ended(node: &Node, term: Term) {
    let mut changes = node.changes.subscribe();
    while node.routes.load().leader_term == term && changes.changed().await.is_ok() {}
}

async fn back_off(node: &Node, changes: &mut tokio::sync::watch::Receiver<u64>) {
    let _ = node.environment.timeout(BACKOFF, changes.changed()).await;
}

/// Sends the request to the leader, which may be this node.
async fn send(
    node: &Arc<Node>,
    routes: &Routes,
    leader: &NodeId,
    request: ProposeRequest,
) -> ProposeResponse {
    if *leader == node.instance.node || request.own_term.is_some() {
        return append(node, request).await;
    }
    let work = begin_work(node, &request);
    forward(node, routes, leader, request).await.ends(work)
}

/// Rule M26. A barrier needs no disk, so its success would hide that proposals stall.
fn begin_work(node: &Node, request: &ProposeRequest) -> Option<Unfinished> {
    (!request.is_barrier).then(|| node.progress.tracker.begin(Work::Proposal))
}

async fn forward(
    node: &Arc<Node>,
    routes: &Routes,
    leader: &NodeId,
    request: ProposeRequest,
) -> ProposeResponse {
    let Some(to) = routes
        .addrs
        .get(leader)
        .filter(|_| !routes.has_left(leader))
    else {
        return ProposeResponse::NotLeader;
    };
    let mut is_sent = false;
    let exchange = async {
        let _permit = node.rpc.acquire(to, None).await;
        loop {
            let mut stream = node.proposal_streams.checkout(to).await?;
            let (request, is_used) = (request.encode(), stream.is_used());
            let response = stream.ask(Content::Plain(&request), MAX_FRAME_BYTES, &mut is_sent);
            match response.await {
                // The stream broke while it was idle. A request that was sent is never repeated, or it could be appended twice.
                Err(RpcError::NotSent(NotSent::Broken(_))) if is_used => {}
                Err(error) => return Err(error),
                Ok(response) => {
                    node.proposal_streams.checkin(to, stream);
                    return Ok(response);
                }
            }
        }
    };
    let given_up = async {
        tokio::select! {
            biased;
            reason = abandoned(node, leader, to) => reason,
            () = superseded(node, leader, routes.leader_term, &request) => "another node leads now",
        }
    };
    let result: Result<Bytes, RpcError> = tokio::select! {
        biased;
        result = exchange => result,
        reason = given_up => {
            return match is_sent {
                true => ProposeResponse::Unknown(reason.to_owned()),
                false => ProposeResponse::NotLeader,
            };
        }
    };
    match result {
        Ok(response) => decode(&response)
            .unwrap_or_else(|| ProposeResponse::Unknown("its response is malformed".into())),
        Err(RpcError::NotSent(_)) => ProposeResponse::NotLeader,
        Err(RpcError::Lost(reason)) => ProposeResponse::Unknown(reason.to_string()),
    }
}

/// Resolves when the leader is suspected, or [`FINAL_RESPONSE_TIMEOUT`] after it has left or changed its address (rule C7). It may
/// have appended the entry, but no response will arrive.
async fn abandoned(node: &Node, leader: &NodeId, at: &PeerAddr) -> &'static str {
    let mut changes = node.changes.subscribe();
    loop {
        let routes = node.routes.load_full();
        if routes.has_left(leader) && !mutated(Mutant::LeaveEndsProposals) {
            node.environment.sleep(FINAL_RESPONSE_TIMEOUT).await;
            return "it has left";
        }
        if routes.unreachable.contains(leader) {
            return "it stopped responding";
        }
        if routes.has_moved(at) {
            node.environment.sleep(FINAL_RESPONSE_TIMEOUT).await;
            return "it changed its address";
        }
        if changes.changed().await.is_err() {
            return "this node was stopped";
        }
    }
}

/// Resolves when another node leads a later term, and the former leader has had its time to respond (rule C7).
async fn superseded(node: &Node, leader: &NodeId, term: Term, request: &ProposeRequest) {
    let mut changes = node.changes.subscribe();
    let has_successor = |_: &u64| {
        let routes = node.routes.load();
        term < routes.leader_term && routes.leader.as_ref().is_some_and(|now| now != leader)
    };
    // `abandoned` reports that this node has stopped.
    _ = changes.wait_for(has_successor).await;
    // The store of the entities sends an ambiguous entry again, so waiting would only delay it.
    let is_repeated = request.guard.is_none() && is_extension_entry(&request.bytes);
    if mutated(match is_repeated {
        true => Mutant::CommitWaitsForFormerLeader,
        false => Mutant::ProposalWaitsForFormerLeader,
    }) {
        std::future::pending().await
    } else if !is_repeated {
        let timeout = FORMER_LEADER_TIMEOUT.max(node.status.load().failover.time);
        node.environment.sleep(timeout).await;
    }
}

/// Maps the leader's response to the attempt's outcome, after waiting for an immediate entry to be applied here.
async fn interpret(
    node: &Node,
    response: ProposeResponse,
    leader: &str,
    urgency: Urgency,
) -> Attempt {
    Attempt::Done(match response {
        ProposeResponse::Applied(index, response) if urgency == Urgency::Deferred => {
            Ok(Proposed { index, response })
        }
        ProposeResponse::Applied(index, response) => {
            let raft = node.raft.load_full();
            let applied = match raft {
                Some(raft) => node.wait_applied(&raft, index).await,
                // A non-member has no replica to wait for.
                None => Ok(()),
            };
            match applied {
                Ok(()) => Ok(Proposed { index, response }),
                Err(_) => Err(ProposeError::Stopped),
            }
        }
        ProposeResponse::Stale(stale) => Err(ProposeError::Stale(stale)),
        ProposeResponse::NotLeader => return Attempt::Retry,
        ProposeResponse::Overloaded => Err(ProposeError::Overloaded),
        ProposeResponse::Unknown(reason) => {
            Err(ProposeError::Ambiguous(format!("{leader}: {reason}")))
        }
        ProposeResponse::Settled(_) | ProposeResponse::ReadIndex(_) => Err(
            ProposeError::Ambiguous(format!("{leader} sent an unexpected response")),
        ),
    })
}

/// Appends on this node, if it leads.
async fn append(node: &Arc<Node>, request: ProposeRequest) -> ProposeResponse {
    let work = begin_work(node, &request);
    let response = match request.id {
        _ if request.is_barrier => barrier::serve(node).await,
        Some(id) => fences::append(node, request, id).await,
        None => append_in(node, request.own_term, request).await,
    };
    response.ends(work)
}

/// Appends on this node if it leads, and only in `term` if one is given.
async fn append_in(node: &Node, term: Option<Term>, request: ProposeRequest) -> ProposeResponse {
    let Some(raft) = node.raft.load_full() else {
        return ProposeResponse::NotLeader;
    };
    let (shard, epoch) = request
        .guard
        .map_or((None, Epoch(0)), |(shard, epoch)| (Some(shard), epoch));
    match raft
        .append_in(term, shard, epoch, request.bytes, request.urgency)
        .await
    {
        Ok((index, response)) => ProposeResponse::Applied(index, response),
        Err(AppendError::Rejected(stale)) => ProposeResponse::Stale(stale),
        Err(AppendError::NotLeader(_) | AppendError::Stopped) => ProposeResponse::NotLeader,
        Err(AppendError::Full) => ProposeResponse::Overloaded,
        Err(error @ AppendError::Unknown) => ProposeResponse::Unknown(error.to_string()),
        // The size was already checked, by the proposer or in `serve`.
        Err(AppendError::TooLarge(_)) => ProposeResponse::NotLeader,
    }
}

/// The leader's side: serves a peer's proposal. Returns `None` if the request is invalid.
pub(crate) async fn serve(node: &Arc<Node>, request: &[u8]) -> Option<Bytes> {
    let request = ProposeRequest::decode(request)?;
    if request.bytes.len() > MAX_APP_ENTRY_BYTES {
        return None;
    }
    let Ok(_permit) = node.proposals.try_acquire() else {
        return Some(encode(&ProposeResponse::Overloaded));
    };
    let append = append(node, request);
    let appended = node.environment.timeout(PROPOSE_DEADLINE, append).await;
    let no_quorum = || ProposeResponse::Unknown("it timed out waiting for a quorum".to_owned());
    Some(encode(&appended.unwrap_or_else(no_quorum)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_stand_still() {
        let write = ProposeRequest {
            guard: Some((ShardId(3), Epoch(4))),
            bytes: "x".into(),
            urgency: Urgency::Deferred,
            ..ProposeRequest::default()
        };
        let golden = [1, 3, 4, 1, b'x', 0, 1];
        for (request, bytes) in [(write, &golden[..]), (ProposeRequest::barrier(), &[])] {
            assert_eq!(request.encode(), bytes);
            assert_eq!(ProposeRequest::decode(bytes), Some(request));
            assert_eq!(ProposeRequest::decode(&[bytes, &[0]].concat()), None);
        }
        assert_eq!(encode(&ProposeResponse::ReadIndex(LogIndex(9)))[..], [6, 9]);
    }
}
