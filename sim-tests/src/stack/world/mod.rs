//! A run of the whole stack: production nodes in the simulated network, a load, faults, and every invariant after every
//! step.

mod phases;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::ids::BootId;
use funk::internal::lock;
use funk::recover::force_new_cluster_on;
use funk::time::Time;
use funk::versions::VersionRange;
use funk::wal::sim_disk::SimDisk;
use funk::{Balance, Builder, Cluster, NodeId, Timing};
use funk_sim::runner::Watchdog;
use funk_sim::{Clock, Names, Network, NodeOptions, SimCluster, SimulationConfig};

use super::disk_faults::{self, Found};
use super::entities::Workload;
use super::faults::Faults;
use super::gateways;
use super::operations::{self, Operation};
use super::over_http;
use super::plan::{NodePlan, Plan, Transport};
use super::record::Shared;
use super::service::{Registers, Replica};
use super::trace::{Mark, Trace};
use super::travellers::Journeys;
use super::workload::{self, Caller, History};
use crate::invariants::{Verdict, Violation};
use crate::tally::Tally;

/// What a run that held came to.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Situations reached.
    pub tally: Tally,
    /// Simulated time.
    pub simulated: Duration,
    /// From the last fault until all was well.
    pub recovered_in: Duration,
    /// Hash over all messages: of one plan always the same.
    pub fingerprint: u64,
}

/// An invariant that was broken.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Which, and how.
    pub violation: Violation,
    /// When.
    pub at: Duration,
    /// Situations reached until then.
    pub tally: Tally,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:?}: {}", self.at, self.violation)
    }
}

/// A release and its configuration.
#[derive(Clone)]
pub(super) struct Installed {
    versions: VersionRange,
    /// The node's first disk, if its entities are to be migrated.
    first_disk: Option<SimDisk>,
    timing: Timing,
    pub(super) app_version: &'static str,
    /// It joins the existing cluster and never forms one.
    pub(super) only_joins: bool,
    /// A new cluster is recovered from this disk, the node's own, before its next start.
    pub(super) recovers: Option<SimDisk>,
}

/// Gives a starting node the stored data of an earlier release (rule D7): entities in snapshots, or a file of format 1.
fn prepare_migration(disk: &SimDisk, is_format_1: bool, run: u64, shared: &Shared) {
    if !is_format_1 {
        return disk.keep_entities_in_memory(run == 1);
    }
    // Every second start, so that the next one continues a migration that a crash has interrupted.
    if run.is_multiple_of(2) && funk_state::internal::rewrite_in_format_1(disk).is_ok() {
        shared.lock().tally.add("entity files of format 1 opened");
    }
}

/// The whole world of one run.
pub struct World {
    /// What it is made from.
    pub plan: Plan,
    /// The nodes, clients and the network.
    pub sim: SimCluster,
    /// The names of the nodes, by their places.
    pub names: Vec<NodeId>,
    pub(super) shared: Shared,
    /// The calls so far.
    pub history: History,
    /// What the service that transfers state has done so far.
    pub journeys: Journeys,
    pub(super) entities: Option<Arc<Workload>>,
    replicas: Arc<Mutex<Vec<Replica>>>,
    /// What each node is made of from its next start on.
    pub(super) installed: Arc<Mutex<Vec<Installed>>>,
    /// The run of each node that has its load.
    loaded: Vec<Option<BootId>>,
    /// What each node's store holds for sure, and of which run.
    found: Vec<Found>,
    load_ends: bool,
    pub(super) faults: Faults,
    began: Option<Duration>,
    /// Places of nodes that have not started yet, or have left for good: nobody waits for them.
    pub(super) absent: BTreeSet<usize>,
    watchdog: Watchdog,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World")
            .field("seed", &self.plan.seed)
            .field("at", &self.sim.elapsed())
            .finish_non_exhaustive()
    }
}

impl World {
    /// A world in which all nodes are about to start.
    pub fn new(plan: Plan, trace: bool) -> Self {
        let count = plan.nodes.len();
        let shared = Shared::new(count, trace.then(Trace::default));
        let replicas = Arc::new(Mutex::new(vec![Replica::default(); count]));
        let installed = Installed {
            versions: VersionRange::SPOKEN,
            first_disk: None,
            timing: plan.timing.clone(),
            app_version: "v1",
            only_joins: false,
            recovers: None,
        };
        let installed = Arc::new(Mutex::new(vec![installed; count]));
        let names: Vec<NodeId> = (1..=count).map(name).collect();
        let config = SimulationConfig {
            tick: plan.tick,
            latency: Duration::from_millis(1)..=plan.latency,
            network: match plan.transport {
                Transport::Tcp => Network::Tcp,
                Transport::Quic => Network::Quic,
            },
            // After a recovery, the old machines run beside new ones of their names.
            names: match plan.operations.contains(&Operation::Recover) {
                true => Names::Claimed,
                false => Names::OfHosts,
            },
            ..SimulationConfig::new(plan.seed)
        };
        let journeys = Journeys::default();
        let entities = Workload::of(&plan, &shared);
        let describe = {
            let entities = entities.clone();
            let (plan, names) = (plan.clone(), names.clone());
            let (shared, replicas) = (shared.clone(), replicas.clone());
            let (installed, journeys) = (installed.clone(), journeys.clone());
            move |builder: Builder, node: &funk_sim::SimNode| {
                let at = names.iter().position(|name| *name == node.name);
                let Some(at) = at else {
                    return builder.non_member().timing(plan.timing.clone());
                };
                let replica = Replica::default();
                lock(&replicas)[at] = replica.clone();
                let installed = &mut lock(&installed)[at];
                if let Some(disk) = installed.recovers.take() {
                    // Here, so that it uses the node's clock and random numbers.
                    force_new_cluster_on(disk).expect("the disk holds a log");
                }
                if let (Some(disk), Some(plan)) = (&installed.first_disk, plan.entities) {
                    prepare_migration(disk, plan.migrates_format, node.run, &shared);
                }
                let builder = builder
                    .versions(installed.versions)
                    .timing(installed.timing.clone());
                if plan.manners.slow_state > 0.0 {
                    let pace = plan.manners.pace(&node.environment, shared.clone());
                    node.environment.pace_state(pace);
                }
                let builder = describe(builder, &plan, at, replica, &shared);
                let builder = match plan.planned_moves {
                    Some(moves) => {
                        let builder = builder.app_version(installed.app_version);
                        journeys.install(builder, moves, at, &shared)
                    }
                    None => builder,
                };
                let builder = match &entities {
                    Some(entities) => entities.install(builder, at),
                    None => builder,
                };
                match installed.only_joins {
                    true => builder.bootstrap_expect(0),
                    false => builder,
                }
            }
        };
        let mut sim = SimCluster::new(&config, describe);
        let mut absent = BTreeSet::new();
        for (at, node) in plan.nodes.iter().enumerate() {
            sim.simulation().set_wall_offset(&names[at], node.wall);
            if node.starts_at == NodePlan::ON_REQUEST {
                absent.insert(at);
                continue;
            }
            let (name, options) = (names[at].clone(), options(node, &plan));
            let (installed, migrates) = (
                installed.clone(),
                plan.entities.is_some_and(|plan| plan.migrates),
            );
            sim.at(node.starts_at, move |sim| {
                sim.start(&name, options);
                lock(&installed)[at].first_disk = sim.disk(&name).filter(|_| migrates);
            });
        }
        let history = History::default();
        gateways::start(&mut sim, &plan, &history, entities.as_ref());
        for client in 1..=plan.load.clients {
            let name = NodeId::new(&format!("c{client}")).expect("a letter and digits are a name");
            let (history, load) = (history.clone(), plan.load);
            // What nodes do for clients shows only where those do not ask the owners themselves.
            let is_far = (plan.seed + client as u64).is_multiple_of(2);
            let entities = entities.clone();
            sim.client(&name, move |client, host| {
                if is_far {
                    client.go_through_any_node();
                }
                if let Some(entities) = entities.clone() {
                    host.environment
                        .spawn(entities.call_from_client(client.clone(), history.clone()));
                }
                let caller = Caller::Client(client);
                let calls = workload::call_on_and_on(caller.clone(), caller, load, history.clone());
                let has_entities = entities.is_some();
                async move {
                    calls.await;
                    // A host that has returned is polled no more, and a request to an entity may still be in flight.
                    if has_entities {
                        std::future::pending::<()>().await;
                    }
                }
            });
        }
        if plan.loss_permille > 0 {
            let loss = f64::from(plan.loss_permille) / 1_000.0;
            sim.simulation().network().lose_datagrams(loss);
        }
        Self {
            faults: Faults::new(&plan, entities.clone(), installed.clone()),
            entities,
            sim,
            names,
            shared,
            history,
            journeys,
            replicas,
            installed,
            loaded: vec![None; count],
            found: vec![Found::default(); count],
            load_ends: false,
            began: None,
            absent,
            watchdog: Watchdog::new(format!("seed {} over {:?}", plan.seed, plan.transport)),
            plan,
        }
    }

    /// One step, and every invariant that can be checked at a moment.
    pub fn step(&mut self) -> Result<(), Failure> {
        self.strike();
        if let Some(plan) = self.plan.entities {
            self.size_disks(plan);
        }
        let stepped = self.watchdog.watch(|| self.sim.step());
        self.shared.lock().now = self.sim.elapsed();
        if let Err(failure) = stepped {
            return Err(self.failure(Violation::new(super::record::NODE_RUNS, failure.reason)));
        }
        disk_faults::look(&mut self.sim, &self.names, &self.shared);
        if let Some(plan) = self.plan.entities {
            disk_faults::count_entity_files(&self.sim, &self.names, &self.shared, plan.migrates);
        }
        self.look();
        self.load_new_runs();
        let violation = self.shared.lock().violation();
        match violation {
            Some(violation) => Err(self.failure(violation)),
            None => Ok(()),
        }
    }

    /// Steps for a while.
    pub fn run_for(&mut self, span: Duration) -> Result<(), Failure> {
        self.run_until(span, |_| false).map(drop)
    }

    /// Steps until the condition holds, for at most `span`; whether it holds.
    pub fn run_until(
        &mut self,
        span: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Failure> {
        let end = self.sim.elapsed() + span;
        while self.sim.elapsed() < end {
            if condition(self) {
                return Ok(true);
            }
            self.step()?;
        }
        Ok(condition(self))
    }

    /// What the run came to. Nothing can be asked of its nodes after that.
    pub fn outcome(&mut self, recovered_in: Duration) -> Outcome {
        let mut record = self.shared.lock();
        record.finish();
        record.tally.add("runs");
        Outcome {
            tally: record.tally.clone(),
            simulated: self.sim.elapsed(),
            recovered_in,
            fingerprint: self.sim.fingerprint(),
        }
    }

    /// A failure, here and now.
    pub fn failure(&self, violation: Violation) -> Failure {
        let mut record = self.shared.lock();
        record.mark_violation(&violation);
        Failure {
            violation,
            at: self.sim.elapsed(),
            tally: record.tally.clone(),
        }
    }

    /// Gives a trace back that was taken: the run goes on in it.
    pub fn put_trace(&mut self, trace: Trace) {
        self.shared.lock().trace = Some(trace);
    }

    /// What was traced, if the world was made with a trace.
    pub fn take_trace(&mut self) -> Option<Trace> {
        self.shared.lock().trace.take()
    }

    /// From its next start on the node at this place is of a release that speaks these versions.
    pub fn install_release(&self, at: usize, versions: VersionRange) {
        lock(&self.installed)[at].versions = versions;
    }

    /// From its next start on the node at this place is configured with this timing.
    pub fn configure(&self, at: usize, timing: Timing) {
        lock(&self.installed)[at].timing = timing;
    }

    /// From its next start on the node at this place states this version of the application.
    pub fn install_version(&self, at: usize, version: &'static str) {
        lock(&self.installed)[at].app_version = version;
    }

    /// The place of the node that leads the newest term.
    pub fn leader(&self) -> Option<usize> {
        self.shared.lock().leader()
    }

    /// Whether all is well at this moment.
    pub fn check_recovered(&self) -> Verdict {
        let clocks = self.clocks();
        self.shared.lock().check_recovered(&self.there(), &clocks)?;
        self.check_gateways_are_current()
    }

    /// Places of the nodes that should be there.
    pub(super) fn there(&self) -> Vec<usize> {
        let all = 0..self.names.len();
        all.filter(|at| !self.absent.contains(at)).collect()
    }

    pub(super) fn clocks(&self) -> Vec<Option<Time>> {
        self.names.iter().map(|name| self.sim.clock(name)).collect()
    }

    /// What can be seen at this moment of true time.
    fn look(&mut self) {
        let clocks = self.clocks();
        let mut record = self.shared.lock();
        for (at, name) in self.names.iter().enumerate() {
            if self.sim.handle(name).is_none() && record.nodes[at].run.is_some() {
                // It has left or stopped; of a crash the record was told.
                if record.has_begun(at) {
                    record.mark(Some(at), Mark::Stopped("it has ended".to_owned()));
                    record.ended(at);
                }
            }
            let Some(storage) = self.sim.storage(name) else {
                continue;
            };
            let boot = self.sim.handle(name).map(|handle| handle.instance().boot);
            self.found[at].look(at, boot, &storage, &mut record);
            let entries = storage.look();
            if let (Some(cluster), false) = (storage.cluster(), entries.is_empty()) {
                let verdict = record.logs.entry(cluster).or_default().appended(&entries);
                record.note(verdict);
            }
            for term in record.take_elections(at) {
                let logs = storage
                    .cluster()
                    .and_then(|cluster| record.logs.get(&cluster));
                let verdict = logs.map_or(Ok(()), |logs| {
                    logs.leads(term, |index, term| storage.holds(index, term))
                });
                record.note(verdict);
            }
        }
        record.check_owners(&clocks);
        record.check_futures(&clocks);
    }

    fn load_new_runs(&mut self) {
        if self.load_ends {
            return;
        }
        for (at, name) in self.names.iter().enumerate() {
            let Some(handle) = self.sim.handle(name) else {
                continue;
            };
            let boot = handle.instance().boot;
            if self.loaded[at] == Some(boot) {
                continue;
            }
            self.loaded[at] = Some(boot);
            let (shared, detection) = (self.shared.clone(), self.plan.detection());
            self.sim.spawn(name, |cluster| {
                operations::probe_settled(cluster, at, shared, detection)
            });
            if self.plan.planned_moves.is_some() {
                let journeys = self.journeys.clone();
                self.sim
                    .spawn(name, |cluster| journeys.write_on_and_on(cluster, at));
            }
            if let Some(entities) = self.entities.clone() {
                let history = self.history.clone();
                self.sim.spawn(name, |cluster| {
                    entities.call_from_node(cluster, at, history)
                });
            }
            let (load, history) = (self.plan.load, self.history.clone());
            let registers = self.plan.carts_over_http.then(|| Registers {
                node: at,
                replica: lock(&self.replicas)[at].clone(),
                manners: self.plan.manners,
                shared: self.shared.clone(),
            });
            self.sim.spawn(name, |cluster: Cluster| {
                let caller = Caller::Node(cluster.clone());
                let on_carts = registers.map_or(caller.clone(), |registers| {
                    let application = over_http::application(&cluster, registers, load);
                    Caller::Http(cluster, application)
                });
                workload::call_on_and_on(caller, on_carts, load, history)
            });
        }
    }

    fn strike(&mut self) {
        let Some(began) = self.began else { return };
        if self.shared.is_calm() {
            return;
        }
        let since = self.sim.elapsed().saturating_sub(began);
        let (sim, shared) = (&mut self.sim, &self.shared);
        // Spare machines are not there yet.
        let nodes = self.plan.nodes.iter();
        let started = nodes.take_while(|node| node.starts_at != NodePlan::ON_REQUEST);
        self.faults
            .strike(since, sim, &self.names[..started.count()], shared);
    }
}

/// What a node of the plan is made of.
pub(super) fn options(node: &NodePlan, plan: &Plan) -> NodeOptions {
    NodeOptions {
        moves: plan.moves,
        clock: Clock {
            rate: node.rate,
            offset: node.offset,
        },
        fsync: node.fsync,
    }
}

fn name(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).expect("a letter and digits are a name")
}

fn describe(
    builder: Builder,
    plan: &Plan,
    at: usize,
    replica: Replica,
    shared: &Shared,
) -> Builder {
    let service = Registers {
        node: at,
        replica: replica.clone(),
        manners: plan.manners,
        shared: shared.clone(),
    };
    let node = &plan.nodes[at];
    let builder = builder
        .bootstrap_expect(if node.votes { plan.bootstrap_expect } else { 0 })
        .voters(plan.voters)
        .shards(plan.shards)
        .snapshot_every(plan.snapshot_every)
        .storage(funk::Storage::dir("data"))
        .state(replica)
        .service(service)
        .observer(shared.watcher(at));
    let builder = match plan.measures_load {
        true => builder.balance(Balance::Measured),
        false => builder,
    };
    let builder = match at.checked_rem(plan.zones) {
        Some(zone) => builder.tag("zone", &zone.to_string()),
        None => builder,
    };
    if node.votes {
        builder
    } else {
        builder.non_voter()
    }
}
