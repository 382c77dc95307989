//! Which nodes are eligible for shards (rules M8 to M12).

use std::collections::BTreeSet;

use super::{Context, LeaderState};
use crate::engine::map::placement::Candidate;
use crate::engine::membership::Member;
use crate::engine::timer::Timer;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::conditions::Effect;
use crate::types::cordons::Cordon;
use crate::types::events::MemberState;
use crate::types::ids::{Instance, MemberKind, NodeId};
use crate::types::limits::MAX_CAPACITY;
use crate::types::tags::CONDITION_TAG;
use crate::types::time::Time;

/// The eligible nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Nodes {
    /// The nodes over which the shards are balanced.
    pub(super) wanted: Vec<Candidate>,
    /// Cordoned nodes, which keep their shards of the committed map and gain none (rule M9).
    pub(super) keepers: BTreeSet<Instance>,
}

/// What a live node that has caught up may own.
enum Eligibility {
    /// Its full share.
    Wanted,
    /// A share only if no node is `Wanted`: it is flapping (rule M11).
    Flapping,
    /// A share only if no node is `Wanted` or `Flapping`: its services are not ready (rule M10).
    Unready,
    /// Only the shards that it already owns.
    Keeps,
    /// Nothing.
    Nothing,
}

impl LeaderState {
    /// The eligible nodes: raft members that are alive, caught up, not leaving, and not excluded by rules M9 to M11. If that
    /// leaves none, the leader falls back to flapping nodes, then to unready ones, but never overrides an operator's cordon.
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
        if cx.settings.starts_unready && cx.committed.shards() == 0 {
            // Rule M10a: before the first map, a node that has never been ready cannot report that it lags. One that announces
            // a condition has been ready.
            let effects = [Effect::NoShards, Effect::NotReady].map(Effect::tag);
            unready.retain(|node| effects.contains(&cx.tag(&node.instance, CONDITION_TAG)));
        }
        let mut by_need = [wanted, held_back, unready].into_iter();
        Nodes {
            wanted: by_need.find(|nodes| !nodes.is_empty()).unwrap_or_default(),
            keepers,
        }
    }

    /// Rule M12: notes when no node could take over from the owners that have failed. Nodes notice the start and the end of a
    /// common outage at different times.
    pub(super) fn track_outage(&mut self, cx: &Context<'_>) {
        let could_take_over = |member: &Member| {
            member.works()
                && !cx.cordons.contains_key(&member.instance.node)
                && self.is_wanted(cx, &member.instance)
        };
        let has_failed =
            |member: &Member| !member.works() && is_in_committed_map(cx, &member.instance);
        if cx.members.values().any(has_failed)
            && !cx.members.values().any(could_take_over)
            && !mutated(Mutant::OutageMovesShards)
        {
            self.outage_until = cx.now + cx.settings.timing.unready_after;
        }
    }

    /// Rules M9 to M12.
    fn eligibility(&self, cx: &Context<'_>, instance: &Instance) -> Eligibility {
        let ready = cx.member(instance).is_none_or(|member| member.ready)
            || (cx.now < self.outage_until && is_in_committed_map(cx, instance));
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
        let keeps_up =
            || self.keeps_up(cx, &instance.node) || mutated(Mutant::LaggingMemberGainsShards);
        let fit = kept || (heard.is_some() && caught_up && keeps_up());
        let until = self.eligible_until(cx, instance, kept);
        let until = until.filter(|&until| fit && cx.now < until);
        cx.alarm.set(until, Timer::LivenessTimeout);
        until.is_some() && !is_leaving && !self.excused.contains(instance)
    }

    /// Rule L5a: a silent owner stays eligible for as long as its shards could not move anyway. The delay of rule M4 follows,
    /// and ends with its lease.
    pub(super) fn eligible_until(
        &self,
        cx: &Context<'_>,
        instance: &Instance,
        owns: bool,
    ) -> Option<Time> {
        let silent_at = self.silent_at(cx, instance)?;
        if !owns || mutated(Mutant::RemovedBeforeLeaseExpiry) {
            return Some(silent_at);
        }
        let expires_at = self.lease_expires_at(cx, instance);
        Some(silent_at.max(expires_at - cx.settings.timing.settle_deaths))
    }
}

/// Whether the committed map names this incarnation.
pub(super) fn is_in_committed_map(cx: &Context<'_>, instance: &Instance) -> bool {
    let member = cx.committed.member(&instance.node);
    member.is_some_and(|member| member.instance == *instance)
}

/// The capacity that this incarnation gossips or, until that is known, the one that the map records for the node.
fn capacity(cx: &Context<'_>, instance: &Instance) -> u32 {
    let map = cx.committed.member(&instance.node);
    let capacity = cx.member(instance).map(|member| member.capacity);
    let capacity = capacity.or(map.map(|member| member.capacity));
    capacity.unwrap_or(1).clamp(1, MAX_CAPACITY)
}
