//! Node startup: opens the store, starts transport and raft, and spawns the driver.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use funk_history::copies::Reader;
use tokio::sync::{Semaphore, broadcast, mpsc, watch};

use super::hooks::Hooks;
use super::{Driver, Sources, dns, ready, streams};
use crate::api::handle::Cluster;
use crate::engine::{Engine, EngineConfig, Input, Routes};
use crate::node::config::{Checked, StartError};
use crate::node::extension::Extensions;
use crate::node::moves::{self, Moves};
use crate::node::routing::{CallIds, Clocks, LeaseCell, ServingTable};
use crate::node::rpc::proposals::OpenWrites;
use crate::node::rpc::{distances, load};
use crate::node::{Conditions, Node, OpenCalls, SharedCounters, Status, Unacquired, WaitingCalls};
use crate::node::{follow, progress};
use crate::raft::{
    Bounds, RaftConfig, RaftHandle, RaftPeers, RaftStartError, RpcFailure, SharedState, Stores,
};
use crate::runtime::{Environment, Supervisor};
use crate::storage::Storage;
use crate::telemetry::event_log::EventLog;
use crate::telemetry::map_history::History;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::traffic::Traffic;
use crate::transport::{BoxFuture, ClusterGate, Incoming, LocalNode, Peer, PeerKind, Transport};
use crate::types::ids::{
    ClusterId, ClusterName, Instance, LogIndex, MemberKind, PeerAddr, StoreId,
};
use crate::types::limits::{
    DATAGRAM_QUEUE, EVENT_BUFFER, MAX_FRAME_BYTES, MAX_PROPOSALS_IN_FLIGHT,
};
use crate::types::settings::Balance;
use crate::wire::{Lost, NotSent, Rpc, RpcError, StreamKind, StreamPool};

/// Starts the node in the environment of the running task.
// Not an `async fn`: that would be compiled into every crate that awaits it, together with the driver and all of raft.
#[inline(never)]
pub(crate) fn start(checked: Checked) -> BoxFuture<'static, Result<Cluster, StartError>> {
    Box::pin(start_here(checked))
}

async fn start_here(checked: Checked) -> Result<Cluster, StartError> {
    if tokio::runtime::Handle::try_current().is_err() {
        return Err(StartError::NoRuntime);
    }
    let environment = Environment::current();
    let supervisor = Supervisor::new(&environment);
    // The transport and raft inherit the environment in which they are started.
    let essential = environment.essential(&supervisor);
    let started = start_node(essential.clone(), supervisor, checked);
    essential.scope(started).await
}

async fn start_node(
    essential: Environment,
    supervisor: Arc<Supervisor>,
    checked: Checked,
) -> Result<Cluster, StartError> {
    let environment = essential.ordinary();
    let Checked {
        cluster,
        node,
        transport,
        tags,
        settings,
        parts,
    } = checked;
    let reader = parts.state.as_ref().map_or(Reader::BYTES, |it| it.reader());
    let state = SharedState::new(parts.state, parts.extension_state).map_err(|error| {
        StartError::Raft(format!(
            "the application cannot take a snapshot of its empty state: {error}"
        ))
    })?;
    let is_member = settings.kind != MemberKind::NonMember;
    let storage = parts.storage.unwrap_or_else(Storage::memory);
    let storage = match is_member {
        true => storage,
        false => storage.or_memory(),
    };
    let is_durable = storage.has_files();
    let boot = match parts.boot {
        Some(boot) => boot,
        None => storage.next_incarnation(&environment).await,
    };
    let instance = Instance { node, boot };
    let local = LocalNode {
        versions: settings.versions,
        kind: PeerKind::Node,
        cluster: cluster.clone(),
        instance: instance.clone(),
    };
    let (gate, refused) = ClusterGate::new(settings.joins_no_cluster);
    let opened = open_and_listen(&essential, &storage, &*transport, &gate, local);
    let (store, stores, incoming) = opened.await?;
    let rpc = Rpc::new(transport.clone(), environment.clone());
    if let Err(error) = super::old_peers::check(&environment, &rpc, &stores, &settings).await {
        stores.refuse_writes();
        transport.close().await;
        storage.close(&environment).await;
        return Err(StartError::Raft(error));
    }
    storage.record_incarnation(&environment, boot).await;
    let config = EngineConfig {
        cluster: cluster.clone(),
        instance: instance.clone(),
        addr: transport.local_addr(),
        is_new_addr: transport.has_new_address(),
        store,
        settings: settings.clone(),
        tags: tags.clone(),
        wall_nanos: environment.wall_nanos(),
    };
    let engine = Engine::new(config, environment.rng(), environment.now());
    let routes: Arc<ArcSwap<Routes>> = Arc::default();
    let (inputs_sender, inputs) = mpsc::unbounded_channel();
    let raft = match is_member {
        true => {
            let config = RaftConfig {
                instance: instance.clone(),
                store,
                settings: settings.clone(),
                bounds: Bounds::default(),
                discovery_timeout: settings
                    .timing
                    .discovery_duration(settings.has_seeds(), transport.has_new_address()),
            };
            let member = RaftMember::start(
                config,
                (cluster.clone(), storage, stores),
                state,
                (&rpc, routes.clone()),
                inputs_sender.clone(),
                &essential,
            );
            Some(member.await?)
        }
        false => None,
    };
    let (commands_sender, commands) = mpsc::unbounded_channel();
    let (drained_sender, drained) = mpsc::unbounded_channel();
    let metrics = Metrics::new(&instance.node);
    let moves = Moves::new(instance.clone(), parts.movers, &settings);
    let node = Arc::new(Node {
        versions: settings.versions,
        cluster,
        instance,
        transport,
        gate,
        calls: StreamPool::new(rpc.clone(), environment.clone(), StreamKind::Call),
        proposal_streams: StreamPool::new(rpc.clone(), environment.clone(), StreamKind::Propose),
        rpc,
        services: parts.services,
        extensions: Extensions::default(),
        moves,
        entities: ArcSwapOption::empty(),
        conditions: Conditions::new(parts.conditions),
        progress: Default::default(),
        is_durable,
        routes,
        table: ArcSwap::from_pointee(ServingTable::new(0, drained_sender.clone())),
        handles: Default::default(),
        usage: Default::default(),
        lease: LeaseCell::default(),
        status: ArcSwap::from_pointee(Status {
            tags: Arc::new(tags),
            ..Status::default()
        }),
        changes: watch::Sender::new(0),
        raft: ArcSwapOption::from(raft.as_ref().map(|raft| Arc::new(raft.handle.clone()))),
        commands: commands_sender.clone(),
        events: Mutex::new(Some(broadcast::Sender::new(EVENT_BUFFER))),
        waiting_calls: WaitingCalls::default(),
        caller: CallIds::new(&environment),
        clocks: Clocks::new(settings.timing.clock_error),
        dedup: Arc::default(),
        open_writes: OpenWrites::new(&environment),
        barriers: Default::default(),
        led_term: Mutex::default(),
        reader,
        open_calls: OpenCalls::new(commands_sender),
        proposals: Semaphore::new(MAX_PROPOSALS_IN_FLIGHT),
        counters: SharedCounters::default(),
        metrics,
        history: History::default(),
        event_log: EventLog::default(),
        traffic: Traffic::default(),
        unacquired: Unacquired::default(),
        failed_hooks: Default::default(),
        stopped: AtomicBool::new(false),
        failure: OnceLock::new(),
        environment,
        supervisor,
    });
    if !settings.seed_names.is_empty() {
        let names = settings.seed_names.clone();
        let follow = dns::follow(node.clone(), names, inputs_sender.clone());
        node.spawn_supervised("the lookup of seeds", follow);
    }
    let datagrams = spawn_listeners(&node, &essential, incoming, inputs_sender, is_member);
    if !node.services.is_empty() {
        ready::start(&node, settings.starts_unready);
    }
    if let Some(raft) = &raft {
        raft.handle.report_reads_to(&node.progress.tracker);
        node.spawn_supervised("the check of progress", progress::watch(node.clone()));
    }
    if is_member && node.moves.is_used() {
        node.spawn_supervised(
            "the preparation of shards",
            moves::prepare::run(node.clone()),
        );
    }
    if is_member && settings.balance == Balance::Measured {
        node.spawn_supervised("the measurement of load", load::measure(node.clone()));
    }
    if settings.kind == MemberKind::Voter {
        node.spawn_supervised(
            "the placement of the leader",
            distances::place_leader(node.clone()),
        );
    }
    let hooks = Hooks::new(settings.timing.acquire_timeout);
    let driver = Driver::new(
        node.clone(),
        engine,
        parts.observer,
        raft,
        hooks,
        drained_sender,
    );
    essential.spawn(driver.run(Sources {
        commands,
        inputs,
        datagrams,
        drained,
        refused,
    }));
    Ok(Cluster::new(node))
}

/// Opens the store and starts the transport.
///
/// An existing store is opened first, because peers must learn the node's cluster together with its name (rule B4). A new store
/// is created last, so that a start with the wrong credentials leaves no directory behind.
async fn open_and_listen(
    environment: &Environment,
    storage: &Storage,
    transport: &dyn Transport,
    gate: &ClusterGate,
    local: LocalNode,
) -> Result<(StoreId, Stores, mpsc::Receiver<Incoming>), StartError> {
    transport.set_gate(gate.clone());
    let started = match storage.exists(environment).await {
        true => None,
        false => Some(transport.start(local.clone())?),
    };
    let opened = storage.open(environment, &local.cluster, &local.instance.node);
    let (store, stores) = match opened.await {
        Ok(opened) => opened,
        Err(error) => {
            transport.close().await;
            return Err(error.into());
        }
    };
    gate.set_cluster(stores.established_cluster());
    match started.map_or_else(|| transport.start(local), Ok) {
        Ok(incoming) => Ok((store, stores, incoming)),
        Err(error) => {
            storage.close(environment).await;
            Err(error.into())
        }
    }
}

/// Spawns the tasks that serve peers and, on a non-member, follow the cluster.
fn spawn_listeners(
    node: &Arc<Node>,
    essential: &Environment,
    incoming: mpsc::Receiver<Incoming>,
    inputs: mpsc::UnboundedSender<Input>,
    is_member: bool,
) -> mpsc::Receiver<(Peer, Bytes)> {
    let (datagrams_sender, datagrams) = mpsc::channel(DATAGRAM_QUEUE);
    essential.spawn(streams::receive(
        node.clone(),
        incoming,
        datagrams_sender,
        inputs.clone(),
    ));
    if !is_member {
        let follow = follow::follow(node.clone(), inputs);
        node.spawn_supervised("the task that follows the cluster", follow);
    }
    datagrams
}

/// This node's raft member, and everything needed to restart it.
pub(super) struct RaftMember {
    pub(super) handle: RaftHandle,
    config: RaftConfig,
    cluster: ClusterName,
    storage: Storage,
    state: SharedState,
    peers: Arc<dyn RaftPeers>,
    inputs: mpsc::UnboundedSender<Input>,
    environment: Environment,
}

impl RaftMember {
    async fn start(
        config: RaftConfig,
        (cluster, storage, stores): (ClusterName, Storage, Stores),
        state: SharedState,
        (rpc, routes): (&Rpc, Arc<ArcSwap<Routes>>),
        inputs: mpsc::UnboundedSender<Input>,
        environment: &Environment,
    ) -> Result<Self, StartError> {
        let pool = StreamPool::new(rpc.clone(), environment.clone(), StreamKind::Raft);
        let peers: Arc<dyn RaftPeers> = Arc::new(PeersOverStreams { pool, routes });
        let started = RaftHandle::start(
            config.clone(),
            stores.clone(),
            state.clone(),
            peers.clone(),
            inputs.clone(),
        );
        let handle = match started.await {
            Ok(handle) => handle,
            Err(error) => {
                storage.close(environment).await;
                return Err(
                    match stores.volume().and_then(|volume| volume.corruption()) {
                        Some(corruption) => corruption.into(),
                        None => StartError::Raft(error.to_string()),
                    },
                );
            }
        };
        Ok(Self {
            handle,
            config,
            cluster,
            storage,
            state,
            peers,
            inputs,
            environment: environment.clone(),
        })
    }

    /// Whether the log must not be discarded. A provisional one may be, if the engine has abandoned it knowingly.
    pub(super) fn holds_entries(&self, abandons_provisional: bool) -> bool {
        match self.handle.found() {
            Some(Input::Initialised { only_own, .. }) => !(only_own && abandons_provisional),
            _ => false,
        }
    }

    pub(super) async fn record_successor(&self, successor: ClusterId) {
        let storage = &self.storage;
        storage.record_successor(&self.environment, successor).await;
    }

    /// The data directory, if that no longer holds a store.
    pub(super) async fn lost_directory(&self) -> Option<&std::path::Path> {
        let dir = self.storage.path()?;
        (!self.storage.exists(&self.environment).await).then_some(dir)
    }

    pub(super) async fn stop(&self) {
        self.handle.shutdown().await;
    }

    /// Unlocks the store, after [`stop`](Self::stop).
    pub(super) async fn close_store(&self) {
        self.storage.close(&self.environment).await;
    }

    /// Restarts the raft member with an empty store, and returns that store's id. The old log, state and pending events are
    /// discarded. If a leader's entries arrived at the last moment, keeps the log and returns `None`.
    pub(super) async fn reset(
        &mut self,
        inputs: &mut mpsc::UnboundedReceiver<Input>,
        abandons_provisional: bool,
    ) -> Result<Option<StoreId>, RaftStartError> {
        self.handle.shutdown().await;
        let keep = self.holds_entries(abandons_provisional);
        let state = self.state.clone();
        self.environment.blocking(move || state.reset()).await;
        // Releases everything that waits for entries which the old member never applied.
        let _ = self.inputs.send(Input::CaughtUp(LogIndex(u64::MAX)));
        let (environment, node) = (&self.environment, &self.config.instance.node);
        let opened = if keep {
            self.storage.open(environment, &self.cluster, node).await
        } else {
            while inputs.try_recv().is_ok() {}
            let anew = self.storage.begin_anew(environment, &self.cluster, node);
            anew.await
        };
        let (store, stores) = opened.map_err(|error| RaftStartError::Store(error.to_string()))?;
        self.config.store = store;
        self.handle = RaftHandle::start(
            self.config.clone(),
            stores,
            self.state.clone(),
            self.peers.clone(),
            self.inputs.clone(),
        )
        .await?;
        Ok((!keep).then_some(store))
    }
}

/// Carries raft's RPCs over the node's transport.
struct PeersOverStreams {
    pool: StreamPool,
    routes: Arc<ArcSwap<Routes>>,
}

impl PeersOverStreams {
    /// Prefers the address that the member announces in gossip. The one in the log dates from the last configuration change: if
    /// all nodes restarted at new addresses, they could not elect a leader to update it.
    fn locate(&self, to: PeerAddr) -> PeerAddr {
        let routes = self.routes.load();
        let gossiped = to.node.as_ref().and_then(|node| routes.addrs.get(node));
        gossiped.cloned().unwrap_or(to)
    }
}

impl RaftPeers for PeersOverStreams {
    fn call(
        &self,
        to: PeerAddr,
        request: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'_, Result<Bytes, RpcFailure>> {
        let failure = |error| match error {
            RpcError::NotSent(NotSent::Deadline) | RpcError::Lost(Lost::Deadline) => {
                RpcFailure::TimedOut
            }
            error => RpcFailure::Unreachable(error.to_string()),
        };
        let to = self.locate(to);
        Box::pin(async move {
            let exchange = self.pool.call(&to, &request, MAX_FRAME_BYTES, ttl);
            exchange.await.map_err(failure)
        })
    }

    fn discovered(&self) -> Vec<PeerAddr> {
        let routes = self.routes.load();
        let reachable = routes
            .addrs
            .iter()
            .filter(|(node, _)| !routes.unreachable.contains(*node));
        reachable.map(|(_, addr)| addr.clone()).collect()
    }
}
