//! What this node gossips about itself: profile changes and leave notices.

use foca::{Header, Member as SwimMember, Message};
use rand::RngExt;

use super::identity::Identity;
use super::packet::{Packet, SwimMessage};
use super::{MemberState, Membership};

/// How many members receive a leave notice directly in each round.
const LEAVE_NOTICE_FAN_OUT: usize = 16;

impl Membership {
    /// Gossips the profile if it has changed. Each change restarts SWIM's probing, so except for urgent changes callers wait
    /// for `next_revision`, one probe interval later.
    pub(super) fn revise(&mut self) {
        let current = self.swim.identity();
        if current.profile == self.profile || self.leave_notices.is_some() {
            return;
        }
        if let Some(next) = current.successor(self.profile.clone()) {
            self.swim.change_identity(self.now, next);
            self.next_revision = self.now + self.timing.probe;
            self.flush();
        }
        let state = if self.profile.leaving {
            MemberState::Leaving
        } else {
            MemberState::Alive
        };
        self.set_own_state(state);
    }

    pub(super) fn set_own_state(&mut self, state: MemberState) {
        if let Some(own) = self.members.get_mut(&self.instance.node)
            && own.state != state
        {
            own.state = state;
            own.since = self.now;
            self.revision += 1;
        }
    }

    /// Sends the next round of leave notices to random live members, if one is due.
    pub(super) fn send_leave_notices(&mut self) {
        let Some((rounds, _)) = self
            .leave_notices
            .filter(|(rounds, at)| *rounds > 0 && *at <= self.now)
        else {
            return;
        };
        self.leave_notices = Some((rounds - 1, self.now + self.timing.probe / 2));
        let mut peers: Vec<_> = self
            .known
            .values()
            .filter(|known| known.state.is_there())
            .map(|known| known.identity.clone())
            .collect();
        for _ in 0..LEAVE_NOTICE_FAN_OUT.min(peers.len()) {
            let peer = peers.swap_remove(self.rng.random_range(0..peers.len()));
            self.send_leave_notice(peer);
        }
    }

    pub(super) fn send_leave_notice(&mut self, to: Identity) {
        let own = self.swim.identity().clone();
        let peer = to.peer_addr();
        if let Some(by) = self.replaced_by {
            self.send(peer.clone(), &Packet::Replaced(own.clone(), by));
        }
        let notice = Packet::Swim(Box::new(SwimMessage {
            header: Header {
                src: own.clone(),
                src_incarnation: 0,
                dst: to,
                message: Message::Gossip,
            },
            members: vec![SwimMember::down(own)],
        }));
        self.send(peer, &notice);
    }
}
