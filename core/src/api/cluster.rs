//! [`Cluster`], the handle through which an application uses its node.

use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{broadcast, oneshot};

use super::guard::ShardGuard;
pub use super::handle::Cluster;
use super::shutdown;
use crate::node::leadership;
use crate::node::rpc::cordon::{self, CordonError};
use crate::node::rpc::weights::{self, WeightsError};
use crate::node::rpc::{orders, proposals};
use crate::node::{Command, Ending, routing};
use crate::raft::combined_state::application_entry;
use crate::storage::StorageError;
use crate::telemetry::simulated;
use crate::types::call::{Answer, CallError, ProposeError, Proposed, Request};
use crate::types::cordons::Cordon;
use crate::types::events::{Event, MemberState, NodeState, Role};
use crate::types::ids::{
    BootId, ClusterId, ClusterName, Instance, LogIndex, MemberKind, NodeId, ShardId, Term, WorkerId,
};
use crate::types::key;
use crate::types::orders::{Order, OrderError};
use crate::types::shard_map::ShardMap;
use crate::types::sync::lock;
use crate::types::tags::{ENDPOINT_PREFIX, TagError, Tags};

/// A node of the cluster, as this node knows it from gossip. See [`Cluster::members`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberInfo {
    /// The node's name, which stays the same when it restarts.
    pub node: NodeId,
    /// Its latest incarnation: every start has a new, larger number.
    pub boot: BootId,
    /// The address where its peers reach it.
    pub addr: SocketAddr,
    /// Whether it is a voter, a non-voter or a non-member.
    pub kind: MemberKind,
    /// Whether it is alive, according to gossip.
    pub state: MemberState,
    /// Its tags: endpoints, its zone, and anything else that it publishes.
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

/// A shard's owner and that owner's address, as far as this node knows. See [`Cluster::route`].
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
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: no event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Notice> {
        match self.0.as_mut()?.recv().await {
            Ok(event) => Some(Notice::Event(event)),
            Err(broadcast::error::RecvError::Lagged(missed)) => Some(Notice::Missed(missed)),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}

impl Cluster {
    /// This node's name.
    pub fn node_id(&self) -> &NodeId {
        &self.node.instance.node
    }

    /// This node's name and incarnation.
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
    ///
    /// Use [`members`](Self::members) for addresses, tags and nodes that are down, and [`status`](Self::status) for monitoring.
    pub fn nodes(&self) -> Vec<NodeId> {
        let status = self.node.status.load();
        let present = status.members.values().filter(|member| member.is_present());
        present.map(|member| member.instance.node.clone()).collect()
    }

    /// All nodes that gossip knows, sorted by name. Nodes that failed or left stay listed for
    /// [`stale_after`](crate::Timing::stale_after).
    ///
    /// Use [`nodes`](Self::nodes) if the names of the live nodes are enough, and [`status`](Self::status) for monitoring.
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

    /// An endpoint that a node has published with [`set_endpoint`](Self::set_endpoint). Its reachability is not checked.
    pub fn endpoint(&self, node: &NodeId, name: &str) -> Option<String> {
        let status = self.node.status.load();
        let tags = &status.members.get(node)?.tags;
        tags.endpoint(name).map(str::to_owned)
    }

    /// Publishes the address of something on this node, such as an HTTP server, as the tag `ep.NAME`.
    ///
    /// # Errors
    ///
    /// As for [`set_tag`](Self::set_tag).
    ///
    /// # Cancel safety
    ///
    /// As for [`set_tag`](Self::set_tag).
    pub async fn set_endpoint(&self, name: &str, endpoint: &str) -> Result<(), TagError> {
        self.set_tag(&format!("{ENDPOINT_PREFIX}{name}"), Some(endpoint))
            .await
    }

    /// Sets a tag of this node, or removes it if `value` is `None`. The other nodes see it within a gossip round or
    /// two.
    ///
    /// Does nothing on a node that has stopped.
    ///
    /// # Errors
    ///
    /// Fails, and changes nothing, if the name is empty or the tag exceeds the [limits](crate::limits) on size and number.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it does not cancel the change.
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
        let events = lock(&self.node.events);
        Events(events.as_ref().map(broadcast::Sender::subscribe))
    }

    /// The committed shard map, as far as this node knows. The value is a snapshot: call this again for a newer one.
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
    /// While the guard exists, the shard is not given to another node, unless this node becomes unreachable and its lease
    /// expires. Do not hold it for long: a hand-over waits for the guard, and is postponed after
    /// [`drain_timeout`](crate::Timing::drain_timeout).
    pub fn guard(&self, shard: ShardId) -> Option<ShardGuard> {
        ShardGuard::take(&self.node, shard)
    }

    /// Sends `request` to the node that owns its shard and returns the response.
    ///
    /// Waits through elections and hand-overs until the request's deadline. It retries attempts that certainly did not run,
    /// and fetches lost responses again. Once this returns, the request can no longer run.
    ///
    /// # Errors
    ///
    /// After [`CallError::Ambiguous`] the request may have run. After [`CallError::Service`] it ran and failed. After any
    /// other error it did not run; see [`CallError::is_retryable`].
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: if the future is dropped, the request may have run in whole or in part, and may still run until its
    /// deadline. Prefer [`Request::deadline`] to a timeout around the call.
    pub async fn call(&self, request: Request) -> Result<Answer, CallError> {
        let environment = &self.node.environment;
        let call = pin!(environment.scope(routing::call(&self.node, request, self.context())));
        environment.time_sliced(call).await
    }

    /// Replicates an entry, which the application's [`ReplicatedState`](crate::ReplicatedState) applies on every node.
    /// Returns once it is applied on this one.
    ///
    /// An entry has at most [`MAX_APP_ENTRY_BYTES`](crate::limits::MAX_APP_ENTRY_BYTES). For writes that belong to a
    /// shard use [`ShardGuard::propose`], which rejects them if the shard has changed its owner.
    ///
    /// Inside [`Leadership::run`](crate::Leadership::run), the entry is applied before the next leader's task begins, or never.
    ///
    /// # Errors
    ///
    /// After [`ProposeError::Ambiguous`] and [`ProposeError::Stopped`] the entry may be applied, now or later. After any other
    /// error it is never applied. Gives up after [`PROPOSE_DEADLINE`](crate::limits::PROPOSE_DEADLINE).
    ///
    /// # Panics
    ///
    /// If the node's state is a [`Replicated`](crate::typed::Replicated) that cannot read the entry. Nothing is proposed then.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: if the future is dropped, the entry may still be applied.
    pub async fn propose(&self, bytes: impl Into<Bytes>) -> Result<Proposed, ProposeError> {
        let entry = bytes.into();
        proposals::assert_readable(&self.node, &entry);
        let trace = simulated::begin_proposal(None, &entry, self.node.reader);
        let entry = application_entry(entry);
        let propose =
            proposals::propose_in(&self.node, leadership::term_of_task(&self.node), entry);
        let result = self.node.environment.scope(propose).await;
        simulated::end_proposal(&trace, &result);
        result
    }

    /// Sets how much load each shard carries relative to the others, for the whole cluster: one weight for each shard,
    /// 1 to [`MAX_WEIGHT`](crate::limits::MAX_WEIGHT).
    ///
    /// Shards then move until each node carries its share of the load (see
    /// [`Builder::capacity`](crate::Builder::capacity)), to within one heaviest shard. No more of them move than that
    /// needs, and no more at a time than [`Builder::max_moves`](crate::Builder::max_moves) allows. A shard that is far
    /// heavier than the others makes the balance that coarse.
    ///
    /// Returns once this node has seen a map with these weights committed. They survive any failure, until others are set.
    /// Equal weights are the same as none. Of concurrent calls, the last one to reach the leader wins.
    ///
    /// # Errors
    ///
    /// [`WeightsError::Count`] and [`WeightsError::Range`] reject invalid weights. After [`WeightsError::NotInForce`] (a timeout)
    /// and [`WeightsError::Stopped`] the weights may still be committed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the weights may or may not be committed. Repeating the call is safe.
    pub async fn set_weights(&self, weights: &[u32]) -> Result<(), WeightsError> {
        let set = weights::set(&self.node, weights);
        self.node.environment.scope(set).await
    }

    /// Cordons a node, this one or another: it keeps the shards it has, but gets no new ones.
    ///
    /// Returns once the cordon is committed. It survives restarts of the node and changes of leader, and lasts until
    /// [`uncordon`](Self::uncordon) or until the node has left the cluster. If the owner of a shard dies while all
    /// other nodes are cordoned, that shard is not served until one of them is uncordoned.
    ///
    /// # Errors
    ///
    /// [`CordonError::Unknown`] if no node of this name can own shards. After [`CordonError::NotInForce`] (a timeout) and
    /// [`CordonError::Stopped`] the change may still be committed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the change may or may not be committed. Repeating the call is safe.
    pub async fn cordon(&self, node: &NodeId) -> Result<(), CordonError> {
        self.set_cordon(node, Some(Cordon::Cordoned)).await
    }

    /// Lifts a node's cordon or drain: it gets its share of the shards again.
    ///
    /// # Errors
    ///
    /// As for [`cordon`](Self::cordon).
    ///
    /// # Cancel safety
    ///
    /// As for [`cordon`](Self::cordon).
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
    ///
    /// # Errors
    ///
    /// As for [`cordon`](Self::cordon), and [`CordonError::StillOwns`] if the node still has shards after
    /// [`DRAIN_DEADLINE`](crate::limits::DRAIN_DEADLINE). The drain then continues.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the drain may or may not be committed; a committed drain continues. Repeating the call is safe.
    pub async fn drain(&self, node: &NodeId) -> Result<(), CordonError> {
        self.set_cordon(node, Some(Cordon::Drained)).await
    }

    async fn set_cordon(&self, node: &NodeId, to: Option<Cordon>) -> Result<(), CordonError> {
        let set = cordon::set(&self.node, node, to);
        self.node.environment.scope(set).await
    }

    /// Runs an admin command: pins a shard to a node, freezes rebalancing, transfers leadership, or removes or admits a node.
    /// `funk ctl` sends the same commands.
    ///
    /// Returns once the command has taken effect.
    ///
    /// # Errors
    ///
    /// [`OrderError::NotDone`] after [`ORDER_DEADLINE`](crate::limits::ORDER_DEADLINE), though the command may still take effect.
    /// The other variants of [`OrderError`] say why it was rejected or interrupted.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command may or may not take effect. Repeating it is safe, but a second
    /// [`Order::StepDown`] that names no successor transfers leadership again.
    #[doc(alias("admin", "command"))]
    pub async fn order(&self, order: Order) -> Result<(), OrderError> {
        let given = orders::give(&self.node, order);
        self.node.environment.scope(given).await
    }

    /// Exports this node's log and state to a data directory.
    ///
    /// Use it after the loss of a majority if this node keeps its log in memory: stop the node afterwards, form a new cluster
    /// from the directory with `funk recover` or [`recover::force_new_cluster`](crate::recover::force_new_cluster), and
    /// restart the node with [`Storage::dir`](crate::Storage::dir).
    ///
    /// # Errors
    ///
    /// Fails if the directory is not empty or cannot be written, or if the node has no log: it is a non-member, or has not
    /// joined yet.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it does not cancel the export, which continues on another thread.
    #[doc(alias = "export")]
    pub async fn save(&self, dir: impl AsRef<Path>) -> Result<(), StorageError> {
        let dir = dir.as_ref();
        let Some(raft) = self.node.raft.load_full() else {
            let error = std::io::Error::other("a non-member has no log");
            return Err(StorageError::io("save", dir)(error));
        };
        raft.save(&self.node.cluster, dir).await
    }

    /// Transfers leadership to another node, if this one leads. Returns at once: [`Event::LeaderChanged`] reports the
    /// result. [`Order::StepDown`] does the same from any node, and waits for it.
    #[doc(alias = "transfer_leadership")]
    pub fn step_down(&self) {
        let _ = self.node.commands.send(Command::StepDown);
    }

    /// Shuts the node down gracefully: hands its shards over, leaves the cluster, then stops. Takes at most slightly
    /// longer than `timeout`. Prefer this to [`leave`](Self::leave), which has no time limit, and [`stop`](Self::stop), which
    /// looks like a crash.
    ///
    /// The returned [`Ending`] reports how far it got. Calls that this node delivers complete before it stops. If no node can
    /// take the shards, or three quarters of the time have passed, the node releases them without a successor, and
    /// [`release`](crate::Service::release) still runs. All nodes may be shut down at once: each stops as soon as
    /// `release` has run for all shards of all nodes.
    ///
    /// Process supervisors kill a program after a grace period, often ten seconds: choose a shorter timeout.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, the node keeps leaving even if it is dropped, but `timeout` is no longer enforced.
    pub async fn shutdown(&self, timeout: Duration) -> Ending {
        let shutdown = shutdown::shutdown(&self.node, timeout);
        self.node.environment.scope(shutdown).await
    }

    /// Leaves the cluster, however long that takes: the node's shards move elsewhere, it is removed from the raft
    /// group, then it stops.
    ///
    /// Prefer [`shutdown`](Self::shutdown), which does the same within a time limit. This method waits indefinitely if other
    /// nodes stay but have no quorum, or if none of them may take the shards.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, the node keeps leaving even if it is dropped.
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        let _ = self.node.commands.send(Command::Leave(done));
        let _ = left.await;
    }

    /// Stops the node at once, which looks like a crash to the others. Programs should end with
    /// [`shutdown`](Self::shutdown) instead.
    ///
    /// Calls to this node are aborted, its shards are not served until its lease has expired, and
    /// [`release`](crate::Service::release) does not run. Returns once all of the node's tasks have ended.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, the node stops even if it is dropped.
    #[doc(alias = "abort")]
    pub async fn stop(&self) {
        let (done, stopped) = oneshot::channel();
        let _ = self.node.commands.send(Command::Stop(Some(done)));
        let _ = stopped.await;
    }

    /// Returns a future that completes when the node has stopped, for whatever reason. It does not keep the node
    /// running.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    #[doc(alias = "stopped")]
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut events = self.events();
        async move { while events.next().await.is_some() {} }
    }

    /// Why the node stopped because of an error, and what to do about it: its store failed, this program is too old
    /// for an entry of its log, or one of its essential tasks panicked (also in a tracing subscriber). The program should exit
    /// then, so that it is restarted.
    ///
    /// `None` if the node is running, has left, was stopped, or was superseded by a newer incarnation.
    pub fn failure(&self) -> Option<&str> {
        self.node.failure.get().map(String::as_str)
    }

    /// Waits until the node is operational: it knows the leader and the committed shard map, holds a valid lease, and serves the
    /// shards that the map gives it.
    ///
    /// Returns `false` if `timeout` passes first, or the node stops.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    #[doc(alias = "wait_ready")]
    pub async fn operational(&self, timeout: Duration) -> bool {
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
            .timeout(timeout, wait)
            .await
            .unwrap_or(false)
    }

    pub(crate) fn serves_its_shards(&self) -> bool {
        let (routes, table) = (self.node.routes.load(), self.node.table.load());
        let mut owned = routes.map.owned_by(&self.node.instance);
        owned.all(|(shard, _)| table.is_open(shard))
    }

    /// The log index of the pending shard map, if there is one: shards are then being handed over.
    pub fn pending_map(&self) -> Option<LogIndex> {
        self.node.routes.load().pending
    }

    /// A report on this node and its view of the cluster, as `funk status` shows it.
    ///
    /// It is meant for monitoring and troubleshooting. To list nodes, use [`nodes`](Self::nodes) or [`members`](Self::members).
    pub fn status(&self) -> crate::telemetry::status::NodeStatus {
        crate::node::rpc::status::of(&self.node)
    }

    /// Requests the [`status`](Self::status) of every node. Nodes that do not respond within a second are omitted.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the requests change nothing.
    pub async fn statuses(
        &self,
    ) -> std::collections::BTreeMap<NodeId, crate::telemetry::status::NodeStatus> {
        let asked = crate::node::rpc::status::of_all(&self.node);
        self.node.environment.scope(asked).await
    }

    /// The last 1,000 changes of the shard map that this node has seen since it started, the oldest first: why shards moved,
    /// which, and how long that took. `funk ctl history` shows them.
    pub fn history(&self) -> Vec<crate::telemetry::map_history::MapChange> {
        self.node.history.latest(usize::MAX)
    }

    /// Counters of rare events since this node started, by name, for metrics and for troubleshooting: dropped or
    /// malformed messages, rejected grants, expired leases and the like.
    pub fn counters(&self) -> std::collections::BTreeMap<&'static str, u64> {
        crate::node::rpc::status::counters(&self.node)
    }
}
