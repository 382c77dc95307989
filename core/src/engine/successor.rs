//! Of a cluster and one that was recovered from it, the one that is starting stops (rule B4a). Other clusters of one name are
//! compared by rank (rule B4b).

use std::time::Duration;

use super::lifecycle::LogState;
use super::log::state::EPOCH_LEAP;
use super::membership::Rival;
use super::{Engine, Event, Input, Message, NodeState, Output};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, NodeId};
use crate::types::time::Time;

/// How long the node notifies other members before it stops, in gossip probe intervals.
const NOTIFY_FOR_PROBES: u32 = 2;
/// Epochs are below this (rule P7).
const EPOCH_LIMIT: u64 = 1 << 53;
/// How long a starting node waits for a lease before it gives way, in gossip probe intervals.
const LEASE_WAIT_PROBES: u32 = 25;
/// A node counts as serving for this long after its lease has ended, so that it outlasts elections and short outages.
const SERVING_MEMORY: Duration = Duration::from_secs(120);

/// What rule B4a remembers.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// When the node last held a lease.
    served_at: Option<Time>,
    /// The cluster to which the node gives way, unless it gets a lease before this time.
    pending: Option<(Relative, Time)>,
    /// The node of the original cluster, if this node has given way to that.
    original: Option<NodeId>,
}

impl Succession {
    pub(super) fn deadline(&self) -> Option<Time> {
        self.pending.as_ref().map(|(_, deadline)| *deadline)
    }
}

/// A cluster that has a history in common with this node's.
#[derive(Debug)]
enum Relative {
    /// It was recovered from this node's cluster.
    Successor(ClusterId),
    /// This node's cluster was recovered from it, although it still serves. The name is that of one of its nodes.
    Original(NodeId),
}

impl Engine {
    /// The cluster whose entries this node's log holds. Nodes of other clusters are rejected (rule B4).
    pub fn established_cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.log == Some(LogState::Entries))
    }

    /// A cluster ranks higher the more often it was recovered, and then the earlier its epochs began.
    pub(super) fn update_rank(&mut self) {
        let recoveries = self.committed.index().0 / EPOCH_LEAP;
        let age = EPOCH_LIMIT.saturating_sub(self.epochs_after.0);
        let rank = recoveries.saturating_mul(EPOCH_LIMIT).saturating_add(age);
        let is_serving = self.committed.shards() > 0 && self.lease.is_valid(self.now);
        self.membership.set_rank(rank, is_serving);
    }

    /// The rank for handshakes.
    pub(crate) fn announced_rank(&self) -> u64 {
        self.membership.announced_rank()
    }

    /// The transport has refused this node.
    pub(crate) fn meet_rival(&mut self, now: Time, rival: Rival) {
        self.membership.meet_rival(now, rival, true);
    }

    /// The rival because of which this node is not ready.
    pub(crate) fn outranked_by(&self) -> Option<&Rival> {
        self.membership.outranked_by(self.now)
    }

    /// The node of the original cluster because of which this recovered node stops.
    pub(crate) fn serving_original(&self) -> Option<&NodeId> {
        self.succession.original.as_ref()
    }

    /// Prepares to give way if `other` was recovered from this node's cluster. Returns whether the node is about to stop for it.
    pub(super) fn meet_successor(&mut self, other: ClusterId) -> bool {
        let own = self.established_cluster();
        own.is_some_and(|own| other.replaces(own))
            && !mutated(Mutant::SuccessorIgnored)
            && self.meet_relative(Relative::Successor(other))
    }

    /// Returns whether this node is starting, and so may have to give way.
    fn meet_relative(&mut self, other: Relative) -> bool {
        let is_recent = |at: Time| self.now.since(at) < SERVING_MEMORY;
        let serves =
            self.lease.is_valid(self.now) || self.succession.served_at.is_some_and(is_recent);
        if serves && !mutated(Mutant::CopyStopsOriginal) {
            return false;
        }
        let timing = &self.config.settings.timing;
        let deadline = self.now + timing.gossip_probe * LEASE_WAIT_PROBES + timing.lease * 2;
        self.succession.pending.get_or_insert((other, deadline));
        true
    }

    /// Stops a node that has met a relative while starting, unless a leader of its own cluster gives it a lease first.
    pub(super) fn decide_succession(&mut self) {
        if let Some(node) = self.membership.take_serving_original()
            && !mutated(Mutant::CopyIgnoresOriginal)
        {
            self.meet_relative(Relative::Original(node));
        }
        if self.lease.is_valid(self.now) && !mutated(Mutant::CopyStopsOriginal) {
            (self.succession.served_at, self.succession.pending) = (Some(self.now), None);
        }
        // As the leader it would grant the first leases.
        let (is_elected, now) = (self.leader_state.is_some(), self.now);
        let is_due = |(_, deadline): &mut (Relative, Time)| is_elected || *deadline <= now;
        if let Some((other, _)) = self.succession.pending.take_if(is_due) {
            self.give_way(other);
        }
    }

    fn give_way(&mut self, other: Relative) {
        if std::mem::replace(&mut self.departed, true) {
            return;
        }
        let probe = self.config.settings.timing.gossip_probe;
        self.replaced_until = Some(self.now + probe * NOTIFY_FOR_PROBES);
        self.cap_lease(Time::default());
        self.leader_state = None;
        match other {
            Relative::Successor(by) => {
                self.emit(Event::ClusterReplaced { by });
                self.membership.announce_replaced(self.now, by);
            }
            Relative::Original(node) => {
                self.succession.original = Some(node);
                self.membership.leave(self.now);
            }
        }
        self.set_state(NodeState::Stopping);
        self.drain_membership();
    }

    /// Handles only gossip and `Stop`, so that every member that reaches this node learns of the successor.
    pub(super) fn handle_input_when_replaced(&mut self, input: Input) {
        match input {
            Input::Stop => return self.handle_stop(),
            Input::Message {
                from,
                message: Message::Gossip(bytes),
            } => self.membership.handle_gossip(self.now, &from, &bytes),
            _ => {}
        }
        self.membership.handle_timeout(self.now);
        self.drain_membership();
        if self.replaced_until.is_some_and(|until| until <= self.now) {
            self.outputs.push_back(Output::Left);
        }
    }
}
