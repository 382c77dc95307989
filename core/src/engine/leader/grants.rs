//! Lease grants, the pings that carry them, and when they have certainly expired (rules L2 to L4).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::{Context, LeaderState, is_in_map};
use crate::engine::io::Output;
use crate::engine::message::{Grant, Message, Ping};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::events::MemberState;
use crate::types::ids::{Instance, NodeId, PeerAddr};
use crate::types::time::Time;
use crate::types::timing::Timing;

impl LeaderState {
    /// Every other raft member, every node in the map, and every node that waits to be dismissed.
    pub(super) fn ping_targets(&self, cx: &Context<'_>) -> BTreeSet<NodeId> {
        let raft = cx.raft.members.keys().map(|id| &id.node);
        let map = cx
            .committed
            .members()
            .iter()
            .map(|member| &member.instance.node);
        let leaving = cx
            .members
            .values()
            .filter(|m| m.state == MemberState::Leaving)
            .map(|m| &m.instance.node);
        raft.chain(map)
            .chain(leaving)
            .filter(|node| **node != cx.me.node)
            .cloned()
            .collect()
    }

    pub(super) fn ping_all(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) {
        for node in self.ping_targets(cx) {
            let instance = self.newest_incarnation(cx, &node);
            self.ping(cx, &node, instance, out);
        }
    }

    /// The newest known incarnation of a node, from its pongs, gossip or the map.
    pub(super) fn newest_incarnation(&self, cx: &Context<'_>, node: &NodeId) -> Instance {
        let heard = self.heard_incarnations(node).map(|(boot, _)| boot);
        let gossip = cx.members.get(node).map(|member| member.instance.boot);
        let map = cx.committed.member(node).map(|member| member.instance.boot);
        Instance {
            node: node.clone(),
            boot: heard.chain(gossip).chain(map).max().unwrap_or_default(),
        }
    }

    pub(super) fn ping(
        &mut self,
        cx: &Context<'_>,
        node: &NodeId,
        instance: Instance,
        out: &mut VecDeque<Output>,
    ) {
        let in_raft = cx.raft.named(node).next().map(|(_, &addr)| addr);
        let Some(addr) = cx.members.get(node).map(|member| member.addr).or(in_raft) else {
            return;
        };
        let grant = self.grant(cx, &instance);
        let owns =
            is_in_map(cx.committed, node) || cx.pending.is_some_and(|p| is_in_map(&p.map, node));
        let is_needed = in_raft.is_some()
            && self.shutdown_notice_until.is_none()
            && !self.may_exit_as_voters.contains(node);
        let mut dismissed = !owns && !is_needed;
        if mutated(Mutant::GoesWithItsShards) {
            dismissed |= self.all_are_leaving(cx);
        }
        let Some(cluster) = cx.cluster else { return };
        let ping = Ping {
            cluster,
            term: self.term,
            boot: instance.boot,
            grant,
            dismissed,
        };
        out.push_back(Output::Send {
            to: PeerAddr {
                node: Some(node.clone()),
                addr,
            },
            message: Message::Ping(ping, cx.settings.timing.heartbeat),
        });
    }

    /// Grants a lease on the node's newest stamp and records when it has certainly expired (rule L2). Returns `None` if the
    /// leader is not active (rule L3) or the node is silent or barred (rule L5).
    pub(super) fn grant(&mut self, cx: &Context<'_>, instance: &Instance) -> Option<Grant> {
        if !self.is_active(cx) || !self.is_alive(cx, instance) {
            return None;
        }
        let lease = self.lease_durations(&cx.settings.timing).lease;
        let follower = self.followers.get_mut(instance)?;
        let (stamp, received) = follower.stamp?;
        let mut is_barred = follower.barred.is_some();
        if mutated(Mutant::GrantsToTheExcused) {
            is_barred &= !self.excused.contains(instance);
        }
        if is_barred {
            return None;
        }
        let lease_expires_at = received + with_drift(&cx.settings.timing, lease);
        follower.lease_expires_at = follower.lease_expires_at.max(Some(lease_expires_at));
        Some(Grant {
            stamp,
            map: cx.committed.index(),
            lease,
        })
    }

    /// Whether this incarnation responds to pings and no newer one has. One that has not responded in this term counts as
    /// alive for the first `dead_after`.
    pub(super) fn is_alive(&self, cx: &Context<'_>, instance: &Instance) -> bool {
        instance == cx.me || self.silent_at(cx, instance).is_some_and(|at| cx.now < at)
    }

    /// When this incarnation counts as silent unless it responds again; `None` if a newer one has responded.
    pub(super) fn silent_at(&self, cx: &Context<'_>, instance: &Instance) -> Option<Time> {
        let mut is_superseded = self
            .heard_incarnations(&instance.node)
            .any(|(boot, _)| boot > instance.boot);
        if mutated(Mutant::OlderRunAlive) {
            is_superseded = false;
        }
        let since = self.heard(instance).unwrap_or_default();
        let silent_at = match self.followers.get(instance) {
            Some(follower) if follower.stays_silent => since,
            _ => since.max(self.awake_since) + cx.settings.timing.dead_after,
        };
        (!is_superseded).then_some(silent_at)
    }

    /// Rules L2 and L4: when every lease of this incarnation has certainly expired, so that it may be excused.
    pub(super) fn lease_expires_at(&self, cx: &Context<'_>, instance: &Instance) -> Time {
        let (previous_leader, spans) = match &self.ready {
            Some(ready) => (ready.previous.as_ref(), ready.spans),
            None => (None, self.logged_limit),
        };
        // L4: the previous leader may serve itself for `B` after this leader's election, and grant `L` until then.
        let inherited = match previous_leader == Some(instance) {
            true => spans.leader_bound,
            false => spans.leader_bound + spans.lease,
        };
        let inherited_until = self.elected_at + with_drift(&cx.settings.timing, inherited);
        // L2: the grants of this term.
        let follower = self.followers.get(instance);
        let granted_until = follower
            .and_then(|f| f.lease_expires_at)
            .unwrap_or_default();
        let expires_at = inherited_until.max(granted_until);

        self.faulty_expiry(cx, spans.lease, granted_until)
            .unwrap_or(expires_at)
    }

    /// Deliberate faults that override [`lease_expires_at`](Self::lease_expires_at). Always `None` in ordinary builds.
    fn faulty_expiry(
        &self,
        cx: &Context<'_>,
        lease: Duration,
        granted_until: Time,
    ) -> Option<Time> {
        let inheriting = |duration| {
            granted_until.max(self.elected_at + with_drift(&cx.settings.timing, duration))
        };
        if mutated(Mutant::CommitWithoutLeaseWait) {
            Some(cx.now)
        } else if mutated(Mutant::InheritedLeasesForgotten) {
            Some(inheriting(Duration::ZERO))
        } else if mutated(Mutant::InheritedLeasesTooShort) {
            Some(inheriting(lease))
        } else {
            None
        }
    }
}

/// The protocol's `duration*`: how long to wait until `duration` has passed on every node's clock, despite drift.
fn with_drift(timing: &Timing, duration: Duration) -> Duration {
    if mutated(Mutant::LapseWithoutStar) {
        return duration;
    }
    timing.starred(duration)
}
