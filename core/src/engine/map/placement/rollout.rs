//! Placement during a rollout: only shards that have lost their owner move (rule T4).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::shares::{Share, loads_by};
use super::{Candidate, next_members, place_by};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::ids::{NodeId, ShardId, WorkerId};
use crate::types::shard_map::{Assignment, ShardMap};

/// Leaves every shard with its owner if that is among `nodes`, and spreads the others over `incoming`, or else over all `nodes`.
/// Returns `None` if some node would have more than one and a half times its share either way.
pub(crate) fn place_in_rollout(
    weights: Option<&Arc<[u32]>>,
    last: &ShardMap,
    nodes: &[Candidate],
    incoming: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Option<Assignment> {
    if last.shards() == 0 {
        return None;
    }
    let staying: BTreeSet<&NodeId> = nodes.iter().map(|node| &node.instance.node).collect();
    let stays = |shard: &ShardId| {
        let owner = last.owner(*shard);
        pinned.contains(shard) || owner.is_some_and(|owner| staying.contains(&owner.node))
    };
    let kept = (0..last.shards()).map(ShardId).filter(stays).collect();
    let spread_over = |takers: &[Candidate]| {
        let placed = place_by(weights, last, last.shards(), takers, &kept);
        with_members(placed, last, nodes, pinned)
    };
    let is_bounded = |assignment: &Assignment| {
        let allows = |&(share, load): &(Share, u64)| load <= share.high + share.ideal.div_ceil(2);
        loads_by(assignment, nodes, pinned).values().all(allows)
            || mutated(Mutant::RolloutWithoutBound)
    };
    let takers = [incoming, nodes].into_iter();
    let takers = takers.filter(|takers| !takers.is_empty());
    takers.map(spread_over).find(is_bounded)
}

/// The same owners in a map that names all `nodes`, with or without shards. New nodes may get other worker ids in it.
fn with_members(
    placed: Assignment,
    last: &ShardMap,
    nodes: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Assignment {
    let mut next = Assignment {
        members: next_members(last, nodes, pinned),
        ..placed
    };
    let renumbered: BTreeMap<WorkerId, WorkerId> = (placed.members.iter())
        .filter_map(|member| Some((member.worker, next.worker_of(&member.instance.node)?)))
        .collect_map();
    for owner in &mut next.owners {
        *owner = renumbered.get(owner).copied().unwrap_or_default();
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::LogIndex;
    use crate::types::shard_map::tests::member;

    fn nodes(names: &str) -> Vec<Candidate> {
        let candidate = |name| Candidate {
            instance: member(name, 1, 1).instance,
            capacity: 1,
        };
        names.split_whitespace().map(candidate).collect()
    }

    /// The shards of each node after a step from an even map over `before`.
    fn step(before: &str, after: &str, incoming: &str) -> Option<Vec<usize>> {
        let (empty, none) = (ShardMap::empty(), BTreeSet::new());
        let even = place_by(None, &empty, 120, &nodes(before), &none);
        let last = empty.apply_assignment(LogIndex(1), &even).unwrap();
        let next = place_in_rollout(None, &last, &nodes(after), &nodes(incoming), &none)?;
        Some(last.apply_assignment(LogIndex(2), &next).unwrap().counts())
    }

    #[test]
    fn t4_only_shards_without_an_owner_move_and_they_go_to_the_incoming_version() {
        assert_eq!(step("a b c", "a b c x", "x").unwrap(), [40, 40, 40, 0]);
        assert_eq!(step("a b c", "b c x", "x").unwrap(), [40, 40, 40]);
        assert_eq!(
            step("b c d e", "a c d e x", "x").unwrap(),
            [0, 30, 30, 30, 30]
        );
    }

    #[test]
    fn t4_no_node_gets_more_than_one_and_a_half_shares() {
        assert_eq!(step("a b c d", "b c d", "d").unwrap(), [30, 30, 60]);
        assert_eq!(step("a b c d e", "b c d e", "e").unwrap(), [30; 4]);
        assert_eq!(step("a b", "a b x y", "x y"), None);
    }
}
