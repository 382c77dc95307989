//! Of two clusters with one name that both serve, the one with the lower rank is not ready (rule B4b).

use std::time::Duration;

use super::Membership;
use super::identity::Identity;
use super::packet::Packet;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, NodeId};
pub(crate) use crate::types::peer::Rival;
use crate::types::time::Time;

/// How long a rival counts after it was last met: many rounds of join requests, and at least several dial backoffs.
const EXPIRY_PROBES: u32 = 100;
const MIN_EXPIRY: Duration = Duration::from_secs(30);
/// Minimum time between two notices to the members, in probe intervals.
const RELAY_PROBES: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Rivals {
    own_rank: u64,
    is_serving: bool,
    /// The latest rival with a higher rank, and when it expires.
    latest: Option<(Rival, Time)>,
    next_relay: Time,
    /// A serving node of the cluster from which this node's was recovered, until the engine takes it (rule B4a).
    original: Option<NodeId>,
}

impl Membership {
    pub(in crate::engine) fn set_rank(&mut self, rank: u64, is_serving: bool) {
        (self.rivals.own_rank, self.rivals.is_serving) = (rank, is_serving);
    }

    /// The rank that other clusters are told. A leftover node without a quorum must not take a working cluster out of service.
    pub(in crate::engine) fn announced_rank(&self) -> u64 {
        match self.rivals.is_serving || mutated(Mutant::StalledRivalCounts) {
            true => self.rivals.own_rank,
            false => 0,
        }
    }

    /// The rival because of which this node is not ready.
    pub(in crate::engine) fn outranked_by(&self, now: Time) -> Option<&Rival> {
        let (rival, until) = self.rivals.latest.as_ref()?;
        (now < *until && self.is_outranked_by(rival)).then_some(rival)
    }

    pub(in crate::engine) fn take_serving_original(&mut self) -> Option<NodeId> {
        self.rivals.original.take()
    }

    fn is_outranked_by(&self, rival: &Rival) -> bool {
        let is_lower = |own: ClusterId| {
            own != rival.cluster
                && !own.replaces(rival.cluster)
                && !rival.cluster.replaces(own)
                && (self.rivals.own_rank, own) < (rival.rank, rival.cluster)
        };
        rival.rank > 0
            && self.profile.cluster.is_some_and(is_lower)
            && !mutated(Mutant::RivalIgnored)
    }

    /// Records a rival. Only a node that has met it directly tells the members, so the notices end with the rival.
    pub(in crate::engine) fn meet_rival(&mut self, now: Time, rival: Rival, is_direct: bool) {
        let is_original = self
            .profile
            .cluster
            .is_some_and(|own| own.replaces(rival.cluster));
        if is_original && rival.rank > 0 {
            self.rivals.original = Some(rival.node.clone());
        }
        if !self.is_outranked_by(&rival) {
            return;
        }
        let is_due = is_direct && now >= self.rivals.next_relay;
        if is_due || !is_direct {
            self.rivals.next_relay = now + self.timing.probe * RELAY_PROBES;
        }
        if is_due && !mutated(Mutant::RivalNotRelayed) {
            let present = self.known.values().filter(|known| known.state.is_there());
            let members: Vec<_> = present.map(|known| known.identity.clone()).collect();
            for member in &members {
                self.send_rival(member, rival.clone());
            }
        }
        let expiry = MIN_EXPIRY.max(self.timing.probe * EXPIRY_PROBES);
        self.rivals.latest = Some((rival, now + expiry));
    }

    /// Tells a node of another cluster this one's rank. No handshake does so on a connection that is older than the clusters.
    pub(super) fn announce_rank(&mut self, to: &Identity) {
        let (node, rank) = (self.instance.node.clone(), self.announced_rank());
        if let Some(cluster) = self.profile.cluster.filter(|_| rank > 0) {
            self.send_rival(
                to,
                Rival {
                    node,
                    cluster,
                    rank,
                },
            );
        }
    }

    fn send_rival(&mut self, to: &Identity, rival: Rival) {
        if to.node != self.instance.node {
            self.send(
                to.peer_addr(),
                &Packet::Rival(self.swim.identity().clone(), rival),
            );
        }
    }
}
