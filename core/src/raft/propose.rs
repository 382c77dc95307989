//! Appends entries to the log on the leader, and confirms its commit index.

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use openraft::{ReadPolicy, ServerState};

use super::types::{Entry, Response, Urgency};
use super::{LocalMember, RaftHandle};
use crate::engine::log::entry::LogMessage;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::BoxFuture;
use crate::types::ids::{Epoch, LogIndex, NodeId, ShardId, Term};
use crate::types::limits::{MAX_APP_ENTRY_BYTES, MAX_LOG_MESSAGE_BYTES};
use crate::types::shard_map::StaleEpoch;

/// Why an application's entry was not applied here.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum AppendError {
    /// The entry is in the log, but had no effect: its epoch was stale when it was applied.
    #[error(transparent)]
    Rejected(#[from] StaleEpoch),
    /// This node is not the leader, or has lost its quorum. Not appended.
    #[error("not the leader")]
    NotLeader(Option<NodeId>),
    /// Leadership changed while the entry was in flight. It may or may not be in the log.
    #[error("whether the entry was committed is unknown")]
    Unknown,
    /// The log is at its size limit and cannot be compacted yet. Not appended.
    #[error("the log is full")]
    Full,
    /// Larger than [`MAX_APP_ENTRY_BYTES`]. Not appended.
    #[error("an entry of {0} bytes exceeds the limit of {max}", max = MAX_APP_ENTRY_BYTES)]
    TooLarge(usize),
    /// Raft has stopped on this node. Not appended.
    #[error("raft has stopped")]
    Stopped,
}

impl RaftHandle {
    /// Appends a protocol entry, if this node leads in exactly `term` (rule P1). There is no response: the engine sees the entry
    /// when it is applied, or never.
    pub(crate) fn propose(&self, term: Term, message: LogMessage) {
        let Ok(permit) = self.0.proposals.clone().try_acquire_owned() else {
            return;
        };
        let entry = Entry::new(&message);
        if entry.len() > MAX_LOG_MESSAGE_BYTES {
            tracing::error!(bytes = entry.len(), "a proposal is too large for the log");
            return;
        }
        let local = self.0.clone();
        self.0.environment.spawn(async move {
            if let Err(error) = local.write(Some(term), entry).await {
                tracing::debug!(%error, %term, "a proposal was not applied");
            }
            drop(permit);
        });
    }

    /// Like [`append_in`](Self::append_in), in any term.
    #[cfg(test)]
    pub(crate) async fn append(
        &self,
        shard: Option<ShardId>,
        epoch: Epoch,
        bytes: Bytes,
    ) -> Result<(LogIndex, Bytes), AppendError> {
        self.append_in(None, shard, epoch, bytes, Urgency::Immediate)
            .await
    }

    /// Appends an application entry, if this node leads (in `term`, if given). Returns the application's response once the entry
    /// is applied on this node.
    pub(crate) async fn append_in(
        &self,
        term: Option<Term>,
        shard: Option<ShardId>,
        epoch: Epoch,
        bytes: Bytes,
        urgency: Urgency,
    ) -> Result<(LogIndex, Bytes), AppendError> {
        if bytes.len() > MAX_APP_ENTRY_BYTES {
            return Err(AppendError::TooLarge(bytes.len()));
        }
        if self.0.stores.log_bytes().0 > self.0.bounds.log {
            return Err(AppendError::Full);
        }
        let message = LogMessage::App {
            shard,
            epoch,
            bytes,
        };
        let mut entry = Entry::new(&message);
        entry.urgency = urgency;
        match self.0.write(term, entry).await? {
            (index, Response::Applied(answer)) => Ok((index, answer)),
            (index, Response::None) => Ok((index, Bytes::new())),
            (_, Response::Rejected(stale)) => Err(AppendError::Rejected(stale)),
        }
    }

    /// Appends a no-op, like [`append_in`](Self::append_in). Once it is applied, the outcome of all earlier entries is final.
    pub(crate) async fn append_noop(&self, term: Option<Term>) -> Result<LogIndex, AppendError> {
        // No shard ever has epoch 0, so every protocol version treats this entry as stale.
        let message = LogMessage::App {
            shard: Some(ShardId(0)),
            epoch: Epoch(0),
            bytes: Bytes::new(),
        };
        let (index, _) = self.0.write(term, Entry::new(&message)).await?;
        Ok(index)
    }

    /// An index at or above that of every entry that was committed before the call. `None` unless a quorum confirms that this node
    /// still leads (rule R7).
    pub(crate) fn read_index(&self) -> BoxFuture<'_, Option<LogIndex>> {
        Box::pin(async {
            if mutated(Mutant::DeposedLeaderAnswersBarrier) {
                let metrics = self.0.raft.metrics();
                let seen = metrics.borrow_watched();
                return (seen.state == ServerState::Leader)
                    .then_some(LogIndex(seen.local_committed?.index));
            }
            let confirmed = self
                .0
                .raft
                .get_read_linearizer(ReadPolicy::ReadIndex)
                .await
                .ok()?;
            let entry = *confirmed.read_log_id().log_id();
            self.0.awaited.raise(entry);
            Some(LogIndex(entry.index))
        })
    }
}

impl LocalMember {
    /// Writes an entry if this node leads (in `term`, if given). Returns once it is applied on this node.
    ///
    /// Openraft accepts writes only after a quorum has acknowledged the leader, so a new leader waits briefly for that.
    pub(super) fn write(
        &self,
        term: Option<Term>,
        entry: Entry,
    ) -> BoxFuture<'_, Result<(LogIndex, Response), AppendError>> {
        // Boxed: otherwise openraft would be compiled into each crate that proposes.
        Box::pin(self.try_write(term, entry))
    }

    async fn try_write(
        &self,
        term: Option<Term>,
        entry: Entry,
    ) -> Result<(LogIndex, Response), AppendError> {
        let deadline = self.environment.now() + self.election_max();
        let mut metrics = self.raft.metrics();
        loop {
            let rejected_at = metrics.borrow_and_update().last_quorum_acked;
            let (responder, outcome) = ProgressResponder::complete_only();
            let mut write = self.raft.write(entry.clone()).responder(responder);
            if let Some(term) = term {
                write = write.with_leader(openraft::vote::leader_id_std::CommittedLeaderId::new(
                    term.0,
                ));
            }
            write.await.map_err(|_| AppendError::Stopped)?;
            // Raft stopped while the entry was in flight.
            let outcome = outcome.await.map_err(|_| AppendError::Unknown)?;
            let forward = match outcome {
                Ok(response) => return Ok((LogIndex(response.log_id.index), response.data)),
                Err(ClientWriteError::ForwardToLeader(forward)) => forward,
                // Not safe to forward, although openraft's helpers suggest it: the next leader's log may hold the entry.
                Err(_) => return Err(AppendError::Unknown),
            };
            let left = deadline.since(self.environment.now());
            if forward.reason != ForwardReason::LeaseExpired || left.is_zero() {
                let leader = forward.leader_id.filter(|leader| *leader != self.me);
                return Err(AppendError::NotLeader(leader.map(|leader| leader.node)));
            }
            let acked = async {
                while metrics.changed().await.is_ok() {
                    let seen = metrics.borrow_and_update();
                    if seen.last_quorum_acked != rejected_at || seen.state != ServerState::Leader {
                        return;
                    }
                }
            };
            let _ = self.environment.timeout(left, acked).await;
        }
    }
}
