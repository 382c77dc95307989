//! Outgoing raft RPCs: openraft's network traits, with one client per member, on top of [`RaftPeers`].
//!
//! AppendEntries is not pipelined. The argument for the `q` of rule L3 relies on that: see [`events`](super::events).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, Stream, StreamExt};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2, StorageError};
use tokio::sync::watch;

use super::accepted_cluster::AcceptedCluster;
use super::compaction::{Purges, Receivers, Sending};
use super::deferral::{Awaited, defer};
use super::delivery::Deliveries;
use super::large_requests::{LargeRequests, Tracker};
use super::log_store::{SavedSnapshot, size};
use super::reversions::{ReversionCount, Reversions};
use super::rpc::{AppendReply, Call, LogStatus, Reply, Request, RpcDecodeError, SnapshotChunk};
use super::snapshot::{MAX_SNAPSHOT_BYTES, Snapshot, SnapshotData};
use super::timers::NonVoters;
use super::transfer::Transfers;
use super::types::{LogEntry, LogId, MemberAddr, RpcError, TypeConfig, Vote, snapshot_number};
use crate::runtime::Environment;
use crate::runtime::raft::untimed;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::BoxFuture;
use crate::types::ids::{LogIndex, PeerAddr, RaftId};
use crate::types::timing::Timing;

/// The lowest bandwidth at which entries and snapshots do not time out (rule R8).
const MIN_BYTES_PER_SECOND: u64 = 128 << 10;
/// The end of a snapshot that openraft's own attempt sends. Its response renews the leader's lease, so it must be a recent one.
const SNAPSHOT_TAIL_BYTES: u64 = 4 << 10;
/// The size of an append that the member may reject, or may have already (rule R11).
const MAX_PROBE_BYTES: usize = 32 << 10;

/// Why a request to a raft member got no response. It may still have been executed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RpcFailure {
    /// The address is unreachable, or another node has it.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No response arrived in time.
    #[error("no response in time")]
    TimedOut,
}

/// What raft needs from the network.
pub(crate) trait RaftPeers: Send + Sync + 'static {
    /// Sends `request` as a frame on a raft stream and waits at most `ttl` for the response.
    fn call(
        &self,
        to: PeerAddr,
        request: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'_, Result<Bytes, RpcFailure>>;

    /// The nodes that gossip has found alive, whether or not they are members.
    fn discovered(&self) -> Vec<PeerAddr>;
}

/// Creates the clients.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) me: RaftId,
    pub(super) peers: Arc<dyn RaftPeers>,
    pub(super) accepted: AcceptedCluster,
    pub(super) non_voters: NonVoters,
    pub(super) awaited: Awaited,
    pub(super) receivers: Receivers,
    pub(super) purges: Arc<Purges>,
    pub(super) deliveries: Deliveries,
    pub(super) large_requests: LargeRequests,
    pub(super) reversions: Reversions,
    pub(super) transfers: Option<Transfers>,
    pub(super) is_stopping: watch::Sender<bool>,
    pub(super) timing: Arc<Timing>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: RaftId, node: &MemberAddr) -> Client {
        self.client(target, node)
    }

    async fn new_heartbeat_client(&mut self, target: RaftId, node: &MemberAddr) -> Client {
        Client {
            is_for_heartbeats: true,
            ..self.client(target, node)
        }
    }
}

impl Network {
    pub(super) fn client(&self, target: RaftId, node: &MemberAddr) -> Client {
        Client {
            network: self.clone(),
            reversions: self.reversions.of(&target),
            target,
            addr: node.0,
            is_for_heartbeats: false,
            acknowledged: None,
            tracker: self.large_requests.tracker(),
        }
    }
}

/// Sends requests to one member.
#[derive(Clone)]
pub(super) struct Client {
    network: Network,
    target: RaftId,
    addr: SocketAddr,
    /// Entries and commit notifications use a separate client.
    is_for_heartbeats: bool,
    /// The end of the latest append that succeeded.
    acknowledged: Option<LogId>,
    tracker: Tracker,
    reversions: ReversionCount,
}

/// The result of a rollback check with one member.
pub(super) enum RollbackReply {
    Known(LogStatus),
    /// The member rejected the request, so a retry would not help.
    Rejected,
    Unreachable,
}

impl Client {
    pub(super) fn target(&self) -> &RaftId {
        &self.target
    }

    /// Sends this member's log status and requests the other's.
    pub(super) async fn check_rollback(&self, own: LogStatus) -> RollbackReply {
        let ttl = self.network.timing.election_max;
        match self.exchange(Call::RollbackCheck(own), ttl).await {
            Ok(Ok(Reply::RollbackCheck(status))) if status.is_consistent() => {
                RollbackReply::Known(status)
            }
            Ok(_) => RollbackReply::Rejected,
            Err(RpcFailure::Unreachable(_) | RpcFailure::TimedOut) => RollbackReply::Unreachable,
        }
    }

    pub(super) async fn call(
        &self,
        call: Call,
        action: RPCTypes,
        ttl: Duration,
    ) -> Result<Reply, RpcError> {
        let reversions = self.reversions.get();
        let reply = match self.exchange(call, ttl).await {
            Ok(reply) => reply,
            Err(RpcFailure::TimedOut) => {
                return Err(RPCError::Timeout(Timeout {
                    action,
                    id: self.network.me.clone(),
                    target: self.target.clone(),
                    timeout: ttl,
                }));
            }
            Err(error) => return Err(unreachable(error)),
        };
        // Rule R2. The reply to a heartbeat acknowledges no entries.
        let is_stale = self.reversions.get() != reversions
            && !self.is_for_heartbeats
            && !mutated(Mutant::StaleSuccessCounted);
        match reply {
            Ok(
                Reply::Append(AppendReply::Success) | Reply::Snapshot { .. } | Reply::Transfer(_),
            ) if is_stale => {
                let reason = "the member may have lost entries since it replied";
                Err(RPCError::Network(NetworkError::from_string(reason)))
            }
            // An immediate retry would be rejected too, so make openraft back off.
            Ok(Reply::Rejected(rejection)) => Err(unreachable(format!("rejected: {rejection}"))),
            Ok(reply) => Ok(reply),
            Err(error) => Err(unreachable(format!(
                "the reply cannot be decoded: {error:?}"
            ))),
        }
    }

    /// Sends one request. The timeout is `ttl` at the current timeout scale plus an allowance for the request's size, so that a
    /// slow link is not mistaken for a dead one.
    async fn exchange(
        &self,
        call: Call,
        ttl: Duration,
    ) -> Result<Result<Reply, RpcDecodeError>, RpcFailure> {
        let Some(cluster) = self.network.accepted.cluster() else {
            return Err(RpcFailure::Unreachable(
                "this node belongs to no cluster".into(),
            ));
        };
        let request = Request {
            cluster,
            from: self.network.me.clone(),
            to: self.target.clone(),
            call,
        };
        let to = PeerAddr {
            node: Some(self.target.node.clone()),
            addr: self.addr,
        };
        let request = request.encode();
        let environment = Environment::current();
        let rate = match mutated(Mutant::SlowLinkTimesOut) {
            true => 1 << 20,
            false => MIN_BYTES_PER_SECOND,
        };
        let sending = Duration::from_micros(request.len() as u64 * 1_000_000 / rate);
        let ttl = environment.raft_timeout(ttl) + sending;
        let is_voter = !self.network.non_voters.contains(&self.target);
        let in_flight = self.tracker.begin(request.len(), is_voter);
        let answer = self.network.peers.call(to, request, ttl);
        let mut is_stopping = self.network.is_stopping.subscribe();
        let answer = tokio::select! {
            biased;
            answer = environment.timeout(ttl, answer) => answer,
            // Openraft's tasks finish their requests even after a shutdown, and hold the stores meanwhile.
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => None,
        };
        let bytes = answer.unwrap_or(Err(RpcFailure::TimedOut))?;
        in_flight.record_response(|| environment.now());
        Ok(Reply::decode(&bytes))
    }
}

pub(super) fn unreachable(reason: impl ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

pub(super) fn unexpected_reply() -> RpcError {
    RPCError::Network(NetworkError::from_string(
        "the reply does not match the request",
    ))
}

/// Keeps at least one entry. Openraft sends the others again.
fn shorten_probe(entries: &mut Vec<LogEntry>) {
    let mut bytes = 0;
    let fitting = entries.iter().take_while(|entry| {
        bytes += size(entry);
        bytes <= MAX_PROBE_BYTES
    });
    let count = fitting.count().max(1);
    entries.truncate(count);
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let heartbeat = request.entries.is_empty();
        let previous = request.prev_log_id;
        if previous != self.acknowledged && !mutated(Mutant::ProbesFillLink) {
            shorten_probe(&mut request.entries);
        }
        let last = request.entries.last().map(|entry| entry.log_id);
        let ttl = if self.is_for_heartbeats {
            // A late response from a busy machine still renews the leader's own lease, which lasts at least three heartbeats.
            self.network.timing.heartbeat * 2
        } else if heartbeat {
            option.soft_ttl()
        } else {
            // No openraft timer depends on these requests, because heartbeats have their own client.
            self.network.timing.election_max
        };
        let first = previous.map_or(0, |previous| previous.index + 1);
        let reply = tokio::select! {
            biased;
            // Rule R10. Openraft purges only once this request has ended.
            () = self.network.purges.until_purged(first), if !heartbeat => {
                return Err(unreachable("the member is too far behind for the log"));
            }
            reply = untimed(self.call(Call::Append(request), RPCTypes::AppendEntries, ttl)) => reply?,
        };
        match reply {
            Reply::Append(AppendReply::Success) => {
                if self.is_for_heartbeats {
                    // Openraft sends the next heartbeat only after this returns (rule L8).
                    let Network {
                        non_voters, timing, ..
                    } = &self.network;
                    non_voters.pause_after_heartbeat(&self.target, timing).await;
                }
                self.acknowledged = last.or(previous);
                Ok(Ok(self.acknowledged))
            }
            Reply::Append(AppendReply::Conflict) => {
                // Nothing can conflict with the start of the log.
                let log_id = previous.ok_or_else(unexpected_reply)?;
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            Reply::Append(AppendReply::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote))),
            _ => Err(unexpected_reply()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let mut requests = requests.boxed();
        if !self.is_for_heartbeats {
            let Network {
                non_voters,
                awaited,
                timing,
                ..
            } = &self.network;
            requests = defer(
                requests,
                self.target.clone(),
                non_voters.clone(),
                awaited,
                timing.heartbeat,
            );
        }
        stream_append_sequential(self, requests, option)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        match self
            .call(Call::Vote(request), RPCTypes::Vote, option.soft_ttl())
            .await?
        {
            Reply::Vote(response) => Ok(response),
            _ => Err(unexpected_reply()),
        }
    }

    /// Openraft's default grants every pre-vote.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        match self
            .call(Call::PreVote(request), RPCTypes::PreVote, option.soft_ttl())
            .await?
        {
            Reply::Vote(response) => Ok(response),
            _ => Err(unexpected_reply()),
        }
    }

    /// Sends the snapshot in chunks (rule R8). Must not call into this node's own raft, which would deadlock.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot, option) => sent,
        }
    }

    /// Openraft's default fails.
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let call = Call::TransferLeader(request);
        match self
            .call(call, RPCTypes::TransferLeader, option.soft_ttl())
            .await?
        {
            Reply::TransferLeader(response) => Ok(response),
            _ => Err(unexpected_reply()),
        }
    }
}

impl Client {
    /// Sends the state that a snapshot refers to, if there is one (rule D3). The result keeps the log that follows the snapshot.
    async fn send_extension(
        &self,
        vote: &Vote,
        snapshot: SavedSnapshot,
        ttl: Duration,
    ) -> Result<Sending, RpcError> {
        let Network {
            receivers,
            transfers,
            ..
        } = &self.network;
        let end = LogIndex(snapshot_number(&snapshot.meta));
        if let Some(transfers) = transfers.as_ref().filter(|own| own.are_needed()) {
            transfers.update(self, receivers, vote, end, ttl).await?;
            let purged = transfers.checkpoints.stores.purged();
            let kept = receivers
                .snapshot(purged)
                .and_then(|kept| kept.meta.last_log_id);
            if snapshot.meta.last_log_id < kept.max(purged) {
                // Openraft retries at once, with the snapshot for which the log was kept.
                return Err(RPCError::Network(NetworkError::from_string(
                    "there is a newer snapshot",
                )));
            }
        }
        Ok(receivers.begin(&self.target, snapshot))
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (data, meta) = (snapshot.snapshot, snapshot.meta);
        let total = data.len();
        if total > MAX_SNAPSHOT_BYTES {
            let reason =
                format!("a snapshot of {total} bytes exceeds the limit of {MAX_SNAPSHOT_BYTES}");
            return Err(StreamingError::Unreachable(Unreachable::from_string(
                reason,
            )));
        }
        let (snapshot, ttl) = (SavedSnapshot { meta, data }, option.soft_ttl());
        let bulk = self.clone().send_bulk(vote.clone(), snapshot.clone(), ttl);
        let delivered = self.network.deliveries.run(&self.target, bulk).await;
        delivered.ok_or_else(|| unreachable("the transfer was aborted"))??;
        let _sending = self.network.receivers.begin(&self.target, snapshot.clone());
        let newest = self.send_chunks(&vote, &snapshot, total, ttl).await?;
        Ok(SnapshotResponse::new(newest))
    }

    /// Sends the extension's state, and all of the snapshot but its tail. The member installs nothing yet.
    async fn send_bulk(
        self,
        vote: Vote,
        snapshot: SavedSnapshot,
        ttl: Duration,
    ) -> Result<(), StreamingError<TypeConfig>> {
        let _sending = self.send_extension(&vote, snapshot.clone(), ttl).await?;
        let end = snapshot.data.len().saturating_sub(SNAPSHOT_TAIL_BYTES);
        if end > 0 {
            self.send_chunks(&vote, &snapshot, end, ttl).await?;
        }
        Ok(())
    }

    /// Sends what the member lacks of the bytes before `end`, unless it has a newer vote. Returns its vote.
    async fn send_chunks(
        &self,
        vote: &Vote,
        SavedSnapshot { meta, data }: &SavedSnapshot,
        end: u64,
        ttl: Duration,
    ) -> Result<Vote, StreamingError<TypeConfig>> {
        let total = data.len();
        // The first, empty chunk queries the offset to resume from.
        let (mut offset, mut bytes) = (0, Bytes::new());
        loop {
            let sent = offset + bytes.len() as u64;
            let call = Call::Snapshot(SnapshotChunk {
                vote: vote.clone(),
                meta: meta.clone(),
                offset,
                total,
                bytes,
            });
            let reply = self.call(call, RPCTypes::InstallSnapshot, ttl).await?;
            let Reply::Snapshot { vote: newest, held } = reply else {
                return Err(unexpected_reply().into());
            };
            if newest != *vote || (end..=total).contains(&held) {
                return Ok(newest);
            }
            // Each chunk must make progress, or this loop would never end.
            if held < sent || held > total {
                return Err(unexpected_reply().into());
            }
            offset = held;
            let read = data.read(offset).await;
            bytes = read.map_err(|error| {
                let signature = Some(meta.signature());
                StorageError::read_snapshot(signature, TypeConfig::err_from_error(&error))
            })?;
            bytes.truncate((end - offset) as usize);
        }
    }
}
