//! The engine's reaction to raft: changes of leadership and configuration, applied entries and installed snapshots.

use crate::engine::*;

impl Engine {
    pub(crate) fn handle_leadership(&mut self, leadership: Leadership) {
        self.observe_term(leadership.term);
        let leads = leadership.is_leader && leadership.term == self.newest_term;
        match &self.leader_state {
            Some(leader) if leads && leader.term() == leadership.term => {}
            _ if leads => {
                // Rule L1. Why capping is enough: rule L1a in docs/internals/protocol.md.
                if !mutated(Mutant::LeaderKeepsGrants) {
                    self.cap_lease(self.now + self.config.settings.timing.leader_bound);
                }
                let spans = self.config.settings.timing.lease_spans();
                self.leader_state = Some(LeaderState::new(leadership.term, self.now, spans));
                self.counters.add("elected");
                if mutated(Mutant::ElectedFounderKeepsLog) {
                    self.establish();
                }
            }
            _ => self.leader_state = None,
        }
        self.routes_changed |= leadership.term != self.leadership.term;
        self.leadership = leadership;
        let leader = self.leadership.leader.as_ref().map(|id| id.node.clone());
        self.set_leader(leader);
    }

    pub(crate) fn handle_raft_members(&mut self, raft: RaftMembers) {
        let now: BTreeSet<&NodeId> = raft.members.keys().map(|id| &id.node).collect();
        let before = self.raft.members.keys().map(|id| &id.node);
        for node in before.filter(|node| !now.is_empty() && !now.contains(node)) {
            self.membership.dismiss(node);
        }
        for node in now {
            self.membership.readmit(node);
        }
        self.raft = raft;
    }

    pub(crate) fn set_leader(&mut self, leader: Option<NodeId>) {
        if leader == self.leader {
            return;
        }
        self.emit(
            leader
                .clone()
                .map_or(Event::LeaderLost, |leader| Event::LeaderChanged { leader }),
        );
        self.leader = leader;
        self.announced_ack = None;
        self.routes_changed = true;
    }

    pub(crate) fn handle_applied(&mut self, term: Term, change: Change) {
        self.observe_term(term);
        if !self.abandoning {
            self.establish();
        }
        let own = self
            .leader_state
            .as_ref()
            .is_some_and(|leader| leader.term() == term);
        match change {
            Change::LeaderOpened {
                leader,
                previous,
                spans,
            } => {
                if own && leader == self.config.instance {
                    self.with_leader_state(|leader, cx, _, _| {
                        leader.handle_opened(cx, previous, spans);
                    });
                }
            }
            Change::EarlierLeasesLapsed => {
                self.counters.add("leases of other lengths outlived");
                self.with_leader_state(|leader, _, _, _| {
                    if own {
                        leader.handle_earlier_leases_expired()
                    }
                });
            }
            Change::Proposed {
                pending,
                superseded,
                ..
            } => {
                if superseded.is_some() {
                    self.counters.add("superseded proposals");
                }
                let index = pending.map.index();
                self.set_maps(self.committed.clone(), Some(pending));
                self.emit(Event::MapProposed(index));
                self.with_leader_state(|leader, cx, _, _| {
                    if own {
                        leader.handle_proposed(cx.now)
                    }
                });
            }
            Change::Committed { map } => {
                self.count_flaps(&map);
                let before = self.committed.clone();
                self.set_maps(map.clone(), None);
                self.emit(Event::MapCommitted(map.index()));
                self.with_leader_state(|leader, cx, _, _| {
                    leader.handle_committed(cx.now, &before, &map);
                });
            }
            Change::Void(_) => {
                self.counters.add("void entries");
                self.with_leader_state(|leader, _, _, _| {
                    if own {
                        leader.handle_void()
                    }
                });
            }
            Change::VersionRaised { version } => {
                self.version = version;
                self.counters.add("cluster versions raised");
                self.with_leader_state(|leader, _, _, _| {
                    if own {
                        leader.handle_raised()
                    }
                });
            }
            Change::EpochsBegin { after } => {
                self.epochs_after = after;
                self.with_leader_state(|leader, _, _, _| {
                    if own {
                        leader.handle_raised()
                    }
                });
            }
            Change::App(_) => {}
            Change::Cordoned(cordons) => self.set_cordons(cordons),
            Change::Ordered(orders) => self.set_orders(orders),
            Change::Registered(register) => self.register = register,
        }
    }

    /// Rule P3: the snapshot's pending proposal counts like one that was applied.
    pub(crate) fn handle_installed(&mut self, replicated: Replicated) {
        if replicated.latest() < self.latest() {
            return;
        }
        self.counters.add("snapshots installed");
        if !self.abandoning {
            self.establish();
        }
        if replicated.pending.is_some() {
            self.counters.add("snapshots installed during a change");
        }
        self.set_cordons(replicated.cordons);
        self.set_orders(replicated.orders);
        self.version = self.version.max(replicated.version);
        self.epochs_after = replicated.epochs_after;
        self.register = replicated.register;
        let changed = replicated.committed.index() != self.committed.index();
        self.set_maps(replicated.committed, replicated.pending);
        if changed {
            self.emit(Event::MapCommitted(self.committed.index()));
        }
    }
}
