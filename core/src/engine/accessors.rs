//! What an engine tells of itself, without being changed by the question.

use super::*;

impl Engine {
    /// What it was told at its birth.
    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// What the node is doing.
    pub fn state(&self) -> NodeState {
        self.state
    }

    /// What part it takes at the moment.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Who leads, if that is known.
    pub fn leader(&self) -> Option<&NodeId> {
        self.leader.as_ref()
    }

    /// The cluster that the node belongs to or has promised itself to.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Who votes, by the raft configuration that this node has; during a change all of both sets.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let voters = self.raft.voters.iter().flatten();
        voters.map(|id| id.node.clone()).collect()
    }

    /// The newest raft term that the node has seen.
    pub fn term(&self) -> Term {
        self.newest_term
    }

    /// Every node that gossip knows, this one too.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        self.membership.members()
    }

    /// The version that the cluster has reached: nothing newer is written into its log. A node that takes part in no
    /// log does not learn it and shows [`FIRST`](versions::FIRST).
    pub fn cluster_version(&self) -> u8 {
        self.version
    }

    /// The version in which this node talks to another one: the highest that both know, as gossip has it; the oldest
    /// that this node speaks, if that does not know the other yet.
    pub fn version_with(&self, node: Option<&NodeId>) -> u8 {
        let own = self.config.settings.versions;
        let member = node.and_then(|node| self.membership.members().get(node));
        let common = member.and_then(|member| own.common(member.versions).ok());
        common.unwrap_or(own.oldest)
    }

    /// The map in force.
    pub fn committed(&self) -> &Arc<ShardMap> {
        &self.committed
    }

    /// The undecided proposal.
    pub fn pending(&self) -> Option<&Pending> {
        self.pending.as_ref()
    }

    /// The nodes that the operator keeps shards from.
    pub fn cordons(&self) -> &Arc<Cordons> {
        &self.cordons
    }

    /// The operator's standing orders.
    pub fn orders(&self) -> &Arc<Orders> {
        &self.orders
    }

    /// Everybody in the raft group, voters or not.
    pub fn raft_members(&self) -> BTreeSet<NodeId> {
        let members = self.raft.members.keys();
        members.map(|id| id.node.clone()).collect()
    }

    /// Nodes that came and went too often, and until when they get no shards.
    pub fn held_back(&self) -> BTreeMap<NodeId, Time> {
        let settle = self.config.settings.timing.settle_joins;
        self.flaps.held_back(self.now, &self.committed, settle)
    }

    /// The lease under which guards may be handed out.
    pub fn lease(&self) -> LeaseView {
        self.lease.view()
    }

    /// The proposal that this node has drained for, if it has drained for the latest.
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

    /// The map in force, if this node serves all that it owns in it and keeps; else 0 (rule M8).
    pub(super) fn served(&self) -> LogIndex {
        if self.serving.serves_all() {
            self.committed.index()
        } else {
            LogIndex(0)
        }
    }

    /// Whether nothing was held against the node's going when it went: it has left, in the eyes of all others. Otherwise
    /// they miss it, and find out that its lease has lapsed.
    pub fn is_dismissed(&self) -> bool {
        self.dismissed
    }

    /// Situations seen so far.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
