//! What a store may have forgotten (rule P6).
//!
//! A data directory can be an older copy of itself: a restored machine, volume or backup. The member that starts on it
//! has forgotten votes that it gave and entries that it acknowledged, and nothing on its disk says so. But the others
//! know. So a member that starts with a log asks them before it says anything else, and from then on votes for
//! nobody, itself included, whose log lacks what it was told of. The leader sends it whatever is missing.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
use crate::types::time::Time;

/// With times that adapt themselves, a member that starts does not know yet how slow its network is. It knows after this time.
const MIN_ADAPTIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a member was told since it started.
#[derive(Debug)]
pub(super) struct RollbackGuard {
    /// The others have been asked: until then this member says nothing.
    is_checked: watch::Sender<bool>,
    reported: Mutex<Reported>,
    /// It was said in the log that a vote was refused for want of an entry that this member lacks as well.
    has_warned: AtomicBool,
}

#[derive(Debug, Default)]
struct Reported {
    vote: Option<Vote>,
    committed: Option<LogId>,
    acknowledged: Option<LogId>,
    /// The last entry of the longest log. It need not be committed, so that it counts for a while only.
    longest: Option<LogId>,
    /// Since when it counts.
    longest_since: Option<Time>,
}

impl RollbackGuard {
    /// `asks`: the store holds a log.
    pub(super) fn new(has_log: bool) -> Self {
        Self {
            is_checked: watch::Sender::new(!has_log),
            reported: Mutex::default(),
            has_warned: AtomicBool::new(false),
        }
    }

    fn reported(&self) -> MutexGuard<'_, Reported> {
        self.reported.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns once the others have been asked.
    pub(super) async fn finished(&self) {
        if !*self.is_checked.borrow() {
            // The sender lives as long as this.
            let _ = self.is_checked.subscribe().wait_for(|asked| *asked).await;
        }
    }

    /// Nobody need wait any longer.
    pub(super) fn finish(&self) {
        self.is_checked.send_replace(true);
    }

    pub(super) fn record(&self, status: LogStatus) {
        let mut reported = self.reported();
        // Of two votes of one term that of its leader.
        let rank = |vote: &Vote| (vote.leader_id.term, vote.committed);
        let is_newer = |known: &Vote| rank(known) < rank(&status.vote);
        if reported.vote.as_ref().is_none_or(is_newer) {
            reported.vote = Some(status.vote);
        }
        reported.committed = reported.committed.max(status.committed);
        reported.acknowledged = reported.acknowledged.max(status.acknowledged);
        reported.longest = reported.longest.max(status.last);
    }

    /// The entry without which nobody gets this member's vote. The end of the longest log counts if that was told less than this
    /// span ago.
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
    /// What this member knows, for one that may have forgotten it.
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
        // Until somebody who has it can have been elected, at the pace of the others, which may be slower than this member
        // thought when it started.
        let longest_ttl = query_timeout(self) * 4;
        self.rollback.needed(self.environment.now(), longest_ttl)
    }

    /// The refusal of a vote for a log that lacks what this member was told of.
    pub(super) fn reject_incomplete_candidate(
        &self,
        candidate: &RaftId,
        request: &VoteRequest<TypeConfig>,
    ) -> Option<VoteResponse<TypeConfig>> {
        let needed = self.required_entry();
        if request.last_log_id >= needed {
            return None;
        }
        // Usually this member has the entry itself, and would refuse anyway.
        if self.stores.last() < needed && !self.rollback.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                member = %self.me, %candidate, entry = needed.map_or(0, |needed| needed.index),
                "a vote is refused: the log of the candidate ends before an entry that another member knows, and this \
                 one has lost or never had. Start the members that are down; if those that hold the entry are lost \
                 for good, see `funk recover`"
            );
        }
        let vote = self.raft.metrics().borrow_watched().vote.clone();
        Some(VoteResponse::new(vote, needed, false))
    }
}

/// Asks the other members, once after the start on a store that holds a log. Then the member may speak.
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

/// Asks the nodes that gossip finds, which the log need not know yet (rule P6a). Returns as soon as somebody has told what it knows, and
/// nobody who was found still has to.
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
                // What a node knows it knows with any store.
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

/// Returns when the others have had enough time to answer. Without a leader nobody campaigns much earlier.
async fn query_timed_out(local: &LocalMember) {
    let begun = local.environment.now();
    loop {
        // The pace may change while it is waited.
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

/// Whether the member has said what it knows. Asks until it answers.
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
    /// What was heard counts from now on, as if it had not been forgotten.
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
        // Perhaps it was given by this very store: in that term there is none for anybody else.
        let given = Vote {
            committed: false,
            ..vote
        };
        if self.raft.vote(VoteRequest::new(given, last)).await.is_err() {
            tracing::debug!("raft has stopped: a vote was not recalled");
        }
    }

    /// Lets the member campaign as soon as its log has all that it would miss in others.
    async fn campaign_once_complete(&self) {
        while self.stores.last() < self.required_entry() {
            self.environment.sleep(self.heartbeat()).await;
        }
        self.raft.runtime_config().elect(true);
    }
}
