//! What may happen next, and its effect.

use super::{Entry, Fault, Grant, Logged, NODES, NOW, RESTARTED, State, World};
use crate::leases::bounds::Late;
use crate::leases::rules::{Allowed, Peer, Spans, Stage, require};

/// The numbers name nodes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Step {
    /// A tick passes on every clock but this one.
    Tick {
        missed_by: Option<usize>,
    },
    Elect(usize, Spans<u8>),
    Rescale(usize, Spans<u8>),
    /// A deposed leader gets one more response to its last heartbeats.
    LateResponse(usize),
    Decide {
        leader: usize,
        decision: Decision,
        is_late: bool,
    },
    AppendLateEntry,
    /// A grant on a pong that is `age` ticks old. The pong took no time, which gives the longest lease.
    Grant {
        leader: usize,
        to: usize,
        age: u8,
        is_late: bool,
    },
    DeliverLateGrant,
    Apply(usize),
    InstallSnapshot(usize),
    Open(usize),
    Drain(usize),
    /// A delayed ack needs no step of its own, because the leader may wait for any time before it acts on one.
    Ack(usize),
    Release(usize),
    Restart,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Decision {
    Opening,
    Lapse,
    Proposal(Peer),
    Commit,
}

impl World {
    /// Lists the steps within the bounds. The rules may still forbid them.
    pub(super) fn list_steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick { missed_by: None });
        for (at, node) in state.nodes.iter().enumerate() {
            let may_miss = state.left.missed_ticks > 0 || self.cx.has(Fault::ClockStopsInSleep);
            if may_miss && (self.is_holder(at) || node.leader.is_some()) {
                steps.push(Step::Tick {
                    missed_by: Some(at),
                });
            }
            if state.term <= self.bounds.elections && self.is_candidate(state, at) {
                steps.extend(self.timings.iter().map(|&timing| Step::Elect(at, timing)));
            }
            if node.leader.is_some() {
                self.list_grants(state, at, steps);
            }
            if self.is_holder(at) {
                self.list_steps_of_holder(state, at, steps);
            }
        }
        if let Some(leader) = state.leader() {
            self.list_decisions(state, leader, steps);
        }
        steps.extend(state.late_entry.map(|_| Step::AppendLateEntry));
        steps.extend(state.late_grant.map(|_| Step::DeliverLateGrant));
        if self.bounds.restarts && state.nodes[0].me != RESTARTED {
            steps.push(Step::Restart);
        }
    }

    fn list_grants(&self, state: &State, leader: usize, steps: &mut Vec<Step>) {
        for to in (0..NODES).filter(|&to| self.is_holder(to) && to != leader) {
            let grant = |age, is_late| Step::Grant {
                leader,
                to,
                age,
                is_late,
            };
            steps.push(grant(0, false));
            if self.bounds.late_grants {
                steps.push(grant(0, true));
                steps.extend((1..self.longest.lease).map(|age| grant(age, false)));
            }
        }
        if state.leader() != Some(leader) {
            steps.push(Step::LateResponse(leader));
        }
    }

    fn list_steps_of_holder(&self, state: &State, at: usize, steps: &mut Vec<Step>) {
        let node = &state.nodes[at];
        if !state.has_applied_all(at) {
            steps.push(Step::Apply(at));
            if self.bounds.snapshots && node.leader.is_none() {
                steps.push(Step::InstallSnapshot(at));
            }
        }
        match node.slots[0].stage {
            Stage::Closed | Stage::Open => {}
            Stage::Acquiring => steps.push(Step::Open(at)),
            Stage::Cancelled => steps.extend([Step::Open(at), Step::Drain(at)]),
            Stage::Draining | Stage::Forgotten => steps.push(Step::Drain(at)),
        }
        let mut moves = node.replica.moves();
        if moves.any(|(old, new)| node.me == old || node.me == new) {
            steps.push(Step::Ack(at));
        }
        if self.bounds.releases && !node.has_released {
            steps.push(Step::Release(at));
        }
    }

    /// A leader has one entry in flight at a time, beside a late one. Otherwise repeats would make the log endless.
    fn list_decisions(&self, state: &State, leader: usize, steps: &mut Vec<Step>) {
        let mut decide = |decision| {
            let step = |is_late| Step::Decide {
                leader,
                decision,
                is_late,
            };
            steps.push(step(false));
            let may_be_late = match self.bounds.late_entry {
                Late::Nothing => false,
                Late::Lapse => decision == Decision::Lapse,
                Late::Any => true,
            };
            steps.extend((may_be_late && state.left.may_delay_entry).then(|| step(true)));
        };
        if !state.is_opened {
            return decide(Decision::Opening);
        }
        if !state.has_applied_all(leader) {
            return;
        }
        let timing = state.nodes[leader].timing;
        if !state.head.spans.covers(timing) {
            decide(Decision::Opening);
        } else if state.head.spans != timing {
            decide(Decision::Lapse);
        }
        if state.left.proposals > 0 {
            decide(Decision::Proposal(state.nodes[0].me));
            decide(Decision::Proposal(state.nodes[1].me));
        }
        if state.head.pending.is_some() {
            decide(Decision::Commit);
        }
        if state.left.rescalings > 0 {
            let others = self.timings.iter().filter(|&&other| other != timing);
            steps.extend(others.map(|&other| Step::Rescale(leader, other)));
        }
    }

    pub(super) fn take(&self, state: &mut State, step: Step) -> Allowed {
        let cx = self.cx;
        match step {
            Step::Tick { missed_by } => self.tick(state, missed_by),
            Step::Elect(at, timing) => {
                (state.term, state.is_opened) = (state.term + 1, false);
                if !self.is_holder(at) {
                    self.catch_up(state, at);
                }
                state.nodes[at].timing = timing;
                state.nodes[at].elect(cx, state.term);
            }
            Step::Rescale(at, timing) => {
                state.left.rescalings -= 1;
                state.nodes[at].rescale(cx, timing);
            }
            Step::LateResponse(at) => {
                let node = &mut state.nodes[at];
                let sent_at = node.leader.as_ref().and_then(|leader| leader.quorum_at);
                node.hear_quorum(cx, sent_at.ok_or("it has sent no heartbeat")?);
            }
            Step::Decide {
                leader,
                decision,
                is_late,
            } => {
                let entry = self.decide(state, leader, decision)?;
                if is_late {
                    state.left.may_delay_entry = false;
                    state.late_entry = Some((state.nodes[leader].me, state.term, entry));
                } else {
                    self.append(state, entry);
                }
            }
            Step::AppendLateEntry => self.append_late_entry(state)?,
            Step::Grant {
                leader,
                to,
                age,
                is_late,
            } => {
                let grant = self.grant(state, leader, to, age)?;
                match is_late {
                    true => state.late_grant = Some((to as u8, grant)),
                    false => state.nodes[to].receive(cx, grant),
                }
            }
            Step::DeliverLateGrant => {
                let (to, grant) = state.late_grant.take().ok_or("no grant is on its way")?;
                state.nodes[usize::from(to)].receive(cx, grant);
            }
            Step::Apply(at) => self.apply_next(state, at),
            Step::InstallSnapshot(at) => {
                state.nodes[at].install(cx, state.head);
                state.applied[at] = state.log.len() as u8;
            }
            Step::Open(at) => state.nodes[at].open(cx, 0)?,
            Step::Drain(at) => state.nodes[at].drained(0)?,
            Step::Ack(at) => self.ack(state, at)?,
            Step::Release(at) => state.nodes[at].release(cx),
            Step::Restart => state.nodes[0].restart(cx, RESTARTED),
        }
        Ok(())
    }

    fn tick(&self, state: &mut State, missed_by: Option<usize>) {
        if missed_by.is_some() {
            state.left.missed_ticks = state.left.missed_ticks.saturating_sub(1);
        }
        let age = |time: &mut u8| *time = time.saturating_sub(1);
        for at in (0..NODES).filter(|&at| Some(at) != missed_by) {
            let node = &mut state.nodes[at];
            age(&mut node.lease.until);
            node.lease
                .waiting
                .iter_mut()
                .for_each(|(_, until)| age(until));
            if let Some(leader) = &mut node.leader {
                leader.election.iter_mut().for_each(|(at, _)| age(at));
                leader.quorum_at.iter_mut().for_each(age);
                age(&mut leader.promised_since);
                for follower in &mut leader.followers {
                    age(&mut follower.expires_at);
                }
            }
            if let Some((to, grant)) = &mut state.late_grant
                && usize::from(*to) == at
            {
                age(&mut grant.stamp);
            }
        }
    }

    fn decide(&self, state: &mut State, leader: usize, decision: Decision) -> Allowed<Entry> {
        let node = &mut state.nodes[leader];
        match decision {
            Decision::Opening => node.decide_opening(node.timing),
            Decision::Lapse => node.decide_lapse(self.cx, node.timing),
            Decision::Commit => node.decide_commit(self.cx),
            Decision::Proposal(owner) => {
                state.left.proposals -= 1;
                let (base, owners) = (node.decide_proposal(self.cx)?, [owner]);
                Ok(Entry::Proposed { base, owners })
            }
        }
    }

    pub(super) fn grant(
        &self,
        state: &mut State,
        leader: usize,
        to: usize,
        age: u8,
    ) -> Allowed<Grant> {
        let (to, stamp, node) = (state.nodes[to].me, NOW - age, &mut state.nodes[leader]);
        let length = node
            .leader
            .as_ref()
            .map_or(0, |leader| leader.promised.lease);
        let (term, map) = (node.term, node.grant(self.cx, to, stamp, length)?);
        Ok(Grant {
            term,
            to,
            stamp,
            map,
            length,
        })
    }

    /// The node responds to a ping of the newest leader.
    fn ack(&self, state: &mut State, at: usize) -> Allowed {
        let leader = state.leader().filter(|&leader| leader != at);
        let leader = leader.ok_or("no other node leads")?;
        let node = &mut state.nodes[at];
        node.learn(state.term);
        let (me, map) = (node.me, node.ack(self.cx).ok_or("it has not drained")?);
        state.nodes[leader].hear_ack(me, state.term, map);
        let latest = state.head.latest_map();
        state.has_gainer_acked |= latest.index == map && latest.places[0].owner == me;
        Ok(())
    }

    /// Raft takes an entry only from its leader.
    fn append_late_entry(&self, state: &mut State) -> Allowed {
        let (from, _, entry) = state.late_entry.take().ok_or("no entry is on its way")?;
        let leads = state.leader().is_some_and(|at| state.nodes[at].me == from);

        require(leads, "raft rejects it")?;
        self.append(state, entry);
        Ok(())
    }

    /// Raft commits an entry. Only proposals need an index, so they are numbered among themselves.
    pub(super) fn append(&self, state: &mut State, entry: Entry) {
        let is_proposal = matches!(entry, Entry::Proposed { .. });
        let index = if is_proposal {
            state.head.latest() + 1
        } else {
            0
        };
        let logged = Logged {
            index,
            term: state.term,
            epoch: index,
            entry,
        };
        let [old] = state.head.committed.places;
        let is_effective = state.head.apply(self.cx, &logged);
        state.log.push(logged);
        state.is_opened |= matches!(entry, Entry::Opened { .. });

        let [new] = state.head.committed.places;
        // A leader does not send its own ack.
        let gainer = state.nodes.iter().position(|node| node.me == new.owner);
        let acks_silently =
            gainer.is_some_and(|at| !self.is_holder(at) || state.leader() == Some(at));
        state.is_commit_wrong |= match new.owner == old.owner {
            true => new.epoch != old.epoch,
            false => new.epoch <= old.epoch || !(state.has_gainer_acked || acks_silently),
        };
        if is_effective && (is_proposal || state.head.pending.is_none()) {
            state.has_gainer_acked = false;
        }
    }

    pub(super) fn apply_next(&self, state: &mut State, at: usize) {
        state.nodes[at].apply(self.cx, &state.log[usize::from(state.applied[at])]);
        state.applied[at] += 1;
    }
}
