//! Handling pings and pongs: accepting lease grants, and acknowledging proposals.

use crate::engine::message::{Grant, Ping, Pong};
use crate::engine::*;

/// Maximum number of unacquirable shards reported in one pong. The rest are reported later.
pub const MAX_UNACQUIRABLE: usize = 8;

impl Engine {
    /// Rule L1, the holder's side.
    pub(crate) fn handle_ping(&mut self, from: &Peer, ping: Ping, heartbeat: Duration) {
        if self.cluster != Some(ping.cluster) {
            return self.counters.add("pings of another cluster");
        }
        if self.config.settings.kind == MemberKind::NonMember {
            return;
        }
        let mut old_term = ping.term < self.newest_term;
        let mut other_incarnation = ping.boot != self.config.instance.boot;
        // Deliberate faults.
        old_term &= !mutated(Mutant::GrantOfOldTerm);
        other_incarnation &= !mutated(Mutant::BootIgnoredInGrant);

        let rejected = old_term || other_incarnation;
        self.observe_term(ping.term);
        if !old_term {
            self.follow_heartbeat(Some(heartbeat).filter(|interval| !interval.is_zero()));
            self.observe_ping(&from.instance);
        }
        let own_clock = |stamp: Time| stamp <= self.now && stamp >= self.min_valid_stamp;
        match ping.grant.filter(|grant| own_clock(grant.stamp)) {
            Some(_) if rejected => self.counters.add("grants refused"),
            Some(grant) => {
                let until = self
                    .faulty_grant_expiry(&grant)
                    .unwrap_or(grant.stamp + grant.lease);
                self.lease.grant(self.now, until, grant.map, self.latest());
                self.scaler.handle_grant(grant.lease);
            }
            None => {}
        }
        self.dismissed |= !rejected && ping.dismissed && self.is_leaving();
        self.send_pong(PeerAddr {
            node: Some(from.instance.node.clone()),
            addr: from.addr,
        });
    }

    /// Deliberate faults that override when a grant expires. Always `None` in ordinary builds.
    fn faulty_grant_expiry(&self, grant: &Grant) -> Option<Time> {
        if mutated(Mutant::LeaseFromReceipt) {
            Some(self.now + grant.lease)
        } else if mutated(Mutant::OwnLeaseLength) {
            Some(grant.stamp + self.config.settings.timing.lease)
        } else {
            None
        }
    }

    pub(crate) fn handle_pong(&mut self, from: &Peer, pong: &Pong, slowness: Duration) {
        if self.cluster != Some(pong.cluster) {
            return self.counters.add("pongs of another cluster");
        }
        // Rule L6a: the pong's term may be a failed candidate's, which raft never hears of.
        if mutated(Mutant::PongDeposesLeader) {
            self.observe_term(pong.term);
        }
        if from.instance.boot != pong.boot {
            return self.counters.add("pongs of another run");
        }
        self.observe_pong(&from.instance);
        self.with_leader_state(|leader, cx, out, _| {
            leader.handle_pong(cx, &from.instance, (pong, slowness), out);
        });
    }

    fn send_pong(&mut self, to: PeerAddr) {
        let Some(cluster) = self.cluster else { return };
        let pong = Pong {
            cluster,
            boot: self.config.instance.boot,
            stamp: self.now,
            term: self.newest_term,
            applied: self.reported_applied(),
            acked: self.acked(),
            served: self.served(),
            unacquirable: self.serving.unacquirable().take(MAX_UNACQUIRABLE).collect(),
        };
        self.outputs.push_back(Output::Send {
            to,
            message: Message::Pong(pong, self.reported_latency()),
        });
    }

    /// The latest applied proposal, as reported to the leader. A node without shards reports 0 while it could not
    /// acquire any, so that it is not given any (rules S8, M10a).
    fn reported_applied(&self) -> LogIndex {
        match self.can_take_shards() {
            true => self.latest(),
            false => LogIndex(0),
        }
    }

    /// Rule S2: sends the acknowledgement as soon as the drain completes. Later pongs repeat it.
    pub(crate) fn announce_ack(&mut self) {
        let acked = self.acked();
        if acked == self.announced_ack {
            return;
        }
        self.announced_ack = acked;
        let Some(leader) = self
            .leader
            .clone()
            .filter(|leader| *leader != self.config.instance.node)
        else {
            return;
        };
        let addr = self
            .membership
            .members()
            .get(&leader)
            .map(|member| member.addr);
        if let (Some(_), Some(addr)) = (acked, addr) {
            self.send_pong(PeerAddr {
                node: Some(leader),
                addr,
            });
        }
    }
}
