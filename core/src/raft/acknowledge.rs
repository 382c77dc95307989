//! When a follower replies to entries, heartbeats and snapshots (rules R1 and R3).
//!
//! A reply promises that the leader's vote, and the log up to the end of the request, are durable. Openraft's reply to a
//! heartbeat can come later than that: it queues behind any command that waits for the disk, such as the purge after a snapshot.

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendError};

use super::rpc::{AppendReply, Rejection};
use super::snapshot::Snapshot;
use super::types::{LogId, TypeConfig, Vote};
use super::{INSTALL_SNAPSHOT_TIMEOUT, LocalMember};
use crate::testing::mutants::{Mutant, mutated};

/// How often a write in flight is checked.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl LocalMember {
    /// Passes entries or a heartbeat to openraft.
    pub(super) async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendReply, Rejection> {
        let _alone = match request.entries.is_empty() {
            true => None,
            false => Some(self.entries.lock().await),
        };
        let early = self
            .would_wait_needlessly(&request)
            .then(|| request.vote.clone());
        let response = self.raft.append_entries(request);
        let response = match early {
            None => response.await,
            // Openraft handles the two in this order, so it has seen the heartbeat when it answers the query.
            Some(vote) => tokio::select! {
                biased;
                response = response => response,
                true = self.follows(vote, None) => return Ok(AppendReply::Success),
            },
        };
        Ok(match response.map_err(|_| Rejection::Stopped)? {
            Ok(_) => AppendReply::Success,
            Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
        })
    }

    /// Whether this is a heartbeat whose promise already holds, but whose reply openraft may delay behind other writes.
    fn would_wait_needlessly(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let is_durable = |prev: LogId| {
            self.stores.is_durable(&prev) || mutated(Mutant::HeartbeatAcknowledgesUnflushed)
        };
        request.entries.is_empty()
            && (self.stores.is_flushing() || self.entries.try_lock().is_err())
            && self.stores.vote_and_committed().0.as_ref() == Some(&request.vote)
            && request.prev_log_id.is_none_or(is_durable)
            && !mutated(Mutant::HeartbeatWaitsForDisk)
    }

    /// Installs a snapshot unless the log covers it. Returns this member's vote. If that equals the leader's, everything that the
    /// snapshot covers is durable.
    pub(super) async fn install(&self, vote: Vote, snapshot: Snapshot) -> Result<Vote, Rejection> {
        let _alone = self.entries.lock().await;
        let last = snapshot.meta.last_log_id.ok_or(Rejection::Malformed)?;
        // Late entries of the same leader may have overtaken the snapshot. By log matching nothing is missing then. Openraft
        // would install it all the same, which makes the application restore its whole state.
        let is_overtaken = self.follows(vote.clone(), Some(last)).await;
        if !is_overtaken || mutated(Mutant::OvertakenSnapshotInstalled) {
            let installed = self.raft.install_full_snapshot(vote.clone(), snapshot);
            let response = installed.await.map_err(|_| Rejection::Stopped)?;
            if response.vote != vote {
                return Ok(response.vote);
            }
        }
        let flushed = async {
            while !self.stores.is_durable(&last) && !mutated(Mutant::SnapshotAcknowledgedEarly) {
                self.environment.sleep(FLUSH_POLL_INTERVAL).await;
            }
        };
        let flushed = self
            .environment
            .timeout(INSTALL_SNAPSHOT_TIMEOUT, flushed)
            .await;
        flushed.map(|()| vote).ok_or(Rejection::Busy)
    }

    /// Whether openraft follows this leader and has accepted the entry. Asks the core, because the stores and the metrics lag
    /// behind it.
    async fn follows(&self, leader: Vote, entry: Option<LogId>) -> bool {
        let follows = self.raft.with_raft_state(move |state| {
            let has = |entry: LogId| state.log_ids.get(entry.index) == Some(entry);
            *state.vote_ref() == leader && entry.is_none_or(has)
        });
        follows.await.unwrap_or(false)
    }
}
