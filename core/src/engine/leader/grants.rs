//! Pings, the grants in them, and when those have lapsed (rules L2 to L4).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::{Context, Leading, names};
use crate::engine::io::Output;
use crate::engine::message::{Grant, Message, Ping};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::events::MemberState;
use crate::types::ids::{Instance, NodeId, PeerAddr};
use crate::types::time::Time;
use crate::types::timing::Timing;

impl Leading {
    /// Every raft member, whoever is in the map, and whoever waits to be told that it may go.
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
            let instance = self.newest_run(cx, &node);
            self.ping(cx, &node, instance, out);
        }
    }

    /// The newest run known of a node: from its own pongs, from gossip, or from the map.
    pub(super) fn newest_run(&self, cx: &Context<'_>, node: &NodeId) -> Instance {
        let heard = self.heard_runs(node).map(|(boot, _)| boot);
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
        let owns = names(cx.committed, node) || cx.pending.is_some_and(|p| names(&p.map, node));
        let is_needed = in_raft.is_some()
            && self.sees_off_until.is_none()
            && !self.may_exit_as_voters.contains(node);
        let dismissed =
            !owns && !is_needed || mutated(Mutant::GoesWithItsShards) && self.nobody_stays(cx);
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
            message: Message::ping(ping, cx.settings.timing.heartbeat),
        });
    }

    /// A grant for the newest stamp, unless the node is silent or barred. Remembers when it has certainly lapsed (rule L2).
    pub(super) fn grant(&mut self, cx: &Context<'_>, instance: &Instance) -> Option<Grant> {
        if !self.acts(cx) || !self.is_alive(cx, instance) {
            return None;
        }
        let lease = self.spans(&cx.settings.timing).lease;
        let follower = self.followers.get_mut(instance)?;
        let (stamp, received) = follower.stamp?;
        let excused = self.excused.contains(instance);
        if follower.barred.is_some() && !(excused && mutated(Mutant::GrantsToTheExcused)) {
            return None;
        }
        let lapses_at = received + starred(&cx.settings.timing, lease);
        follower.lapses_at = follower.lapses_at.max(Some(lapses_at));
        Some(Grant {
            stamp,
            map: cx.committed.index(),
            lease,
        })
    }

    /// Whether the run answers pings. A run that was never heard in this term has the benefit of the doubt at first.
    pub(super) fn is_alive(&self, cx: &Context<'_>, instance: &Instance) -> bool {
        if instance == cx.me {
            return true;
        }
        let newer = self
            .heard_runs(&instance.node)
            .any(|(boot, _)| boot > instance.boot);
        let heard = self
            .followers
            .get(instance)
            .and_then(|follower| follower.heard);
        let since = heard.unwrap_or_default().max(self.awake_since);
        (!newer || mutated(Mutant::OlderRunAlive)) && cx.now < since + cx.settings.timing.dead_after
    }

    /// Rules L2 and L4: when the lease of a silent run has certainly lapsed.
    pub(super) fn lapses_at(&self, cx: &Context<'_>, instance: &Instance) -> Time {
        if mutated(Mutant::CommitWithoutLeaseWait) {
            return cx.now;
        }
        let timing = &cx.settings.timing;
        let (previous, spans) = match &self.ready {
            Some(ready) => (ready.previous.as_ref(), ready.spans),
            None => (None, self.promised),
        };
        let inherited = if mutated(Mutant::InheritedLeasesForgotten) {
            Duration::ZERO
        } else if mutated(Mutant::InheritedLeasesTooShort) {
            spans.lease
        } else if previous == Some(instance) {
            spans.leader_bound
        } else {
            spans.leader_bound + spans.lease
        };
        let granted = self
            .followers
            .get(instance)
            .and_then(|follower| follower.lapses_at);
        let inherited = self.elected_at + starred(timing, inherited);
        inherited.max(granted.unwrap_or_default())
    }
}

/// `span*`: how long it takes until the span has passed on everybody's clock.
fn starred(timing: &Timing, span: Duration) -> Duration {
    if mutated(Mutant::LapseWithoutStar) {
        span
    } else {
        timing.starred(span)
    }
}
