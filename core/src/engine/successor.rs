//! A cluster that meets its recovered successor stops (rule B4a).

use super::lifecycle::LogState;
use super::{Engine, Event, Input, Message, NodeState, Output};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::ClusterId;
use crate::types::time::Time;

/// How long the node notifies other members before it stops, in gossip probe intervals.
const NOTIFY_FOR_PROBES: u32 = 2;

impl Engine {
    /// The cluster whose entries this node's log holds. Nodes of other clusters are rejected (rule B4).
    pub fn established_cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.log == Some(LogState::Entries))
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
