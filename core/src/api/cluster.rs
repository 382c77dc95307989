//! [`Cluster`], the handle through which an application uses its node.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{broadcast, oneshot};

use super::guard::ShardGuard;
use super::shutdown;
use crate::node::rpc::cordon::{self, CordonError};
use crate::node::rpc::weights::{self, WeightsError};
use crate::node::rpc::{orders, proposals};
use crate::node::{Command, Ending, KeepRunning, Node, routing};
use crate::storage::StorageError;
use crate::types::call::{Answer, CallError, ProposeError, Proposed, Request};
use crate::types::context::Context;
use crate::types::cordons::Cordon;
use crate::types::events::{Event, MemberState, NodeState, Role};
use crate::types::ids::{
    BootId, ClusterId, ClusterName, Instance, LogIndex, MemberKind, NodeId, ShardId, Term, WorkerId,
};
use crate::types::key;
use crate::types::orders::{Order, OrderError};
use crate::types::shard_map::ShardMap;
use crate::types::tags::{ENDPOINT_PREFIX, TagError, Tags};

/// The application's handle to its node, and through it to the cluster. Cheap to clone; all clones are the same node.
///
/// End with [`shutdown`](Self::shutdown). Dropping the last clone is the same as [`stop`](Self::stop), which looks like
/// a crash to the other nodes.
#[derive(Clone)]
pub struct Cluster {
    node: Arc<Node>,
    /// Handles that services are given do not keep the node running.
    _keep_running: Option<Arc<KeepRunning>>,
    /// Of the call that the handle was given for.
    context: Option<Arc<Context>>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Cluster({} as {})",
            self.node.cluster, self.node.instance
        )
    }
}

/// A node of the cluster, as this node knows it from gossip. See [`Cluster::members`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberInfo {
    /// The node's name, which stays the same when it restarts.
    pub node: NodeId,
    /// Its latest run: every start has a new, larger number.
    pub boot: BootId,
    /// The address where its peers reach it.
    pub addr: SocketAddr,
    /// Whether it is a voter, a non-voter or a non-member.
    pub kind: MemberKind,
    /// Whether it is alive, according to gossip.
    pub state: MemberState,
    /// Its tags: endpoints, its zone, and whatever else it says about itself.
    pub tags: Arc<Tags>,
    /// Its share of the load relative to the other nodes; see [`Builder::capacity`](crate::Builder::capacity).
    pub capacity: u32,
    /// The operator's cordon on this node, if any.
    pub cordon: Option<Cordon>,
    /// Whether its services are ready for shards; see [`Service::ready`](crate::Service::ready).
    pub ready: bool,
    /// Its worker id, if it is in the committed shard map: a small positive integer that no other member holds.
    pub worker: Option<WorkerId>,
}

/// Who owns a shard and where, as far as this node knows. See [`Cluster::route`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The owner in the committed shard map, or `None` if the shard has none.
    pub owner: Option<Instance>,
    /// The owner's address, if known.
    pub addr: Option<SocketAddr>,
    /// The shard's fencing token.
    pub epoch: crate::types::ids::Epoch,
    /// Whether this node can serve the shard right now: [`Cluster::guard`] would return a guard.
    pub is_local: bool,
}

/// An item of an event stream: an event, or the number of events missed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The next event.
    Event(Event),
    /// The subscriber was too slow, and this many events were dropped at this point.
    Missed(u64),
}

/// A node's events, in order, until the node stops. See [`Cluster::events`].
#[derive(Debug)]
pub struct Events(Option<broadcast::Receiver<Event>>);

impl Events {
    /// Waits for the next event. Returns `None` once the node has stopped.
    pub async fn next(&mut self) -> Option<Notice> {
        match self.0.as_mut()?.recv().await {
            Ok(event) => Some(Notice::Event(event)),
            Err(broadcast::error::RecvError::Lagged(missed)) => Some(Notice::Missed(missed)),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}

impl Cluster {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let keep_running = Some(Arc::new(KeepRunning::new(node.clone())));
        Self {
            node,
            _keep_running: keep_running,
            context: None,
        }
    }

    /// A handle for the node's own services: it does not keep the node running.
    pub(crate) fn for_service(node: &Arc<Node>) -> Self {
        Self {
            node: node.clone(),
            _keep_running: None,
            context: None,
        }
    }

    /// The same for one call: what the service calls in turn belongs to the same trace.
    pub(crate) fn for_call(node: &Arc<Node>, context: Context) -> Self {
        Self {
            context: Some(Arc::new(context)),
            ..Self::for_service(node)
        }
    }

    pub(crate) fn context(&self) -> Option<&Context> {
        self.context.as_deref()
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// This node's name.
    pub fn node_id(&self) -> &NodeId {
        &self.node.instance.node
    }

    /// This node's name together with the number of this run.
    pub fn instance(&self) -> &Instance {
        &self.node.instance
    }

    /// The cluster's name.
    pub fn name(&self) -> &ClusterName {
        &self.node.cluster
    }

    /// The cluster's random id, or `None` until the node has joined one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.node.status.load().cluster
    }

    /// The address where peers reach this node.
    pub fn local_addr(&self) -> SocketAddr {
        self.node.transport.local_addr()
    }

    /// The node's current role: leader, follower, non-voter or non-member.
    pub fn role(&self) -> Role {
        self.node.status.load().role
    }

    /// The node's current state, such as [`Joining`](NodeState::Joining) or [`Operational`](NodeState::Operational).
    pub fn state(&self) -> NodeState {
        self.node.status.load().state
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.node.status.load().leader.clone()
    }

    /// The newest raft term that the node has seen.
    pub fn term(&self) -> Term {
        self.node.status.load().term
    }

    /// Names of the nodes that are up (alive or suspect), this one included, sorted.
    pub fn nodes(&self) -> Vec<NodeId> {
        let status = self.node.status.load();
        let present = status.members.values().filter(|member| member.is_present());
        present.map(|member| member.instance.node.clone()).collect()
    }

    /// All nodes that gossip knows, sorted by name. Nodes that failed or left stay listed for
    /// [`stale_after`](crate::Timing::stale_after).
    pub fn members(&self) -> Vec<MemberInfo> {
        let map = self.shard_map();
        let cordons = self.node.routes.load().cordons.clone();
        let status = self.node.status.load();
        let info = |member: &crate::engine::membership::Member| MemberInfo {
            node: member.instance.node.clone(),
            boot: member.instance.boot,
            addr: member.addr,
            kind: member.kind,
            state: member.state,
            tags: member.tags.clone(),
            capacity: member.capacity,
            cordon: cordons.get(&member.instance.node).copied(),
            ready: member.ready,
            worker: map
                .member(&member.instance.node)
                .map(|member| member.worker),
        };
        status.members.values().map(info).collect()
    }

    /// An endpoint that a node has published with [`set_endpoint`](Self::set_endpoint). Whether anything answers there
    /// is not checked.
    pub fn endpoint(&self, node: &NodeId, name: &str) -> Option<String> {
        let status = self.node.status.load();
        let tags = &status.members.get(node)?.tags;
        tags.endpoint(name).map(str::to_owned)
    }

    /// Publishes where something on this node is reached, such as an HTTP address, as its tag `ep.NAME`.
    pub async fn set_endpoint(&self, name: &str, endpoint: &str) -> Result<(), TagError> {
        self.set_tag(&format!("{ENDPOINT_PREFIX}{name}"), Some(endpoint))
            .await
    }

    /// Sets a tag of this node, or removes it if `value` is `None`. The other nodes see it within a gossip round or
    /// two.
    ///
    /// Does nothing on a node that has stopped.
    pub async fn set_tag(&self, name: &str, value: Option<&str>) -> Result<(), TagError> {
        let (done, answer) = oneshot::channel();
        let command = Command::SetTag {
            name: name.to_owned(),
            value: value.map(str::to_owned),
            done,
        };
        let _ = self.node.commands.send(command);
        answer.await.unwrap_or(Ok(()))
    }

    /// Subscribes to this node's events, from now on. A subscriber that falls more than
    /// [`EVENT_BUFFER`](crate::limits::EVENT_BUFFER) events behind is told how many it missed.
    pub fn events(&self) -> Events {
        let events = self
            .node
            .events
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        Events(events.as_ref().map(broadcast::Sender::subscribe))
    }

    /// The shard map in force, as far as this node knows. It does not change: call this again for a newer one.
    pub fn shard_map(&self) -> Arc<ShardMap> {
        self.node.routes.load().map.clone()
    }

    /// The shard that a key belongs to, or `None` until this node knows a shard map. See
    /// [`key::shard_of`] for the hash.
    pub fn shard_of(&self, key: &[u8]) -> Option<ShardId> {
        match self.node.routes.load().map.shards() {
            0 => None,
            shards => Some(key::shard_of(key, shards)),
        }
    }

    /// Looks up who owns a shard and where, as far as this node knows.
    pub fn route(&self, shard: ShardId) -> Route {
        let routes = self.node.routes.load();
        let owner = routes.map.owner(shard).cloned();
        let addr = owner
            .as_ref()
            .and_then(|owner| routes.addrs.get(&owner.node))
            .map(|peer| peer.addr);
        Route {
            addr,
            owner,
            epoch: routes.map.epoch(shard),
            is_local: self.guard(shard).is_some(),
        }
    }

    /// Returns a guard, the proof that this node owns the shard right now, or `None` if it does not.
    ///
    /// While the guard exists, the shard is not given to another node, unless this node falls silent and its lease has
    /// lapsed. Do not hold it for long: if the shard is due elsewhere, the hand-over waits for the guard, and is put
    /// off after [`drain_timeout`](crate::Timing::drain_timeout).
    pub fn guard(&self, shard: ShardId) -> Option<ShardGuard> {
        ShardGuard::take(&self.node, shard)
    }

    /// Sends a request to the owner of its shard, whichever node that is, and returns the answer.
    ///
    /// Until the deadline it waits while there is no leader or no owner, or while the shard is being handed over.
    /// Requests that certainly were not executed are tried again, and lost answers are fetched again. Once this has
    /// returned, the request is not executed any more, whatever the outcome. Dropping the future abandons the call: the
    /// request may then still be executed until its deadline.
    pub async fn call(&self, request: Request) -> Result<Answer, CallError> {
        let environment = &self.node.environment;
        let call = pin!(environment.scope(routing::call(&self.node, request, self.context())));
        environment.time_sliced(call).await
    }

    /// Replicates an entry, which the application's [`ReplicatedState`](crate::ReplicatedState) applies on every node.
    /// Returns once it is applied on this one.
    ///
    /// An entry has at most [`MAX_APP_ENTRY_BYTES`](crate::limits::MAX_APP_ENTRY_BYTES). For writes that belong to a
    /// shard use [`ShardGuard::propose`], which refuses them if the shard has changed its owner.
    pub async fn propose(&self, bytes: impl Into<Bytes>) -> Result<Proposed, ProposeError> {
        let propose = proposals::propose(&self.node, None, bytes.into());
        self.node.environment.scope(propose).await
    }

    /// Sets how much load each shard carries relative to the others, for the whole cluster: one weight for each shard,
    /// 1 to [`MAX_WEIGHT`](crate::limits::MAX_WEIGHT).
    ///
    /// Shards then move until each node carries its share of the load (see
    /// [`Builder::capacity`](crate::Builder::capacity)), to within one heaviest shard. No more of them move than that
    /// needs, and no more at a time than [`Builder::max_moves`](crate::Builder::max_moves) allows. A shard that is far
    /// heavier than the others makes the balance that coarse.
    ///
    /// Returns once a map with these weights is in force on this node. They stay in force through any failure, until
    /// others are set. Weights that are all equal are the same as none. If weights are set from several places at once,
    /// the last ones that reach the leader count.
    pub async fn set_weights(&self, weights: &[u32]) -> Result<(), WeightsError> {
        let set = weights::set(&self.node, weights);
        self.node.environment.scope(set).await
    }

    /// Cordons a node, this one or another: it keeps the shards it has, but gets no new ones.
    ///
    /// Returns once the cordon is in force. It survives restarts of the node and changes of leader, and lasts until
    /// [`uncordon`](Self::uncordon) or until the node has left the cluster. If the owner of a shard dies while all
    /// other nodes are cordoned, that shard is not served until one of them is uncordoned.
    pub async fn cordon(&self, node: &NodeId) -> Result<(), CordonError> {
        self.set_cordon(node, Some(Cordon::Cordoned)).await
    }

    /// Lifts a node's cordon or drain: it gets its share of the shards again.
    pub async fn uncordon(&self, node: &NodeId) -> Result<(), CordonError> {
        self.set_cordon(node, None).await
    }

    /// Drains a node, this one or another: all its shards move elsewhere, and it gets no new ones until
    /// [`uncordon`](Self::uncordon).
    ///
    /// It stays a member: it votes, leads and delivers calls as before. To take a node out of the cluster, use
    /// [`shutdown`](Self::shutdown) or [`leave`](Self::leave) on it.
    ///
    /// Returns once the node has no shards. As in any change, a shard whose guards are held for longer than
    /// [`drain_timeout`](crate::Timing::drain_timeout) moves later. If no other node may have the shards, all of them
    /// stay.
    pub async fn drain(&self, node: &NodeId) -> Result<(), CordonError> {
        self.set_cordon(node, Some(Cordon::Drained)).await
    }

    async fn set_cordon(&self, node: &NodeId, to: Option<Cordon>) -> Result<(), CordonError> {
        let set = cordon::set(&self.node, node, to);
        self.node.environment.scope(set).await
    }

    /// Orders something about shards and nodes, as an operator does: pins a shard to a node, keeps shards from moving, has another
    /// node lead, removes or admits a node. `funk ctl` gives the same orders.
    ///
    /// Returns once it is done, or after [`ORDER_DEADLINE`](crate::orders::ORDER_DEADLINE).
    pub async fn order(&self, order: Order) -> Result<(), OrderError> {
        let given = orders::give(&self.node, order);
        self.node.environment.scope(given).await
    }

    /// Writes everything that this node's log and state hold into a data directory, which must be new or empty.
    ///
    /// This is for the loss of a majority if this node keeps its log in memory: stop it afterwards, make a new cluster from the
    /// directory with `funk recover` or [`recover::force_new_cluster`](crate::recover::force_new_cluster), and start the node again
    /// with [`Storage::dir`](crate::Storage::dir).
    pub async fn save(&self, dir: impl AsRef<Path>) -> Result<(), StorageError> {
        let dir = dir.as_ref();
        let Some(raft) = self.node.raft.load_full() else {
            let error = std::io::Error::other("a non-member has no log");
            return Err(StorageError::io("save", dir)(error));
        };
        raft.save(&self.node.cluster, dir).await
    }

    /// Hands leadership to another node, if this one leads. Returns at once: [`Event::LeaderChanged`] tells when it has
    /// happened. [`Order::StepDown`] does the same from any node, and waits for it.
    pub fn step_down(&self) {
        let _ = self.node.commands.send(Command::StepDown);
    }

    /// Shuts the node down gracefully: hands its shards to other nodes, leaves the cluster, then stops. Takes `within`
    /// at most, or little more.
    ///
    /// The returned [`Ending`] says how far it got. Calls that this node delivers are answered before it stops. If
    /// nobody can take the shards, or three quarters of the time are up, the node puts them down by itself, and
    /// [`release`](crate::Service::release) runs all the same. All nodes may be shut down at once: each ends as soon as
    /// `release` has run for all shards of all nodes.
    ///
    /// Process supervisors kill a program that has not ended after a while, often ten seconds: allow less.
    pub async fn shutdown(&self, within: Duration) -> Ending {
        let shutdown = shutdown::shutdown(&self.node, within);
        self.node.environment.scope(shutdown).await
    }

    /// Leaves the cluster, however long that takes: the node's shards move elsewhere, it is removed from the raft
    /// group, then it stops.
    ///
    /// [`shutdown`](Self::shutdown) does the same within a time limit. This waits as long as other nodes stay but there
    /// is no quorum, or none of them may have the shards.
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        let _ = self.node.commands.send(Command::Leave(done));
        let _ = left.await;
    }

    /// Stops the node at once, which looks like a crash to the others. Programs should end with
    /// [`shutdown`](Self::shutdown) instead.
    ///
    /// Calls to this node break off, its shards are not served until its lease has lapsed, and
    /// [`release`](crate::Service::release) does not run. Returns once nothing of the node runs any more.
    pub async fn stop(&self) {
        let (done, stopped) = oneshot::channel();
        let _ = self.node.commands.send(Command::Stop(Some(done)));
        let _ = stopped.await;
    }

    /// Returns a future that completes when the node has stopped, for whatever reason. It does not keep the node
    /// running.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut events = self.events();
        async move { while events.next().await.is_some() {} }
    }

    /// Why the node stopped because of an error, and what to do about it: its store failed, this program is too old
    /// for an entry of its log, or one of its essential tasks panicked (also in a tracing subscriber). The program should exit
    /// then, so that it is restarted.
    ///
    /// `None` if it runs, has left, was stopped, or gave way to a newer run.
    pub fn failure(&self) -> Option<&str> {
        self.node.failure.get().map(String::as_str)
    }

    /// Spawns a task that the program cannot do without: if it panics, the node stops with a [`failure`](Self::failure).
    #[doc(hidden)]
    pub fn spawn_supervised(
        &self,
        what: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> crate::runtime::Task<()> {
        self.node.spawn_supervised(what, task)
    }

    /// Waits until the node is operational: it knows the leader and the shard map in force, holds a valid lease, and serves the
    /// shards that the map gives it.
    ///
    /// Returns `false` if `patience` ran out first, or the node stopped.
    pub async fn operational(&self, patience: Duration) -> bool {
        let mut events = self.events();
        let wait = async {
            while self.state() != NodeState::Operational || !self.serves_its_shards() {
                if events.next().await.is_none() {
                    return false;
                }
            }
            true
        };
        self.node
            .environment
            .timeout(patience, wait)
            .await
            .unwrap_or(false)
    }

    fn serves_its_shards(&self) -> bool {
        let (routes, table) = (self.node.routes.load(), self.node.table.load());
        let mut owned = routes.map.owned_by(&self.node.instance);
        owned.all(|(shard, _)| table.is_open(shard))
    }

    /// The log index of the pending shard map, if there is one: shards are then being handed over.
    pub fn pending_map(&self) -> Option<LogIndex> {
        self.node.routes.load().pending
    }

    /// The node's status at this moment, as `funk status` shows it.
    pub fn status(&self) -> crate::telemetry::status::NodeStatus {
        crate::telemetry::status::of(&self.node)
    }

    /// Asks all nodes for their status, each for a second at most. Those that do not answer are missing.
    pub async fn statuses(
        &self,
    ) -> std::collections::BTreeMap<NodeId, crate::telemetry::status::NodeStatus> {
        let asked = crate::telemetry::status::of_all(&self.node);
        self.node.environment.scope(asked).await
    }

    /// The last 1,000 changes of the shard map that this node has seen since it started, the oldest first: why shards moved, which,
    /// and how long that took. `funk ctl history` shows them.
    pub fn history(&self) -> Vec<crate::telemetry::map_history::MapChange> {
        self.node.history.all()
    }

    /// Counters of rare events since this node started, by name, for metrics and for troubleshooting: dropped or
    /// malformed messages, refused grants, lapsed leases and the like.
    pub fn counters(&self) -> std::collections::BTreeMap<&'static str, u64> {
        crate::telemetry::status::counters(&self.node)
    }
}
