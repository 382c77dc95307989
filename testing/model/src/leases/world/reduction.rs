//! Keeps the states few: takes at once the steps that can only add danger, and forgets what no later step reads.

use super::{Entry, Fault, NODES, NOW, State, World};
use crate::leases::rules::{Follower, Lease, Stage};

impl World {
    /// Nodes that hold no leases are interchangeable, so the third is needed only while the second still acts as a leader.
    pub(super) fn is_candidate(&self, state: &State, at: usize) -> bool {
        self.may_lead(at) && (at < 2 || self.is_holder(1) || state.nodes[1].leader.is_some())
    }

    /// Runs after every step.
    pub(super) fn settle(&self, state: &mut State) {
        if let Some(leader) = state.leader() {
            if !self.is_holder(leader) {
                self.catch_up(state, leader);
            }
            // The latest `q` allows all that an earlier one does.
            state.nodes[leader].hear_quorum(self.cx, NOW);
        }
        for at in 0..NODES {
            self.forget_as_leader(state, at);
            match self.is_holder(at) {
                true => self.settle_holder(state, at),
                false => self.settle_other(state, at),
            }
        }
        state
            .late_grant
            .take_if(|(_, grant)| grant.stamp + grant.length <= NOW);
        // The driver tells raft the term of each entry. The model relies on that only for entries that do not carry their term.
        state.late_entry.take_if(|(_, term, entry)| {
            *term < state.term && matches!(entry, Entry::Opened { .. } | Entry::Proposed { .. })
        });
        let applied_by_all = state.applied.into_iter().min().unwrap_or_default();
        state.log.drain(..usize::from(applied_by_all));
        state.applied = state.applied.map(|applied| applied - applied_by_all);
    }

    pub(super) fn catch_up(&self, state: &mut State, at: usize) {
        while !state.has_applied_all(at) {
            self.apply_next(state, at);
        }
    }

    /// Starts `acquire` and admits requests as early as the rules allow. A step that they forbid has no effect.
    fn settle_holder(&self, state: &mut State, at: usize) {
        let (cx, node) = (self.cx, &mut state.nodes[at]);
        // A follower learns only a term from these entries, and that forbids steps. So it skips them without learning it.
        while node.leader.is_none()
            && let Some(logged) = state.log.get(usize::from(state.applied[at]))
            && matches!(logged.entry, Entry::Opened { .. } | Entry::Lapsed { .. })
        {
            node.replica.apply(cx, logged);
            state.applied[at] += 1;
        }
        if !self.bounds.slow_hooks && node.slots[0].stage == Stage::Draining {
            let _ = node.drained(0);
        }
        let _ = node.acquire(cx, 0);
        if !self.bounds.slow_hooks {
            let _ = node.open(cx, 0);
        }
        node.admit_requests(cx);
        node.lease.until = node.lease.until.max(NOW);
        node.lease.waiting.retain(|&(_, until)| until > NOW);
    }

    /// A node that holds no leases has a state only while it leads.
    fn settle_other(&self, state: &mut State, at: usize) {
        let node = &mut state.nodes[at];
        node.lease = Lease::default();
        if node.leader.is_none() {
            (node.term, node.replica) = (0, state.head);
            state.applied[at] = state.log.len() as u8;
        }
    }

    fn forget_as_leader(&self, state: &mut State, at: usize) {
        let (cx, longest, node) = (self.cx, self.longest, &mut state.nodes[at]);
        let is_deposed = node.term < state.term;
        // A deposed leader whose last quorum has expired can never act again.
        node.leader.take_if(|leader| {
            let has_quorum = leader.quorum_at.is_some_and(|q| NOW < q + longest.bound);
            !has_quorum && !cx.has(Fault::GrantWithoutQuorum)
        });
        let Some(leader) = &mut node.leader else {
            node.timing = longest;
            return;
        };
        // All times that are older than the longest wait are alike.
        let long_ago = NOW - (longest.bound + longest.lease + cx.error);
        leader.quorum_at = leader.quorum_at.max(Some(NOW - longest.bound));
        leader.promised_since = leader.promised_since.max(long_ago);
        if let Some((elected_at, _)) = &mut leader.election {
            *elected_at = if is_deposed {
                long_ago
            } else {
                long_ago.max(*elected_at)
            };
        } else if node.replica.spans == leader.promised {
            // No longer leases are left to wait for.
            leader.promised_since = long_ago;
        }
        if is_deposed {
            leader.promised_since = long_ago;
        }
        let latest = node.replica.latest();
        let pending = node.replica.pending.map(|_| latest);
        for (peer, follower) in leader.followers.iter_mut().enumerate() {
            follower.expires_at = follower.expires_at.max(NOW);
            let is_stale = follower.acked < pending.unwrap_or(latest + 1);
            if is_stale && !cx.has(Fault::AnyAckCounts) {
                follower.acked = 0;
            }
            if !self.is_holder(peer % NODES) {
                // It has nothing to drain, so it acks at once.
                *follower = Follower {
                    acked: latest,
                    ..Follower::default()
                };
            } else if is_deposed
                || peer == usize::from(node.me)
                || (peer == NODES && !self.bounds.restarts)
            {
                // Only a commit reads the rest.
                *follower = Follower {
                    is_excused: follower.is_excused,
                    ..Follower::default()
                };
            }
        }
    }
}
