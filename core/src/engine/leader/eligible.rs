//! Who may have shards (rules M8 to M11).

use std::collections::BTreeSet;

use super::{Context, LeaderState};
use crate::engine::map::placement::Candidate;
use crate::engine::timer::Timer;
use crate::types::cordons::Cordon;
use crate::types::events::MemberState;
use crate::types::ids::{Instance, MemberKind, NodeId};
use crate::types::limits::MAX_CAPACITY;

/// Who may have what.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Nodes {
    /// They share the shards.
    pub(super) wanted: Vec<Candidate>,
    /// They keep the shards that they have in the map in force, and get no others (rule M9).
    pub(super) keepers: BTreeSet<Instance>,
}

/// What a node that is there and has caught up may have.
enum Eligibility {
    /// Its part.
    Wanted,
    /// Its part, but only if nobody else is there: it came and went too often (rule M11).
    Flapping,
    /// The same: its services are not ready (rule M10).
    Unready,
    /// What it has.
    Keeps,
    /// Nothing.
    Nothing,
}

impl LeaderState {
    /// Who should own shards: live members of the raft group that are not leaving and have caught up, and of which
    /// nothing else is known that keeps shards from them. What only the cluster itself found out does not count if
    /// otherwise nobody would be left: first those share that came and went too often, then those that are not ready.
    pub(super) fn nodes(&self, cx: &Context<'_>) -> Nodes {
        let nodes: BTreeSet<NodeId> = cx.raft.members.keys().map(|id| id.node.clone()).collect();
        let (mut wanted, mut held_back, mut unready) = (Vec::new(), Vec::new(), Vec::new());
        let mut keepers = BTreeSet::new();
        for node in nodes {
            let instance = if node == cx.me.node {
                cx.me.clone()
            } else {
                self.newest_incarnation(cx, &node)
            };
            if !self.is_wanted(cx, &instance) {
                continue;
            }
            let capacity = capacity(cx, &instance);
            match self.eligibility(cx, &instance) {
                Eligibility::Wanted => wanted.push(Candidate { instance, capacity }),
                Eligibility::Flapping => held_back.push(Candidate { instance, capacity }),
                Eligibility::Unready => unready.push(Candidate { instance, capacity }),
                Eligibility::Keeps => drop(keepers.insert(instance)),
                Eligibility::Nothing => {}
            }
        }
        let mut by_need = [wanted, held_back, unready].into_iter();
        Nodes {
            wanted: by_need.find(|nodes| !nodes.is_empty()).unwrap_or_default(),
            keepers,
        }
    }

    /// Rules M9 to M11.
    fn eligibility(&self, cx: &Context<'_>, instance: &Instance) -> Eligibility {
        let gossip = cx.members.get(&instance.node);
        let reported = gossip.filter(|member| member.instance == *instance);
        let ready = reported.is_none_or(|member| member.ready);
        match cx.cordons.get(&instance.node) {
            Some(Cordon::Cordoned) if ready => Eligibility::Keeps,
            Some(_) => Eligibility::Nothing,
            None if !ready => Eligibility::Unready,
            None if is_in_committed_map(cx, instance) => Eligibility::Wanted,
            None => {
                let settle = cx.settings.timing.settle_joins;
                let until = cx.flaps.waits_until(cx.now, &instance.node, settle);
                cx.alarm.set(until, Timer::FlapBackoff);
                until.map_or(Eligibility::Wanted, |_| Eligibility::Flapping)
            }
        }
    }

    pub(super) fn is_wanted(&self, cx: &Context<'_>, instance: &Instance) -> bool {
        if self.benched.get(instance).is_some_and(|pin| !pin.expired) {
            return false;
        }
        if instance == cx.me {
            return cx.may_own && cx.own_caught_up;
        }
        let kept = cx
            .committed
            .member(&instance.node)
            .is_some_and(|member| member.instance == *instance);
        let follower = self.followers.get(instance);
        let heard = follower.and_then(|follower| follower.heard);
        let caught_up = follower.is_some_and(|follower| follower.applied.0 >= cx.committed.index());
        let is_leaving = cx.members.get(&instance.node).is_some_and(|member| {
            let going = matches!(member.state, MemberState::Leaving | MemberState::Left);
            member.kind == MemberKind::NonMember || (going && member.instance == *instance)
        });
        let fit = kept || (heard.is_some() && caught_up);
        let alive = fit && self.is_alive(cx, instance);
        if alive {
            let since = heard.unwrap_or_default().max(self.awake_since);
            let silent_at = since + cx.settings.timing.dead_after;
            cx.alarm.set(silent_at, Timer::LivenessTimeout);
        }
        alive && !is_leaving && !self.excused.contains(instance)
    }
}

/// Whether the map in force names the run.
pub(super) fn is_in_committed_map(cx: &Context<'_>, instance: &Instance) -> bool {
    let member = cx.committed.member(&instance.node);
    member.is_some_and(|member| member.instance == *instance)
}

/// What the node says of itself as this run; if it is not heard of yet, what the map says of the run before.
fn capacity(cx: &Context<'_>, instance: &Instance) -> u32 {
    let gossip = cx.members.get(&instance.node);
    let reported = gossip.filter(|member| member.instance == *instance);
    let map = cx.committed.member(&instance.node);
    let capacity = reported.map(|member| member.capacity);
    let capacity = capacity.or(map.map(|member| member.capacity));
    capacity.unwrap_or(1).clamp(1, MAX_CAPACITY)
}
