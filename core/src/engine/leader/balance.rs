//! Deciding on the next map while no proposal is pending, and limiting how many shards move at a time (rules M4, M8, P4).

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::eligible::{Nodes, is_in_committed_map};
use super::pending::Pin;
use super::rollout::add_trial_shards;
use super::{Context, LeaderState, Weights};
use crate::engine::Counters;
use crate::engine::io::Output;
use crate::engine::log::entry::LogMessage;
use crate::engine::map::encoding::encode_assignment_in;
use crate::engine::map::placement::avoid::avoid_nodes;
use crate::engine::map::placement::relief::is_worth_rebalancing;
use crate::engine::map::placement::rollout::place_in_rollout;
use crate::engine::map::placement::{Candidate, limit_moves, place_by};
use crate::engine::timer::Timer;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Instance, LogIndex, NodeId, ShardId};
use crate::types::settings::Balance;
use crate::types::shard_map::{Assignment, ShardMap};

/// The eligible nodes for which the committed map needs no change. Saves running the placement again.
#[derive(Debug)]
pub(super) struct SettledFor {
    nodes: Nodes,
    /// Valid only during the current hand-over, because voluntary moves wait for it to complete.
    until_served: bool,
}

impl SettledFor {
    /// Whether no node is eligible.
    pub(super) fn is_empty(&self) -> bool {
        self.nodes == Nodes::default()
    }
}

impl LeaderState {
    /// Sets the shard weights. They take effect with the next map.
    pub(in crate::engine) fn handle_weights(
        &mut self,
        cx: &Context<'_>,
        weights: Weights,
        counters: &mut Counters,
    ) {
        let fit = |weights: &[u32]| weights.len() == cx.committed.shards() as usize;
        if cx.committed.shards() == 0 || !weights.as_deref().is_none_or(fit) {
            return counters.add("weights that do not fit");
        }
        self.weights = Some(weights);
        self.reconsider = true;
    }

    /// Rule M16: records the measured load of each shard.
    pub(in crate::engine) fn handle_loads(
        &mut self,
        cx: &Context<'_>,
        loads: Arc<[u32]>,
        counters: &mut Counters,
    ) {
        if loads.len() != cx.committed.shards() as usize {
            return counters.add("loads that do not fit");
        }
        self.loads = Some(loads);
        self.reconsider = true;
    }

    pub(super) fn drive_idle(
        &mut self,
        cx: &Context<'_>,
        out: &mut VecDeque<Output>,
        counters: &mut Counters,
    ) {
        let nodes = self.nodes(cx);
        self.track_rollout(cx, &nodes);
        if nodes.wanted.is_empty() && !self.all_are_leaving(cx) {
            return self.call_off_preparation(out);
        }
        if self.drive_preparation(cx, &nodes, out, counters) {
            return;
        }
        let keepers = nodes
            .keepers
            .iter()
            .filter(|keeper| is_in_committed_map(cx, keeper));
        let wanted = nodes.wanted.iter().map(|candidate| &candidate.instance);
        let instances: BTreeSet<Instance> = wanted.chain(keepers).cloned().collect();
        if std::mem::take(&mut self.reconsider) {
            self.settled_for = None;
        }
        self.settled_for.take_if(|settled| settled.nodes != nodes);
        let until_served = self
            .settled_for
            .as_ref()
            .map(|settled| settled.until_served);
        if until_served.is_some_and(|until_served| !until_served || self.is_handing_over(cx)) {
            self.settle_at = None;
            return;
        }
        let held: BTreeSet<Instance> = cx
            .committed
            .members()
            .iter()
            .map(|member| member.instance.clone())
            .collect();
        let mut lost = held.difference(&instances);
        let is_unserved = lost.any(|instance| !self.is_alive(cx, instance) || cx.is_slow(instance));
        let cannot_wait = is_unserved || nodes.wanted.is_empty();
        if held != instances && !self.try_settle(cx, cannot_wait) {
            return;
        }
        self.settle_at = None;
        let max_moves = match held != instances || self.is_off_balance(cx, &nodes) {
            true => self.budget(cx),
            false => 0,
        };
        let assignment = self.next_assignment(cx, &nodes, max_moves);
        if changes(&assignment, cx.committed) {
            let reason = self.reason(cx, &held, &instances, &nodes.wanted);
            self.prepare_or_propose(cx, nodes, assignment, reason, out);
        } else {
            self.call_off_preparation(out);
            let until_served = cx.settings.max_moves.is_some() && self.is_handing_over(cx);
            self.settled_for = Some(SettledFor {
                nodes,
                until_served,
            });
        }
    }

    /// Rule M16: whether the leader balances by measured load. Manually set weights take precedence.
    pub(super) fn uses_measured_loads(&self, cx: &Context<'_>) -> bool {
        let manual = match &self.weights {
            Some(weights) => weights.is_some(),
            None => cx.committed.weights().is_some(),
        };
        cx.settings.balance == Balance::Measured && !manual
    }

    /// Whether shards may move only to improve the balance. Measured loads fluctuate, so with them the gain must be
    /// substantial.
    fn is_off_balance(&self, cx: &Context<'_>, nodes: &Nodes) -> bool {
        if !self.uses_measured_loads(cx) || mutated(Mutant::EveryLoadMovesShards) {
            return true;
        }
        self.loads.as_ref().is_some_and(|loads| {
            let best = self.next_assignment(cx, nodes, usize::MAX);
            is_worth_rebalancing(loads, cx.committed, &best, &nodes.wanted)
        })
    }

    /// Rule M14: the operator's pins that can be honoured now. The target node is eligible, and the shard is neither held by
    /// a failed drain nor being kept away from that node.
    pub(super) fn pinned_by_order<'a>(
        &'a self,
        cx: &'a Context<'_>,
        wanted: &'a [Candidate],
    ) -> impl Iterator<Item = (ShardId, &'a NodeId)> {
        let there: BTreeSet<&NodeId> = wanted.iter().map(|c| &c.instance.node).collect();
        let may_have = move |shard: ShardId, node: &NodeId| {
            let is_held = self.pins.get(&shard).is_some_and(|pin| !pin.expired);
            let avoided = self.avoid.get(&shard).map(|(avoided, _)| avoided);
            there.contains(node) && !is_held && avoided != Some(node)
        };
        let pins = cx.orders.pins.iter().map(|(&shard, node)| (shard, node));
        pins.filter(move |(shard, node)| shard.0 < cx.committed.shards() && may_have(*shard, node))
    }

    /// Rule M4: batches changes that come in quick succession into one map. Starts the delay and returns whether it has
    /// passed.
    ///
    /// The shorter delay (`cannot_wait`) applies if a node has died or is slow, because its shards are unserved, and to the final empty
    /// map, which no change can follow. A leaving node still serves, so it can wait.
    fn try_settle(&mut self, cx: &Context<'_>, cannot_wait: bool) -> bool {
        let settle = if cannot_wait {
            cx.settings.timing.settle_deaths
        } else {
            cx.settings.timing.settle_joins
        };
        let settle_at = self
            .settle_at
            .map_or(cx.now + settle, |at| at.min(cx.now + settle));
        self.settle_at = Some(settle_at);
        cx.alarm.set(settle_at, Timer::SettleDelay);
        cx.now >= settle_at
    }

    /// Whether the owner of a pinned shard is alive, and neither excused nor slow. Sets a timer for when that may change.
    fn is_owner_alive(&self, cx: &Context<'_>, shard: ShardId) -> bool {
        let Some(owner) = cx.committed.owner(shard) else {
            return false;
        };
        let has_given_up = owner != cx.me && cx.is_slow(owner);
        let alive = self.is_alive(cx, owner) && !self.excused.contains(owner) && !has_given_up;
        if alive && owner != cx.me {
            let silent_at = self.silent_at(cx, owner);
            cx.alarm.set(silent_at, Timer::LivenessTimeout);
        }
        alive
    }

    /// Computes the next assignment, with at most `max_moves` voluntary moves.
    pub(super) fn next_assignment(
        &self,
        cx: &Context<'_>,
        nodes: &Nodes,
        max_moves: usize,
    ) -> Assignment {
        let shards = if cx.committed.shards() == 0 {
            cx.settings.shards
        } else {
            cx.committed.shards()
        };
        let held = self.pins.iter().filter(|(_, pin)| !pin.expired);
        let mut pinned: BTreeSet<ShardId> = held.map(|(&shard, _)| shard).collect();
        for keeper in &nodes.keepers {
            pinned.extend(cx.committed.owned_by(keeper).map(|(shard, _)| shard));
        }
        let wanted = &nodes.wanted[..];
        let ordered: Vec<(ShardId, &NodeId)> = self.pinned_by_order(cx, wanted).collect();
        for (shard, node) in &ordered {
            // A pinned shard that is not on its node yet is placed like any other, then moved below.
            if cx
                .committed
                .owner(*shard)
                .is_some_and(|owner| owner.node == **node)
            {
                pinned.insert(*shard);
            }
        }
        let manual = match &self.weights {
            Some(weights) => weights.as_ref(),
            None => cx.committed.weights(),
        };
        let loads = self.loads.as_ref().filter(|_| self.uses_measured_loads(cx));
        let weights = loads.or(manual);
        let in_rollout = self.incoming(cx, nodes).and_then(|incoming| {
            place_in_rollout(weights, cx.committed, wanted, &incoming, &pinned)
                .map(|placed| add_trial_shards(cx, placed, wanted, &pinned))
        });
        let mut assignment =
            in_rollout.unwrap_or_else(|| place_by(weights, cx.committed, shards, wanted, &pinned));
        limit_moves(&mut assignment, cx.committed, wanted, max_moves);
        for (shard, node) in ordered {
            if let Some(worker) = assignment.worker_of(node) {
                assignment.owners[shard.0 as usize] = worker;
                pinned.insert(shard);
            }
        }
        avoid_nodes(
            &mut assignment,
            wanted,
            &pinned,
            self.avoid.iter().map(|(&shard, (node, _))| (shard, node)),
        );
        // Measured loads are local to this leader and are not written to the map.
        assignment.weights = manual.cloned();
        assignment
    }

    /// How many voluntary moves are allowed now.
    fn budget(&self, cx: &Context<'_>) -> usize {
        match cx.settings.max_moves {
            _ if cx.orders.frozen && !mutated(Mutant::FrozenShardsMove) => 0,
            // No measurement yet. Balancing by count would undo an earlier leader's placement by load.
            _ if self.uses_measured_loads(cx) && self.loads.is_none() => 0,
            None => usize::MAX,
            Some(_) if self.is_handing_over(cx) => 0,
            Some(max_moves) => max_moves as usize,
        }
    }

    /// Whether a live node does not yet serve all its shards of the committed map. Limited to `acquire_timeout`, so that a
    /// node that cannot report or cannot acquire does not block the others for ever.
    fn is_handing_over(&self, cx: &Context<'_>) -> bool {
        let deadline = self.committed_at.max(self.awake_since) + cx.settings.timing.acquire_timeout;
        if cx.now >= deadline {
            return false;
        }
        let serves = |instance: &Instance| {
            let served = if instance == cx.me {
                cx.own_served
            } else {
                let follower = self.followers.get(instance);
                follower.map_or(LogIndex(0), |follower| follower.served)
            };
            served >= cx.committed.index() || !self.is_alive(cx, instance)
        };
        let mut members = cx.committed.members().iter();
        let waits = !members.all(|member| serves(&member.instance));
        if waits {
            cx.alarm.set(deadline, Timer::HandOverTimeout);
        }
        waits
    }

    /// Proposes the next map, computed from the committed one. It supersedes whatever is pending (rule P2).
    pub(super) fn propose(&mut self, cx: &Context<'_>, reason: &str, out: &mut VecDeque<Output>) {
        let mut nodes = self.nodes(cx);
        if nodes.wanted.is_empty() {
            // No node is eligible, so cordoned and drained nodes keep their shards.
            let here = cx.committed.members().iter().map(|m| &m.instance);
            let keeps = |instance: &&Instance| {
                cx.cordons.contains_key(&instance.node)
                    && self.newest_incarnation(cx, &instance.node) == **instance
                    && self.is_wanted(cx, instance)
            };
            nodes.keepers.extend(here.filter(keeps).cloned());
        }
        self.track_rollout(cx, &nodes);
        let max_moves = self.budget(cx);
        let assignment = self.next_assignment(cx, &nodes, max_moves);
        self.propose_assignment(cx, &assignment, reason, out);
    }

    pub(super) fn propose_assignment(
        &mut self,
        cx: &Context<'_>,
        assignment: &Assignment,
        reason: &str,
        out: &mut VecDeque<Output>,
    ) {
        self.settle_at = None;
        self.send(
            cx,
            LogMessage::ProposedShardMap {
                base: cx.committed.index(),
                assignment: encode_assignment_in(cx.version, assignment, Some(cx.committed)),
                reason: reason.to_owned(),
            },
            out,
        );
    }

    /// Expires pins and avoidances, and reconsiders the map if any has expired.
    pub(super) fn expire(&mut self, cx: &Context<'_>) {
        let now = cx.now;
        let mut any = false;
        let held = |(&shard, pin): (&ShardId, &Pin)| (!pin.expired).then_some(shard);
        let held: Vec<ShardId> = self.pins.iter().filter_map(held).collect();
        for shard in held {
            // The owner that did not drain is gone, so the pin ends early.
            any |= !self.is_owner_alive(cx, shard) && self.pins.remove(&shard).is_some();
        }
        let pins = self.pins.values_mut().chain(self.benched.values_mut());
        for pin in pins.filter(|pin| !pin.expired && pin.until <= now) {
            // Keep the entry: the next backoff depends on it.
            pin.expired = true;
            any = true;
        }
        let avoided = self.avoid.len();
        self.avoid.retain(|_, (_, until)| *until > now);
        any |= self.avoid.len() != avoided;
        self.reconsider |= any;
        let pins = self.pins.values().chain(self.benched.values());
        let next = pins
            .filter(|pin| !pin.expired)
            .map(|pin| pin.until)
            .chain(self.avoid.values().map(|&(_, until)| until))
            .min();
        cx.alarm.set(next, Timer::PinExpiry);
    }
}

/// Whether the assignment differs from the map in members, weights or owners.
pub(super) fn changes(assignment: &Assignment, map: &ShardMap) -> bool {
    assignment.members != map.members()
        || assignment.weights.as_ref() != map.weights()
        || (0..map.shards())
            .any(|shard| assignment.owners[shard as usize] != map.worker(ShardId(shard)))
}
