//! Recognising a rollout, and the nodes that should get shards in it (rules T4, T5).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::eligible::Nodes;
use super::{Context, LeaderState};
use crate::engine::map::placement::Candidate;
use crate::engine::timer::Timer;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Instance, NodeId, ShardId};
use crate::types::shard_map::Assignment;
use crate::types::tags::VERSION_TAG;
use crate::types::time::Time;

/// A period in which the eligible nodes have different versions.
#[derive(Debug, Default)]
pub(super) struct Rollout {
    /// The version that each node had when it was last eligible.
    versions: BTreeMap<NodeId, Option<String>>,
    /// Until when rebalancing waits; `None` once that time has passed.
    until: Option<Time>,
}

fn version<'a>(cx: &'a Context<'_>, instance: &Instance) -> Option<&'a str> {
    cx.tag(instance, VERSION_TAG)
}

/// Rule T4: gives one shard to each version that has none, so that its hooks have run before the next node is stopped.
pub(super) fn add_trial_shards(
    cx: &Context<'_>,
    mut assignment: Assignment,
    nodes: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Assignment {
    if mutated(Mutant::RolloutWithoutTrial) {
        return assignment;
    }
    let mut counts = BTreeMap::new();
    for owner in &assignment.owners {
        *counts.entry(*owner).or_insert(0_usize) += 1;
    }
    let owners = assignment
        .members
        .iter()
        .filter(|member| counts.contains_key(&member.worker));
    let mut tried: BTreeSet<_> = owners.map(|member| version(cx, &member.instance)).collect();
    for node in nodes
        .iter()
        .filter(|node| tried.insert(version(cx, &node.instance)))
    {
        let taker = assignment.worker_of(&node.instance.node);
        let count = |owner| counts.get(&owner).copied().unwrap_or_default();
        let shards = (0..).map(ShardId).zip(&mut assignment.owners);
        // Never a node's last shard, which would have to come back.
        let spare = shards.filter(|(shard, owner)| !pinned.contains(shard) && count(**owner) > 1);
        let fullest = spare.min_by_key(|(_, owner)| Reverse(count(**owner)));
        if let Some(((_, owner), taker)) = fullest.zip(taker) {
            counts.entry(*owner).and_modify(|count| *count -= 1);
            *owner = taker;
        }
    }
    assignment
}

impl LeaderState {
    /// Starts, extends or ends the rollout, and reconsiders the map if that matters.
    pub(super) fn track_rollout(&mut self, cx: &Context<'_>, nodes: &Nodes) {
        let was_waiting = self.is_in_rollout();
        let mut versions = nodes.wanted.iter().map(|node| version(cx, &node.instance));
        let first = versions.next();
        if versions.all(|version| Some(version) == first) {
            self.rollout = None;
        } else {
            let rollout = self.rollout.get_or_insert_default();
            for Candidate { instance, .. } in &nodes.wanted {
                let version = version(cx, instance);
                if rollout.versions.get(&instance.node).map(Option::as_deref) != Some(version) {
                    let known = &mut rollout.versions;
                    known.retain(|node, _| cx.members.contains_key(node) || cx.raft.has(node));
                    known.insert(instance.node.clone(), version.map(str::to_owned));
                    rollout.until = Some(cx.now + cx.settings.rollout_timeout);
                }
            }
            if !mutated(Mutant::RolloutWithoutTimeout) {
                rollout.until.take_if(|until| *until <= cx.now);
                cx.alarm.set(rollout.until, Timer::RolloutTimeout);
            }
        }
        self.reconsider |= was_waiting != self.is_in_rollout();
    }

    fn is_in_rollout(&self) -> bool {
        let rollout = self.rollout.as_ref();
        rollout.is_some_and(|rollout| rollout.until.is_some()) && !mutated(Mutant::RolloutIgnored)
    }

    /// In a rollout: the eligible nodes whose version no departing owner has.
    pub(super) fn incoming(&self, cx: &Context<'_>, nodes: &Nodes) -> Option<Vec<Candidate>> {
        if !self.is_in_rollout() {
            return None;
        }
        let wanted = nodes.wanted.iter().map(|node| &node.instance);
        let staying: BTreeSet<&NodeId> = wanted.chain(&nodes.keepers).map(|i| &i.node).collect();
        let owners = cx.committed.members().iter().map(|member| &member.instance);
        let departing = owners.filter(|owner| !staying.contains(&owner.node));
        let outgoing: BTreeSet<Option<&str>> = departing.map(|owner| version(cx, owner)).collect();
        let is_incoming = |node: &&Candidate| !outgoing.contains(&version(cx, &node.instance));
        Some(nodes.wanted.iter().filter(is_incoming).cloned().collect())
    }
}
