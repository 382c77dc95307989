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

use super::Device;
use super::network::{Client, Network, Recalled};
use super::rpc::Knowledge;
use super::types::{LogId, MemberAddr, TypeConfig, Vote, index_of};
use crate::engine::Input;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{RaftId, StoreId};
use crate::types::time::Time;

/// With times that adapt themselves, a member that starts does not know yet how slow its network is. It knows after this time.
const UNMEASURED: Duration = Duration::from_secs(1);

/// What a member was told since it started.
#[derive(Debug)]
pub(super) struct Recall {
    /// The others have been asked: until then this member says nothing.
    has_asked: watch::Sender<bool>,
    reported: Mutex<Reported>,
    /// It was said in the log that a vote was refused for want of an entry that this member lacks as well.
    has_complained: AtomicBool,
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

impl Recall {
    /// `asks`: the store holds a log.
    pub(super) fn new(asks: bool) -> Self {
        Self {
            has_asked: watch::Sender::new(!asks),
            reported: Mutex::default(),
            has_complained: AtomicBool::new(false),
        }
    }

    fn reported(&self) -> MutexGuard<'_, Reported> {
        self.reported.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns once the others have been asked.
    pub(super) async fn finished(&self) {
        if !*self.has_asked.borrow() {
            // The sender lives as long as this.
            let _ = self.has_asked.subscribe().wait_for(|asked| *asked).await;
        }
    }

    /// Nobody need wait any longer.
    pub(super) fn finish(&self) {
        self.has_asked.send_replace(true);
    }

    pub(super) fn learn(&self, knowledge: Knowledge) {
        let mut reported = self.reported();
        // Of two votes of one term that of its leader.
        let rank = |vote: &Vote| (vote.leader_id.term, vote.committed);
        let is_newer = |known: &Vote| rank(known) < rank(&knowledge.vote);
        if reported.vote.as_ref().is_none_or(is_newer) {
            reported.vote = Some(knowledge.vote);
        }
        reported.committed = reported.committed.max(knowledge.committed);
        reported.acknowledged = reported.acknowledged.max(knowledge.acknowledged);
        reported.longest = reported.longest.max(knowledge.last);
    }

    /// The entry without which nobody gets this member's vote. The end of the longest log counts if that was told less than this
    /// span ago.
    fn needed(&self, now: Time, longest_within: Duration) -> Option<LogId> {
        if mutated(Mutant::ForgottenEntriesIgnored) {
            return None;
        }
        let reported = self.reported();
        let since = reported.longest_since;
        let counts = since.is_some_and(|since| now < since + longest_within);
        let longest = reported.longest.filter(|_| counts);
        reported.committed.max(reported.acknowledged).max(longest)
    }
}

impl Device {
    /// What this member knows, for one that may have forgotten it.
    pub(super) fn knowledge(&self, of: &RaftId) -> Knowledge {
        let metrics = self.raft.metrics();
        let seen = metrics.borrow_watched();
        let progress = seen.replication.as_ref();
        // The metrics are empty at first.
        let (vote, committed) = self.stores.vote_and_committed();
        let committed = committed.max(seen.cluster_committed);
        Knowledge {
            vote: vote.unwrap_or_else(|| seen.vote.clone()),
            committed: committed.max(self.recall.reported().committed),
            last: self.stores.last(),
            acknowledged: progress.and_then(|progress| *progress.get(of)?),
        }
    }

    fn recalled_entry(&self) -> Option<LogId> {
        // Until somebody who has it can have been elected, at the pace of the others, which may be slower than this member
        // thought when it started.
        let longest_within = patience(self) * 4;
        self.recall.needed(self.environment.now(), longest_within)
    }

    /// The refusal of a vote for a log that lacks what this member was told of.
    pub(super) fn refuse_forgetful(
        &self,
        candidate: &RaftId,
        request: &VoteRequest<TypeConfig>,
    ) -> Option<VoteResponse<TypeConfig>> {
        let needed = self.recalled_entry();
        if request.last_log_id >= needed {
            return None;
        }
        // Usually this member has the entry itself, and would refuse anyway.
        if self.stores.last() < needed && !self.recall.has_complained.swap(true, Ordering::Relaxed)
        {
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
pub(super) async fn run(device: Arc<Device>, network: Network) {
    let members = device.raft.with_raft_state(|state| {
        let membership = state.membership_state.effective().membership();
        let members = membership.nodes().map(|(id, node)| (id.clone(), *node));
        let voters: Vec<_> = membership.voter_ids().collect();
        (members.collect::<Vec<_>>(), voters)
    });
    let (members, voters) = members.await.unwrap_or_default();
    let is_me = |id: &RaftId| id.node == device.me.node;
    let others = members.into_iter().filter(|(id, _)| !is_me(id));
    let clients: Vec<Client> = others.map(|(id, node)| network.client(id, &node)).collect();
    let mut is_known = false;
    if !mutated(Mutant::ForgottenEntriesIgnored) {
        let asked = join_all(clients.iter().map(|client| ask(&device, client)));
        tokio::select! {
            answered = asked => is_known = answered.contains(&true),
            () = patience_ends(&device) => {}
        }
    }
    if !is_known && voters.iter().all(is_me) && !mutated(Mutant::OnlyVoterLooksForNobody) {
        look_for_others(&device, &network).await;
    }
    device.take_to_heart().await;
    device.recall.finish();
    device.campaign_once_complete().await;
}

/// Asks the nodes that gossip finds, which the log need not know yet (rule P6a). Returns as soon as somebody has told what it knows, and
/// nobody who was found still has to.
async fn look_for_others(device: &Device, network: &Network) {
    let until = device.environment.now() + device.looks_for;
    let (mut found, mut asked) = (BTreeSet::new(), FuturesUnordered::new());
    let mut is_known = false;
    loop {
        for peer in network.peers.found() {
            let Some(node) = peer.node.filter(|node| *node != device.me.node) else {
                continue;
            };
            if found.insert(node.clone()) {
                // What a node knows it knows with any store.
                let id = RaftId {
                    node,
                    store: StoreId(0),
                };
                let client = network.client(id, &MemberAddr(peer.addr));
                asked.push(async move { ask(device, &client).await });
            }
        }
        let left = until.since(device.environment.now());
        if left.is_zero() || is_known && asked.is_empty() {
            return;
        }
        let step = left.min(device.timing.heartbeat);
        if asked.is_empty() {
            device.environment.sleep(step).await;
        } else if let Some(answer) = device.environment.timeout(step, asked.next()).await {
            is_known |= answer == Some(true);
        }
    }
}

/// Returns when the others have had enough time to answer. Without a leader nobody campaigns much earlier.
async fn patience_ends(device: &Device) {
    let begun = device.environment.now();
    loop {
        // The pace may change while it is waited.
        let left = (begun + patience(device)).since(device.environment.now());
        if left.is_zero() {
            return;
        }
        device.environment.sleep(left).await;
    }
}

fn patience(device: &Device) -> Duration {
    let least = match device.timing.adaptive {
        true => UNMEASURED,
        false => Duration::ZERO,
    };
    least.max(device.election_max() * 2)
}

/// Whether the member has said what it knows. Asks until it answers.
async fn ask(device: &Device, client: &Client) -> bool {
    loop {
        let own = device.knowledge(client.target());
        match client.recall(own).await {
            Recalled::Known(knowledge) => {
                device.recall.learn(knowledge);
                return true;
            }
            Recalled::Refused => return false,
            Recalled::Unreachable => device.environment.sleep(device.heartbeat()).await,
        }
    }
}

impl Device {
    /// What was heard counts from now on, as if it had not been forgotten.
    pub(super) async fn take_to_heart(&self) {
        let last = self.stores.last();
        let (vote, acknowledged) = {
            let mut reported = self.recall.reported();
            reported.longest_since = Some(self.environment.now());
            (reported.vote.clone(), reported.acknowledged)
        };
        if let Some(acknowledged) = acknowledged.filter(|_| last < acknowledged) {
            self.tell(Input::StoreIsOlder {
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
        while self.stores.last() < self.recalled_entry() {
            self.environment.sleep(self.heartbeat()).await;
        }
        self.raft.runtime_config().elect(true);
    }
}
