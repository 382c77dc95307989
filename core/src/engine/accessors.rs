//! Read-only accessors of the [`Engine`].

use super::*;

impl Engine {
    /// The engine's configuration.
    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// The node's state.
    pub fn state(&self) -> NodeState {
        self.state
    }

    /// The node's current role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<&NodeId> {
        self.leader.as_ref()
    }

    /// The cluster that the node belongs to or has promised itself to.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// The voters in this node's raft configuration; during a joint change, those of both sets.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let voters = self.raft.voters.iter().flatten();
        voters.map(|id| id.node.clone()).collect()
    }

    /// The newest raft term that the node has seen.
    pub fn term(&self) -> Term {
        self.newest_term
    }

    /// Every node known to gossip, including this one.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        self.membership.members()
    }

    /// The cluster's protocol version: no newer entry is written to its log. A node without a log does not learn it and
    /// returns [`FIRST`](versions::FIRST).
    pub fn cluster_version(&self) -> u8 {
        self.version
    }

    /// The protocol version to use with a peer: the highest that both support, according to gossip. For an unknown peer, the
    /// oldest that this node supports.
    pub fn version_with(&self, node: Option<&NodeId>) -> u8 {
        let own = self.config.settings.versions;
        let member = node.and_then(|node| self.membership.members().get(node));
        let common = member.and_then(|member| own.common(member.versions).ok());
        common.unwrap_or(own.oldest)
    }

    /// The committed map.
    pub fn committed(&self) -> &Arc<ShardMap> {
        &self.committed
    }

    /// The pending proposal.
    pub fn pending(&self) -> Option<&Pending> {
        self.pending.as_ref()
    }

    /// The cordoned and drained nodes.
    pub fn cordons(&self) -> &Arc<Cordons> {
        &self.cordons
    }

    /// The operator's standing orders.
    pub fn orders(&self) -> &Arc<Orders> {
        &self.orders
    }

    /// All members of the raft group, voters and non-voters.
    pub fn raft_members(&self) -> BTreeSet<NodeId> {
        let members = self.raft.members.keys();
        members.map(|id| id.node.clone()).collect()
    }

    /// The flapping nodes, and until when they get no shards (rule M11).
    pub fn held_back(&self) -> BTreeMap<NodeId, Time> {
        let settle = self.config.settings.timing.settle_joins;
        self.flaps.held_back(self.now, &self.committed, settle)
    }

    /// The lease under which guards may be handed out.
    pub fn lease(&self) -> LeaseView {
        self.lease.view()
    }

    /// Rule S2: the pending proposal, once this node has drained every shard that it loses in it.
    pub fn acked(&self) -> Option<LogIndex> {
        let map = &self.pending.as_ref()?.map;
        let has_drained = self.serving.is_within(&self.config.instance, map);
        (has_drained || self.faulty_ack()).then(|| map.index())
    }

    /// Deliberate faults that acknowledge too early. Always `false` in ordinary builds.
    fn faulty_ack(&self) -> bool {
        #[cfg(funk_mutants)]
        if mutated(Mutant::EarlierDrainsForgotten) {
            return self.serving.has_drained_latest_step();
        }
        mutated(Mutant::AckBeforeDrain)
    }

    /// The index of the committed map if this node serves every shard that it owns and keeps; otherwise 0 (rule M8).
    pub(crate) fn served(&self) -> LogIndex {
        if self.serving.serves_all() {
            self.committed.index()
        } else {
            LogIndex(0)
        }
    }

    /// Whether the node holds any shard, whether it serves any, and one that it has repeatedly failed to acquire.
    pub(crate) fn acquisition(&self) -> (bool, bool, Option<ShardId>) {
        let serving = &self.serving;
        (
            !serving.is_empty(),
            serving.serves_any(),
            serving.unacquirable().next(),
        )
    }

    /// Whether the node has given up all its shards without a hand-over (rule S7).
    pub(crate) fn has_released(&self) -> bool {
        self.serving.is_released()
    }

    /// Whether the node left cleanly, with the cluster no longer needing it. Otherwise its peers treat it as failed and wait
    /// for its lease to expire.
    pub fn is_dismissed(&self) -> bool {
        self.dismissed
    }

    /// Counts of the rare situations reached so far.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
