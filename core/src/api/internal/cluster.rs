//! Hidden methods of [`Cluster`] for crates that build on this library, such as `funk-http`. They may change in any release.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::api::cluster::Cluster;
use crate::api::guard::ShardGuard;
use crate::api::service::OwnedShard;
use crate::node::extension::{Extension, Watched, Worked};
use crate::node::routing::open_extension_stream;
use crate::node::rpc::proposals;
use crate::node::{Command, Node};
use crate::raft::Urgency;
use crate::raft::combined_state::extension_entry;
use crate::runtime::Environment;
use crate::telemetry::status::EntityCounts;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::{BoxFuture, Stream};
use crate::types::call::{ProposeError, Proposed};
use crate::types::conditions::Effect;
use crate::types::events::MemberState;
use crate::types::ids::{Epoch, LogIndex, MemberKind, NodeId, PeerAddr, ShardId};
use crate::types::limits::MAX_STREAMS_TO_PEER;
use crate::types::register::{self, Register};
use crate::types::time::Time;
use crate::types::unfinished::{Unfinished, Work};
use crate::types::versions::{since, stored};
use crate::wire::encode;

/// Buffer size in each direction of a stream from a node to itself.
const PIPE_BYTES: usize = 64 << 10;
/// How long a node that has left the raft group is expected to restart.
const RESTART_GRACE: Duration = Duration::from_secs(60);

#[doc(hidden)]
impl Cluster {
    /// Spawns a task that the program cannot do without: if it panics, the node stops with a [`failure`](Self::failure).
    pub fn spawn_supervised(
        &self,
        what: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> crate::runtime::Task<()> {
        self.node().spawn_supervised(what, task)
    }

    /// Adds the other nodes' phase times to the latest `count` changes of the [history](Self::history). For the console.
    pub async fn collect_phase_times(&self, count: usize) {
        let asked = crate::node::rpc::history::collect_phase_times(self.node(), count);
        self.node().environment.scope(asked).await
    }

    /// Registers an extension under a service name. Returns `false` if that name is taken.
    ///
    /// The node holds the extension until it stops. If the extension holds a handle to the node in turn, only
    /// [`shutdown`](Self::shutdown) and [`stop`](Self::stop) end the node.
    pub fn extend(&self, name: &str, extension: Arc<dyn Extension>) -> bool {
        let node = self.node();
        !node.services.contains_key(name) && node.extensions.add(name, &extension)
    }

    /// Replaces the addresses at which the node looks for peers. Do not use it on a node that has hostnames as seeds.
    pub fn look_at(&self, addresses: Vec<SocketAddr>) {
        let _ = self
            .node()
            .commands
            .send(Command::SetSeedAddresses(addresses));
    }

    /// Proposes an entry for the [extension's state](crate::Builder::extension_state). The urgency says how soon the nodes apply it (rule R6).
    pub async fn propose_extension(
        &self,
        bytes: &[u8],
        urgency: Urgency,
    ) -> Result<Proposed, ProposeError> {
        let propose = proposals::propose(self.node(), None, extension_entry(bytes), urgency);
        self.environment().scope(propose).await
    }

    /// Returns once this node has applied every entry that was committed before the call (rule R7). It needs a node with a log.
    pub fn barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        self.node().usage.record();
        Box::pin(self.environment().scope(proposals::barrier(self.node())))
    }

    /// Returns once this node has applied the entry at `index`. It needs a node with a log.
    pub async fn applied(&self, index: LogIndex) -> Result<(), ProposeError> {
        let raft = self.node().raft.load_full().ok_or(ProposeError::Stopped)?;
        let applied = self.node().wait_applied(&raft, index).await;
        applied.map_err(|_| ProposeError::Stopped)
    }

    /// Returns once no file of this node holds an entry that its log has now (rule D18). The caller must keep proposing entries.
    pub async fn erase_log(&self) -> std::io::Result<()> {
        match self.node().raft.load_full() {
            Some(raft) => self.environment().scope(raft.erase_log()).await,
            None => Err(std::io::Error::other("this node has no log")),
        }
    }

    /// The cluster's protocol version, as far as this node has applied the log.
    pub fn cluster_version(&self) -> u8 {
        self.node().status.load().cluster_version
    }

    /// Returns once the cluster has a version that this release speaks (rule V3), or the node has stopped. A node without a log does not wait.
    pub async fn await_spoken_version(&self) {
        let node = self.node();
        let is_spoken = || {
            self.cluster_version() >= node.versions.oldest
                || node.raft.load().is_none()
                || mutated(Mutant::ClaimsBeforeUpgrade)
        };
        let mut changes = node.changes.subscribe();
        drop(changes.wait_for(|_| is_spoken() || node.is_stopped()).await);
    }

    /// Whether the cluster may use what this release has added to the protocol. Once true on one node, it is true for good,
    /// though others may learn it later. Always false on a node without a log.
    pub fn is_upgraded(&self) -> bool {
        self.cluster_version() >= since::RELEASE_0_2
    }

    /// This node's copy of the cluster's register (rule P8). `None` until the node has applied a version that has one.
    pub fn register(&self) -> Option<Register> {
        let status = self.node().status.load();
        (status.cluster_version >= stored::REGISTER).then(|| status.register.clone())
    }

    /// Sets the register if it has this revision. Either way, this node's copy is current afterwards. It needs a node with a log.
    pub async fn swap_register(&self, revision: u64, value: Bytes) -> Result<(), ProposeError> {
        let propose = proposals::propose(
            self.node(),
            Some((register::SHARD, Epoch(revision))),
            value,
            Urgency::Immediate,
        );
        let current = match self.environment().scope(propose).await {
            Ok(_) => revision + 1,
            Err(ProposeError::Stale(stale)) => stale.current.0,
            Err(error) => return Err(error),
        };
        let mut changes = self.node().changes.subscribe();
        let applied =
            changes.wait_for(|_| self.register().map_or(0, |own| own.revision) >= current);
        applied.await.map(drop).map_err(|_| ProposeError::Stopped)
    }

    /// A node that applies the log, or will when it has restarted, and is not known to have this tag (rule V2).
    pub fn member_without_tag(&self, tag: &str) -> Option<NodeId> {
        let (status, map, now) = (
            self.node().status.load(),
            self.shard_map(),
            self.environment().now(),
        );
        let counts_absent = !mutated(Mutant::AbsentMemberIgnored);
        let gossiped = status.members.iter().filter(|(_, member)| {
            let may_restart = counts_absent && now < member.since + RESTART_GRACE;
            member.kind != MemberKind::NonMember
                && (member.state != MemberState::Left || may_restart)
        });
        let group = status.raft_members.iter().filter(|_| counts_absent);
        let owners = map.members().iter().map(|owner| &owner.instance.node);
        let mut nodes = gossiped.map(|(node, _)| node).chain(group).chain(owners);
        nodes
            .find(|node| {
                status
                    .members
                    .get(*node)
                    .is_none_or(|member| member.tags.get(tag).is_none())
            })
            .cloned()
    }

    /// The members of the raft group, running or not, as far as this node has the log.
    pub fn raft_members(&self) -> Vec<NodeId> {
        Vec::from_iter(self.node().status.load().raft_members.iter().cloned())
    }

    /// Whether the node has a data directory.
    pub fn is_durable(&self) -> bool {
        self.node().is_durable
    }

    /// Like [`save`](Self::save), to a new directory below the temporary one. Returns that directory.
    pub async fn save_to_new_directory(&self) -> Result<std::path::PathBuf, String> {
        crate::node::saving::save_to_new_directory(self.node()).await
    }

    /// Sets what the node's status shows about entities.
    pub fn report_entities(&self, counts: EntityCounts) {
        self.node().entities.store(Some(Arc::new(counts)));
    }

    /// Sets a condition (rule M19) or, without a reason, clears it. Returns whether it began, ended or changed its effect.
    ///
    /// The caller logs it. While a condition makes the node unready, failures of `acquire` hooks are not logged as warnings.
    pub fn set_condition(
        &self,
        name: &'static str,
        effect: Effect,
        reason: Option<String>,
    ) -> bool {
        self.node().set_condition(name, effect, reason)
    }

    /// Reports an operation that requests wait for. A node whose operations stall gives up its shards (rule M26).
    pub fn begin_work(&self, work: Work) -> Unfinished {
        self.node().progress.tracker.begin(work)
    }

    /// Sets the function that writes and reads an external store, and returns whether that succeeded (rule M26). It must end
    /// by itself, and must not hold a handle to the node.
    pub fn set_store_probe(
        &self,
        probe: impl Fn() -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) {
        _ = self.node().progress.store_probe.set(Box::new(probe));
    }

    /// When the latest preparation of a planned move of this shard ends, or has ended (rule T1).
    ///
    /// The owner learns of a move when the next owner asks for the bulk. So this needs a service that transfers state.
    pub fn departure(&self, owned: OwnedShard) -> Option<Time> {
        self.node().moves.departure(owned)
    }

    /// Records how a hook has ended whose failure a service cannot return, so that a rollout stalls (rule M22).
    pub fn report_hook(&self, hook: &'static str, outcome: Result<(), &str>) {
        self.node().report_hook("", hook, outcome);
    }

    /// Returns a weak reference to the node.
    pub fn watch(&self) -> Watched {
        Watched(Arc::downgrade(self.node()))
    }

    /// The node's clock, task spawner and source of randomness.
    pub fn environment(&self) -> &Environment {
        &self.node().environment
    }

    /// Opens a byte stream to the named extension on a node, which may be this one.
    ///
    /// If the route to the node changes before its first byte has arrived, the stream is opened again. The extension may then
    /// get the same `head` twice, and only one of its two streams works.
    pub async fn open_stream(
        &self,
        to: &NodeId,
        name: &str,
        head: Bytes,
    ) -> Result<Stream, String> {
        let node = self.node();
        if *to == node.instance.node {
            let extension = node.extensions.get(name);
            let extension =
                extension.ok_or_else(|| format!("this node has no extension {name:?}"))?;
            let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
            node.environment
                .spawn(extension.stream(head, halves(theirs)));
            return Ok(halves(ours));
        }
        let addr = address(node, to).ok_or_else(|| format!("the address of {to} is not known"))?;
        let addr = PeerAddr {
            node: Some(to.clone()),
            addr,
        };
        let permit = node.rpc.acquire_stream(&addr).await;
        let opened = open_extension_stream(node, to, &addr, encode(&(name, head)));
        Ok(permit.held_by(opened.await?))
    }

    /// The number of byte streams that are open to a node, and the limit at which [`open_stream`](Self::open_stream) waits.
    pub fn stream_usage(&self, to: &NodeId) -> (usize, usize) {
        let node = self.node();
        let open = address(node, to).map_or(0, |addr| node.rpc.open_streams(addr));
        (open, MAX_STREAMS_TO_PEER)
    }

    /// Runs a future. A node that has handed its shards over waits for it before it stops, as it does for open calls.
    pub async fn finish_before_stop<F: Future>(&self, future: F) -> F::Output {
        let _open = self.node().open_calls.enter();
        future.await
    }

    /// Like [`finish_before_stop`](Self::finish_before_stop), and the node accepts new calls meanwhile.
    pub async fn keep_calls_open<F: Future>(&self, future: F) -> F::Output {
        let _open = self.node().open_calls.enter_as_parent();
        future.await
    }

    /// Completes when the node has left and waits only for its open calls, or has ended.
    pub async fn departed(&self) {
        let node = self.node();
        let mut changes = node.changes.subscribe();
        tokio::select! {
            biased;
            _ = changes.wait_for(|_| node.open_calls.are_closed()) => {}
            () = self.ended() => {}
        }
    }

    /// A [resumable](ShardGuard::resumable) guard if the shard is open, even if the lease is out.
    pub fn resumable_guard(&self, shard: ShardId, max_hold: Duration) -> Option<ShardGuard> {
        ShardGuard::take_resumable(self.node(), shard, max_hold)
    }

    /// Runs a future under a guard, as the library does for a [`Service`](crate::Service). It starts once the shard's open
    /// writes are settled, and is cancelled when the guard expires, the shard's drain times out, or `timeout` has passed.
    pub async fn work<F: Future>(
        &self,
        guard: ShardGuard,
        timeout: Duration,
        begin: impl FnOnce(ShardGuard) -> F,
    ) -> Worked<F::Output> {
        let node: &Arc<Node> = self.node();
        let until = node.environment.now() + timeout;
        let work = crate::node::routing::work(node, guard, until, begin);
        let work = std::pin::pin!(node.environment.scope(work));
        node.environment.time_sliced(work).await
    }
}

fn address(node: &Node, peer: &NodeId) -> Option<SocketAddr> {
    Some(node.status.load().members.get(peer)?.addr)
}

fn halves(pipe: tokio::io::DuplexStream) -> Stream {
    let (recv, send) = tokio::io::split(pipe);
    Stream {
        send: Box::new(send),
        recv: Box::new(recv),
    }
}
