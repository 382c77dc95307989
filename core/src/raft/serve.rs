//! Incoming raft RPCs: validates them and passes them to openraft.
//!
//! Openraft trusts its peers and asserts that they follow the protocol. A request that would trip an assertion is rejected here.

use bytes::BytesMut;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};

use super::LocalMember;
use super::rpc::{AppendReply, Call, Rejection, Reply, Request, RpcDecodeError, SnapshotChunk};
use super::snapshot::{
    MAX_SNAPSHOT_BYTES, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_RESUME_TIMEOUT, Snapshot,
};
use super::transfer::into_reply;
use super::types::{SnapshotMeta, TypeConfig, Vote, index_of, term_of};
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::Peer;
use crate::types::ids::{RaftId, Term};
use crate::types::time::Time;

/// A partly received snapshot. It survives a lost connection: the sender queries the offset and resumes. It is dropped when
/// another snapshot or leader appears, or after [`SNAPSHOT_RESUME_TIMEOUT`].
pub(super) struct IncomingSnapshot {
    from: RaftId,
    vote: Vote,
    meta: SnapshotMeta,
    total: u64,
    bytes: BytesMut,
    /// When the latest chunk arrived.
    since: Time,
}

impl IncomingSnapshot {
    /// Whether the chunk belongs to this transfer: the same snapshot of the same leader in the same term.
    fn is_of(&self, from: &RaftId, chunk: &SnapshotChunk) -> bool {
        self.from == *from
            && self.vote == chunk.vote
            && self.meta == chunk.meta
            && self.total == chunk.total
    }
}

impl LocalMember {
    /// Handles a request. Returns a reply for any input, however malformed.
    pub(super) async fn serve(&self, from: &Peer, request: &[u8]) -> Reply {
        let request = match Request::decode(request) {
            Ok(request) => request,
            Err(RpcDecodeError::Malformed) => return Reply::Rejected(Rejection::Malformed),
            Err(RpcDecodeError::OtherVersion) => return Reply::Rejected(Rejection::OtherVersion),
        };
        let served = match self.check(from, &request) {
            Ok(()) => self.dispatch(request).await,
            Err(rejection) => Err(rejection),
        };
        served.unwrap_or_else(Reply::Rejected)
    }

    fn check(&self, from: &Peer, request: &Request) -> Result<(), Rejection> {
        if request.from.node != from.instance.node {
            return Err(Rejection::OtherSender);
        }
        if self.accepted.cluster() != Some(request.cluster) {
            return Err(Rejection::OtherCluster);
        }
        // A rollback check is addressed to the node, whichever store it has.
        if request.to != self.me && !matches!(request.call, Call::RollbackCheck(_)) {
            return Err(Rejection::OtherStore);
        }
        let (vote, committed) = match &request.call {
            Call::RollbackCheck(status) if status.is_consistent() => return Ok(()),
            Call::RollbackCheck(_) => return Err(Rejection::Malformed),
            Call::Append(append) => (&append.vote, true),
            Call::Vote(vote) | Call::PreVote(vote) => (&vote.vote, false),
            Call::TransferLeader(transfer) => (transfer.from_leader(), true),
            Call::Snapshot(chunk) => (&chunk.vote, true),
            Call::Transfer(part) => (&part.vote, true),
            Call::Update(part) => (&part.vote, true),
        };
        if vote.committed != committed || vote.leader_id.voted_for != request.from {
            return Err(Rejection::Malformed);
        }
        Ok(())
    }

    async fn dispatch(&self, request: Request) -> Result<Reply, Rejection> {
        let stopped = |_| Rejection::Stopped;
        if !matches!(request.call, Call::RollbackCheck(_)) {
            self.rollback.finished().await;
        }
        match request.call {
            Call::RollbackCheck(status) => {
                // Rule R2: the sender has restarted, and the reply covers only the acknowledgements that have arrived.
                self.reversions.of(&request.from).increment();
                self.rollback.record(status);
                Ok(Reply::RollbackCheck(self.log_status(&request.from)))
            }
            Call::Append(append) => {
                check_append(&append)?;
                if !self.accepted.follow(request.cluster) {
                    return Err(Rejection::OtherCluster);
                }
                if !append.entries.is_empty() {
                    if self.application.unapplied() > self.bounds.unapplied
                        || self.stores.lacks_room_for(&append.entries)
                    {
                        return Err(Rejection::Busy);
                    }
                    self.fix(&request.cluster)?;
                }
                let term = Term(append.vote.leader_id.term);
                let response = self.append(append).await?;
                if !matches!(response, AppendReply::HigherVote(_)) {
                    self.record_leader_contact(term);
                    self.drop_stale_snapshot(term);
                }
                Ok(Reply::Append(response))
            }
            Call::Vote(vote) => {
                if let Some(rejection) = self.reject_incomplete_candidate(&request.from, &vote) {
                    return Ok(Reply::Vote(rejection));
                }
                let response = match vote.leadership_transfer_from {
                    Some(_) => self.vote_despite_lease(vote).await,
                    None => self.raft.vote(vote).await.ok(),
                };
                response.map(Reply::Vote).ok_or(Rejection::Stopped)
            }
            Call::PreVote(vote) => {
                if let Some(rejection) = self.reject_incomplete_candidate(&request.from, &vote) {
                    return Ok(Reply::Vote(rejection));
                }
                if let Some(denial) = self.deny_during_large_requests() {
                    return Ok(Reply::Vote(denial));
                }
                let response = self
                    .raft
                    .pre_vote(vote)
                    .await
                    .map_err(|_| Rejection::Stopped)?;
                Ok(Reply::Vote(response))
            }
            Call::TransferLeader(transfer) => {
                let response = self
                    .raft
                    .handle_transfer_leader(transfer)
                    .await
                    .map_err(stopped)?;
                Ok(Reply::TransferLeader(response))
            }
            Call::Transfer(query) => {
                self.fix(&request.cluster)?;
                let transfers = self.transfers_for(&query.vote)?;
                into_reply(transfers.receive_query(query).await)
            }
            Call::Update(part) => {
                self.fix(&request.cluster)?;
                let transfers = self.transfers_for(&part.vote)?;
                into_reply(transfers.receive_update(part).await)
            }
            Call::Snapshot(chunk) => {
                self.check_chunk(&chunk)?;
                let vote = chunk.vote.clone();
                let total = chunk.total;
                if self.has_installed(&chunk) {
                    // Only the reply to the last chunk was lost.
                    return Ok(Reply::Snapshot { vote, held: total });
                }
                let snapshot = match self.receive_chunk(request.from, chunk)? {
                    ChunkOutcome::Partial(held) => return Ok(Reply::Snapshot { vote, held }),
                    ChunkOutcome::Complete(snapshot) => snapshot,
                };
                self.fix(&request.cluster)?;
                let term = Term(vote.leader_id.term);
                let own = self.install(vote.clone(), snapshot).await?;
                if own == vote {
                    self.record_leader_contact(term);
                }
                Ok(Reply::Snapshot {
                    vote: own,
                    held: total,
                })
            }
        }
    }

    /// Handles a vote request without waiting for openraft's lease of the last leader, on which no rule relies (rule L4). Returns
    /// `None` if raft has stopped.
    pub(super) async fn vote_despite_lease(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> Option<VoteResponse<TypeConfig>> {
        let leader = self.raft.with_raft_state(|state| state.vote_ref().clone());
        if !mutated(Mutant::VoteWaitsForLease) {
            request.leadership_transfer_from = Some(leader.await.ok()?);
        }
        self.raft.vote(request).await.ok()
    }

    fn fix(&self, cluster: &crate::types::ids::ClusterId) -> Result<(), Rejection> {
        match self.accepted.fix(*cluster, false) {
            Ok(true) => Ok(()),
            Ok(false) => Err(Rejection::OtherCluster),
            Err(error) => {
                self.record_failure(error.to_string());
                Err(Rejection::Stopped)
            }
        }
    }

    /// Drops a partial snapshot whose leader was deposed or whose transfer has stalled.
    fn drop_stale_snapshot(&self, term: Term) {
        let now = self.environment.now();
        let mut incoming = self.incoming();
        if incoming.as_ref().is_some_and(|held| {
            held.vote.leader_id.term < term.0 || now >= held.since + SNAPSHOT_RESUME_TIMEOUT
        }) {
            *incoming = None;
        }
    }

    /// Whether this snapshot comes from the current leader and is the last one that was installed.
    fn has_installed(&self, chunk: &SnapshotChunk) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.vote == chunk.vote
            && chunk.meta.last_log_id.is_some()
            && metrics.snapshot == chunk.meta.last_log_id
            && metrics.last_applied >= metrics.snapshot
    }

    fn check_chunk(&self, chunk: &SnapshotChunk) -> Result<(), Rejection> {
        if chunk.total > MAX_SNAPSHOT_BYTES {
            return Err(Rejection::TooLarge);
        }
        let end = chunk.offset.saturating_add(chunk.bytes.len() as u64);
        let asks = chunk.bytes.is_empty() && chunk.offset == 0;
        let progress = !chunk.bytes.is_empty() || asks;
        let of_the_vote = chunk
            .meta
            .last_log_id
            .as_ref()
            .is_some_and(|last| last.leader_id.term <= chunk.vote.leader_id.term);
        if end > chunk.total
            || !progress
            || chunk.bytes.len() > SNAPSHOT_CHUNK_BYTES
            || !of_the_vote
        {
            return Err(Rejection::Malformed);
        }
        // A correct leader never contradicts what is committed here.
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let contradicts = |committed: &super::types::LogId| {
            chunk
                .meta
                .last_log_id
                .is_some_and(|last| last > *committed && last.index <= committed.index)
        };
        if metrics.local_committed.as_ref().is_some_and(contradicts) {
            return Err(Rejection::Malformed);
        }
        Ok(())
    }

    /// Adds a chunk to the incoming snapshot. Only one snapshot is received at a time: a new one replaces it.
    fn receive_chunk(&self, from: RaftId, chunk: SnapshotChunk) -> Result<ChunkOutcome, Rejection> {
        let now = self.environment.now();
        let mut incoming = self.incoming();
        let continues = |held: &IncomingSnapshot| {
            held.is_of(&from, &chunk) && now < held.since + SNAPSHOT_RESUME_TIMEOUT
        };
        if !incoming.as_ref().is_some_and(continues) {
            if chunk.offset != 0 {
                return Err(Rejection::OutOfOrder);
            }
            *incoming = Some(IncomingSnapshot {
                from,
                vote: chunk.vote.clone(),
                meta: chunk.meta.clone(),
                total: chunk.total,
                bytes: BytesMut::new(),
                since: now,
            });
        }
        let Some(held) = incoming.as_mut() else {
            return Err(Rejection::OutOfOrder);
        };
        let have = held.bytes.len() as u64;
        if chunk.offset > have {
            return Err(Rejection::OutOfOrder);
        }
        if chunk.offset == have {
            held.bytes.extend_from_slice(&chunk.bytes);
            held.since = now;
        }
        // A chunk at a lower offset is a duplicate. The reply gives the sender the right offset.
        if held.bytes.len() as u64 != held.total {
            self.record_leader_contact(Term(chunk.vote.leader_id.term));
            return Ok(ChunkOutcome::Partial(held.bytes.len() as u64));
        }
        let whole = incoming.take();
        whole.map_or(Err(Rejection::OutOfOrder), |held| {
            Ok(ChunkOutcome::Complete(Snapshot {
                meta: held.meta,
                snapshot: held.bytes.freeze().into(),
            }))
        })
    }
}

/// The state of the incoming snapshot after a chunk.
enum ChunkOutcome {
    /// This many bytes have arrived.
    Partial(u64),
    Complete(Snapshot),
}

/// Checks that the entries follow `prev_log_id` without gaps, and that none has a later term than the leader.
fn check_append(append: &AppendEntriesRequest<TypeConfig>) -> Result<(), Rejection> {
    let mut previous = append.prev_log_id;
    for entry in &append.entries {
        let follows = match &previous {
            None => entry.log_id.index == 0,
            Some(previous) => {
                previous.index.checked_add(1) == Some(index_of(&entry.log_id).0)
                    && term_of(previous) <= term_of(&entry.log_id)
            }
        };
        if !follows {
            return Err(Rejection::Malformed);
        }
        previous = Some(entry.log_id);
    }
    let leader = Term(append.vote.leader_id.term);
    if previous.is_some_and(|last| term_of(&last) > leader) {
        return Err(Rejection::Malformed);
    }
    // Rule R5: a later leader may have overwritten this one's entries before it committed.
    let is_later = |committed| term_of(&committed) > leader;
    if append.leader_commit.is_some_and(is_later) && !mutated(Mutant::CommitOfLaterTermAccepted) {
        return Err(Rejection::Malformed);
    }
    Ok(())
}
