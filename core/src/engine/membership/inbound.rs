//! Validation of incoming gossip: what is rejected, and why.

use foca::{Message, State};

use super::identity::Identity;
use super::packet::{Packet, SwimMessage};
use super::{Known, MAX_KNOWN, Membership, MembershipOutput};
use crate::types::ids::{BootId, ClusterId, NodeId, PeerAddr};
use crate::types::peer::Peer;
use crate::types::time::Time;

/// Minimum time between two reports of the same foreign node, in probe intervals.
const PROBES_PER_REJECTION: u32 = 10;
/// Maximum number of foreign nodes that are tracked for that rate limit.
const MAX_REJECTIONS: usize = 256;

impl Membership {
    /// The node's cluster, if it differs from this node's.
    pub(super) fn foreign(&self, identity: &Identity) -> Option<ClusterId> {
        let theirs = identity.profile.cluster?;
        (theirs != self.profile.cluster.or(self.followed)?).then_some(theirs)
    }

    /// Rejects a packet from another cluster with the same name. Such clusters never merge: both sides report the meeting,
    /// and neither accepts the other's gossip.
    pub(super) fn reject_foreign(&mut self, from: &Peer, packet: &Packet, cluster: ClusterId) {
        self.counters.add("gossip of another cluster");
        let node = &from.instance.node;
        if let Packet::Rival(_, rival) = packet {
            self.meet_rival(self.now, rival.clone(), true);
        }
        if !self.report_foreign(self.now, node, cluster) {
            return;
        }
        self.announce_rank(packet.sender());
        if !matches!(packet, Packet::Refusal(_)) && *node != self.instance.node {
            let to = PeerAddr {
                node: Some(node.clone()),
                addr: from.addr,
            };
            let refusal = Packet::Refusal(self.swim.identity().clone());
            self.send(to, &refusal);
        }
        // Do not declare down a member of this cluster that merely shares the sender's name.
        let is_sender = |known: &&Known| {
            let is_member = known.identity.profile.cluster.is_some();
            known.state.is_there() && (!is_member || known.identity.boot == from.instance.boot)
        };
        if let Some(known) = self.known.get(node).filter(is_sender) {
            self.swim.declare_down(self.now, known.identity.clone());
            self.sync();
        }
    }

    /// Reports a node of another cluster, unless it was reported recently. Returns whether it did.
    pub(in crate::engine) fn report_foreign(
        &mut self,
        now: Time,
        node: &NodeId,
        cluster: ClusterId,
    ) -> bool {
        self.advance(now);
        let again = self.timing.probe * PROBES_PER_REJECTION;
        self.rejections.retain(|_, at| *at + again > self.now);
        if self.rejections.contains_key(node) || self.rejections.len() >= MAX_REJECTIONS {
            return false;
        }
        self.rejections.insert(node.clone(), self.now);
        self.outputs.push_back(MembershipOutput::ForeignCluster {
            node: node.clone(),
            cluster,
        });
        true
    }

    pub(super) fn handle_message(&mut self, mut message: SwimMessage) {
        let is_undead = message.header.message == Message::TurnUndead;
        if self.leave_notices.is_some() {
            // Otherwise two leaving nodes would respond to each other's leave notices for ever.
            let is_leave_notice = message
                .members
                .iter()
                .any(|member| *member.id() == message.header.src && member.state() == State::Down);
            if !is_undead && !is_leave_notice {
                self.send_leave_notice(message.header.src);
            }
            return;
        }
        let own = self.swim.identity().clone();
        let dst = &message.header.dst;
        if dst.node != own.node || *dst > own {
            // Addressed to another node, or to a newer identity of this one.
            self.counters.add("gossip for another run");
            if dst.node == own.node && self.foreign(dst).is_none() {
                self.observe_own_incarnation(dst.boot);
            }
            return;
        }
        if *dst < own {
            if is_undead {
                // The sender has declared an earlier identity of this node down and does not know the current one.
                let to = message.header.src.peer_addr();
                return self.send(to, &Packet::Join(own));
            }
            message.header.dst = own;
        }
        if !self.sanitise(&mut message) {
            return self.counters.add("malformed gossip");
        }
        if let Some(took) = self.swim.round_trip_of(self.now, &message) {
            self.swim.back_off_if_late(took);
            self.record_round_trip(&message.header.src.node, took);
        }
        self.swim.drop_refuted_suspicions(&mut message);
        let is_feed = message.header.message == Message::Feed;
        self.swim.handle_message(self.now, &message);
        let joined = self.sync();
        if is_feed && joined > 0 {
            self.joining
                .learnt(self.now, message.members.len(), self.known.len());
        }
        self.pull_tags();
    }

    /// Gossip mentions an incarnation of this node. The newer of two wins, as it does on all other nodes.
    pub(super) fn observe_own_incarnation(&mut self, boot: BootId) {
        if boot > self.instance.boot {
            self.outputs.push_back(MembershipOutput::Superseded(boot));
        }
    }

    /// Removes the updates that must not be accepted. Returns whether the rest of the message is usable.
    fn sanitise(&mut self, message: &mut SwimMessage) -> bool {
        let own = self.swim.identity().clone();
        let about = match &message.header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target),
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => {
                Some(origin)
            }
            _ => None,
        };
        if about.is_some_and(|about| about.node == own.node) {
            return false;
        }
        let mut newest_incarnation = own.boot;
        let mut room = MAX_KNOWN.saturating_sub(self.known.len());
        let mut dropped = Vec::new();
        message.members.retain(|member| {
            let id = member.id();
            let reason = if self.foreign(id).is_some() {
                Some("gossip about another cluster")
            } else if id.node == own.node {
                newest_incarnation = newest_incarnation.max(id.boot);
                (*id > own).then_some("gossip about another run of this node")
            } else if !self.known.contains_key(&id.node) {
                let full = room == 0;
                room = room.saturating_sub(1);
                full.then_some("gossip about one member too many")
            } else {
                None
            };
            dropped.extend(reason);
            // Drop earlier identities of this node. A peer that still gossips one will hear from the current one.
            reason.is_none() && (id.node != own.node || *id == own)
        });
        self.observe_own_incarnation(newest_incarnation);
        let src = &message.header.src;
        let full = self.known.len() >= MAX_KNOWN && !self.known.contains_key(&src.node);
        dropped
            .into_iter()
            .for_each(|reason| self.counters.add(reason));
        if full {
            self.counters.add("gossip about one member too many");
        }
        !full
    }
}
