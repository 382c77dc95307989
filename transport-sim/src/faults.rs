//! Random faults and the loss of a zone, for tests of users' services.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use funk::{Instance, NodeId};

use crate::cluster::{Disk, NodeOptions, SimCluster};
use crate::fault_list::{Fault, Faults, Kind, arrivals};
use crate::runner::{Standalone, note_fault, recording, set_calm, warn};

const SLOW_FSYNC: Duration = Duration::from_millis(100);
/// A full disk has this size and this free space. That is below the reserve of the entities, and enough for the log.
const FULL_DISK_BYTES: usize = 1 << 30;
const FULL_DISK_FREE_BYTES: usize = 12 << 20;
/// How long the nodes may take to learn that a disk has room again.
const FULL_DISK_RECOVERY: Duration = Duration::from_secs(3);
/// How long one attempt may take to drain a node, or to undo that.
const CORDON_TIMEOUT: Duration = Duration::from_millis(200);

/// Begins the moments at which a write is on its way to a `FencedStore`.
const DURING_WRITE: &str = "during write";
/// A fault at that moment waits this long. A reply that has not waited for the write reaches its caller meanwhile.
const WRITE_FAULT_DELAY: Duration = Duration::from_millis(30);

const LOG_IN_MEMORY: &str = "the nodes keep their logs in memory, so the cluster has no leader any more once a majority restarts within a short time; \
                             set `Builder::storage` to `Storage::dir`";

/// What the faults so far have left to undo.
#[derive(Default)]
pub(crate) struct InForce {
    /// Whether the time for faults is over.
    pub(crate) have_ended: bool,
    /// When the last one ends.
    until: Duration,
    /// How far each wall clock is ahead.
    clock_errors: BTreeMap<NodeId, Duration>,
    /// The moves and the faults of disks.
    lasting: Vec<(Kind, NodeId)>,
    /// The runs of nodes that were told to leave, and may not have ended yet.
    leaving: Vec<Instance>,
    pub(crate) standalone: Option<Standalone>,
}

impl SimCluster {
    /// From now on lets faults happen at random for this span of simulated time, about one every 0.8 s: nodes lose their power,
    /// are killed, stand still, are cut off, leave and come back, and the leader changes. Disks keep what they have synchronised.
    /// At the end of the span all links are restored and all nodes are started that are down.
    ///
    /// The faults follow from `seed`. Take the seed of the simulation, or try many kinds of bad luck on one.
    ///
    /// The run then gets [a verdict](Self#the-verdict). If that or a step fails, or the test panics, the faults and the last events of entities are printed when the cluster is dropped.
    ///
    /// ```
    /// use std::collections::BTreeMap;
    /// use std::sync::{Arc, Mutex};
    /// use std::time::Duration;
    ///
    /// use funk::{NodeId, Request, Service, ServiceError, ServiceRequest};
    /// use funk_sim::models::{Counter, CounterOperation::Increment};
    /// use funk_sim::{History, SimCluster, SimulationConfig};
    ///
    /// /// Counts in its own memory, which is lost with its node.
    /// #[derive(Default)]
    /// struct Counts(Mutex<BTreeMap<bytes::Bytes, u64>>);
    ///
    /// impl Service for Counts {
    ///     async fn call(&self, request: ServiceRequest) -> Result<bytes::Bytes, ServiceError> {
    ///         let mut counts = self.0.lock().unwrap();
    ///         let count = counts.entry(request.key).or_default();
    ///         *count += 1;
    ///         Ok(count.to_string().into())
    ///     }
    /// }
    ///
    /// let mut sim = SimCluster::new(&SimulationConfig::new(1), |builder, _node| {
    ///     builder.bootstrap_expect(3).shards(16).storage(funk::Storage::dir("data")).service(Counts::default())
    /// });
    /// sim.start_many(3);
    /// let history = History::default();
    /// let calls = history.clone();
    /// sim.client(&NodeId::new("client").unwrap(), move |client, _node| {
    ///     let calls = calls.clone();
    ///     async move {
    ///         for key in ["apples", "pears", "plums", "figs", "dates", "limes"].into_iter().cycle() {
    ///             let call = client.call(Request::key(key, ""));
    ///             let count = |answer: &funk::Answer| std::str::from_utf8(&answer.body).unwrap().parse().unwrap();
    ///             let _ = calls.record(key, call, |answer| Increment(answer.map(count))).await;
    ///         }
    ///     }
    /// });
    /// assert!(sim.run_until_operational(Duration::from_secs(10))?);
    /// sim.random_faults(1, Duration::from_secs(10));
    /// sim.run_for(Duration::from_secs(10))?;
    /// assert!(sim.run_until_operational(Duration::from_secs(30))?);
    /// let wrong = history.check(&Counter).unwrap_err(); // The service must keep its counts elsewhere.
    /// assert!(wrong.contains("not linearizable"), "{wrong}");
    /// # Ok::<(), funk_sim::Failure>(())
    /// ```
    pub fn random_faults(&mut self, seed: u64, span: Duration) {
        for (at, mut random) in arrivals(seed, self.elapsed(), span) {
            self.at(at, move |sim| {
                let names = sim.all();
                if !names.is_empty() {
                    sim.strike(Fault::draw(&mut random, &names, at));
                }
            });
        }
        self.recover_after(span);
    }

    /// Schedules these faults, timed from now. After `span` all links are restored and all nodes run again.
    ///
    /// # Errors
    ///
    /// If a fault names an unknown node, or begins after `span`. Nothing is scheduled then.
    pub fn inject(&mut self, faults: &Faults, span: Duration) -> Result<(), String> {
        let mut names = self.all();
        for node in faults.joining() {
            if names.contains(node) {
                return Err(format!(
                    "{node} cannot join, because it exists; choose a new name"
                ));
            }
            names.push(node.clone());
        }
        for fault in &faults.list {
            if let Some(node) = fault.nodes.iter().find(|node| !names.contains(node)) {
                return Err(format!("`{fault}`: there is no node {node}"));
            }
            if fault.at > span {
                return Err(format!("`{fault}`: the faults end at {span:?}"));
            }
        }
        let (aimed, timed): (Vec<_>, _) = faults
            .list
            .iter()
            .cloned()
            .partition(|fault| fault.target.is_some());
        for fault in timed {
            self.at(self.elapsed() + fault.at, |sim| sim.strike(fault));
        }
        self.recover_after(span);
        recording::with(|run| run.aim.planned.extend(aimed));
        self.allow_aimed_faults(true);
        Ok(())
    }

    fn recover_after(&mut self, span: Duration) {
        self.faults.have_ended = false;
        set_calm(false);
        if let Some(standalone) = Standalone::begin(self.seed) {
            self.faults.standalone = Some(standalone);
            self.simulation().share_time();
        }
        self.at(self.elapsed() + span, Self::recover);
    }

    fn recover(&mut self) {
        note_fault("FAULTS END");
        self.faults.have_ended = true;
        self.allow_aimed_faults(false);
        self.simulation().heal_all();
        for name in self.all() {
            self.simulation().resume(&name);
            self.come_back(&name);
        }
        self.faults.until = self.elapsed();
        for (kind, name) in std::mem::take(&mut self.faults.lasting) {
            self.undo(kind, &name);
            if kind == Kind::FullDisk {
                self.faults.until = self.elapsed() + FULL_DISK_RECOVERY;
            }
        }
        self.await_departures();
        // Only forwards, so that no timer is late afterwards.
        let errors = std::mem::take(&mut self.faults.clock_errors);
        if let Some(&largest) = errors.values().max() {
            self.simulation().advance_wall_clocks(|host| {
                largest - errors.get(host).copied().unwrap_or_default()
            });
        }
    }

    /// Restarts each node that was still leaving when the faults ended, as soon as it has left.
    fn await_departures(&mut self) {
        for instance in std::mem::take(&mut self.faults.leaving) {
            match self.handle(&instance.node) {
                Some(node) if *node.instance() == instance => self.faults.leaving.push(instance),
                _ if self.end(&instance.node).is_some() => self.restart(&instance.node, Disk::Kept),
                _ => {}
            }
        }
        if !self.faults.leaving.is_empty() {
            self.at(
                self.elapsed() + Duration::from_nanos(1),
                Self::await_departures,
            );
        }
    }

    fn warn_of_storage(&self, node: &NodeId) {
        if self.names().count() > 1 && self.is_in_memory(node) {
            warn(LOG_IN_MEMORY);
        }
    }

    /// Ends the faults now, and cancels all that is [scheduled](Self::at).
    #[doc(hidden)]
    pub fn end_faults(&mut self) {
        self.actions.clear();
        self.recover();
    }

    /// Sets whether faults may be aimed at the moments that follow.
    #[doc(hidden)]
    pub fn allow_aimed_faults(&self, are_allowed: bool) {
        recording::with(|run| run.aim.nodes = if are_allowed { self.all() } else { Vec::new() });
    }

    /// Whether a fault that has begun is still in force.
    #[doc(hidden)]
    pub fn has_faults(&self) -> bool {
        self.elapsed() <= self.faults.until
    }

    /// Begins the faults whose moments have come in the last step.
    pub(crate) fn strike_aimed(&mut self) {
        let due = recording::with(|run| std::mem::take(&mut run.aim.due));
        for fault in due.into_iter().flatten() {
            if fault
                .target
                .as_ref()
                .is_some_and(|target| target.moment.starts_with(DURING_WRITE))
            {
                let at = self.elapsed() + WRITE_FAULT_DELAY;
                self.faults.until = self.faults.until.max(at + fault.duration);
                self.at(at, |sim| sim.strike(fault));
            } else {
                self.strike(fault);
            }
        }
    }

    /// The running nodes whose tag `zone` has this value.
    pub fn zone(&self, zone: &str) -> Vec<NodeId> {
        let mut names = self.all();
        names.retain(|name| {
            self.handle(name).is_some_and(|node| {
                node.members()
                    .iter()
                    .any(|member| member.node == *name && member.tags.get("zone") == Some(zone))
            })
        });
        names
    }

    /// Cuts the power of all nodes in a [zone](Self::zone) at once. Returns their names, for [`restart`](Self::restart).
    pub fn crash_zone(&mut self, zone: &str) -> Vec<NodeId> {
        let names = self.zone(zone);
        names.iter().for_each(|name| self.crash(name));
        names
    }

    fn all(&self) -> Vec<NodeId> {
        self.names().cloned().collect()
    }

    fn strike(&mut self, fault: Fault) {
        let names = self.all();
        if fault.kind != Kind::Join && !fault.nodes.iter().all(|node| names.contains(node)) {
            return warn(&format!(
                "`{fault}` did not happen, because its node had not joined"
            ));
        }
        let end = self.elapsed() + fault.duration;
        match &fault.target {
            Some(_) => note_fault(format_args!("FAULT {fault}, on {}", fault.nodes[0])),
            None => note_fault(format_args!("FAULT {fault}")),
        }
        recording::with(|run| {
            run.hit(&fault);
            run.aim.timed += usize::from(fault.target.is_none());
        });
        if matches!(fault.kind, Kind::PowerCut | Kind::Kill | Kind::Leave) {
            fault
                .nodes
                .iter()
                .for_each(|node| self.warn_of_storage(node));
        }
        if !fault.duration.is_zero() && fault.kind != Kind::Clock {
            self.faults.until = self.faults.until.max(end);
            let fault = fault.clone();
            self.at(end, move |_| note_fault(format_args!("END OF {fault}")));
        }
        let begin: fn(&mut Self, &NodeId) = match fault.kind {
            Kind::PowerCut => Self::crash,
            Kind::Kill => Self::kill,
            Kind::Pause => |sim, name| sim.simulation().pause(name),
            Kind::Leave => |sim, name| {
                let instance = sim.handle(name).map(|node| node.instance().clone());
                sim.faults.leaving.extend(instance);
                sim.spawn(name, |cluster| async move { cluster.leave().await });
            },
            Kind::Move => Self::drain,
            Kind::SlowDisk => |sim, name| sim.slow_down_disk(name, SLOW_FSYNC),
            Kind::FullDisk => |sim, name| {
                let disk = sim.disk(name).expect("the node exists");
                disk.resize(FULL_DISK_BYTES);
                disk.leave_free(FULL_DISK_FREE_BYTES);
            },
            Kind::Clock => {
                for name in fault.nodes {
                    self.simulation()
                        .advance_wall_clocks(|host| fault.duration * u32::from(*host == name));
                    *self.faults.clock_errors.entry(name).or_default() += fault.duration;
                }
                return;
            }
            Kind::Isolate | Kind::Split => {
                return self.part(
                    &self.all(),
                    |name| fault.nodes.contains(name),
                    fault.duration,
                );
            }
            Kind::Cut => {
                let [from, to] = [0, 1].map(|at| fault.nodes[at].clone());
                self.simulation().cut_one_way(&from, &to);
                return self.at(end, move |sim| sim.simulation().heal_one_way(&from, &to));
            }
            Kind::Join => return fault.nodes.iter().for_each(|name| self.join(name)),
            Kind::StepDown => {
                let leader = self.leader().and_then(|leader| self.handle(&leader));
                return leader.into_iter().for_each(|leader| leader.step_down());
            }
        };
        for name in fault.nodes {
            begin(self, &name);
            if matches!(fault.kind, Kind::Move | Kind::SlowDisk | Kind::FullDisk) {
                self.faults.lasting.push((fault.kind, name.clone()));
            }
            self.at(end, move |sim| sim.undo(fault.kind, &name));
        }
    }

    /// Starts a new node, whose wall clock has no error.
    fn join(&mut self, name: &NodeId) {
        if let Some(other) = self.all().first() {
            let error = self.faults.clock_errors.get(other).copied();
            let date = self.simulation().wall_offset(other) - error.unwrap_or_default();
            self.simulation().set_wall_offset(name, date);
        }
        self.start(name, NodeOptions::default());
        self.allow_aimed_faults(true);
    }

    fn undo(&mut self, kind: Kind, name: &NodeId) {
        match kind {
            Kind::Pause => self.simulation().resume(name),
            Kind::Move => self.uncordon(name.clone(), Arc::default()),
            Kind::SlowDisk => self.slow_down_disk(name, Duration::ZERO),
            Kind::FullDisk => self.disk(name).expect("the node exists").mend(),
            _ => self.come_back(name),
        }
    }

    /// Does nothing without a leader. A drain that is committed continues after the timeout.
    fn drain(&mut self, name: &NodeId) {
        let Some(leader) = self.leader() else { return };
        let (name, deadline) = (name.clone(), self.elapsed() + CORDON_TIMEOUT);
        self.spawn(&leader, |leader| async move {
            // A leader that was paused meanwhile might drain the node after the fault has ended.
            if turmoil::sim_elapsed() < Some(deadline) {
                leader
                    .environment()
                    .timeout(CORDON_TIMEOUT, leader.drain(&name))
                    .await;
            }
        });
    }

    /// Repeats until it has succeeded, because a drain survives crashes.
    fn uncordon(&mut self, name: NodeId, is_done: Arc<AtomicBool>) {
        if is_done.load(Ordering::Relaxed) {
            return;
        }
        if let Some(leader) = self.leader() {
            let (name, is_done) = (name.clone(), is_done.clone());
            self.spawn(&leader, |leader| async move {
                is_done.fetch_or(leader.uncordon(&name).await.is_ok(), Ordering::Relaxed);
            });
        }
        let next = self.elapsed() + CORDON_TIMEOUT;
        self.faults.until = self.faults.until.max(next);
        self.at(next, |sim| sim.uncordon(name, is_done));
    }

    /// Cuts all links between those that are on one side and the others, for a while.
    fn part(&mut self, names: &[NodeId], is_there: impl Fn(&NodeId) -> bool, span: Duration) {
        let (there, here): (Vec<NodeId>, _) = names.iter().cloned().partition(is_there);
        let links = there.iter().flat_map(|a| here.iter().map(move |b| (a, b)));
        let links: Vec<(NodeId, NodeId)> = links.map(|(a, b)| (a.clone(), b.clone())).collect();
        links.iter().for_each(|(a, b)| self.simulation().cut(a, b));
        self.at(self.elapsed() + span, move |sim| {
            links.iter().for_each(|(a, b)| sim.simulation().heal(a, b));
        });
    }

    /// Starts a node that is down, or that has ended by itself.
    fn come_back(&mut self, name: &NodeId) {
        if !self.is_up(name) || self.end(name).is_some() {
            self.restart(name, Disk::Kept);
        }
    }
}
