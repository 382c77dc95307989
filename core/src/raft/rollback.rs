//! Protection against a store that was rolled back (rule P6).
//!
//! A data directory may be an older copy of itself, after a machine, volume or backup was restored. Its member has then lost
//! votes that it granted and entries that it acknowledged, and nothing on its disk shows that. Only the other members can tell.
//! So a member that starts with a log first queries their [`LogStatus`]. From then on it votes for no candidate, itself included,
//! whose log lacks an entry that they reported. The leader resends the missing entries.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::sync::watch;

use super::LocalMember;
use super::network::{Client, Network, RollbackReply};
use super::rpc::LogStatus;
use super::types::{LogId, MemberAddr, TypeConfig, Vote, index_of};
use crate::engine::Input;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{RaftId, StoreId};
use crate::types::sync::lock;
use crate::types::time::Time;

/// Minimum timeout of the check with adaptive timing. A member needs this long after its start to measure the network.
const MIN_ADAPTIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What other members have reported since this one started.
#[derive(Debug)]
pub(super) struct RollbackGuard {
    /// Whether the check has finished. Until then this member takes part in no other raft RPC.
    is_checked: watch::Sender<bool>,
    reported: Mutex<Reported>,
    /// Whether the warning was logged that a vote was denied for lack of an entry that this member lacks too.
    has_warned: AtomicBool,
}

#[derive(Debug, Default)]
struct Reported {
    vote: Option<Vote>,
    committed: Option<LogId>,
    acknowledged: Option<LogId>,
    /// The last entry of the longest log. It may be uncommitted, so it is required only for a limited time.
    longest: Option<LogId>,
    /// When that time began.
    longest_since: Option<Time>,
}

impl RollbackGuard {
    /// A store without a log needs no check.
    pub(super) fn new(has_log: bool) -> Self {
        Self {
            is_checked: watch::Sender::new(!has_log),
            reported: Mutex::default(),
            has_warned: AtomicBool::new(false),
        }
    }

    fn reported(&self) -> MutexGuard<'_, Reported> {
        lock(&self.reported)
    }

    /// Waits until the check has finished.
    pub(super) async fn finished(&self) {
        if !*self.is_checked.borrow() {
            // Cannot fail: `self` holds the sender.
            let _ = self.is_checked.subscribe().wait_for(|asked| *asked).await;
        }
    }

    /// Ends the check and releases the requests that wait for it.
    pub(super) fn finish(&self) {
        self.is_checked.send_replace(true);
    }

    pub(super) fn record(&self, status: LogStatus) {
        let mut reported = self.reported();
        // Within a term, the elected leader's vote wins.
        let rank = |vote: &Vote| (vote.leader_id.term, vote.committed);
        let is_newer = |known: &Vote| rank(known) < rank(&status.vote);
        if reported.vote.as_ref().is_none_or(is_newer) {
            reported.vote = Some(status.vote);
        }
        reported.committed = reported.committed.max(status.committed);
        reported.acknowledged = reported.acknowledged.max(status.acknowledged);
        reported.longest = reported.longest.max(status.last);
    }

    /// The entry that a candidate must have to get this member's vote. The end of the longest log counts only for `longest_ttl`
    /// after the check.
    fn needed(&self, now: Time, longest_ttl: Duration) -> Option<LogId> {
        if mutated(Mutant::ForgottenEntriesIgnored) {
            return None;
        }
        let reported = self.reported();
        let since = reported.longest_since;
        let counts = since.is_some_and(|since| now < since + longest_ttl);
        let longest = reported.longest.filter(|_| counts);
        reported.committed.max(reported.acknowledged).max(longest)
    }
}

impl LocalMember {
    /// This member's log status, as reported to the member `of`.
    pub(super) fn log_status(&self, of: &RaftId) -> LogStatus {
        let metrics = self.raft.metrics();
        let seen = metrics.borrow_watched();
        let progress = seen.replication.as_ref();
        // The metrics are empty at first.
        let (vote, committed) = self.stores.vote_and_committed();
        let committed = committed.max(seen.cluster_committed);
        LogStatus {
            vote: vote.unwrap_or_else(|| seen.vote.clone()),
            committed: committed.max(self.rollback.reported().committed),
            last: self.stores.last(),
            acknowledged: progress.and_then(|progress| *progress.get(of)?),
        }
    }

    fn required_entry(&self) -> Option<LogId> {
        // Long enough to elect a member that has the entry, at the others' timeout scale, which may be larger than this member
        // assumed at its start.
        let longest_ttl = query_timeout(self) * 4;
        self.rollback.needed(self.environment.now(), longest_ttl)
    }

    /// Returns a denial if the candidate's log lacks an entry that other members have reported.
    pub(super) fn reject_incomplete_candidate(
        &self,
        candidate: &RaftId,
        request: &VoteRequest<TypeConfig>,
    ) -> Option<VoteResponse<TypeConfig>> {
        let needed = self.required_entry();
        if request.last_log_id >= needed {
            return None;
        }
        // Usually this member has the entry itself and would deny the vote anyway, which needs no warning.
        if self.stores.last() < needed && !self.rollback.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                member = %self.me, %candidate, entry = needed.map_or(0, |needed| needed.index),
                "denied a vote: the candidate's log lacks an entry that another member reported, and so does this \
                 member's. Start the members that are down; if those that hold the entry are permanently \
                 lost, see `funk recover`"
            );
        }
        let vote = self.raft.metrics().borrow_watched().vote.clone();
        Some(VoteResponse::new(vote, needed, false))
    }
}

/// Runs the rollback check, once after a start on a store that holds a log. Then enables RPCs and elections.
pub(super) async fn run(local: Arc<LocalMember>, network: Network) {
    let members = local.raft.with_raft_state(|state| {
        let membership = state.membership_state.effective().membership();
        let members = membership.nodes().map(|(id, node)| (id.clone(), *node));
        let voters: Vec<_> = membership.voter_ids().collect();
        (members.collect::<Vec<_>>(), voters)
    });
    let (members, voters) = members.await.unwrap_or_default();
    let is_me = |id: &RaftId| id.node == local.me.node;
    let others = members.into_iter().filter(|(id, _)| !is_me(id));
    let clients: Vec<Client> = others.map(|(id, node)| network.client(id, &node)).collect();
    let mut has_report = false;
    if !mutated(Mutant::ForgottenEntriesIgnored) {
        let asked = join_all(clients.iter().map(|client| query(&local, client)));
        tokio::select! {
            answered = asked => has_report = answered.contains(&true),
            () = query_timed_out(&local) => {}
        }
    }
    if !has_report && voters.iter().all(is_me) && !mutated(Mutant::OnlyVoterLooksForNobody) {
        query_discovered_peers(&local, &network).await;
    }
    local.apply_reports().await;
    local.rollback.finish();
    local.campaign_once_complete().await;
}

/// Queries the nodes that gossip discovers, which the log may not list yet (rule P6a). Returns once at least one has reported and
/// no query is pending, or after the discovery timeout.
async fn query_discovered_peers(local: &LocalMember, network: &Network) {
    let until = local.environment.now() + local.discovery_timeout;
    let (mut found, mut asked) = (BTreeSet::new(), FuturesUnordered::new());
    let mut has_report = false;
    loop {
        for peer in network.peers.discovered() {
            let Some(node) = peer.node.filter(|node| *node != local.me.node) else {
                continue;
            };
            if found.insert(node.clone()) {
                // The store's id is unknown here, and a node responds to this request whichever store it names.
                let id = RaftId {
                    node,
                    store: StoreId(0),
                };
                let client = network.client(id, &MemberAddr(peer.addr));
                asked.push(async move { query(local, &client).await });
            }
        }
        let left = until.since(local.environment.now());
        if left.is_zero() || has_report && asked.is_empty() {
            return;
        }
        let step = left.min(local.timing.heartbeat);
        if asked.is_empty() {
            local.environment.sleep(step).await;
        } else if let Some(answer) = local.environment.timeout(step, asked.next()).await {
            has_report |= answer == Some(true);
        }
    }
}

/// Completes when the check times out. Without a leader, no member campaigns much earlier anyway.
async fn query_timed_out(local: &LocalMember) {
    let begun = local.environment.now();
    loop {
        // The timeout scale may change during the wait.
        let left = (begun + query_timeout(local)).since(local.environment.now());
        if left.is_zero() {
            return;
        }
        local.environment.sleep(left).await;
    }
}

fn query_timeout(local: &LocalMember) -> Duration {
    let least = match local.timing.adaptive {
        true => MIN_ADAPTIVE_TIMEOUT,
        false => Duration::ZERO,
    };
    least.max(local.election_max() * 2)
}

/// Queries one member, retrying until it responds. Returns whether it reported its status.
async fn query(local: &LocalMember, client: &Client) -> bool {
    loop {
        let own = local.log_status(client.target());
        match client.check_rollback(own).await {
            RollbackReply::Known(status) => {
                local.rollback.record(status);
                return true;
            }
            RollbackReply::Rejected => return false,
            RollbackReply::Unreachable => local.environment.sleep(local.heartbeat()).await,
        }
    }
}

impl LocalMember {
    /// Acts on the reports: notifies the engine of a rollback, and restores the newest vote.
    pub(super) async fn apply_reports(&self) {
        let last = self.stores.last();
        let (vote, acknowledged) = {
            let mut reported = self.rollback.reported();
            reported.longest_since = Some(self.environment.now());
            (reported.vote.clone(), reported.acknowledged)
        };
        if let Some(acknowledged) = acknowledged.filter(|_| last < acknowledged) {
            self.send_input(Input::StoreIsOlder {
                acknowledged: index_of(&acknowledged),
                found: last.as_ref().map(index_of).unwrap_or_default(),
            });
        }
        let Some(vote) = vote else { return };
        // This store may have granted that vote, so it must not vote for another candidate in that term.
        let given = Vote {
            committed: false,
            ..vote
        };
        // At its start, openraft renews the lease of the leader that the store names.
        let restored = self.vote_despite_lease(VoteRequest::new(given, last));
        if restored.await.is_none() {
            tracing::debug!("raft has stopped: a vote was not restored");
        }
    }

    /// Enables elections once this member's log has the entry that it requires of other candidates.
    pub(super) async fn campaign_once_complete(&self) {
        while self.stores.last() < self.required_entry() {
            self.environment.sleep(self.heartbeat()).await;
        }
        self.raft.runtime_config().elect(true);
    }
}
