//! What a node's engine is told and says goes into the record, and is judged there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use funk::engine::replicated::{Change, Pending};
use funk::engine::{Engine, Event, Input, LeaseView, NodeState, Output};
use funk::ids::{ClusterId, LogIndex, RaftId, Term};
use funk::log_message::LogMessage;
use funk::observer::Observer;
use funk::time::Time;
use funk::{Balance, Epoch, MemberKind, ShardId};

use super::DiskFault;
use super::{Phase, Record, RunView, Shared};
use crate::invariants::i4_acked::newest_epoch;
use crate::invariants::i7_states::States;
use crate::invariants::{Verdict, Violation, i5_fewest_moves, unmoved};
use crate::stack::trace::Mark;

/// For how long a node may be down without its leader's knowing.
const UNNOTICED: Duration = Duration::from_secs(1);

/// The observer of one run of a node.
pub struct Watcher {
    pub(super) shared: Shared,
    pub(super) node: usize,
}

impl Record {
    fn applied(
        &mut self,
        node: usize,
        cluster: Option<ClusterId>,
        index: LogIndex,
        term: Term,
        change: &Change,
    ) {
        if let Some(cluster) = cluster {
            let logs = self.logs.entry(cluster).or_default();
            let verdict = logs.applied(node, index, term);
            self.note(verdict);
        }
        let Change::Committed { map } = change else {
            return;
        };
        match self.maps.applied(map) {
            Ok(None) => {}
            Ok(Some(base)) => {
                self.tally.add("maps committed");
                let verdict = self.acked.committed(&base, map);
                self.note(verdict);
                self.phase = Phase::InForce;
            }
            Err(violation) => self.note(Err(violation)),
        }
    }

    fn leads(&mut self, node: usize, engine: &Engine, term: Term, is_leader: bool) {
        let Some(run) = &mut self.nodes[node].run else {
            return;
        };
        let began = is_leader && !run.leads;
        run.leads = is_leader;
        if !is_leader {
            return;
        }
        if let Some(cluster) = engine.cluster() {
            let logs = self.logs.entry(cluster).or_default();
            let verdict = logs.elected(term, &engine.config().instance);
            self.note(verdict);
        }
        if began {
            self.elections.push((node, term));
        }
        if began && term > self.newest_term {
            self.newest_term = term;
            self.tally.add("leader changes");
            if let Some(phase) = phase_name(self.phase) {
                self.tally.add(phase);
            }
            self.mark(Some(node), Mark::Elected(term));
        }
    }

    /// The engine has taken an input in.
    fn look(&mut self, node: usize, engine: &Engine) {
        let Some(run) = &mut self.nodes[node].run else {
            return;
        };
        let installs = std::mem::take(&mut run.installs);
        run.leader = engine.leader().cloned();
        run.role = engine.role();
        let before = run.committed.clone();
        let instance = run.instance.clone();
        run.pending = engine.pending().cloned();
        let map = engine.committed();
        if !Arc::ptr_eq(map, &before) {
            run.committed = map.clone();
            if map.index() != before.index() {
                if installs {
                    // Whoever made the snapshot has applied the map; its engine may hear of it later.
                    let verdict = self.maps.applied(map).map(drop);
                    self.note(verdict);
                }
                let verdict = self.maps.seen(before.index(), map, installs);
                self.note(verdict);
            }
        }
        let Some(pending) = engine.pending() else {
            return;
        };
        let index = pending.map.index();
        if index > self.last_proposed {
            self.proposed(engine, pending);
        }
        if engine.acked() == Some(index) && self.acked.acked(index, &instance) {
            let by = self.acked.count_of(index, &self.ack_set);
            if let Phase::Draining(count) = &mut self.phase {
                *count = by;
            }
        }
    }

    /// A proposal is applied for the first time anywhere.
    fn proposed(&mut self, engine: &Engine, pending: &Pending) {
        self.tally.add("maps proposed");
        let in_force = self.maps.last().map_or(LogIndex(0), |map| map.index());
        if self.last_proposed > in_force {
            self.tally.add("maps superseded");
        }
        self.last_proposed = pending.map.index();
        self.ack_set = pending.ack_set.clone();
        self.phase = Phase::Draining(0);
        let base = engine.committed();
        // Measured loads are not the weights of the map, and an operator may want shards where the balance does not.
        self.pins |= engine.config().settings.balance == Balance::Measured;
        let orders = engine.orders();
        let is_ordered = orders.frozen || !orders.pins.is_empty();
        // Rules T2 and T4 put the balance off. The scenario counts the moves of a whole rollout.
        let is_planned = ["funk.version", "funk.prepares"]
            .iter()
            .any(|tag| engine.config().tags.get(tag).is_some());
        let slack = match self.pins || is_ordered || is_planned {
            true => base.shards() as usize,
            false => 0,
        };
        let verdict = i5_fewest_moves::check(base, &pending.map, slack, None);
        self.note(verdict);
    }

    fn put_out(&mut self, node: usize, engine: &Engine, now: Time, output: &Output) {
        let Some(run) = &mut self.nodes[node].run else {
            return;
        };
        match output {
            Output::Open(shards) => {
                let all = engine.committed().shards() as usize;
                run.open.resize(all.max(run.open.len()), Epoch(0));
                for &(shard, epoch) in shards {
                    run.open[shard.0 as usize] = epoch;
                }
                for &(shard, _) in shards {
                    if self.is_open_twice(shard) {
                        self.opened_twice.insert(shard);
                    }
                }
                self.mark_serving(node, || Mark::Opened(shards.clone()));
                self.look_for_the_end_of_the_hand_over();
            }
            Output::Close(shards) => {
                let stays = run.state != NodeState::Stopping && run.state != NodeState::Invalid;
                let mut verdict = Ok(());
                for &(shard, epoch) in shards {
                    // What was not open yet may be closed as well.
                    if let Some(open) = run.open.get_mut(shard.0 as usize) {
                        *open = Epoch(0);
                    }
                    let pending = engine.pending().map(|pending| pending.map.as_ref());
                    let committed = engine.committed();
                    if stays && !run.leaving {
                        let closed =
                            unmoved::closed(&run.instance, committed, pending, shard, epoch);
                        verdict = verdict.and(closed);
                    }
                }
                self.note(verdict);
                self.shards_closed(shards);
                self.mark_serving(node, || {
                    Mark::Closed(shards.iter().map(|(shard, _)| *shard).collect())
                });
            }
            Output::Lease(view) => {
                if view.generation != run.lease.generation
                    && run.open.iter().any(|epoch| epoch.0 > 0)
                {
                    self.tally.add("leases lapsed while serving");
                }
                if let Some(run) = &mut self.nodes[node].run {
                    run.lease = *view;
                }
                self.mark(Some(node), Mark::Lease(view.until.since(now)));
            }
            Output::Propose { message, .. } => match message {
                LogMessage::ProposedShardMap { .. } => self.phase = Phase::Proposed,
                LogMessage::ShardMapCommitted { .. } => self.phase = Phase::Deciding,
                _ => {}
            },
            Output::Event(event) => {
                let verdict = run.states.event(event, engine.committed());
                run.counters = engine.counters().iter().collect();
                run.state = run.states.state();
                if matches!(event, Event::Superseded { .. }) {
                    run.gives_way = true;
                    run.lease = LeaseView::default();
                    self.tally.add("runs superseded");
                }
                self.note(verdict);
                if self.trace.is_some() {
                    self.mark(Some(node), Mark::Event(Box::new(event.clone())));
                }
            }
            Output::Routes(_) => {
                let present = || {
                    let members = engine.members().values();
                    members.filter(|member| {
                        member.is_present() && member.kind != MemberKind::NonMember
                    })
                };
                run.present = present().map(|member| member.instance.clone()).collect();
                run.tags = present()
                    .map(|member| (member.instance.node.clone(), member.tags.clone()))
                    .collect();
                run.counters = engine.counters().iter().collect();
            }
            Output::ChangeMembers(change) => {
                let verdict = self.leaves_a_quorum(&change.voters);
                self.note(verdict);
            }
            Output::AbandonLog => self.restarted(node),
            Output::Left => {
                if let Some(shard) = run.held.first().filter(|_| !run.gives_way) {
                    let what = format!(
                        "{} has left, and has not released shard {shard}",
                        run.instance
                    );
                    self.note(Err(Violation::new("M13", what)));
                }
            }
            Output::Send { to, message } if self.trace.is_some() => {
                self.mark(Some(node), Mark::Sent(to.clone(), message.clone()));
            }
            _ => {}
        }
    }

    /// Rule M2: a configuration that a leader asks for has a quorum of voters that are there. Those that went down just
    /// now count as there: nobody can know it yet.
    fn leaves_a_quorum(&self, voters: &BTreeSet<RaftId>) -> Verdict {
        let is_there = |id: &&RaftId| {
            let node = self
                .nodes
                .iter()
                .find(|node| node.raft.as_ref() == Some(id));
            node.is_some_and(|node| {
                let since = node.down_since;
                since.is_none_or(|since| self.now < since + UNNOTICED)
            })
        };
        let there = voters.iter().filter(is_there).count();
        if there * 2 > voters.len() {
            return Ok(());
        }
        let what =
            format!("the leader asks for the voters {voters:?}, of which {there} are running");
        Err(Violation::new("M2", what))
    }

    /// The node is about to apply its log from the beginning.
    fn restarted(&mut self, node: usize) {
        self.logs.values_mut().for_each(|logs| logs.restarted(node));
    }

    fn mark_serving(&mut self, node: usize, change: impl FnOnce() -> Mark) {
        if self.trace.is_none() {
            return;
        }
        self.mark(Some(node), change());
        let run = self.nodes[node].run.as_ref();
        let open = run.map_or(0, |run| run.open.iter().filter(|epoch| epoch.0 > 0).count());
        self.mark(Some(node), Mark::Serving(open));
    }

    /// A hand-over is over when its map is in force everywhere and what was gained is served.
    fn look_for_the_end_of_the_hand_over(&mut self) {
        let Some(map) = self.maps.last().filter(|_| self.phase == Phase::InForce) else {
            return;
        };
        let epoch = newest_epoch(map);
        let mut gained = (0..map.shards())
            .map(ShardId)
            .filter(|&shard| map.epoch(shard) == epoch);
        let served = |shard: ShardId| {
            let owner = map.owner(shard);
            self.runs().any(|(_, run)| {
                Some(&run.instance) == owner && run.open.get(shard.0 as usize) == Some(&epoch)
            })
        };
        if gained.all(served) {
            self.phase = Phase::None;
        }
    }
}

/// The situation in which a leader was lost, by name.
fn phase_name(phase: Phase) -> Option<&'static str> {
    Some(match phase {
        Phase::None => return None,
        Phase::Proposed => "leader changed before a proposal committed",
        Phase::Draining(0) => "leader changed before the first ack",
        Phase::Draining(_) => "leader changed between acks",
        Phase::Deciding => "leader changed between the last ack and the commit",
        Phase::InForce => "leader changed after the commit",
    })
}

impl Observer for Watcher {
    fn input(&self, engine: &Engine, _: Time, input: &Input) {
        let mut record = self.shared.lock();
        let node = self.node;
        if record.nodes[node].run.is_none() {
            let started_at = record.now;
            record.nodes[node].run = Some(RunView {
                instance: engine.config().instance.clone(),
                committed: engine.committed().clone(),
                pending: None,
                lease: LeaseView::default(),
                open: Vec::new(),
                guards: BTreeMap::new(),
                awake_at: Duration::ZERO,
                leads: false,
                leader: None,
                present: Vec::new(),
                tags: BTreeMap::new(),
                state: engine.state(),
                role: engine.role(),
                states: States::default(),
                installs: false,
                counters: BTreeMap::new(),
                settled_at: None,
                leaving: false,
                started_at,
                gives_way: false,
                held: BTreeSet::new(),
            });
            let is_new = std::mem::take(&mut record.nodes[node].store_is_lost);
            record.nodes[node].disk.is_new = is_new;
            record.nodes[node].down_since = None;
            if record.nodes[node].disk.fault == Some(DiskFault::Damaged) {
                let what = format!("{} starts with a corrupt store", engine.config().instance);
                record.note(Err(Violation::new("damage", what)));
            }
            let config = engine.config();
            record.nodes[node].disk.opened = Some(config.store);
            record.nodes[node].raft = Some(RaftId {
                node: config.instance.node.clone(),
                store: config.store,
            });
            record.tally.add("runs of nodes");
            record.restarted(node);
        }
        match input {
            Input::Applied {
                index,
                term,
                change,
            } => record.applied(node, engine.cluster(), *index, *term, change),
            Input::Installed(_) => {
                record.tally.add("snapshots installed");
                if engine.pending().is_some() {
                    record.tally.add("snapshots installed during a change");
                }
                if let Some(run) = &mut record.nodes[node].run {
                    run.installs = true;
                }
            }
            Input::Leadership(leadership) => {
                record.leads(node, engine, leadership.term, leadership.is_leader);
            }
            Input::RaftMembers(members) => {
                record.nodes[node].voters.clone_from(&members.voters);
            }
            Input::StoreReplaced(store) => {
                if let Some(raft) = &mut record.nodes[node].raft {
                    raft.store = *store;
                }
            }
            Input::Leave => {
                if let Some(run) = &mut record.nodes[node].run {
                    run.leaving = true;
                }
            }
            Input::Stop | Input::Superseded { .. } => {
                if let Some(run) = &mut record.nodes[node].run {
                    run.leaving = true;
                }
            }
            Input::Message { from, message } if record.trace.is_some() => {
                let mark = Mark::Received(from.instance.node.clone(), message.clone());
                record.mark(Some(node), mark);
            }
            _ => {}
        }
    }

    fn handled(&self, engine: &Engine, _: Time) {
        let mut record = self.shared.lock();
        // At once: the leader that gave a drain up may be gone when its proposal is looked at.
        record.pins |= engine.counters().count("drains given up") > 0;
        if let Some(run) = &mut record.nodes[self.node].run {
            run.awake_at = turmoil::sim_elapsed().unwrap_or_default();
        }
        record.look(self.node, engine);
        record.mark_phase();
    }

    fn output(&self, engine: &Engine, now: Time, output: &Output) {
        let mut record = self.shared.lock();
        // A hook that failed, or an application that was behind for too long: the shard may be placed elsewhere.
        record.pins |= matches!(output, Output::Event(Event::AcquireFailed { .. }));
        record.put_out(self.node, engine, now, output);
        record.mark_phase();
    }
}
