//! The initiator's side of bootstrap: choose a set, collect its promises, then start or abort it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use rand_chacha::rand_core::Rng;

use super::{
    Backoff, Bootstrap, BootstrapMessage, BootstrapOutput, CandidateView, Invite, MAX_SET_MEMBERS,
    Refusal, Status, is_later_incarnation, peer_addr,
};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::ids::{ClusterId, Instance, NodeId, PeerAddr, RaftId};
use crate::types::peer::Peer;

/// After this many unanswered rounds of invitations, the initiator prefers another candidate if there is one.
const MAX_INVITE_ROUNDS: u32 = 12;

/// How many started sets are remembered. Each corresponds to a discarded log.
const MAX_STARTED_SETS: usize = 16;

/// The set that this node initiates.
#[derive(Debug)]
pub(super) struct OwnSet {
    pub(super) cluster: ClusterId,
    /// The other members, exactly as gossip showed them when they were chosen.
    pub(super) others: BTreeMap<NodeId, CandidateView>,
    pub(super) promised: BTreeSet<NodeId>,
    pub(super) invites: Backoff,
    rounds: u32,
    /// The log is being initialised. From now on the set can be abandoned only by replacing the store.
    pub(super) started: bool,
}

impl Bootstrap {
    pub(super) fn drive_own_set(&mut self) {
        if self.log.is_some() {
            return;
        }
        if self.own.as_ref().is_some_and(|own| !own.started) && !self.is_own_set_valid() {
            self.abort_own_set();
        }
        if self.own.is_none() && self.may_choose() {
            self.choose();
        }
        self.start_or_invite();
    }

    /// Whether this node should initiate: it knows no cluster, holds no promise, and sees no mismatch or smaller name.
    fn may_initiate(&self) -> bool {
        self.heard.is_none()
            && (self.promised.is_none() || mutated(Mutant::BootstrapPromiseIgnored))
            && !self.fencing
            && self.mismatches.is_empty()
            && !self.sees_smaller(&self.config.instance.node)
    }

    fn may_choose(&self) -> bool {
        let visible = self.candidates().count() + 1;
        self.may_initiate()
            && visible >= usize::from(self.config.expect)
            && self.now >= self.settles_at()
    }

    /// Whether the set may still start: this node may initiate, and no member has changed since it was chosen.
    fn is_own_set_valid(&self) -> bool {
        let Some(own) = &self.own else { return false };
        let same = |chosen: &CandidateView| self.view.get(&chosen.instance.node) == Some(chosen);
        self.may_initiate() && own.others.values().all(same)
    }

    fn choose(&mut self) {
        let size = usize::from(self.config.expect).min(MAX_SET_MEMBERS);
        let mut candidates: Vec<&CandidateView> = self.candidates().collect();
        candidates.sort_by_key(|view| self.unresponsive.contains_key(&view.instance.node));
        let others = candidates
            .into_iter()
            .take(size - 1)
            .map(|view| (view.instance.node.clone(), view.clone()))
            .collect_map();
        let cluster = u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64());
        self.counters.add("bootstrap sets chosen");
        self.own = Some(OwnSet {
            cluster: ClusterId(cluster),
            others,
            promised: BTreeSet::new(),
            invites: Backoff::new(&self.config.timing, self.now),
            rounds: 0,
            started: false,
        });
    }

    fn start_or_invite(&mut self) {
        let Some(own) = self.own.as_ref().filter(|own| !own.started) else {
            return;
        };
        let missing = own.others.len() - own.promised.len();
        if mutated(Mutant::BootstrapWithoutAllPromises) && missing == 1 {
            return self.start();
        }
        if missing == 0 {
            return self.start();
        }
        let others = own.others.len();
        let spare = self.candidates().count() > others;
        let Some(own) = &mut self.own else { return };
        if !own.invites.fire(self.now) {
            return;
        }
        own.rounds += 1;
        if own.rounds > MAX_INVITE_ROUNDS && spare {
            let silent = own
                .others
                .keys()
                .filter(|node| !own.promised.contains(*node));
            let until = self.now + self.config.timing.gossip_probe * MAX_INVITE_ROUNDS;
            self.unresponsive
                .extend(silent.map(|node| (node.clone(), until)));
            return self.abort_own_set();
        }
        self.invite();
    }

    /// All members, sorted by name. The initiator has the smallest name and comes first.
    fn own_members(&self, own: &OwnSet) -> BTreeMap<RaftId, SocketAddr> {
        let others = own.others.values().map(|view| (view.raft_id(), view.addr));
        std::iter::once((self.raft_id(), self.config.addr))
            .chain(others)
            .collect()
    }

    fn invite(&mut self) {
        let Some(own) = &self.own else { return };
        let members = Vec::from_iter(self.own_members(own).into_keys());
        let waiting = own.others.iter();
        let invites: Vec<(PeerAddr, Invite)> = waiting
            .filter(|(node, _)| !own.promised.contains(*node))
            .map(|(_, view)| {
                let invite = Invite {
                    cluster: own.cluster,
                    expect: self.config.expect,
                    members: members.clone(),
                    voters: members.len().min(self.config.voters.max(1)) as u16,
                    boot: view.instance.boot,
                    addr: view.addr,
                };
                (peer_addr(view), invite)
            })
            .collect();
        for (to, invite) in invites {
            self.send(to, BootstrapMessage::Invite(invite));
        }
    }

    fn start(&mut self) {
        let Some(own) = &self.own else { return };
        let (cluster, voters) = (own.cluster, self.config.voters.max(1));
        let members = self.own_members(own).into_iter().take(voters).collect_map();
        self.own.iter_mut().for_each(|own| own.started = true);
        if self.started_sets.len() == MAX_STARTED_SETS {
            self.started_sets.pop_front();
        }
        self.started_sets.push_back(cluster);
        self.counters.add("bootstrap sets started");
        self.outputs
            .push_back(BootstrapOutput::Initialise { cluster, members });
    }

    /// Aborts the set unless it has started, and releases its members from their promises.
    pub(super) fn abort_own_set(&mut self) {
        let Some(own) = self.own.take_if(|own| !own.started) else {
            return;
        };
        self.counters.add("bootstrap sets given up");
        let status = Status::Void;
        for view in own.others.values() {
            let cluster = own.cluster;
            self.send(
                peer_addr(view),
                BootstrapMessage::Status { cluster, status },
            );
        }
    }

    pub(super) fn handle_promise(&mut self, from: &Peer, cluster: ClusterId) {
        match self.invited(from, cluster) {
            Some(own) => {
                own.promised.insert(from.instance.node.clone());
            }
            None => self.counters.add("bootstrap messages dropped"),
        }
    }

    pub(super) fn handle_refusal(&mut self, from: &Peer, cluster: ClusterId, reason: Refusal) {
        if self.invited(from, cluster).is_none() {
            return self.counters.add("bootstrap messages dropped");
        }
        self.counters.add("bootstrap invitations refused");
        if matches!(reason, Refusal::Initialised(_) | Refusal::NoCandidate) {
            let until = self.now + self.busy_duration();
            self.busy.insert(from.instance.clone(), until);
            self.abort_own_set();
        }
    }

    /// This node's set, if it has this id, has not started, and includes the sender.
    fn invited(&mut self, from: &Peer, cluster: ClusterId) -> Option<&mut OwnSet> {
        self.own.as_mut().filter(|own| {
            let member = own.others.get(&from.instance.node);
            !own.started
                && own.cluster == cluster
                && member.is_some_and(|member| member.instance == from.instance)
        })
    }

    /// What this node knows about a set.
    pub(super) fn status_of(&self, cluster: ClusterId, initiator: &Instance) -> Status {
        let held = self.log.map(|log| log.cluster);
        let current = self.own.as_ref().map(|own| own.cluster);
        // The incarnation that created the set knows whether it started it, whatever its log holds by now.
        let never_started = *initiator == self.config.instance
            && ![held, current].contains(&Some(cluster))
            && !self.started_sets.contains(&cluster);
        if never_started {
            return Status::Void;
        }
        if let Some(held) = held {
            return Status::Initialised(held);
        }
        if *initiator == self.config.instance {
            return if current == Some(cluster) {
                Status::Pending
            } else {
                Status::Uninitialised
            };
        }
        let Some(view) = self.view.get(&initiator.node) else {
            return Status::Uninitialised;
        };
        let is_promised = self.promised.as_ref().map(|promised| promised.cluster) == Some(cluster);
        if view.is_present && view.instance == *initiator {
            Status::Pending
        } else if is_later_incarnation(view, initiator.boot) && !is_promised {
            Status::Unpromised
        } else {
            Status::Uninitialised
        }
    }
}
