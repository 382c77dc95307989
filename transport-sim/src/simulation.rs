//! Nodes on simulated hosts, and what happens to them.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use funk::NodeId;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::transport::{PeerKind, Transport, TransportError};
use funk_history::panics::{LOCATION_PREFIX, Recorder};
use funk_quic::QuicConfig;

use crate::failure::Failure;
use crate::foreign_panics::{self, Stepped};
use crate::network::{Names, Network, SimNetwork, scramble};
use crate::quic::Identities;
use crate::runner::{Topic, Watchdog, recording};
use crate::runtimes::Runtimes;
use crate::transport::SimTransport;

/// Port of every simulated node.
pub(crate) const NODE_PORT: u16 = 7_000;
/// Segments and connections that turmoil queues for a socket; it panics past it for connections.
const TCP_CAPACITY: usize = 1_024;
/// Datagrams that a host keeps for a node that does not read them.
const UDP_CAPACITY: usize = 1_024;
/// Turmoil wants an end; nobody simulates longer than this.
pub(crate) const LONGEST_RUN: Duration = Duration::from_secs(1_000_000);

/// Part of tokio's message when a program opens a socket. If that changes, a report only lacks the advice.
const NO_IO: &str = "IO is disabled";
const NO_IO_ADVICE: &str = "the program has opened a real socket, which a simulation cannot repeat. Put that client behind a trait, and give the \
                            simulated program a mock of it";
const RUNTIME_ENDED: &str = "a task of `tokio::spawn` panicked, which ends its simulated node even if the panic is allowed; start it with \
                             `Environment::current().spawn`";

thread_local! {
    static IS_KILLED: Cell<bool> = const { Cell::new(false) };
}

/// Whether the calling code belongs to a node that has crashed or was killed.
///
/// A real crash runs no destructors, but the simulator must run them to free the node. A mock that a destructor may call, such as a
/// lock service, should ignore that call if this is true.
pub fn is_killed() -> bool {
    IS_KILLED.get()
}

/// Replaces tokio's advice to enable IO, which a test cannot follow.
fn advise_on_sockets(reason: String) -> String {
    match reason.split_once("panicked: ") {
        Some((task, message)) if message.contains(NO_IO) => {
            let location = message
                .rfind(LOCATION_PREFIX)
                .map_or("", |at| &message[at..]);
            format!("{task}panicked: {NO_IO_ADVICE}{location}")
        }
        _ => reason,
    }
}

pub(crate) fn as_killed(drop_node: impl FnOnce()) {
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            IS_KILLED.set(false);
        }
    }
    IS_KILLED.set(true);
    let _reset = Reset;
    drop_node();
}

/// Configuration of a simulation.
#[derive(Clone, PartialEq, Debug)]
pub struct SimulationConfig {
    /// The seed for everything random.
    pub seed: u64,
    /// Length of a step of simulated time, in whole milliseconds; 1 ms by default. No message or timer is faster.
    pub tick: Duration,
    /// Shortest and longest time that a message takes, in whole milliseconds; 1 to 3 ms by default.
    pub latency: RangeInclusive<Duration>,
    /// Which names a node may use.
    pub names: Names,
    /// The transport between the nodes; TCP by default.
    pub network: Network,
    /// Settings of the QUIC transport, if `network` is [`Network::Quic`].
    pub quic: QuicConfig,
}

impl SimulationConfig {
    /// The defaults, with this seed: a local network, simulated in steps of a millisecond, over TCP.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            tick: Duration::from_millis(1),
            latency: Duration::from_millis(1)..=Duration::from_millis(3),
            names: Names::OfHosts,
            network: Network::Tcp,
            quic: QuicConfig::default(),
        }
    }
}

/// The error of a node's clock.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Clock {
    /// Speed of the clock: 1.01 is 1 % fast.
    pub rate: f64,
    /// What the clock shows when the node starts.
    pub offset: Duration,
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            rate: 1.0,
            offset: Duration::ZERO,
        }
    }
}

/// One run of a node, as its software sees it.
#[derive(Clone, Debug)]
pub struct SimNode {
    /// Name of the node and of its host.
    pub name: NodeId,
    /// How many times the node was started, including this one. It can serve as the boot id.
    pub run: u64,
    /// The clock, tasks and random numbers of this run, in which the software runs.
    pub environment: Environment,
    network: SimNetwork,
    /// What proves names over QUIC; `None`: over TCP.
    identities: Option<Identities>,
}

impl SimNode {
    /// The address of the node of that name. Call it only from within the simulation.
    pub fn addr_of(&self, name: &NodeId) -> SocketAddr {
        (turmoil::lookup(name.as_str()), NODE_PORT).into()
    }

    /// Creates the node's transport over the simulated network. Call it once for each run.
    ///
    /// # Errors
    ///
    /// [`TransportError::Bind`] if it exists already.
    pub async fn transport(&self) -> Result<Arc<dyn Transport>, TransportError> {
        self.transport_as(PeerKind::Node, &self.name, NODE_PORT)
            .await
    }

    /// Creates a transport for a client that runs on this host under the host's name, at any free port.
    ///
    /// # Errors
    ///
    /// [`TransportError::Bind`] if no port is free.
    pub async fn client_transport(&self) -> Result<Arc<dyn Transport>, TransportError> {
        self.transport_as(PeerKind::Client, &self.name, 0).await
    }

    /// Creates a transport for a node or client of any name, at any port of this host; port 0 picks a free one. See
    /// [`Names`].
    ///
    /// # Errors
    ///
    /// [`TransportError::Bind`] if the port is taken, and [`TransportError::Credentials`] if this host has no certificate for
    /// that name. Over TCP there are no certificates, and the peers refuse the name instead.
    pub async fn transport_as(
        &self,
        kind: PeerKind,
        name: &NodeId,
        port: u16,
    ) -> Result<Arc<dyn Transport>, TransportError> {
        let addr = SocketAddr::new(self.addr_of(&self.name).ip(), port);
        let transport: Arc<dyn Transport> = match &self.identities {
            None => SimTransport::bind(addr, &self.network).await?,
            Some(identities) => identities.bind(addr, &self.network, kind, name).await?,
        };
        // A host that claims the name of another host does not take over its DNS record.
        let is_taken = || self.find(name).is_some_and(|at| at.ip() != addr.ip());
        if kind == PeerKind::Node && (*name == self.name || !is_taken()) {
            self.network.listens(name, transport.local_addr());
        }
        Ok(transport)
    }

    /// Creates the node's transport at another port in each run.
    pub(crate) async fn moving_transport(&self) -> Result<Arc<dyn Transport>, TransportError> {
        let port = NODE_PORT + 1 + (self.run % 1_000) as u16;
        self.transport_as(PeerKind::Node, &self.name, port).await
    }

    /// Where the node of that name listens now, or did before it went.
    pub(crate) fn find(&self, name: &NodeId) -> Option<SocketAddr> {
        self.network.find(name.as_str())
    }
}

/// A simulated network with hosts that run any software. It runs in one thread, and only while you step it.
pub struct Simulation {
    sim: turmoil::Sim<'static>,
    seed: u64,
    network: SimNetwork,
    identities: Option<Identities>,
    nodes: BTreeMap<NodeId, Node>,
    wall_clocks: Arc<Mutex<BTreeMap<NodeId, WallClock>>>,
    /// Directions in which nothing passes.
    cuts: BTreeSet<(NodeId, NodeId)>,
    runtimes: Runtimes,
    panics: Recorder,
    /// Only under a `Runner`.
    watchdog: Option<Watchdog>,
}

#[derive(Default)]
struct WallClock {
    /// The simulated time at which the node last started.
    started: Duration,
    offset: Duration,
}

impl WallClock {
    fn apply(&self, environment: &Environment) {
        environment.set_wall((self.started + self.offset).as_nanos() as u64);
    }
}

struct Node {
    /// That of the present run, once it has begun.
    environment: Arc<Mutex<Option<Environment>>>,
    is_up: bool,
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("seed", &self.seed)
            .field("elapsed", &self.sim.elapsed())
            .finish_non_exhaustive()
    }
}

// The order in which the hosts drop their handlers differs between runs, so the timeline must not have it.
impl Drop for Simulation {
    fn drop(&mut self) {
        for name in self.nodes.keys() {
            recording::with(|run| run.forget(name.as_str()));
        }
    }
}

impl Simulation {
    /// Creates a network without nodes.
    pub fn new(config: &SimulationConfig) -> Self {
        crate::profile::warn_if_not_optimised();
        let seed = config.seed;
        let sim = turmoil::Builder::new()
            .rng_seed(scramble(seed))
            .epoch(UNIX_EPOCH)
            .simulation_duration(LONGEST_RUN)
            .tick_duration(config.tick)
            .min_message_latency(*config.latency.start())
            .max_message_latency(*config.latency.end())
            .tcp_capacity(TCP_CAPACITY)
            .udp_capacity(UDP_CAPACITY)
            .build();
        let runtimes = Runtimes::default();
        recording::follow(Duration::ZERO, &runtimes);
        let (names, environments) = (runtimes.clone(), runtimes.clone());
        let panics = Recorder::new(move || names.running_node())
            .on_all_threads()
            .with_listener(move |panic| {
                foreign_panics::on_panic(panic, || environments.running_environment())
            });
        Self {
            sim,
            seed,
            network: SimNetwork::new(config.names, scramble(!seed)),
            identities: (config.network == Network::Quic)
                .then(|| Identities::new(config.quic.clone())),
            nodes: BTreeMap::new(),
            wall_clocks: Arc::default(),
            cuts: BTreeSet::new(),
            runtimes,
            panics,
            watchdog: recording::is_recording().then(|| Watchdog::new(format!("seed {seed}"))),
        }
    }

    /// Adds a node, which starts with the next step. `software` is called again at every restart.
    ///
    /// # Panics
    ///
    /// If the name is taken.
    pub fn add<S, F>(&mut self, name: &NodeId, clock: Clock, software: S)
    where
        S: Fn(SimNode) -> F + 'static,
        F: Future<Output = turmoil::Result> + 'static,
    {
        let environment = Arc::new(Mutex::new(None));
        let node = Node {
            environment: environment.clone(),
            is_up: true,
        };
        let before = self.nodes.insert(name.clone(), node);
        assert!(before.is_none(), "two nodes named {name}");
        // By the order in which nodes are added, so that names do not matter.
        let seed = scramble(self.seed ^ scramble(self.nodes.len() as u64));
        let (network, node) = (self.network.clone(), name.clone());
        let identities = self.identities.clone();
        let wall_clocks = self.wall_clocks.clone();
        let runtimes = self.runtimes.clone();
        let runs = Cell::new(0);
        let software = std::rc::Rc::new(software);
        self.sim.host(name.as_str(), move || {
            runs.set(runs.get() + 1);
            let (run, name, network) = (runs.get(), node.clone(), network.clone());
            let (software, slot) = (software.clone(), environment.clone());
            let (identities, wall_clocks) = (identities.clone(), wall_clocks.clone());
            let runtimes = runtimes.clone();
            async move {
                let seed = scramble(seed ^ scramble(run));
                let environment = Environment::simulated(seed, clock.rate, clock.offset);
                runtimes.register(&name, &environment);
                recording::note_about(Topic::Cluster, "starts");
                network.power_on(turmoil::lookup(name.as_str()));
                {
                    // A wall clock keeps running through restarts.
                    let mut clocks = wall_clocks.lock().unwrap_or_else(PoisonError::into_inner);
                    let wall = clocks.entry(name.clone()).or_default();
                    wall.started = turmoil::since_epoch().unwrap_or_default();
                    wall.apply(&environment);
                }
                let names = network.clone();
                environment.set_names(move |name| {
                    let host = name.rsplit_once(':').map_or(name, |(host, _)| host);
                    names.find(host).into_iter().collect()
                });
                *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(environment.clone());
                let software = software(SimNode {
                    name,
                    run,
                    environment: environment.clone(),
                    network,
                    identities,
                });
                environment.scope(software).await
            }
        });
    }

    /// Simulates one step of time.
    ///
    /// # Errors
    ///
    /// The error that a node's software returned, or a [`Failure`] if anything on a node panicked, even if the panic was caught.
    pub fn step(&mut self) -> turmoil::Result {
        let mut step = || foreign_panics::guard(self.seed, || self.sim.step());
        let stepped = match &self.watchdog {
            Some(watchdog) => watchdog.watch(step),
            None => step(),
        };
        self.share_time();
        for panic in self.panics.take_unowned() {
            recording::with(|run| run.unowned_panics.push(panic));
        }
        for (name, node) in &self.nodes {
            let slot = node.environment.lock();
            let environment = slot.unwrap_or_else(PoisonError::into_inner);
            for message in environment.iter().flat_map(Environment::take_panics) {
                self.panics.add(name.as_str(), &message);
            }
        }
        let reason = match (self.panics.take(), stepped) {
            // What was recorded then comes from tokio's shutdown.
            (_, Stepped::ShutDown(panic)) if panic.is_allowed => RUNTIME_ENDED.to_owned(),
            (Some(reason), _) => reason,
            (None, Stepped::ShutDown(panic)) => panic.description,
            (None, Stepped::Returned(stepped)) => return stepped.map(drop),
            (None, Stepped::Unwound(payload)) => resume_unwind(payload),
        };
        let reason = advise_on_sockets(reason);
        let (seed, at) = (self.seed, self.elapsed());
        Err(Failure { seed, at, reason }.into())
    }

    /// Gives the timeline the time and the names of the hosts.
    pub(crate) fn share_time(&self) {
        recording::follow(self.elapsed(), &self.runtimes);
    }

    /// Lets the run continue after panics whose message contains `text`. A task whose panic nothing catches never runs again.
    pub fn allow_panics(&mut self, text: &str) {
        self.panics.allow(text);
    }

    /// Steps for this span of simulated time.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](Self::step).
    pub fn run_for(&mut self, span: Duration) -> turmoil::Result {
        let end = self.elapsed() + span;
        while self.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    /// Steps until the condition is true, for at most `span`. Returns whether it became true.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](Self::step).
    pub fn run_until(
        &mut self,
        span: Duration,
        mut condition: impl FnMut() -> bool,
    ) -> turmoil::Result<bool> {
        let end = self.elapsed() + span;
        while self.elapsed() < end {
            if condition() {
                return Ok(true);
            }
            self.step()?;
        }
        Ok(condition())
    }

    /// Simulated time since the beginning.
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// A hash over the time, sender, receiver, length and bytes of every message so far; over QUIC without the bytes. Two runs
    /// with equal hashes are the same.
    pub fn fingerprint(&self) -> u64 {
        self.network.fingerprint()
    }

    /// The network that the transports share, to count messages and to lose datagrams.
    pub fn network(&self) -> &SimNetwork {
        &self.network
    }

    /// The environment of a node's present run, or `None` before its first step.
    pub fn environment(&self, name: &NodeId) -> Option<Environment> {
        let slot = &self.nodes.get(name)?.environment;
        slot.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Cuts a node's power: it stops at once, and its peers are told nothing.
    pub fn crash(&mut self, name: &NodeId) {
        let Some(node) = self.nodes.get_mut(name).filter(|node| node.is_up) else {
            return;
        };
        node.is_up = false;
        recording::note_about(Topic::Cluster, format_args!("{name} is down"));
        self.network.power_off(self.sim.lookup(name.as_str()));
        self.unheard(name, |sim| sim.crash(name.as_str()));
    }

    /// Ends what runs on a node's host while nobody hears it.
    ///
    /// Otherwise the order in which tokio drops tasks, which depends on ids that count through the whole process, would
    /// decide the order of farewells, and seeds would not repeat.
    fn unheard(&mut self, name: &NodeId, end: impl FnOnce(&mut turmoil::Sim<'static>)) {
        // A real crash runs no destructors, so their panics do not count.
        self.runtimes.remove(name);
        recording::with(|run| run.forget(name.as_str()));
        let others = self.others(name);
        for other in &others {
            self.sim.partition(name.as_str(), other.as_str());
        }
        as_killed(|| end(&mut self.sim));
        for other in &others {
            self.apply_cuts(name, other);
        }
    }

    /// Starts a crashed node again, under the same name. A running node is crashed first.
    pub fn restart(&mut self, name: &NodeId) {
        self.crash(name);
        if let Some(node) = self.nodes.get_mut(name) {
            node.is_up = true;
            lock(&node.environment).take();
            // Software that ended by itself left tasks behind, which go now.
            self.unheard(name, |sim| sim.bounce(name.as_str()));
        }
    }

    /// Whether a node is up, that is, not crashed.
    pub fn is_up(&self, name: &NodeId) -> bool {
        self.nodes.get(name).is_some_and(|node| node.is_up)
    }

    /// Pauses all tasks of a node. Its host still receives packets.
    pub fn pause(&self, name: &NodeId) {
        if let Some(environment) = self.environment(name) {
            environment.pause();
        }
    }

    /// Resumes a paused node.
    pub fn resume(&self, name: &NodeId) {
        if let Some(environment) = self.environment(name) {
            environment.resume();
        }
    }

    /// Resumes a paused node as if its machine had been asleep for `slept`: its monotonic clock did not count that time, but
    /// its lease clock (`CLOCK_BOOTTIME`) did.
    pub fn wake(&self, name: &NodeId, slept: Duration) {
        if let Some(environment) = self.environment(name) {
            environment.slept(slept);
            environment.resume();
        }
    }

    /// Sets how far a node's wall clock is ahead of simulated time, which starts in 1970. The default is zero.
    ///
    /// The wall clock of a running node steps at once, backwards if the offset is lower than before; its other clocks do not. The
    /// offset survives restarts, and can be set before the node is added. For a clock that is behind, set the others ahead.
    pub fn set_wall_offset(&self, name: &NodeId, offset: Duration) {
        let mut clocks = lock(&self.wall_clocks);
        let wall = clocks.entry(name.clone()).or_default();
        wall.offset = offset;
        if let Some(environment) = self.environment(name) {
            wall.apply(&environment);
        }
    }

    pub(crate) fn wall_offset(&self, name: &NodeId) -> Duration {
        let clocks = lock(&self.wall_clocks);
        clocks.get(name).map(|wall| wall.offset).unwrap_or_default()
    }

    /// Steps the wall clock of each host forwards, by the span that `of` returns for it.
    pub fn advance_wall_clocks(&self, of: impl Fn(&NodeId) -> Duration) {
        for name in self.nodes.keys() {
            self.set_wall_offset(name, self.wall_offset(name) + of(name));
        }
    }

    /// Ends a node's certificate, or gives it a new one. Nobody makes a new connection with the node meanwhile, while what is
    /// connected goes on. Only for [`Network::Tcp`].
    pub fn end_certificate(&self, name: &NodeId, has_ended: bool) {
        let host = self.sim.lookup(name.as_str());
        self.network.end_certificate(host, has_ended);
    }

    /// Sets the longest time that messages take from now on, in whole milliseconds.
    pub fn set_latency(&self, longest: Duration) {
        self.sim.set_max_message_latency(longest);
    }

    /// Sets the time that each message between two nodes takes from now on, in whole milliseconds.
    pub fn set_link_latency(&self, a: &NodeId, b: &NodeId, latency: Duration) {
        self.sim.set_link_latency(a.as_str(), b.as_str(), latency);
    }

    /// Limits the rate of the link from one node to another, in this direction only. `None` removes the limit.
    ///
    /// What the link cannot send yet waits in a queue, which holds 100 ms of its rate and at least 12 kB. Datagrams and QUIC's packets
    /// are lost when that is full. Streams over [`Network::Tcp`] share the rate, and never fill the queue.
    ///
    /// # Panics
    ///
    /// If the rate is 0. [Cut](Self::cut_one_way) the link instead.
    #[doc(alias("bandwidth", "throttle"))]
    pub fn set_link_rate(&self, from: &NodeId, to: &NodeId, bytes_per_second: Option<u64>) {
        assert_ne!(bytes_per_second, Some(0), "cut the link instead");
        let [from, to] = [from, to].map(|host| self.sim.lookup(host.as_str()));
        self.network.set_rate((from, to), bytes_per_second);
    }

    /// Cuts the link from one node to another, in this direction only. Messages on their way are lost.
    pub fn cut_one_way(&mut self, from: &NodeId, to: &NodeId) {
        if from != to && self.cuts.insert((from.clone(), to.clone())) {
            self.sim.partition_oneway(from.as_str(), to.as_str());
        }
    }

    /// Cuts the link between two nodes, in both directions.
    pub fn cut(&mut self, a: &NodeId, b: &NodeId) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Cuts the links between a node and all others.
    pub fn isolate(&mut self, name: &NodeId) {
        for other in self.others(name) {
            self.cut(name, &other);
        }
    }

    /// Restores the link between two nodes, in both directions.
    pub fn heal(&mut self, a: &NodeId, b: &NodeId) {
        if a != b {
            self.cuts.remove(&(a.clone(), b.clone()));
            self.cuts.remove(&(b.clone(), a.clone()));
            self.apply_cuts(a, b);
        }
    }

    /// Restores the link from one node to another, in this direction only.
    pub fn heal_one_way(&mut self, from: &NodeId, to: &NodeId) {
        if self.cuts.remove(&(from.clone(), to.clone())) {
            self.apply_cuts(from, to);
        }
    }

    /// Restores all links that are cut.
    pub fn heal_all(&mut self) {
        for (from, to) in std::mem::take(&mut self.cuts) {
            self.apply_cuts(&from, &to);
        }
    }

    fn others(&self, name: &NodeId) -> Vec<NodeId> {
        let others = self.nodes.keys().filter(|other| *other != name);
        others.cloned().collect()
    }

    /// Makes the link between two nodes what the cuts say.
    fn apply_cuts(&self, a: &NodeId, b: &NodeId) {
        self.sim.repair(a.as_str(), b.as_str());
        for (from, to) in [(a, b), (b, a)] {
            if self.cuts.contains(&(from.clone(), to.clone())) {
                self.sim.partition_oneway(from.as_str(), to.as_str());
            }
        }
    }
}
