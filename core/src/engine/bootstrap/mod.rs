//! Bootstrap: how nodes that start at the same time form exactly one cluster.
//!
//! A *candidate* is a voter with an empty log that knows of no cluster. With `bootstrap_expect = k`:
//!
//! 1. Once k candidates see each other and their view has settled, the one with the smallest name is the *initiator*.
//! 2. It invites itself and the next k - 1 names to a *bootstrap set*, identified by the random id of the future cluster.
//! 3. A candidate promises itself to one set at a time.
//! 4. With all k promises, and no known cluster or smaller candidate, the initiator initialises its log with the members,
//!    once. The members accept raft messages of that cluster only, and learn the rest from raft.
//!
//! All other nodes wait until gossip announces the cluster, and join it.
//!
//! # When a promise ends
//!
//! Either the initiator reports that it will never initialise the set ([`Status::Void`]), or it is gone (absent, restarted or
//! with another store) and the members query each other:
//!
//! - A member that knows a later incarnation of the initiator reports [`Status::Unpromised`]. A start needs every promise, so
//!   the set never started and never can. All promises to it end.
//! - A member reports a log of that cluster. The cluster exists, and the others join it.
//! - All present members report empty logs. Each then *fences* itself: it replaces its empty store by one with a new id,
//!   which makes it a different raft member (rule M0). The promise expires when so many of the set's voters are seen with
//!   another store that the rest is no quorum.
//!
//! Gossip carries store ids, so fencing needs neither memory nor trust: a fenced member can never vote or acknowledge in the
//! old cluster, whichever node returns.
//!
//! # If the initiator crashes
//!
//! It may crash before it has all promises, before it has initialised its log, or before it has replicated it. The promises
//! then expire as above and another set forms. If the initiator returns with its log:
//!
//! - A member that is not fenced yet queries it, receives `Initialised`, and waits for raft.
//! - If gossip shows a quorum of the log's voters as fenced, a log that is still *provisional* is abandoned
//!   ([`BootstrapOutput::Abandon`]). Otherwise the cluster has a quorum and continues.
//!
//! A provisional log holds only its initialisation and openings of terms, none known to be committed. Gossip does not announce
//! it, and it yields to any announced cluster. So two clusters never wait for, or yield to, each other.
//!
//! # Guarantee
//!
//! Call a cluster *real* when a quorum of its voters holds its log. Let S and T be sets that share a member whose store did
//! not change between them. That member promised itself to T only after its promise to S had ended, so the cluster of S is
//! void or lacks an unfenced quorum: at most one of the two is ever real.
//!
//! A cluster needs k promises to start and a majority `q` of the k to be real. With n candidate names:
//!
//! - `n < k + q`: at most one cluster is ever real, under any loss, partition and crash, provided that no second process uses
//!   a store before its log is initialised.
//! - `2k > n`: a second cluster requires a candidate that crashes between its promise and the cluster's first entries *and*
//!   returns cut off from that cluster, since promises are not persisted.
//! - `2k <= n`: two halves that cannot see each other may both start. Such clusters reject each other, and report it, when
//!   they meet.

mod backoff;
mod initiator;
mod invariants;
mod member;
mod message;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_world;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;

pub use message::{BootstrapMessage, Invite, MAX_SET_MEMBERS, Refusal, Status};

use super::counters::Counters;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::ids::{BootId, ClusterId, Instance, NodeId, PeerAddr, RaftId, StoreId};
use crate::types::peer::Peer;
use crate::types::time::Time;
use crate::types::timing::Timing;
use backoff::Backoff;
use initiator::OwnSet;
use member::Promised;

/// The configuration of [`Bootstrap`].
#[derive(Clone, Debug)]
pub struct BootstrapConfig {
    /// This node's name and incarnation.
    pub instance: Instance,
    /// The address at which peers reach it.
    pub addr: SocketAddr,
    /// Its raft store. No earlier incarnation has used it, unless its log is initialised.
    pub store: StoreId,
    /// How many candidates form a cluster; 0: never form one, only join.
    pub expect: u16,
    /// Maximum number of voters of a new cluster, at least 1. In a larger set, the first members by name become the voters.
    pub voters: usize,
    /// Whether no peer can know `addr` from an earlier incarnation.
    pub is_new_addr: bool,
    /// Whether seeds are configured.
    pub has_seeds: bool,
    /// Timeouts and intervals.
    pub timing: Timing,
}

/// A node as membership sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CandidateView {
    /// Its newest incarnation.
    pub instance: Instance,
    /// Its address.
    pub addr: SocketAddr,
    /// Its raft store.
    pub store: StoreId,
    /// Its `bootstrap_expect`.
    pub expect: u16,
    /// Whether it is alive or suspect.
    pub is_present: bool,
    /// Whether it may be a voter.
    pub is_voter: bool,
}

impl CandidateView {
    fn raft_id(&self) -> RaftId {
        RaftId {
            node: self.instance.node.clone(),
            store: self.store,
        }
    }
}

/// An action that [`Bootstrap`] requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BootstrapOutput {
    /// Send a datagram.
    Send {
        /// The receiver.
        to: PeerAddr,
        /// The message.
        message: BootstrapMessage,
    },
    /// Initialise the log as this cluster with these voters. Emitted once for each set that has all promises.
    Initialise {
        /// Id of the new cluster.
        cluster: ClusterId,
        /// Its voters, this node among them.
        members: BTreeMap<RaftId, SocketAddr>,
    },
    /// Replace the store, whose log is empty, by one with a new id, then call
    /// [`handle_store_replaced`](Bootstrap::handle_store_replaced).
    Fence,
    /// Discard the log: it is provisional and can never get a quorum.
    Abandon,
    /// A candidate has a different `bootstrap_expect`. No cluster forms while it is present.
    Mismatch {
        /// The candidate.
        instance: Instance,
        /// What it expects.
        expect: u16,
    },
}

/// What bootstrap needs to know about this node's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Log {
    cluster: ClusterId,
    is_provisional: bool,
    /// Whether it is provisional, and the voters that are present with their stores are no quorum.
    is_stalled: bool,
}

/// One node's part in forming a cluster. See the [module](self).
///
/// Invariant: a node that has a set of its own is promised to no other.
#[derive(Debug)]
pub struct Bootstrap {
    config: BootstrapConfig,
    rng: ChaCha8Rng,
    now: Time,
    started: Time,
    outputs: VecDeque<BootstrapOutput>,
    counters: Counters,

    view: BTreeMap<NodeId, CandidateView>,
    heard: Option<ClusterId>,
    log: Option<Log>,
    withdrawn: bool,

    /// The candidates as last seen, and since when they are unchanged.
    candidates: Vec<(Instance, StoreId)>,
    settled_since: Time,
    /// Candidates that asked not to be waited for, and when that expires.
    busy: BTreeMap<Instance, Time>,
    /// Members that ignored an invitation, and until when other candidates are preferred.
    unresponsive: BTreeMap<NodeId, Time>,
    mismatches: BTreeMap<Instance, u16>,

    own: Option<OwnSet>,
    /// The latest sets that this incarnation has started. It must not report them as void.
    started_sets: VecDeque<ClusterId>,
    promised: Option<Promised>,
    /// A fence has been requested and has not completed.
    fencing: bool,
    /// This node's log is to be abandoned and has not been discarded yet.
    abandoning: bool,
    notice: Backoff,
}

impl Bootstrap {
    /// Creates the state of a candidate that has just started. `rng` generates the id of a new cluster.
    ///
    /// If the store holds a log, call [`handle_initialised`](Self::handle_initialised) before anything else.
    pub fn new(config: BootstrapConfig, rng: ChaCha8Rng, now: Time) -> Self {
        Self {
            rng,
            now,
            started: now,
            outputs: VecDeque::new(),
            counters: Counters::default(),
            view: BTreeMap::new(),
            heard: None,
            log: None,
            withdrawn: false,
            candidates: Vec::new(),
            settled_since: now,
            busy: BTreeMap::new(),
            unresponsive: BTreeMap::new(),
            mismatches: BTreeMap::new(),
            own: None,
            started_sets: VecDeque::new(),
            promised: None,
            fencing: false,
            abandoning: false,
            notice: Backoff::new(&config.timing, now),
            config,
        }
    }

    /// Updates the view from gossip: all nodes (possibly including this one), and the announced cluster, if any. Called while
    /// the log is empty or provisional.
    pub fn update(
        &mut self,
        now: Time,
        view: &BTreeMap<NodeId, CandidateView>,
        heard: Option<ClusterId>,
    ) {
        self.now = now;
        if self.view != *view {
            self.view.clone_from(view);
        }
        self.heard = heard;
        self.drive();
    }

    /// Takes the voters of a provisional log from raft, and abandons the log if a quorum of them is fenced.
    pub fn update_own_voters(&mut self, voters: &BTreeSet<RaftId>) {
        let Some(log) = self.log.filter(|log| log.is_provisional) else {
            return;
        };
        let is_stalled = self.is_stalled(voters.iter());
        self.log = Some(Log { is_stalled, ..log });
        if !self.abandoning && self.is_without_quorum(voters.iter()) {
            self.abandoning = true;
            self.counters.add("provisional logs without a quorum");
            self.outputs.push_back(BootstrapOutput::Abandon);
        }
    }

    /// Handles a message. The transport has authenticated the sender, and a message speaks only for its sender.
    pub fn handle_message(&mut self, now: Time, from: &Peer, message: BootstrapMessage) {
        self.now = now;
        match message {
            BootstrapMessage::Invite(invite) => self.handle_invite(from, invite),
            BootstrapMessage::Promise { cluster } => self.handle_promise(from, cluster),
            BootstrapMessage::Refuse { cluster, reason } => {
                self.handle_refusal(from, cluster, reason)
            }
            BootstrapMessage::Ask { cluster, initiator } => {
                let status = self.status_of(cluster, &initiator);
                self.reply(from, BootstrapMessage::Status { cluster, status });
            }
            BootstrapMessage::Status { cluster, status } => {
                self.handle_status(from, cluster, status)
            }
            BootstrapMessage::Busy => {
                let known = self.view.get(&from.instance.node);
                if known.is_some_and(|view| view.instance == from.instance) {
                    self.busy
                        .insert(from.instance.clone(), now + self.busy_duration());
                } else {
                    self.counters.add("bootstrap messages dropped");
                }
            }
        }
        self.drive();
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        self.drive();
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due; `None` if no timer is pending.
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.is_idle() {
            return None;
        }
        let own = self.own.as_ref().filter(|own| !own.started);
        let notice = self.is_held().then(|| self.notice.next());
        let settles = Some(self.settles_at()).filter(|&at| at > self.now && self.log.is_none());
        let times = [
            own.map(|own| own.invites.next()),
            self.promised.as_ref().map(|promised| promised.asks.next()),
            notice,
            settles,
            self.busy.values().min().copied(),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the next output, if any.
    pub fn poll_output(&mut self) -> Option<BootstrapOutput> {
        self.outputs.pop_front()
    }

    /// The cluster whose raft messages are acceptable although the log is empty: that of the set which this node
    /// started or is promised to.
    pub fn promised_to(&self) -> Option<ClusterId> {
        let own = self.own.as_ref().filter(|own| own.started);
        let promised = self.promised.as_ref().filter(|promised| {
            let unfenced = promised.members.contains(&self.raft_id());
            let other = self.heard.is_some_and(|heard| heard != promised.cluster);
            // Once the initiator is gone, prefer a cluster that exists to one that may never form.
            unfenced && (!other || !self.is_gone(promised))
        });
        own.map(|own| own.cluster)
            .or(promised.map(|promised| promised.cluster))
    }

    /// This node's log has been initialised, so it is no longer a candidate.
    pub fn handle_initialised(&mut self, cluster: ClusterId, is_provisional: bool) {
        self.log = Some(Log {
            cluster,
            is_provisional,
            is_stalled: false,
        });
        self.promised = None;
        self.own
            .take_if(|own| own.cluster != cluster || !is_provisional);
        self.fencing = false;
    }

    /// Whether [`BootstrapOutput::Fence`] is pending.
    pub(super) fn is_fencing(&self) -> bool {
        self.fencing
    }

    /// The store was replaced by an empty one. The node is a candidate again, as a different raft member.
    pub fn handle_store_replaced(&mut self, now: Time, store: StoreId) {
        self.now = now;
        self.config.store = store;
        self.log = None;
        self.own = None;
        self.fencing = false;
        self.abandoning = false;
        self.settled_since = now;
        self.drive();
    }

    /// The node is leaving: it gives no more promises and starts no set.
    pub fn withdraw(&mut self, now: Time) {
        self.now = now;
        self.withdrawn = true;
        self.abort_own_set();
    }

    /// Changes this node's address. A set that has not started is aborted, and its members are invited again.
    pub fn set_addr(&mut self, addr: SocketAddr) {
        self.config.addr = addr;
        self.abort_own_set();
    }

    /// Replaces the timeouts and intervals.
    pub fn set_timing(&mut self, timing: Timing) {
        self.config.timing = timing;
    }

    /// Takes the counts accumulated since the last call.
    pub fn take_counters(&mut self) -> Counters {
        std::mem::take(&mut self.counters)
    }

    // Shared by initiator and member.

    fn drive(&mut self) {
        let now = self.now;
        self.busy.retain(|_, until| *until > now);
        self.unresponsive.retain(|_, until| *until > now);
        if !self.is_idle() {
            self.update_candidates();
            self.update_mismatches();
            self.drive_promised();
            self.drive_own_set();
            self.drive_notice();
        }
        self.check_invariants();
    }

    /// Whether there is no cluster to form and no provisional log to abandon.
    fn is_idle(&self) -> bool {
        self.withdrawn || self.config.expect == 0 || self.log.is_some_and(|log| !log.is_provisional)
    }

    fn update_candidates(&mut self) {
        let candidates: Vec<_> = self
            .candidates()
            .map(|view| (view.instance.clone(), view.store))
            .collect();
        if candidates != self.candidates {
            self.candidates = candidates;
            self.settled_since = self.now;
        }
    }

    /// The other nodes that may take part in a set, sorted by name.
    fn candidates(&self) -> impl Iterator<Item = &CandidateView> {
        self.others()
            .filter(|view| view.expect == self.config.expect)
            .filter(|view| !self.busy.contains_key(&view.instance))
    }

    fn others(&self) -> impl Iterator<Item = &CandidateView> {
        let others = self.view.values();
        others
            .filter(|view| view.instance.node != self.config.instance.node)
            .filter(|view| view.is_present && view.is_voter)
    }

    /// Whether a visible candidate has a smaller name than `node`.
    fn sees_smaller(&self, node: &NodeId) -> bool {
        self.candidates().any(|view| view.instance.node < *node)
    }

    fn update_mismatches(&mut self) {
        let mismatches: BTreeMap<Instance, u16> = self
            .others()
            .filter(|view| view.expect != 0 && view.expect != self.config.expect)
            .map(|view| (view.instance.clone(), view.expect))
            .collect_map();
        for (instance, &expect) in &mismatches {
            if self.log.is_none() && self.mismatches.get(instance) != Some(&expect) {
                self.counters
                    .add("candidates with another bootstrap_expect");
                self.outputs.push_back(BootstrapOutput::Mismatch {
                    instance: instance.clone(),
                    expect,
                });
            }
        }
        self.mismatches = mismatches;
    }

    /// Whether so many voters are known to have another store that the rest is no quorum.
    fn is_without_quorum<'a>(&self, voters: impl ExactSizeIterator<Item = &'a RaftId>) -> bool {
        let quorum = voters.len() / 2 + 1;
        let lives = |id: &&RaftId| {
            if id.node == self.config.instance.node {
                return id.store == self.config.store;
            }
            self.view
                .get(&id.node)
                .is_none_or(|view| view.store == id.store)
        };
        voters.filter(lives).count() < quorum
    }

    /// Whether the voters that are present with their stores are no quorum.
    fn is_stalled<'a>(&self, voters: impl ExactSizeIterator<Item = &'a RaftId>) -> bool {
        let (quorum, me) = (voters.len() / 2 + 1, self.raft_id());
        let is_present = |id: &&RaftId| {
            let view = self.view.get(&id.node);
            **id == me || view.is_some_and(|view| view.is_present && view.store == id.store)
        };
        voters.filter(is_present).count() < quorum || mutated(Mutant::PresentSetNotAwaited)
    }

    /// Whether this node is bound to a set whose outcome depends on absent nodes. Other candidates should not wait for it then.
    ///
    /// With a quorum present the set soon either becomes a cluster or is fenced. The others must wait for that: one of them may be
    /// a member that has forgotten its promise, and could help to form a second cluster.
    fn is_held(&self) -> bool {
        let is_stalled = |promised: &Promised| {
            self.is_gone(promised) && self.is_stalled(promised.voters().iter())
        };
        (self.heard.is_none() && self.log.is_some_and(|log| log.is_stalled))
            || self.promised.as_ref().is_some_and(is_stalled)
    }

    fn drive_notice(&mut self) {
        if !self.is_held() {
            return self.notice.reset(self.now);
        }
        if self.notice.fire(self.now) {
            let targets: Vec<PeerAddr> = self.others().map(peer_addr).collect();
            for to in targets {
                self.send(to, BootstrapMessage::Busy);
            }
        }
    }

    /// When the visible candidates may be assumed to be all there are.
    fn settles_at(&self) -> Time {
        let settled = self.settled_since + self.settle_duration();
        if self.config.expect != 1 {
            return settled;
        }
        // A node that may bootstrap alone first looks for an existing cluster, and gives a cluster that knew its earlier
        // incarnation time to find it (rule B5).
        let is_unknown = self.config.is_new_addr || mutated(Mutant::FounderLooksForNobody);
        let timing = &self.config.timing;
        match timing.discovery_duration(self.config.has_seeds, is_unknown) {
            Duration::ZERO => self.started,
            duration => settled.max(self.started + duration),
        }
    }

    fn settle_duration(&self) -> Duration {
        self.config.timing.settle_joins + self.config.timing.gossip_probe
    }

    fn busy_duration(&self) -> Duration {
        self.config.timing.gossip_probe * 5
    }

    fn raft_id(&self) -> RaftId {
        RaftId {
            node: self.config.instance.node.clone(),
            store: self.config.store,
        }
    }

    fn reply(&mut self, to: &Peer, message: BootstrapMessage) {
        let to = PeerAddr {
            node: Some(to.instance.node.clone()),
            addr: to.addr,
        };
        self.send(to, message);
    }

    fn send(&mut self, to: PeerAddr, message: BootstrapMessage) {
        self.outputs
            .push_back(BootstrapOutput::Send { to, message });
    }
}

fn peer_addr(view: &CandidateView) -> PeerAddr {
    PeerAddr {
        node: Some(view.instance.node.clone()),
        addr: view.addr,
    }
}

/// Whether gossip shows a later incarnation than `boot`.
fn is_later_incarnation(view: &CandidateView, boot: BootId) -> bool {
    view.instance.boot > boot
}
