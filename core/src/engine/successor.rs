//! A cluster that meets its recovered successor stops (rule B4a). Other clusters of its name are compared by rank (rule B4b).

use super::lifecycle::LogState;
use super::log::state::EPOCH_LEAP;
use super::membership::Rival;
use super::{Engine, Event, Input, Message, NodeState, Output};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::ClusterId;
use crate::types::time::Time;

/// How long the node notifies other members before it stops, in gossip probe intervals.
const NOTIFY_FOR_PROBES: u32 = 2;
/// Epochs are below this (rule P7).
const EPOCH_LIMIT: u64 = 1 << 53;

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

    /// Stops serving if `other` was recovered from this node's cluster. Returns whether it was.
    pub(super) fn yield_to_successor(&mut self, other: ClusterId) -> bool {
        let own = self.established_cluster();
        if !own.is_some_and(|own| other.replaces(own)) || mutated(Mutant::SuccessorIgnored) {
            return false;
        }
        if !std::mem::replace(&mut self.departed, true) {
            let probe = self.config.settings.timing.gossip_probe;
            self.replaced_until = Some(self.now + probe * NOTIFY_FOR_PROBES);
            self.cap_lease(Time::default());
            self.leader_state = None;
            self.emit(Event::ClusterReplaced { by: other });
            self.set_state(NodeState::Stopping);
            self.membership.announce_replaced(self.now, other);
        }
        true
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
