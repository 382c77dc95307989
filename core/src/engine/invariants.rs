//! The engine's invariants, which builds with debug assertions check after every input.
//!
//! They hold whatever peers send, also in entries and snapshots, so a failure is a bug of this node. The checks here do not visit
//! all members or shards. Each part of the engine checks its own collections when it changes them.

use super::lifecycle::LogState;
use super::*;
use crate::testing::mutants::checks_invariants;

/// What the checks remember of the state before an input.
pub(super) struct Before {
    lease: LeaseView,
    leader_bound: Duration,
    newest_term: Term,
    /// The cluster and the store to which `newest_term` refers.
    term_origin: (Option<ClusterId>, StoreId),
    leads_in: Option<Term>,
    outputs: usize,
}

impl Engine {
    /// Asserts the relations between the engine's fields. In builds with debug assertions, every input does that.
    pub fn check_invariants(&self) {
        if !checks_invariants() {
            return;
        }
        self.check_log();
        self.check_leadership();
        self.check_lifecycle();
        self.lease.check_invariants(self.latest());
        self.catch_up.check_invariants();
        assert_eq!(
            self.published_lease,
            self.lease.view(),
            "S4: requests see another lease than the engine"
        );
    }

    /// `None` if this build checks no invariants.
    pub(super) fn before_input(&self) -> Option<Before> {
        checks_invariants().then(|| Before {
            lease: self.lease.view(),
            leader_bound: self.config.settings.timing.leader_bound,
            newest_term: self.newest_term,
            term_origin: (self.term_cluster, self.config.store),
            leads_in: self.leader_state.as_ref().map(LeaderState::term),
            outputs: self.outputs.len(),
        })
    }

    /// Asserts the invariants, the changes since `before`, and the outputs since then.
    pub(super) fn check_input(&self, before: Option<Before>) {
        let Some(before) = before else { return };
        self.check_invariants();
        let lease = self.lease.view();
        let is_revived = before.lease.until <= self.now && self.lease.is_valid(self.now);
        assert!(
            lease.generation >= before.lease.generation + u64::from(is_revived),
            "S6: the guards of an expired lease are valid again"
        );
        let leads_in = self.leader_state.as_ref().map(LeaderState::term);
        if leads_in.is_some() && leads_in != before.leads_in {
            assert!(
                lease.until <= self.now + before.leader_bound,
                "L1: a new leader keeps its lease for longer than `leader_bound`"
            );
        }
        if (self.term_cluster, self.config.store) == before.term_origin {
            assert!(
                self.newest_term >= before.newest_term,
                "L1: the newest term went back"
            );
        }
        for output in self.outputs.range(before.outputs..) {
            self.check_output(output);
        }
    }

    fn check_log(&self) {
        let committed = self.committed.index();
        assert!(
            self.pending.is_none() || self.latest() > committed,
            "P2: the pending proposal is not newer than the committed map"
        );
        assert!(
            self.log.is_none() || self.cluster.is_some(),
            "the log belongs to no cluster"
        );
        assert!(
            self.cluster.is_none() || self.cluster == self.term_cluster,
            "the newest term is that of another cluster"
        );
        assert!(
            !(self.abandoning && self.log == Some(LogState::Entries)),
            "B3: a log with entries is being abandoned"
        );
    }

    fn check_leadership(&self) {
        assert!(
            self.leadership.term <= self.newest_term,
            "raft's term is newer than the newest"
        );
        if let Some(leader) = &self.leader_state {
            assert!(
                self.leadership.is_leader && leader.term() == self.leadership.term,
                "the node leads in a term that raft has not given it"
            );
            assert_eq!(
                leader.term(),
                self.newest_term,
                "L1: the node leads although it has seen a newer term"
            );
        }
        if self.config.settings.kind != MemberKind::NonMember {
            assert_eq!(
                self.leader.as_ref(),
                self.leadership.leader.as_ref().map(|id| &id.node),
                "the published leader is not raft's"
            );
        }
    }

    fn check_lifecycle(&self) {
        let is_member = self.config.settings.kind != MemberKind::NonMember;
        if self.state == NodeState::Invalid || self.replaced_until.is_some() {
            assert!(
                self.departed && self.leader_state.is_none() && !self.lease.is_valid(self.now),
                "B4a, S7: a node that has stopped or was replaced still leads or has a lease"
            );
            return;
        }
        assert_eq!(
            self.state == NodeState::Stopping,
            self.is_leaving(),
            "I7: a node is stopping exactly if it leaves"
        );
        let is_exiting = self.dismissed || self.shutdown_timed_out || self.departed;
        assert!(
            self.is_leaving() || !(is_exiting || self.serving.is_released()),
            "S7: the node gives up its shards although it does not leave"
        );
        if self.state == NodeState::Operational {
            let is_current = self.pending.is_none() && self.lease.is_valid(self.now);
            assert!(
                self.leader.is_some() && (is_current || !is_member),
                "I7: the node is operational without a leader or a lease, or during a hand-over"
            );
        }
        assert_eq!(
            self.role == Role::Leader,
            self.leader_state.is_some() && is_member,
            "I7: the role is out of date"
        );
        assert_eq!(
            self.announced_ack,
            self.acked(),
            "S2: a completed drain was not announced"
        );
    }

    fn check_output(&self, output: &Output) {
        match output {
            Output::Acquire(shards) | Output::Open(shards) => {
                let pending = self.pending.as_ref().map(|pending| &pending.map);
                for map in std::iter::once(&self.committed).chain(pending) {
                    for &(shard, epoch) in shards {
                        assert_eq!(
                            (map.owner(shard), map.epoch(shard)),
                            (Some(&self.config.instance), epoch),
                            "S1: shard {shard} is acquired or opened against map {}",
                            map.index()
                        );
                    }
                }
            }
            Output::Left => assert!(
                self.serving.is_empty() || !self.lease.is_valid(self.now),
                "S7: the node exits while it may serve a shard"
            ),
            _ => {}
        }
    }
}
