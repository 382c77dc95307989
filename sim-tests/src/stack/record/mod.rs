//! What all nodes of a run have done so far, and whether an invariant was broken by it.
//!
//! Every node's [`Watcher`] writes into the one record; the invariants that concern events are checked as the events
//! come, those that concern a moment of true time after every step of the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use funk::engine::replicated::Pending;
use funk::engine::shard_map::ShardMap;
use funk::engine::{LeaseView, NodeState, Role};
use funk::ids::{ClusterId, LogIndex, RaftId, StoreId, Term};
use funk::internal::lock;
use funk::time::Time;
use funk::{Epoch, Instance, NodeId, NodeStatus, OwnedShard, ShardGuard, ShardId};

use super::carts;
use super::entities::EntityRecord;
use super::plan::Phase;
use super::trace::{Mark, Trace};
use crate::invariants::i2_same_maps::SameMaps;
use crate::invariants::i3_fencing::Fencing;
use crate::invariants::i4_acked::Acked;
use crate::invariants::i6_raft::RaftLogs;
use crate::invariants::i7_states::States;
use crate::invariants::{Final, Serving, Verdict, Violation};
use crate::invariants::{i1_single_owner, i8_recovery, i11_fault_tolerance};
use crate::tally::Tally;

mod watcher;

pub use watcher::Watcher;

/// What is violated when a node does not start, or a task of it panics.
pub(super) const NODE_RUNS: &str = "a node runs";

/// What is to fail at a disk that works so far, or is wrong with it. Of each disk one at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskFault {
    /// The power goes at an operation.
    PowerEnds,
    /// An fsync fails.
    SyncFails,
    /// An fsync never returns.
    SyncHangs,
    /// There is little room.
    Full,
    /// A byte is another one.
    Damaged,
}

/// The disk of a node, through all its runs.
#[derive(Debug)]
pub(super) struct DiskView {
    /// Nothing of a log would survive a loss of power.
    pub(super) is_volatile: bool,
    pub(super) fault: Option<DiskFault>,
    /// It says that it has written what it has not.
    pub(super) lies: bool,
    /// The node's latest run was started with an empty one.
    pub(super) is_new: bool,
    /// The store that the node's latest run found at its start.
    pub(super) opened: Option<StoreId>,
    /// An earlier copy of it was restored since the latest run.
    pub(super) is_set_back: bool,
    /// How often it had failed when the fault was set up.
    pub(super) failures: u64,
    /// For how long the node is down when the fault has struck.
    pub(super) down: Duration,
    /// The record was told how the latest run has ended.
    pub(super) is_told: bool,
    /// Whether it had the file of the entities at the latest look, and a draft of one.
    pub(super) entity_files: (bool, bool),
}

impl Default for DiskView {
    fn default() -> Self {
        Self {
            is_volatile: true,
            fault: None,
            lies: false,
            is_new: true,
            opened: None,
            is_set_back: false,
            failures: 0,
            down: Duration::ZERO,
            is_told: false,
            entity_files: (false, false),
        }
    }
}

/// A guard in flight.
#[derive(Debug)]
struct Held {
    shard: ShardId,
    /// Of the lease.
    generation: u64,
    /// A future that the library runs has it.
    in_service: bool,
    /// When the lease under it was found to have lapsed.
    lapsed_at: Option<Duration>,
}

/// What one run of a node does, as its observer saw it.
#[derive(Debug)]
pub(super) struct RunView {
    pub(super) instance: Instance,
    pub(super) committed: Arc<ShardMap>,
    pub(super) pending: Option<Pending>,
    pub(super) lease: LeaseView,
    pub(super) open: Vec<Epoch>,
    /// Guards in flight, by their numbers.
    guards: BTreeMap<u64, Held>,
    /// When its tasks were last seen to run.
    awake_at: Duration,
    pub(super) leads: bool,
    pub(super) leader: Option<NodeId>,
    pub(super) present: Vec<Instance>,
    /// Of each node that it holds for present: the tags that it knows.
    tags: BTreeMap<NodeId, Arc<funk::engine::Tags>>,
    pub(super) state: NodeState,
    pub(super) role: Role,
    states: States,
    installs: bool,
    pub(super) counters: BTreeMap<&'static str, u64>,
    /// When it last reported the cluster settled.
    pub(super) settled_at: Option<Duration>,
    /// Whether it is asked to leave: it may close what no map takes away.
    pub(super) leaving: bool,
    started_at: Duration,
    /// A newer run of its node is there.
    gives_way: bool,
    /// What its service has acquired and not released.
    held: BTreeSet<ShardId>,
}

impl RunView {
    /// Whether it takes itself for the leader: raft says so, and it has not given up for want of a quorum.
    pub(super) fn acts(&self) -> bool {
        self.leads && self.leader.as_ref() == Some(&self.instance.node)
    }
}

/// How long after the start of a run a change that takes its node out may still be under way.
const CHANGES_OVERLAP: Duration = Duration::from_secs(5);

/// A node, through all its runs.
#[derive(Debug, Default)]
pub(super) struct NodeView {
    pub(super) run: Option<RunView>,
    /// Voters by the latest raft configuration that it knew.
    pub(super) voters: Vec<BTreeSet<RaftId>>,
    /// It is down, and will come back with an empty store.
    pub(super) store_is_lost: bool,
    /// It is leaving, and will come back with its data.
    pub(super) keeps_disk: bool,
    /// The raft member that was told to leave last.
    pub(super) leaving: Option<RaftId>,
    pub(super) disk: DiskView,
    /// Its raft member, as of its present or latest run.
    pub(super) raft: Option<RaftId>,
    /// Since when it has been down.
    down_since: Option<Duration>,
}

impl NodeView {
    /// The raft member of this node that the others may be taking out, or about to.
    pub(super) fn may_be_taken_out(&self, now: Duration) -> Option<&RaftId> {
        let run = self.run.as_ref();
        let is_back = run.is_some_and(|run| !run.leaving && now > run.started_at + CHANGES_OVERLAP);
        self.leaving.as_ref().filter(|_| !is_back)
    }
}

/// Everything that was seen.
#[derive(Debug, Default)]
pub struct Record {
    pub(super) now: Duration,
    pub(super) nodes: Vec<NodeView>,
    pub(super) maps: SameMaps,
    acked: Acked,
    pub(super) fencing: Fencing,
    pub(super) carts: carts::Store,
    pub(super) entities: EntityRecord,
    /// When a wall clock last stepped.
    pub(super) wall_stepped_at: Option<Duration>,
    /// By cluster: what a node wrote before it abandoned a provisional log is another log.
    pub(super) logs: BTreeMap<ClusterId, RaftLogs>,
    pub(super) tally: Tally,
    /// Shards may stay where they are although balance would move them.
    pins: bool,
    pub(super) phase: Phase,
    pub(super) ack_set: Arc<BTreeSet<Instance>>,
    pub(super) last_proposed: LogIndex,
    /// Shards that a node has opened while another one had them open, with or without a lease.
    opened_twice: BTreeSet<ShardId>,
    pub(super) newest_term: Term,
    /// Elections whose leader's log is still to be looked at.
    elections: Vec<(usize, Term)>,
    guards_given: u64,
    violation: Option<Violation>,
    calm: bool,
    /// When the last fault that has struck is over, if no other strikes.
    pub(super) troubled_until: Duration,
    /// For each slow disk, when it was to recover and how long its fsyncs took until then.
    pub(super) slow_disks: Vec<(Duration, Duration)>,
    /// The latest time at which something happens that nodes need a while to notice.
    last_unnoticed: Duration,
    /// No fault strikes: a disk is about to be set back, or the node has not caught up since.
    pub(super) faults_held_off: bool,
    pub(super) trace: Option<Trace>,
    /// The phase that the trace was told of.
    traced_phase: Phase,
}

/// The record, shared by the world, the observers and the services.
#[derive(Clone, Debug, Default)]
pub struct Shared(Arc<Mutex<Record>>);

impl Shared {
    /// A record of so many nodes.
    pub fn new(nodes: usize, trace: Option<Trace>) -> Self {
        let record = Record {
            nodes: (0..nodes).map(|_| NodeView::default()).collect(),
            trace,
            ..Record::default()
        };
        Self(Arc::new(Mutex::new(record)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Record> {
        lock(&self.0)
    }

    /// The observer of a run of this node that is about to begin.
    pub fn watcher(&self, node: usize) -> Arc<Watcher> {
        let mut record = self.lock();
        record.nodes[node].run = None;
        record.mark(Some(node), Mark::Started);
        Arc::new(Watcher {
            shared: self.clone(),
            node,
        })
    }

    /// Whether the faults are over.
    pub fn is_calm(&self) -> bool {
        self.lock().calm
    }

    pub(super) fn set_calm(&self) {
        self.lock().calm = true;
    }

    pub(super) fn guard_given(&self, node: usize, guard: &ShardGuard, in_service: bool) -> u64 {
        let mut record = self.lock();
        record.guards_given += 1;
        let number = record.guards_given;
        if let Some(run) = &mut record.nodes[node].run {
            let held = Held {
                shard: guard.shard(),
                generation: guard.lease_generation(),
                in_service,
                lapsed_at: None,
            };
            run.guards.insert(number, held);
        }
        // Nothing was awaited since it was taken.
        if !guard.is_valid() {
            let shard = guard.shard();
            let what =
                format!("node {node} hands out a guard on shard {shard} that is already invalid");
            record.note(Err(Violation::new("S4", what)));
        }
        number
    }

    pub(super) fn guard_released(&self, node: usize, number: u64) {
        if let Some(run) = &mut self.lock().nodes[node].run {
            run.guards.remove(&number);
        }
    }

    /// The run of the node that there is now.
    pub(super) fn instance(&self, node: usize) -> Option<Instance> {
        let record = self.lock();
        let run = record.nodes[node].run.as_ref();
        run.map(|run| run.instance.clone())
    }

    pub(super) fn write(&self, from: &Instance, shard: ShardId, epoch: Epoch, live: bool) -> bool {
        let mut record = self.lock();
        let written = record.fencing.write(shard, epoch, from, live);
        let is_accepted = written == Ok(true);
        record.note(written.map(drop));
        is_accepted
    }

    /// A hook of the service has ended: it holds these shards, or does not any more.
    pub(super) fn hook_ended(&self, node: usize, shards: &[OwnedShard], holds: bool) {
        let mut record = self.lock();
        let Some(run) = &mut record.nodes[node].run else {
            return;
        };
        for OwnedShard { shard, .. } in shards {
            if holds {
                run.held.insert(*shard);
            } else {
                run.held.remove(shard);
            }
        }
    }

    pub(super) fn note_failed_hook(&self, shards: usize) {
        let mut record = self.lock();
        record.pins = true;
        record
            .tally
            .add_many("acquire hooks that failed", shards as u64);
    }
}

impl Record {
    pub(super) fn note(&mut self, verdict: Verdict) {
        if let Err(violation) = verdict
            && self.violation.is_none()
        {
            self.mark_violation(&violation);
            self.violation = Some(violation);
        }
    }

    /// Tells the trace of a violation, once.
    pub(super) fn mark_violation(&mut self, violation: &Violation) {
        let text = violation.to_string();
        if self.trace.as_ref().is_some_and(|trace| !trace.holds(&text)) {
            self.mark(None, Mark::Violation(text));
        }
    }

    pub(super) fn mark(&mut self, node: Option<usize>, mark: Mark) {
        let now = turmoil::sim_elapsed().unwrap_or(self.now);
        if let Some(trace) = &mut self.trace {
            trace.add(now, node, mark);
        }
    }

    /// Tells the trace where the hand-over stands, if that has changed.
    fn mark_phase(&mut self) {
        if self.trace.is_some() && self.traced_phase != self.phase {
            self.traced_phase = self.phase;
            self.mark(None, Mark::Phase(self.phase));
        }
    }

    /// The first invariant that was broken.
    pub(super) fn violation(&mut self) -> Option<Violation> {
        self.violation.take()
    }

    /// The elections of this node whose leader's log is still to be looked at.
    pub(super) fn take_elections(&mut self, node: usize) -> Vec<Term> {
        let elections = std::mem::take(&mut self.elections);
        let (of_node, others) = elections.into_iter().partition(|(at, _)| *at == node);
        self.elections = others;
        let of_node: Vec<(usize, Term)> = of_node;
        of_node.into_iter().map(|(_, term)| term).collect()
    }

    /// Whether the run of this node is past its start.
    pub(super) fn has_begun(&self, node: usize) -> bool {
        let run = self.nodes[node].run.as_ref();
        run.is_some_and(|run| run.state != NodeState::Starting)
    }

    /// A node's power is cut, or it has ended.
    pub(super) fn ended(&mut self, node: usize) {
        if let Some(run) = self.nodes[node].run.take() {
            self.nodes[node].down_since = Some(self.now);
            self.unnoticed_at(Duration::ZERO);
            for (name, count) in &run.counters {
                self.tally.add_many(name, *count);
            }
        }
    }

    /// All stores are lost. The indexes and terms of the next cluster begin anew.
    pub(super) fn forget_cluster(&mut self) {
        self.maps = SameMaps::default();
        self.acked = Acked::default();
        self.last_proposed = LogIndex(0);
        self.newest_term = Term(0);
        self.phase = Phase::None;
    }

    /// What happens until `after` from now is noticed only later.
    pub(super) fn unnoticed_at(&mut self, after: Duration) {
        self.last_unnoticed = self.last_unnoticed.max(self.now + after);
    }

    /// I11, for a node that reports itself settled. Nothing is required within `detection` of a failure.
    pub(super) fn check_settled(&mut self, status: &NodeStatus, detection: Duration) {
        if self.now < self.last_unnoticed + detection {
            return;
        }
        let running = self.nodes.iter().filter(|node| node.run.is_some());
        let live: BTreeSet<&RaftId> = running.filter_map(|node| node.raft.as_ref()).collect();
        let is_leader =
            |node: &&NodeView| node.raft.as_ref().map(|id| &id.node) == status.leader.as_ref();
        let Some(leader) = self.nodes.iter().find(is_leader) else {
            return;
        };
        let verdict = i11_fault_tolerance::check(status, &leader.voters, &live);
        self.tally.add("settled clusters checked");
        self.note(verdict);
    }

    /// I1, at one moment of true time; `clocks`: what each node's lease clock shows now.
    pub(super) fn check_owners(&mut self, clocks: &[Option<Time>]) {
        let shards = self.runs().map(|(_, run)| run.open.len()).max();
        let shards = shards.unwrap_or_default();
        // Two nodes can hold a shard only if both have it open, or one of them has a guard on it.
        let mut suspects = std::mem::take(&mut self.opened_twice);
        suspects.retain(|&shard| self.is_open_twice(shard));
        self.opened_twice.clone_from(&suspects);
        let mut guards: Vec<Vec<u32>> = vec![Vec::new(); self.nodes.len()];
        for (at, run) in self.runs() {
            let current = run
                .guards
                .values()
                .filter(|held| held.generation == run.lease.generation);
            for held in current {
                let live = &mut guards[at];
                live.resize(shards, 0);
                live[held.shard.0 as usize] += 1;
                suspects.insert(held.shard);
            }
        }
        let serving = self.runs().map(|(at, run)| Serving {
            instance: &run.instance,
            leased: clocks[at].is_some_and(|clock| clock < run.lease.until),
            open: &run.open,
            guards: &guards[at],
        });
        let serving: Vec<Serving<'_>> = serving.collect();
        let verdict = i1_single_owner::check(&serving, suspects.into_iter());
        self.note(verdict);
    }

    fn is_open_twice(&self, shard: ShardId) -> bool {
        let tokens = self
            .runs()
            .filter_map(|(_, run)| run.open.get(shard.0 as usize));
        tokens.filter(|token| token.0 > 0).count() > 1
    }

    /// S6: where the lease has lapsed, the library drops the futures of services that run under it. Not in the moment of the
    /// lapse, and not while the node stands still: but before the node is seen to do anything later.
    pub(super) fn check_futures(&mut self, clocks: &[Option<Time>]) {
        let mut verdict = Ok(());
        for (node, clock) in self.nodes.iter_mut().zip(clocks) {
            let Some(run) = &mut node.run else { continue };
            let is_valid = clock.is_some_and(|clock| clock < run.lease.until);
            for held in run.guards.values_mut().filter(|held| held.in_service) {
                if is_valid && held.generation == run.lease.generation {
                    continue;
                }
                let lapsed_at = *held.lapsed_at.get_or_insert(self.now);
                if run.awake_at > lapsed_at {
                    let (shard, instance) = (held.shard, &run.instance);
                    let what = format!(
                        "{instance} still serves shard {shard}: the lease expired at {lapsed_at:?} at the latest"
                    );
                    verdict = Err(Violation::new("S6", what));
                }
            }
        }
        self.note(verdict);
    }

    /// I8, for the nodes at these places, which are all that should be there.
    pub(super) fn check_recovered(&self, up: &[usize], clocks: &[Option<Time>]) -> Verdict {
        let finals = up.iter().map(|&at| {
            let run = self.nodes[at].run.as_ref()?;
            Some(Final {
                instance: &run.instance,
                leader: run.leader.as_ref(),
                leads: run.leads,
                committed: &run.committed,
                pending: run.pending.is_some(),
                present: run.present.clone(),
                serving: Serving {
                    instance: &run.instance,
                    leased: clocks[at].is_some_and(|clock| clock < run.lease.until),
                    open: &run.open,
                    guards: &[],
                },
            })
        });
        let finals: Option<Vec<_>> = finals.collect();
        let Some(finals) = finals else {
            return Err(Violation::new("I8", "a node does not run"));
        };
        i8_recovery::check(&finals, self.pins)?;
        let mut runs = up.iter().filter_map(|&at| self.nodes[at].run.as_ref());
        let Some(first) = runs.next() else {
            return Ok(());
        };
        for run in runs {
            if run.tags != first.tags {
                let what = format!(
                    "{} knows other tags than {}: {:?} and {:?}",
                    run.instance, first.instance, run.tags, first.tags
                );
                return Err(Violation::new("I8", what));
            }
        }
        Ok(())
    }

    fn runs(&self) -> impl Iterator<Item = (usize, &RunView)> + Clone {
        let runs = self.nodes.iter().enumerate();
        runs.filter_map(|(at, node)| Some((at, node.run.as_ref()?)))
    }

    /// The node that leads the newest term, as raft on it says.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |(at, run): (usize, &RunView)| run.leads.then_some(at);
        self.runs().filter_map(leads).last()
    }

    /// How many maps came into force.
    pub(super) fn maps(&self) -> usize {
        self.maps.count()
    }

    /// How many of those who must acknowledge the latest proposal have.
    pub(super) fn acks(&self) -> usize {
        self.acked.count_of(self.last_proposed, &self.ack_set)
    }

    /// Whether shards may stay where they are although balance would move them.
    pub(super) fn pins(&self) -> bool {
        self.pins
    }

    /// Counts of the resource that checks tokens.
    pub(super) fn finish(&mut self) {
        for at in 0..self.nodes.len() {
            self.ended(at);
        }
        let (accepted, rejected) = (self.fencing.accepted, self.fencing.rejected);
        self.tally.add_many("guarded writes accepted", accepted);
        self.tally
            .add_many("guarded writes rejected by token", rejected);
        self.tally.add_many("guards given", self.guards_given);
    }
}
