//! A cluster of somebody's service in a simulated network: what users of the library hold in their tests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::ids::BootId;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::time::Time;
use funk::wal::files::Files;
use funk::wal::sim_disk::{SimDisk, Unsynced};
use funk::{Builder, Client, Cluster, Event, NodeId, Notice, Role, StartError, Storage};
use tokio::sync::mpsc;

use crate::failure::{Failure, Result};
use crate::faults::InForce;
use crate::network::scramble;
use crate::program::{CLUSTER, Program};
use crate::runner::{Topic, elected, recording};
use crate::simulation::{
    Clock, LONGEST_RUN, NODE_PORT, SimNode, Simulation, SimulationConfig, as_killed,
};
use crate::verdict::Judging;

/// Most nodes whose addresses every node is given to find the others by.
const SEED_NODES: usize = 5;

/// How often a client looks whether there is a node to ask.
const FIRST_NODE: Duration = Duration::from_millis(10);

/// What happens to a node's disk while the node is down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disk {
    /// The node comes back with the same disk.
    Kept,
    /// The node comes back with an empty disk: as a new raft member under the old name (rule M0).
    Lost,
}

/// Options of a single node.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct NodeOptions {
    /// The error of its clock; none by default.
    pub clock: Clock,
    /// How long an fsync takes on its disk; zero by default.
    pub fsync: Duration,
    /// Whether it has another address after each restart. The others are given its host's name then, and clients follow it.
    pub moves: bool,
}

/// How the latest run of a node has ended, if it was not crashed or killed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// It has left the cluster, was stopped, or gave way to a newer run.
    Left,
    /// It stopped by itself, for example because its disk failed.
    Failed(String),
    /// It did not start, because of its disk: damaged, full, or failing.
    Refused(String),
}

type Job = Pin<Box<dyn Future<Output = ()> + Send>>;
type Check = Box<dyn FnMut(&SimCluster) -> std::result::Result<(), String>>;
type Action = Box<dyn FnOnce(&mut SimCluster)>;
/// The nodes that others find the cluster by: the first [`SEED_NODES`] that were added, and whether each moves.
type Seeds = Rc<RefCell<Vec<(NodeId, bool)>>>;

/// A simulated cluster of your service.
///
/// It runs in one thread, and only while you call [`step`](Self::step) or a method that steps, such as
/// [`run_for`](Self::run_for). The seed determines everything that happens.
///
/// The nodes run the code that ships: engine, raft, routing and, if configured, the QUIC transport. Faults happen when you
/// call for them, or at a time that you set with [`at`](Self::at). Conditions that you pass to [`check`](Self::check) are
/// checked after every step.
///
/// Each node keeps its store on a [`SimDisk`]. A crash is a power cut: writes that were not synchronised are lost, kept or
/// torn, as the seed decides. Through [`disk`](Self::disk) you can make the disk fail in other ways. A node whose disk is full
/// or whose fsync fails stops by itself, see [`end`](Self::end).
///
/// # The verdict
///
/// Under a [`Runner`](crate::runner::Runner), or after [`random_faults`](Self::random_faults), a cluster judges its run when it is dropped.
/// It ends the faults, and lets the service recover. The run fails if that takes a minute, if no call has succeeded, if calls fail or hang
/// after the faults, or if copies of the replicated state differ. Without a `Runner` that is a panic.
///
/// # Example
///
/// ```
/// use std::time::Duration;
/// use funk::NodeId;
/// use funk_sim::{Disk, SimCluster, SimulationConfig};
///
/// let mut sim = SimCluster::new(&SimulationConfig::new(7), |builder, _node| {
///     builder.bootstrap_expect(3).shards(16).storage(funk::Storage::dir("data")) // and .service(..), .state(..)
/// });
/// let nodes = sim.start_many(3);
/// assert!(sim.run_until_operational(Duration::from_secs(10))?);
///
/// sim.crash(&nodes[0]);
/// sim.run_for(Duration::from_secs(2))?;
/// sim.restart(&nodes[0], Disk::Kept);
/// assert!(sim.run_until_operational(Duration::from_secs(10))?);
///
/// let disk = sim.disk(&nodes[1]).unwrap();
/// disk.limit(Some(disk.used()));
/// assert!(sim.run_until(Duration::from_secs(10), |sim| sim.end(&nodes[1]).is_some())?);
/// disk.limit(None);
/// sim.restart(&nodes[1], Disk::Kept);
/// assert!(sim.run_until_operational(Duration::from_secs(10))?);
/// # Ok::<(), funk_sim::Failure>(())
/// ```
pub struct SimCluster {
    simulation: Simulation,
    pub(crate) faults: InForce,
    pub(crate) seed: u64,
    pub(crate) judging: Judging,
    pub(crate) program: Rc<Program>,
    seeds: Seeds,
    nodes: BTreeMap<NodeId, Slot>,
    checks: Vec<Check>,
    /// What is to happen, by time; of equal times in the order of asking.
    pub(crate) actions: BTreeMap<(Duration, u64), Action>,
    asked: u64,
    /// Power cuts so far: each tears in its own way.
    cuts: u64,
}

/// A node: what outlives its runs.
struct Slot {
    disk: SimDisk,
    /// The store on the disk, of the latest run.
    storage: Arc<Mutex<Storage>>,
    options: NodeOptions,
    run: Arc<Mutex<Option<Run>>>,
    /// How the latest run has ended, if it was not crashed.
    end: Arc<Mutex<Option<End>>>,
}

impl Slot {
    /// Its store is opened anew by the next run.
    fn close(&self) {
        *lock(&self.storage) = Storage::simulated(self.disk.clone());
    }
}

fn empty_disk(options: &NodeOptions) -> SimDisk {
    let disk = SimDisk::new();
    disk.slow_down(options.fsync);
    disk
}

/// The present run of a node.
struct Run {
    cluster: Cluster,
    environment: Environment,
    /// When it began.
    born: Duration,
    jobs: mpsc::UnboundedSender<Job>,
}

impl fmt::Debug for SimCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<_> = self.nodes.keys().collect();
        f.debug_struct("SimCluster")
            .field("simulation", &self.simulation)
            .field("nodes", &nodes)
            .finish_non_exhaustive()
    }
}

impl SimCluster {
    /// Creates a cluster without nodes. `describe` is called for every start of every node, to complete its builder with the
    /// service, the state and the number of nodes that form the cluster. Name, transport, seeds and boot id are already set.
    ///
    /// Set the storage as the program does. [`Storage::dir`] becomes the node's simulated disk, whatever its path. A member without
    /// a storage does not start, as in production.
    pub fn new(
        config: &SimulationConfig,
        describe: impl Fn(Builder, &SimNode) -> Builder + 'static,
    ) -> Self {
        Self {
            simulation: Simulation::new(config),
            faults: InForce::default(),
            seed: config.seed,
            judging: Judging::default(),
            program: Rc::new(Program::new(describe)),
            seeds: Rc::default(),
            nodes: BTreeMap::new(),
            checks: Vec::new(),
            actions: BTreeMap::new(),
            asked: 0,
            cuts: 0,
        }
    }

    /// Calls `hook` on a node after each of its later starts, where `main` would continue. Tasks that it spawns in the node's
    /// [environment](SimNode::environment) pause and crash with the node.
    pub fn on_start(&mut self, hook: impl Fn(&Cluster, &SimNode) + 'static) {
        self.program.start_hooks.borrow_mut().push(Box::new(hook));
    }

    /// Adds a node. It starts with the next step.
    ///
    /// # Panics
    ///
    /// If there is already a node or client of that name.
    pub fn start(&mut self, name: &NodeId, options: NodeOptions) {
        let disk = empty_disk(&options);
        let storage = Storage::simulated(disk.clone());
        let slot = Slot {
            disk,
            storage: Arc::new(Mutex::new(storage)),
            options,
            run: Arc::default(),
            end: Arc::default(),
        };
        let (storage, run) = (slot.storage.clone(), slot.run.clone());
        let end = slot.end.clone();
        self.nodes.insert(name.clone(), slot);
        let (program, seeds) = (self.program.clone(), self.seeds.clone());
        if seeds.borrow().len() < SEED_NODES {
            seeds.borrow_mut().push((name.clone(), options.moves));
        }
        self.simulation.add(name, options.clock, move |node| {
            let live = live(
                node,
                options.moves,
                program.clone(),
                seeds.clone(),
                storage.clone(),
                run.clone(),
            );
            let end = end.clone();
            async move {
                *lock(&end) = None;
                *lock(&end) = Some(live.await?);
                Ok(())
            }
        });
    }

    /// Adds the nodes `n1` to `nCOUNT`, with exact clocks.
    pub fn start_many(&mut self, count: usize) -> Vec<NodeId> {
        let names: Vec<NodeId> = (1..=count).map(node_name).collect();
        for name in &names {
            self.start(name, NodeOptions::default());
        }
        names
    }

    /// Adds a host that runs `program` once, with a client of the cluster, from the next step on. The client knows the
    /// addresses of the first nodes that were added before it runs.
    pub fn client<F>(&mut self, name: &NodeId, program: impl Fn(Client, SimNode) -> F + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let program = Rc::new(program);
        let seeds = self.seeds.clone();
        self.simulation.add(name, Clock::default(), move |node| {
            let (program, seeds) = (program.clone(), seeds.clone());
            async move {
                let (addresses, names) = loop {
                    let (mut addresses, moving) = addresses(&seeds, &node);
                    addresses.extend(moving.iter().filter_map(|name| node.find(name)));
                    if !addresses.is_empty() {
                        break (addresses, moving);
                    }
                    node.environment.sleep(FIRST_NODE).await;
                };
                let transport = node.client_transport().await?;
                let client = Client::start(CLUSTER, node.name.as_str(), transport, addresses)?;
                if !names.is_empty() {
                    client.follow_names(names.iter().map(place));
                }
                program(client, node).await;
                Ok(())
            }
        });
    }

    /// Runs a task on a node, with the node's handle. Returns `false` if the node is not running.
    pub fn spawn<F>(&self, node: &NodeId, task: impl FnOnce(Cluster) -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(slot) = self.nodes.get(node) else {
            return false;
        };
        let run = lock(&slot.run);
        run.as_ref().is_some_and(|run| {
            let task = Box::pin(task(run.cluster.clone()));
            run.jobs.send(task).is_ok()
        })
    }

    /// Runs a task on a node, with the node's handle, and steps until the task has a result. Returns `None` if the node is
    /// not running, or if there is no result within `patience`.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](Self::step).
    pub fn ask<F, T>(
        &mut self,
        node: &NodeId,
        patience: Duration,
        task: impl FnOnce(Cluster) -> F,
    ) -> Result<Option<T>>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let answer = Arc::new(Mutex::new(None));
        let slot = answer.clone();
        let asked = self.spawn(node, |cluster| {
            let task = task(cluster);
            async move {
                let answer = task.await;
                *lock(&slot) = Some(answer);
            }
        });
        if !asked {
            return Ok(None);
        }
        self.run_until(patience, |_| lock(&answer).is_some())?;
        Ok(lock(&answer).take())
    }

    /// Checks `condition` after every step. An error that it returns ends the run.
    pub fn check(
        &mut self,
        condition: impl FnMut(&SimCluster) -> std::result::Result<(), String> + 'static,
    ) {
        self.checks.push(Box::new(condition));
    }

    /// Lets the run continue after panics whose message contains `text`: see [`Simulation::allow_panics`].
    pub fn allow_panics(&mut self, text: &str) {
        self.simulation.allow_panics(text);
    }

    /// Runs `action` at this simulated time, before the step that begins then.
    pub fn at(&mut self, time: Duration, action: impl FnOnce(&mut SimCluster) + 'static) {
        self.asked += 1;
        self.actions.insert((time, self.asked), Box::new(action));
    }

    /// Simulates one step of time ([`SimulationConfig::tick`]) and runs all checks.
    ///
    /// # Errors
    ///
    /// If a check fails, a node does not start for another reason than its disk, or anything on a node or client panics. That
    /// includes panics that the library catches, unless they are [allowed](Self::allow_panics).
    pub fn step(&mut self) -> Result {
        let stepped = self.step_and_check();
        self.judging.is_settled |= stepped.is_err();
        self.note_recovery();
        if let (Err(failure), Some(standalone)) = (&stepped, &mut self.faults.standalone) {
            standalone.reason = Some(failure.reason.clone());
        }
        stepped
    }

    fn step_and_check(&mut self) -> Result {
        let now = self.elapsed();
        while let Some(entry) = self.actions.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let action = entry.remove();
            action(self);
        }
        let stepped = self.simulation.step();
        stepped.map_err(|error| match error.downcast::<Failure>() {
            Ok(panic) => *panic,
            Err(error) => self.failure(format!("a node failed: {error}")),
        })?;
        self.strike_aimed();
        let lost_power = |(name, slot): (&NodeId, &Slot)| slot.disk.is_off().then(|| name.clone());
        let without_power: Vec<NodeId> = self.nodes.iter().filter_map(lost_power).collect();
        without_power.iter().for_each(|name| self.crash(name));
        let mut checks = std::mem::take(&mut self.checks);
        let broken = checks.iter_mut().find_map(|check| check(self).err());
        self.checks = checks;
        match broken {
            Some(reason) => Err(self.failure(reason)),
            None => Ok(()),
        }
    }

    /// Steps for this span of simulated time.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](Self::step).
    pub fn run_for(&mut self, span: Duration) -> Result {
        self.run_until(span, |_| false).map(drop)
    }

    /// Steps until the condition is true, for at most `span`. Returns whether it became true.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](Self::step).
    pub fn run_until(
        &mut self,
        span: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> Result<bool> {
        let end = self.elapsed() + span;
        while self.elapsed() < end {
            if condition(self) {
                return Ok(true);
            }
            self.step()?;
        }
        Ok(condition(self))
    }

    /// Steps until every node that is up is operational, for at most `span`. Returns whether that happened.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](Self::step).
    pub fn run_until_operational(&mut self, span: Duration) -> Result<bool> {
        self.run_until(span, Self::is_operational)
    }

    /// Whether every node that is up is operational.
    pub fn is_operational(&self) -> bool {
        let mut up = self.nodes.keys().filter(|name| self.simulation.is_up(name));
        up.all(|name| {
            let handle = self.handle(name);
            handle.is_some_and(|node| node.state() == funk::NodeState::Operational)
        })
    }

    /// The handle of a node, or `None` if the node is down or has not started yet. Methods that read the node's clock, such
    /// as those of guards and calls, work only in a task on the node: see [`ask`](Self::ask).
    pub fn handle(&self, node: &NodeId) -> Option<Cluster> {
        let run = lock(&self.nodes.get(node)?.run);
        run.as_ref().map(|run| run.cluster.clone())
    }

    /// The names of all nodes, up or down.
    pub fn names(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.keys()
    }

    /// The leader of the newest term, by what the nodes themselves say.
    pub fn leader(&self) -> Option<NodeId> {
        let leads = |name: &&NodeId| {
            let handle = self.handle(name)?;
            (handle.role() == Role::Leader).then(|| (handle.term(), (*name).clone()))
        };
        let newest = self.nodes.keys().filter_map(|name| leads(&name)).max();
        newest.map(|(_, name)| name)
    }

    /// The time on a node's lease clock, or `None` if the node is not running.
    pub fn clock(&self, node: &NodeId) -> Option<Time> {
        let run = lock(&self.nodes.get(node)?.run);
        run.as_ref()
            .map(|run| run.environment.at(self.elapsed().saturating_sub(run.born)))
    }

    /// The storage of a node, as its builder gets it.
    pub fn storage(&self, node: &NodeId) -> Option<Storage> {
        self.nodes.get(node).map(|slot| lock(&slot.storage).clone())
    }

    /// The disk of a node, to look at its files and to make it fail. [`restart`](Self::restart) with [`Disk::Lost`] replaces
    /// it.
    pub fn disk(&self, node: &NodeId) -> Option<SimDisk> {
        self.nodes.get(node).map(|slot| slot.disk.clone())
    }

    /// Cuts a node's power: see [`Simulation::crash`]. Each block and each file name that its disk had not synchronised is lost
    /// or kept at random. To cut the power in the middle of a write, use [`SimDisk::end_power_at`].
    pub fn crash(&mut self, node: &NodeId) {
        let seed = scramble(self.seed ^ scramble(self.cuts));
        self.crash_with(node, Unsynced::Torn(seed));
    }

    /// Cuts a node's power. `unsynced` decides what happens to writes that its disk had not synchronised.
    pub fn crash_with(&mut self, node: &NodeId, unsynced: Unsynced) {
        self.cuts += 1;
        self.halt(node);
        if let Some(slot) = self.nodes.get(node) {
            slot.disk.cut_power(unsynced);
            slot.close();
        }
    }

    /// Kills a node's process. Its machine keeps running, so nothing that was written is lost.
    pub fn kill(&mut self, node: &NodeId) {
        self.halt(node);
        if let Some(slot) = self.nodes.get(node) {
            slot.disk.end_process();
            slot.close();
        }
    }

    /// Makes the fsyncs of a node's log and snapshots never return, while the node keeps running. The disk works again once the node is
    /// crashed, killed or restarted.
    pub fn hang_disk(&self, node: &NodeId) {
        if let Some(slot) = self.nodes.get(node) {
            slot.disk.slow_down(LONGEST_RUN);
        }
    }

    /// Whether the program of a node has chosen to keep its log in memory.
    pub(crate) fn is_in_memory(&self, node: &NodeId) -> bool {
        self.program.is_in_memory(node)
    }

    /// Whether the program has a service or a replicated state of its own.
    pub(crate) fn has_service(&self) -> bool {
        self.program.has_service()
    }

    /// Makes each fsync of a node take so much longer than its options say.
    pub(crate) fn slow_down_disk(&self, node: &NodeId, delay: Duration) {
        if let Some(slot) = self.nodes.get(node) {
            slot.disk.slow_down(slot.options.fsync + delay);
        }
    }

    /// Nothing of the node runs any more.
    fn halt(&mut self, node: &NodeId) {
        let Some(slot) = self.nodes.get(node) else {
            return;
        };
        if slot.disk.delay() == LONGEST_RUN {
            slot.disk.slow_down(slot.options.fsync);
        }
        // Before the crash, so that the node's sockets go with it.
        let run = lock(&slot.run).take();
        as_killed(|| drop(run));
        *lock(&slot.end) = None;
        self.simulation.crash(node);
    }

    /// Starts a node again after it crashed, left or stopped. A running node is crashed first.
    pub fn restart(&mut self, node: &NodeId, disk: Disk) {
        match self.nodes.get(node) {
            // Its machine has gone on.
            Some(slot) if lock(&slot.end).is_some() => self.kill(node),
            Some(_) if self.simulation.is_up(node) => self.crash(node),
            _ => {}
        }
        if let Some(slot) = self.nodes.get_mut(node)
            && disk == Disk::Lost
        {
            slot.disk = empty_disk(&slot.options);
            slot.close();
        }
        self.simulation.restart(node);
    }

    /// The simulation underneath, to cut the network, lose packets and pause nodes.
    pub fn simulation(&mut self) -> &mut Simulation {
        &mut self.simulation
    }

    /// How the latest run of a node has ended, or `None` if it is running, crashed or killed.
    pub fn end(&self, node: &NodeId) -> Option<End> {
        let slot = self.nodes.get(node)?;
        lock(&slot.end).clone()
    }

    /// Whether a node is up, that is, was not crashed or killed. It may have stopped by itself, see [`end`](Self::end).
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.simulation.is_up(node)
    }

    /// Simulated time since the beginning.
    pub fn elapsed(&self) -> Duration {
        self.simulation.elapsed()
    }

    /// A hash over every message so far: see [`Simulation::fingerprint`].
    pub fn fingerprint(&self) -> u64 {
        self.simulation.fingerprint()
    }

    pub(crate) fn failure(&self, reason: String) -> Failure {
        Failure {
            seed: self.seed,
            at: self.elapsed(),
            reason,
        }
    }
}

pub(crate) fn node_name(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).expect("a letter and digits are a name")
}

/// The addresses of the seeds that stay where they are, and the names of the others.
fn addresses(seeds: &Seeds, node: &SimNode) -> (Vec<SocketAddr>, Vec<NodeId>) {
    let seeds = seeds.borrow();
    let (moving, staying): (Vec<_>, Vec<_>) = seeds.iter().partition(|(_, moves)| *moves);
    let addresses = staying.iter().map(|(name, _)| node.addr_of(name));
    let names = moving.into_iter().map(|(name, _)| name.clone());
    (addresses.collect(), names.collect())
}

/// How a host is named among seeds. What is found is the port on which its node listens now, whatever stands here.
fn place(host: &NodeId) -> String {
    format!("{host}:{NODE_PORT}")
}

/// One run of a node: until it leaves or stops, or its power is cut.
async fn live(
    node: SimNode,
    moves: bool,
    program: Rc<Program>,
    seeds: Seeds,
    storage: Arc<Mutex<Storage>>,
    run: Arc<Mutex<Option<Run>>>,
) -> std::result::Result<End, Box<dyn std::error::Error>> {
    let born = turmoil::sim_elapsed().unwrap_or_default();
    let transport = match moves {
        true => node.moving_transport().await?,
        false => node.transport().await?,
    };
    let (addresses, names) = addresses(&seeds, &node);
    let builder = Cluster::builder(CLUSTER, node.name.as_str())
        .transport(transport)
        .seeds(addresses)
        .seed_names(names.iter().map(place))
        .boot_id(BootId(node.run));
    let (builder, simulated) = program.describe(builder, &node, lock(&storage).clone());
    let cluster = match builder.start().await {
        Ok(cluster) => cluster,
        Err(error @ (StartError::Storage(_) | StartError::Raft(_))) => {
            return Ok(End::Refused(error.to_string()));
        }
        Err(error) => return Err(error.into()),
    };
    let mut events = cluster.events();
    for hook in program.start_hooks.borrow().iter() {
        hook(&cluster, &node);
    }
    let (jobs, mut asked) = mpsc::unbounded_channel::<Job>();
    *lock(&run) = Some(Run {
        cluster: cluster.clone(),
        environment: node.environment.clone(),
        born,
        jobs,
    });
    loop {
        tokio::select! {
            biased;
            job = asked.recv() => match job {
                Some(job) => drop(node.environment.spawn(job)),
                None => break,
            },
            notice = events.next() => match notice {
                Some(Notice::Event(event)) => {
                    recording::note_about(Topic::Cluster, &event);
                    if simulated.is_traced && matches!(event, Event::RoleChanged { to: Role::Leader, .. }) {
                        elected();
                    }
                }
                Some(Notice::Missed(_)) => {}
                None => break,
            },
        }
    }
    lock(&run).take();
    Ok(match cluster.failure() {
        Some(reason) => End::Failed(reason.to_owned()),
        None => End::Left,
    })
}
