//! Whether measured loads justify moving shards. Measurements fluctuate, so small differences are ignored.

use std::collections::BTreeMap;

use super::Candidate;
use crate::types::ids::{ShardId, WorkerId};
use crate::types::shard_map::{Assignment, ShardMap};

/// Rebalancing is worthwhile if the busiest node's load falls to this fraction,
const MAX_PEAK_RATIO: (u64, u64) = (4, 5);
/// or if the idlest node's load grows by more than this factor.
const MIN_IDLE_GAIN: u64 = 2;
/// Fixed-point scale of load divided by capacity.
const PRECISION: u64 = 1_000;

/// Whether `next` spreads the load over these nodes so much better than `map` that shards should move.
pub(in crate::engine) fn is_worth_rebalancing(
    loads: &[u32],
    map: &ShardMap,
    next: &Assignment,
    nodes: &[Candidate],
) -> bool {
    let spread = |owner: &dyn Fn(ShardId) -> WorkerId| {
        let mut sums: BTreeMap<WorkerId, u64> = BTreeMap::new();
        for (shard, load) in loads.iter().enumerate() {
            *sums.entry(owner(ShardId(shard as u32))).or_default() += u64::from(*load);
        }
        // A node that stays has the same worker id in both maps.
        let of = |node: &Candidate| {
            let worker = next.worker_of(&node.instance.node)?;
            let sum = sums.get(&worker).copied().unwrap_or_default();
            Some(sum * PRECISION / u64::from(node.capacity.max(1)))
        };
        let by_capacity = nodes.iter().filter_map(of);
        (
            by_capacity.clone().max().unwrap_or(0),
            by_capacity.min().unwrap_or(0),
        )
    };
    let (busiest, idlest) = spread(&|shard| map.worker(shard));
    let (busiest_then, idlest_then) = spread(&|shard| next.owners[shard.0 as usize]);
    busiest_then * MAX_PEAK_RATIO.1 <= busiest * MAX_PEAK_RATIO.0
        || idlest * MIN_IDLE_GAIN < idlest_then
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use super::*;
    use crate::engine::map::placement::{place, place_by};
    use crate::types::ids::LogIndex;
    use crate::types::shard_map::tests::member;

    fn nodes(names: &[&str]) -> Vec<Candidate> {
        let candidate = |name: &&str| Candidate {
            instance: member(name, 1, 1).instance,
            capacity: 1,
        };
        names.iter().map(candidate).collect()
    }

    /// Whether 8 shards, placed evenly on two nodes, should move for these loads.
    fn is_worth(loads: [u32; 8], names: &[&str]) -> bool {
        let (empty, none) = (ShardMap::empty(), BTreeSet::new());
        let even = place(&empty, 8, &nodes(&["a", "b"]), &none);
        let map = empty.apply_assignment(LogIndex(1), &even).unwrap();
        let (weights, nodes): (Arc<[u32]>, _) = (loads.into(), nodes(names));
        let next = place_by(Some(&weights), &map, 8, &nodes, &none);
        is_worth_rebalancing(&loads, &map, &next, &nodes)
    }

    #[test]
    fn small_differences_and_one_hot_shard_move_nothing() {
        let both = ["a", "b"];
        assert!(!is_worth([10, 11, 9, 12, 10, 10, 10, 10], &both));
        assert!(
            !is_worth([1_000, 1, 1, 1, 1, 1, 1, 1], &both),
            "it is as hot elsewhere"
        );
        assert!(is_worth([50, 50, 50, 50, 1, 1, 1, 1], &both));
        assert!(
            is_worth([10; 8], &["a", "b", "c"]),
            "a node that comes gets its share"
        );
    }
}
