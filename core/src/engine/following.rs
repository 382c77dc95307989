//! The cluster that a non-member follows (rule M25). It has no log that would tie it to one.

use std::sync::Arc;

use super::{Engine, Event};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, MemberKind, NodeId};
use crate::types::shard_map::ShardMap;
use crate::types::time::Time;

#[derive(Debug, Default)]
pub(super) struct Following {
    /// The cluster of the committed map.
    cluster: Option<ClusterId>,
    /// Until when the nodes of other clusters are rejected, unless a leader is known again.
    exclusive_until: Time,
}

impl Following {
    pub(super) fn has_cluster(&self) -> bool {
        self.cluster.is_some()
    }
}

impl Engine {
    pub(super) fn handle_observed(
        &mut self,
        cluster: Option<ClusterId>,
        leader: Option<NodeId>,
        map: Arc<ShardMap>,
    ) {
        if self.config.settings.kind != MemberKind::NonMember {
            return;
        }
        let other = cluster.filter(|_| map.shards() > 0 && cluster != self.following.cluster);
        if let Some(other) = other {
            self.following.cluster = Some(other);
            self.accept(other);
        }
        self.set_leader(leader);
        // The indexes of two clusters are unrelated.
        let is_other = other.is_some() && !mutated(Mutant::GatewayKeepsOldMap);
        if is_other || map.index() > self.committed.index() {
            let index = map.index();
            self.set_maps(map, None);
            self.emit(Event::MapCommitted(index));
        }
    }

    /// The cluster to whose nodes this non-member keeps: the one that it follows, while that has a leader or is electing one.
    ///
    /// A node of another cluster may have the name of a member and a newer incarnation. Accepting it would stop that member (rule M6).
    pub(crate) fn followed_cluster(&self) -> Option<ClusterId> {
        let is_exclusive =
            self.now < self.following.exclusive_until && !mutated(Mutant::GatewayMixesClusters);
        self.following.cluster.filter(|_| is_exclusive)
    }

    pub(super) fn update_following(&mut self) {
        if !self.following.has_cluster() {
            return;
        }
        if self.leader.is_some() {
            self.following.exclusive_until = self.now + self.config.settings.timing.gossip_suspect;
        }
        self.membership.set_followed(self.followed_cluster());
    }
}
