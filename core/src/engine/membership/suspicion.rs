//! Every node that suspects a member notifies it directly and immediately.
//!
//! Plain SWIM leaves the suspicion and its refutation to gossip. Under packet loss either may arrive too late, and a live
//! node is declared failed. Lifeguard calls this remedy its buddy system, and uses ordinary probes for it.

use foca::{Header, Message, State};

use super::Membership;
use super::packet::{Packet, SwimMessage};

/// How often a suspect is pinged in each probe interval.
const SUSPECT_PINGS_PER_PROBE: u32 = 2;
/// Maximum number of suspects pinged in one round.
const MAX_SUSPECTS_PER_ROUND: usize = 32;

impl Membership {
    /// Sends each suspect a ping that carries the suspicion. Its response carries the refutation.
    pub(super) fn ping_suspects(&mut self) {
        if self.next_suspect_ping.is_none_or(|at| at > self.now) {
            return;
        }
        let suspects = self.swim.states();
        let mut suspects: Vec<_> = suspects
            .filter(|member| member.state() == State::Suspect)
            .cloned()
            .collect();
        suspects.sort_by(|a, b| a.id().cmp(b.id()));
        let again = self.now + self.timing.probe * self.swim.backoff() / SUSPECT_PINGS_PER_PROBE;
        self.next_suspect_ping = (!suspects.is_empty()).then_some(again);
        for suspect in suspects.into_iter().take(MAX_SUSPECTS_PER_ROUND) {
            let to = suspect.id().peer_addr();
            let ping = Packet::Swim(Box::new(SwimMessage {
                header: Header {
                    src: self.swim.identity().clone(),
                    src_incarnation: 0,
                    dst: suspect.id().clone(),
                    message: Message::Ping(0),
                },
                members: vec![suspect],
            }));
            self.send(to, &ping);
        }
    }
}
