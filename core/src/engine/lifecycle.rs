//! A node's life from start to exit: forming or joining a cluster, states and roles, and leaving.

use super::bootstrap::{BootstrapConfig, BootstrapOutput, CandidateView};
use super::membership::{MembershipConfig, MembershipTiming};
use super::*;
use crate::types::collect::CollectMap;

/// What the raft log of this node holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LogState {
    /// Only the initialisation and the openings of terms, none known to be committed. Gossip does not announce such a log,
    /// and it may be abandoned (rule B3).
    Provisional,
    /// Entries of a cluster.
    Entries,
}

/// Whether leadership may pass to a voter that lags.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lagging {
    Excluded,
    Allowed,
}

pub(super) fn membership_config(config: &EngineConfig) -> MembershipConfig {
    MembershipConfig {
        cluster: config.cluster.clone(),
        instance: config.instance.clone(),
        addr: config.addr,
        store: config.store,
        kind: config.settings.kind,
        expect: config.settings.bootstrap_expect,
        capacity: config.settings.capacity,
        ready: !config.settings.starts_unready && !config.settings.starts_impaired,
        tags: config.tags.clone(),
        versions: config.settings.versions,
        timing: MembershipTiming {
            probe: config.settings.timing.gossip_probe,
            suspect: config.settings.timing.gossip_suspect,
            stale_after: config.settings.timing.stale_after,
        },
    }
}

pub(super) fn bootstrap_config(config: &EngineConfig) -> BootstrapConfig {
    BootstrapConfig {
        instance: config.instance.clone(),
        addr: config.addr,
        store: config.store,
        expect: if config.settings.kind == MemberKind::Voter {
            config.settings.bootstrap_expect
        } else {
            0
        },
        voters: config.settings.voters,
        is_new_addr: config.is_new_addr,
        has_seeds: config.settings.has_seeds(),
        timing: config.settings.timing.clone(),
    }
}

impl Engine {
    /// A gap between two inputs that is longer than a leader's timers means that this process was suspended.
    pub(super) fn detect_suspension(&mut self, now: Time) {
        let stalled = now.since(self.now) > self.config.settings.timing.ping * 2;
        if let Some(leader) = self.leader_state.as_mut().filter(|_| stalled) {
            // An inactive leader sends no pings and may sleep for long. The followers' silence proves nothing then either.
            if leader.handle_suspension(now) {
                self.counters.add("stalls while leading");
                self.observe_own_gap(now);
            }
        }
    }

    // Membership.

    /// The configured seed addresses and those of the seed hostnames.
    pub(super) fn seeds(&self) -> Vec<SocketAddr> {
        let given = self.config.settings.seeds.iter();
        given.chain(&self.resolved_seeds).copied().collect()
    }

    /// This node's address has changed.
    pub(super) fn handle_moved(&mut self, addr: SocketAddr) {
        self.config.addr = addr;
        self.bootstrap.set_addr(addr);
        self.membership.set_addr(self.now, addr);
    }

    pub(super) fn drain_membership(&mut self) {
        while let Some(output) = self.membership.poll_output() {
            match output {
                MembershipOutput::Send { to, payload } => {
                    self.outputs.push_back(Output::Send {
                        to,
                        message: Message::Gossip(payload),
                    });
                }
                MembershipOutput::PullTags {
                    from,
                    instance,
                    version,
                } => {
                    self.outputs.push_back(Output::PullTags {
                        from,
                        instance,
                        version,
                    });
                }
                MembershipOutput::Event(event) => self.emit_member_event(event),
                MembershipOutput::ForeignCluster { node, cluster } => {
                    self.meet_foreign_cluster(node, cluster)
                }
                MembershipOutput::Replaced(by) => {
                    self.meet_successor(by);
                }
                MembershipOutput::Superseded(by) => self.handle_superseded(Some(by)),
            }
        }
        // A suspicion emits no event, but must reach the routes so that calls to the suspect are aborted.
        let revision = self.membership.revision();
        self.routes_changed |=
            std::mem::replace(&mut self.published_revision, revision) != revision;
    }

    fn emit_member_event(&mut self, event: MemberEvent) {
        match event {
            MemberEvent::Joined(instance) => self.emit(Event::NodeJoined(instance)),
            MemberEvent::Left(instance) => self.emit(Event::NodeLeft(instance)),
            MemberEvent::Failed(instance) => self.emit(Event::NodeFailed(instance)),
            MemberEvent::Updated(instance) => self.emit(Event::NodeUpdated(instance)),
        }
    }

    /// Two clusters with the same name never merge. A provisional log is not a cluster yet, and yields. Both sides
    /// cannot yield, because such a log is never announced.
    fn meet_foreign_cluster(&mut self, node: NodeId, heard: ClusterId) {
        self.counters.add("foreign clusters refused");
        if self.meet_successor(heard) {
            return;
        }
        match self.log {
            Some(LogState::Provisional) if self.cluster != Some(heard) => {
                self.abandon_provisional_log()
            }
            Some(_) => self.emit(Event::ForeignClusterRefused(node)),
            None => {}
        }
    }

    fn abandon_provisional_log(&mut self) {
        if self.log == Some(LogState::Provisional) {
            self.counters.add("provisional logs abandoned");
            if self.raft.last_index > LogIndex(0) {
                self.counters.add("logs with an opened term abandoned");
            }
            self.log = None;
            self.leader_state = None;
            self.abandoning = true;
            self.outputs.push_back(Output::AbandonLog);
        }
    }

    /// Whether the pending [`Output::AbandonLog`] is meant for a log that is not empty. A fence is not.
    pub(crate) fn abandons_provisional_log(&self) -> bool {
        self.abandoning && !self.bootstrap.is_fencing()
    }

    // Bootstrap.

    pub(super) fn drive_bootstrap(&mut self) {
        if self.log != Some(LogState::Entries) && !self.is_leaving() && !self.abandoning {
            self.update_bootstrap();
        }
        self.bootstrap.handle_timeout(self.now);
        while let Some(output) = self.bootstrap.poll_output() {
            match output {
                BootstrapOutput::Send { to, message } => {
                    self.outputs.push_back(Output::Send {
                        to,
                        message: Message::Bootstrap(message),
                    });
                }
                BootstrapOutput::Initialise { cluster, members } => {
                    self.accept(cluster);
                    self.outputs
                        .push_back(Output::Initialise { cluster, members });
                }
                BootstrapOutput::Fence => {
                    self.abandoning = true;
                    self.outputs.push_back(Output::AbandonLog);
                }
                BootstrapOutput::Abandon => self.abandon_provisional_log(),
                BootstrapOutput::Mismatch { instance, expect } => {
                    self.emit(Event::BootstrapMismatch { instance, expect })
                }
            }
        }
        self.counters.absorb(self.bootstrap.take_counters());
        if self.log.is_none()
            && !self.abandoning
            && !self.following.has_cluster()
            && let Some(cluster) = self
                .bootstrap
                .promised_to()
                .or_else(|| self.membership.heard_cluster())
        {
            self.accept(cluster);
        }
    }

    fn update_bootstrap(&mut self) {
        let candidate = |member: &Member| CandidateView {
            instance: member.instance.clone(),
            addr: member.addr,
            store: member.store,
            expect: member.expect,
            is_present: member.is_present(),
            is_voter: member.kind == MemberKind::Voter,
        };
        let candidates = self
            .membership
            .members()
            .iter()
            .map(|(node, member)| (node.clone(), candidate(member)))
            .collect_map();
        let heard = self.membership.heard_cluster();
        self.bootstrap.update(self.now, &candidates, heard);
        if self.log == Some(LogState::Provisional) {
            match (heard, self.raft.voters.last()) {
                (None, Some(voters)) => self.bootstrap.update_own_voters(voters),
                (Some(_), _) if heard != self.cluster => self.abandon_provisional_log(),
                // A cluster that exists may have replaced its first voters long ago.
                _ => {}
            }
        }
    }

    /// From now on, accepts raft messages of this cluster only.
    pub(super) fn accept(&mut self, cluster: ClusterId) {
        if self.cluster != Some(cluster) {
            if self.term_cluster.replace(cluster) != Some(cluster) {
                // Terms restart in another cluster. If they were kept, the leader of an abandoned cluster could not lead
                // until the new terms had caught up. Within one cluster they are kept even across a new store, because grants
                // of older terms may still be in flight (rule L1).
                self.newest_term = self.leadership.term;
            }
            self.cluster = Some(cluster);
            self.outputs.push_back(Output::Accept(cluster));
        }
    }

    pub(super) fn handle_initialised(&mut self, cluster: ClusterId, is_provisional: bool) {
        // An applied entry may have overtaken this report.
        let is_provisional = is_provisional && self.log != Some(LogState::Entries);
        self.accept(cluster);
        if !is_provisional || self.bootstrap.is_fencing() {
            // A leader's entries arrived before the store was replaced.
            self.abandoning = false;
        }
        self.bootstrap.handle_initialised(cluster, is_provisional);
        if is_provisional {
            self.log = Some(LogState::Provisional);
        } else {
            self.establish();
        }
    }

    /// The log is not provisional any more, so gossip announces the cluster from now on.
    pub(super) fn establish(&mut self) {
        let Some(cluster) = self.cluster.filter(|_| self.log != Some(LogState::Entries)) else {
            return;
        };
        self.log = Some(LogState::Entries);
        self.membership.set_cluster(cluster);
        self.bootstrap.handle_initialised(cluster, false);
    }

    pub(super) fn handle_store_replaced(&mut self, store: StoreId) {
        self.config.store = store;
        if self.log.is_none() && !self.abandoning {
            // The store had followed a leader of another cluster than the accepted one, so its term does not count (rule B3).
            self.term_cluster = None;
        }
        self.log = None;
        self.cluster = None;
        self.abandoning = false;
        self.raft = RaftMembers::default();
        self.leadership = Leadership::default();
        self.leader_state = None;
        self.catch_up = CatchUp::default();
        self.set_leader(None);
        self.membership.set_store(self.now, store);
        self.bootstrap.handle_store_replaced(self.now, store);
    }

    // Suspend, leave, stop.

    /// Rule L0: the machine was suspended for an unknown time. The lease is dropped, and a leader waits for a fresh quorum.
    pub(super) fn handle_clock_jump(&mut self) {
        self.counters.add("clock jumps");
        self.cap_lease(Time::default());
        self.min_valid_stamp = self.now;
        if let Some(leader) = &mut self.leader_state {
            leader.handle_clock_jump(self.now);
        }
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving_since.is_some()
    }

    /// Rule M5: the leader drains a leaving node by an ordinary map change, then dismisses it.
    pub(super) fn handle_leave(&mut self) {
        if self.is_leaving() {
            return;
        }
        self.leaving_since = Some(self.now);
        self.bootstrap.withdraw(self.now);
        self.membership.announce_leaving(self.now);
        self.dismissed = self.log.is_none() || self.config.settings.kind == MemberKind::NonMember;
    }

    /// This node's cluster may never get a leader that could dismiss it.
    fn is_leaderless_founder(&self) -> bool {
        self.log == Some(LogState::Provisional) && self.leader.is_none()
    }

    /// The shutdown timeout has passed (rule S7).
    pub(super) fn handle_shutdown_timeout(&mut self) {
        self.handle_leave();
        self.shutdown_timed_out = true;
    }

    /// Rule S7: a leaving node releases its shards without a hand-over once its lease has expired or its shutdown has timed
    /// out.
    pub(super) fn release_if_leaving(&mut self) {
        // Releasing discards the state that would move, so a node that prepares first waits for a renewal.
        let is_unleased = match self.config.tags.get(PREPARES_TAG).is_some()
            && !mutated(Mutant::BriefExpiryDropsState)
        {
            true => self.exit_alone_at().is_some_and(|at| at <= self.now),
            false => !self.lease.is_valid(self.now),
        };
        let has_to = self.shutdown_timed_out || is_unleased;
        if self.is_leaving() && !self.departed && has_to && !self.serving.is_released() {
            let steps = self.serving.release_all();
            self.apply_steps(steps);
        }
    }

    /// When a leaving node stops waiting for a leader to dismiss it, unless its lease is renewed (rule M13).
    pub(super) fn exit_alone_at(&self) -> Option<Time> {
        let since = self.leaving_since.filter(|_| !self.departed)?;
        let unleased = self.lease.view().until.max(since);
        Some(unleased + self.config.settings.timing.gossip_suspect)
    }

    /// Whether a leaving node must exit without a leader's dismissal, because it has waited long enough and no node stays.
    fn must_exit_alone(&self) -> bool {
        self.exit_alone_at().is_some_and(|at| at <= self.now)
            && !self.others().any(Member::is_present)
    }

    /// All other nodes that could own shards or vote.
    fn others(&self) -> impl Iterator<Item = &Member> {
        let me = &self.config.instance.node;
        let members = self.membership.members().values();
        members.filter(|member| member.kind != MemberKind::NonMember && member.instance.node != *me)
    }

    /// Sends the leave notices and tells the driver that it may stop.
    fn depart(&mut self) {
        if std::mem::replace(&mut self.departed, true) {
            return;
        }
        self.membership.leave(self.now);
        self.drain_membership();
        self.outputs.push_back(Output::Left);
    }

    /// A newer incarnation of this node has joined, and peers reject this one, so it stops serving and exits. It sends no
    /// leave notice, which peers would attribute to the newer incarnation.
    pub(super) fn handle_superseded(&mut self, by: Option<BootId>) {
        if std::mem::replace(&mut self.departed, true) {
            return;
        }
        self.leaving_since.get_or_insert(self.now);
        self.cap_lease(Time::default());
        self.leader_state = None;
        self.emit(Event::Superseded { by });
        self.outputs.push_back(Output::Left);
    }

    /// Transfers leadership to `to` or, without one, to the most up-to-date voter.
    pub(super) fn transfer_leadership(&mut self, to: Option<&NodeId>) {
        if let Some(to) = self.successor(to).cloned() {
            self.outputs.push_back(Output::TransferLeadership(to));
        }
    }

    /// The most up-to-date voter that is live, and not leaving, slow or lagging. If `to` is given, only that node qualifies.
    pub(super) fn successor(&self, to: Option<&NodeId>) -> Option<&RaftId> {
        self.choose_successor(to, Lagging::Excluded)
    }

    fn choose_successor(&self, to: Option<&NodeId>, lagging: Lagging) -> Option<&RaftId> {
        let leader = self.leader_state.as_ref()?;
        let members = self.membership.members();
        // Rule M20: a leader whose disk hung before its term was opened has never sent a ping.
        let cannot_ping = !leader.is_ready()
            && members
                .get(&self.config.instance.node)
                .is_some_and(Member::has_lost_vote);
        let timing = &self.config.settings.timing;
        let lags = |id: &RaftId| {
            lagging == Lagging::Excluded
                && leader.lags.lags(self.now, &self.raft, id, timing)
                && !mutated(Mutant::LaggingVoterLeads)
        };
        let stays = |id: &&RaftId| {
            let member = members.get(&id.node);
            id.node != self.config.instance.node
                && to.is_none_or(|to| id.node == *to)
                && member.is_none_or(|member| {
                    !member.is_leaving_or_left() && member.can_vote() && !member.is_slow()
                })
                && ((leader.answers(&id.node, self.now, timing) && !lags(id))
                    || (cannot_ping && member.is_some_and(Member::is_present)))
        };
        let progress = |id: &&RaftId| {
            let matched = self.raft.matched.get(*id).copied();
            (matched, std::cmp::Reverse((*id).clone()))
        };
        let voters = self.raft.voters.last()?;
        voters.iter().filter(stays).max_by_key(progress)
    }

    pub(super) fn handle_stop(&mut self) {
        self.emit(Event::Stopping);
        self.set_state(NodeState::Stopping);
        self.cap_lease(Time::default());
        self.leader_state = None;
        self.departed = true;
        self.set_state(NodeState::Invalid);
    }

    // States and roles.

    pub(super) fn update_state(&mut self) {
        if matches!(self.state, NodeState::Invalid) {
            return;
        }
        self.update_rank();
        let role = self.current_role();
        if role != self.role {
            self.emit(Event::RoleChanged {
                from: self.role,
                to: role,
            });
            self.role = role;
        }
        if self.is_leaving() {
            self.drive_shutdown();
            return self.set_state(NodeState::Stopping);
        }
        if self.state == NodeState::Starting {
            self.set_state(NodeState::Joining);
        }
        let joined = self.state != NodeState::Joining
            || (self.role != Role::Unknown && self.leader.is_some());
        if joined {
            self.set_state(self.current_state());
        }
    }

    /// A leaving node exits once its shards are released and it is dismissed, alone, or out of time.
    fn drive_shutdown(&mut self) {
        if self.is_leaderless_founder()
            && !mutated(Mutant::FounderWaitsForDismissal)
            && !std::mem::replace(&mut self.dismissed, true)
        {
            self.counters
                .add("founders that left before their election");
        }
        let leader = self.leader_state.as_ref();
        let is_last = leader.is_some_and(|leader| leader.is_shutdown_notice_over(self.now));
        let is_alone = self.must_exit_alone();
        let all_left = || {
            !self
                .others()
                .any(|member| member.state == MemberState::Failed)
        };
        self.dismissed |= is_last || (is_alone && all_left());
        if self.serving.is_empty() && (self.dismissed || is_alone || self.shutdown_timed_out) {
            return self.depart();
        }
        self.transfer_leadership_before_exit();
    }

    /// A leaving leader transfers leadership once it has handed over its own shards.
    fn transfer_leadership_before_exit(&mut self) {
        let owns = |map: &ShardMap| map.member(&self.config.instance.node).is_some();
        let empty = self.pending.is_none() && !owns(&self.committed) && self.serving.is_empty();
        if empty
            && self
                .leader_state
                .as_ref()
                .is_some_and(LeaderState::is_ready)
        {
            self.try_transfer_leadership(Lagging::Excluded);
        }
    }

    /// Rules M20 and M27: a leader that hangs or is slow delays all commits, and cannot be replaced as a voter while it leads.
    pub(super) fn transfer_leadership_if_unfit(&mut self) {
        let own = || self.membership.members().get(&self.config.instance.node);
        let is_unready = self.is_unready_at_once || self.unready_since.is_some();
        if is_unready
            && own().is_some_and(|own| own.has_lost_vote() || own.is_slow())
            && !mutated(Mutant::HungLeaderStays)
        {
            self.try_transfer_leadership(Lagging::Excluded);
        }
    }

    /// Rule M27: the leader's own link may be why the other voters lag. Returns whether a transfer has begun.
    pub(crate) fn yield_leadership(&mut self) -> bool {
        let queued = self.outputs.len();
        self.try_transfer_leadership(Lagging::Allowed);
        self.outputs.len() > queued
    }

    /// Transfers leadership, unless an earlier transfer may still be in flight.
    fn try_transfer_leadership(&mut self, lagging: Lagging) {
        let leader = self.leader_state.as_ref();
        if leader.is_some_and(|leader| leader.may_transfer_leadership(self.now)) {
            let successor = self.choose_successor(None, lagging).cloned();
            self.outputs
                .extend(successor.map(Output::TransferLeadership));
            let again = self.now + self.config.settings.timing.election_max * 2;
            self.leader_state
                .iter_mut()
                .for_each(|leader| leader.defer_next_transfer(again));
        }
    }

    fn current_role(&self) -> Role {
        let node = &self.config.instance.node;
        if self.config.settings.kind == MemberKind::NonMember {
            Role::NonMember
        } else if self.leader_state.is_some() {
            Role::Leader
        } else if self.raft.voters.iter().flatten().any(|id| id.node == *node) {
            Role::Follower
        } else if self.raft.has(node) {
            Role::NonVoter
        } else {
            Role::Unknown
        }
    }

    fn current_state(&self) -> NodeState {
        if self.leader.is_none() {
            return NodeState::Voting;
        }
        let current = if self.config.settings.kind == MemberKind::NonMember {
            self.committed.index() != LogIndex(0)
        } else {
            self.pending.is_none()
                && self.committed.index() != LogIndex(0)
                && self.lease.is_valid(self.now)
        };
        if current {
            NodeState::Operational
        } else {
            NodeState::Resharding
        }
    }

    pub(super) fn set_state(&mut self, state: NodeState) {
        if state == self.state {
            return;
        }
        debug_assert!(
            self.state.may_become(state),
            "{:?} -> {state:?}",
            self.state
        );
        self.emit(Event::StateChanged {
            from: self.state,
            to: state,
        });
        self.state = state;
    }
}
