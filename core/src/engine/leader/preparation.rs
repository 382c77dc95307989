//! Holding the next map back while its new owners prepare (rules T1, T2).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::balance::changes;
use super::eligible::Nodes;
use super::{Context, LeaderState};
use crate::engine::Counters;
use crate::engine::io::{Output, Round};
use crate::engine::timer::Timer;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Epoch, Instance, ShardId, WorkerId};
use crate::types::limits::MAX_PREPARED_SHARDS;
use crate::types::shard_map::Assignment;
use crate::types::tags::PREPARES_TAG;
use crate::types::time::Time;

/// A wait for nodes that prepare.
#[derive(Debug)]
pub(super) struct Preparation {
    /// `None` while the placement has to run again.
    plan: Option<Plan>,
    /// The nodes that were sent a list in the latest round.
    asked: BTreeSet<Instance>,
    /// Those of them that have not responded.
    awaited: BTreeSet<Instance>,
    deadline: Time,
}

/// The map to propose, and what it was computed from.
#[derive(Debug)]
struct Plan {
    assignment: Assignment,
    reason: String,
    nodes: Nodes,
    sources: BTreeSet<Instance>,
}

/// The moves of an assignment.
#[derive(Default)]
struct Moves {
    /// The planned moves, by the node that prepares them.
    lists: BTreeMap<Instance, Vec<(ShardId, Epoch)>>,
    /// The owners that lose a shard in a planned move.
    sources: BTreeSet<Instance>,
    /// The nodes that gain a shard in an urgent move.
    rescuers: BTreeSet<Instance>,
}

impl LeaderState {
    /// Proposes the assignment, proposes its urgent part, or has it prepared first.
    pub(super) fn prepare_or_propose(
        &mut self,
        cx: &Context<'_>,
        mut nodes: Nodes,
        assignment: Assignment,
        reason: String,
        out: &mut VecDeque<Output>,
    ) {
        let moves = self.moves(cx, &assignment);
        if moves.lists.is_empty() || mutated(Mutant::MovesUnprepared) {
            if let Some(preparation) = &mut self.preparation {
                // What these have prepared may be among their urgent shards. The rest of their lists expires.
                (preparation.asked).retain(|node| !moves.rescuers.contains(node));
            }
            self.call_off_preparation(out);
            return self.propose_assignment(cx, &assignment, &reason, out);
        }
        if !moves.rescuers.is_empty() && !mutated(Mutant::UrgentMovesWait) {
            let wanted: BTreeSet<&Instance> = nodes.wanted.iter().map(|c| &c.instance).collect();
            let leaving = moves.sources.iter().filter(|owner| !wanted.contains(owner));
            nodes.keepers.extend(leaving.cloned());
            let urgent = self.next_assignment(cx, &nodes, 0);
            let first = Some(&urgent).filter(|urgent| changes(urgent, cx.committed));
            return self.propose_assignment(cx, first.unwrap_or(&assignment), &reason, out);
        }
        let earlier = self.preparation.as_ref().map(|earlier| earlier.deadline);
        let deadline = earlier.unwrap_or(cx.now + cx.settings.prepare_timeout);
        let asked = self.send_lists(moves.lists, out);
        cx.alarm.set(deadline, Timer::PrepareTimeout);
        self.preparation = Some(Preparation {
            plan: Some(Plan {
                assignment,
                reason,
                nodes,
                sources: moves.sources,
            }),
            awaited: asked.clone(),
            asked,
            deadline,
        });
    }

    /// Waits for the plan's preparation, or proposes it. Returns `false` if there is no valid plan.
    pub(super) fn drive_preparation(
        &mut self,
        cx: &Context<'_>,
        nodes: &Nodes,
        out: &mut VecDeque<Output>,
        counters: &mut Counters,
    ) -> bool {
        let Some(mut preparation) = self.preparation.take() else {
            return false;
        };
        preparation.plan.take_if(|plan| {
            let is_served = plan.sources.iter().all(|owner| self.serves(cx, owner));
            self.reconsider || plan.nodes != *nodes || !is_served
        });
        let is_late = cx.now >= preparation.deadline && !mutated(Mutant::PreparationWithoutTimeout);
        if let Some(plan) = &preparation.plan
            && (is_late || preparation.awaited.is_empty())
        {
            if !preparation.awaited.is_empty() {
                counters.add("preparations timed out");
            }
            self.propose_assignment(cx, &plan.assignment, &plan.reason, out);
            return true;
        }
        let deadline = Some(preparation.deadline).filter(|&deadline| deadline > cx.now);
        cx.alarm.set(deadline, Timer::PrepareTimeout);
        self.preparation.insert(preparation).plan.is_some()
    }

    pub(in crate::engine) fn handle_prepared(&mut self, by: &Instance, round: Round) {
        if let Some(preparation) = &mut self.preparation
            && round == (self.term, self.preparation_rounds)
        {
            preparation.awaited.remove(by);
        }
    }

    pub(super) fn call_off_preparation(&mut self, out: &mut VecDeque<Output>) {
        self.send_lists(BTreeMap::new(), out);
    }

    /// Ends the current round and starts the next. Nodes that have no list in it any more get an empty one. Returns the others.
    fn send_lists(
        &mut self,
        mut lists: BTreeMap<Instance, Vec<(ShardId, Epoch)>>,
        out: &mut VecDeque<Output>,
    ) -> BTreeSet<Instance> {
        let asked = lists.keys().cloned().collect();
        for node in self.preparation.take().into_iter().flat_map(|p| p.asked) {
            lists.entry(node).or_default();
        }
        self.preparation_rounds += 1;
        let round = (self.term, self.preparation_rounds);
        let lists = lists.into_iter();
        out.extend(lists.map(|(to, shards)| Output::Prepare { to, round, shards }));
        asked
    }

    fn moves(&self, cx: &Context<'_>, assignment: &Assignment) -> Moves {
        let mut moves = Moves::default();
        let members = assignment.members.iter();
        let next_owners: BTreeMap<WorkerId, (&Instance, bool)> = members
            .map(|member| {
                let prepares = cx.tag(&member.instance, PREPARES_TAG).is_some();
                (member.worker, (&member.instance, prepares))
            })
            .collect();
        if !next_owners.values().any(|(_, prepares)| *prepares) {
            return moves;
        }
        for (shard, worker) in (0..).map(ShardId).zip(&assignment.owners) {
            let owner = cx.committed.owner(shard);
            let next = next_owners.get(worker);
            let Some(&(next, prepares)) = next.filter(|(next, _)| Some(*next) != owner) else {
                continue;
            };
            let avoided = self.avoid.get(&shard).map(|(node, _)| node);
            let owner = owner.filter(|owner| avoided != Some(&owner.node));
            let Some(owner) = owner.filter(|owner| self.serves(cx, owner)) else {
                moves.rescuers.insert(next.clone());
                continue;
            };
            moves.sources.insert(owner.clone());
            if prepares {
                let list = moves.lists.entry(next.clone()).or_default();
                if list.len() < MAX_PREPARED_SHARDS {
                    list.push((shard, cx.committed.epoch(shard)));
                }
            }
        }
        moves
    }

    /// Whether this owner serves its shards, as far as the leader knows. A silent one may, until its lease expires (rule L5a).
    fn serves(&self, cx: &Context<'_>, owner: &Instance) -> bool {
        let until = self.eligible_until(cx, owner, true);
        let is_present = owner == cx.me || until.is_some_and(|until| cx.now < until);
        is_present && cx.member(owner).is_some_and(|member| member.ready)
    }
}
