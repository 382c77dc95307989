//! Shard placement: a deterministic, pure function from the last map and the eligible nodes to the next assignment.
//!
//! A node's *load* is the total weight of its shards. Its *share* is the part of all load that corresponds to its part of all
//! capacity. The result is balanced: each load differs from its share by less than the weight of the heaviest shard. A shard
//! moves only for balance or because its owner is gone, so a map that is balanced over the same nodes is returned unchanged.
//!
//! - With equal weights and capacities (`even`), the counts differ by at most one, with the minimum number of moves. Each
//!   node keeps as many shards as its share allows, and the larger shares go to the nodes that already hold the most.
//! - Otherwise (`weighted`), the moved weight exceeds the minimum by at most one heaviest shard for each node. It is the
//!   minimum if the search can be exhaustive (`exact`) or all shards weigh the same.
//!
//! Zones play no part. A shard has one owner, so a lost zone takes its nodes' shards with it however they are arranged. They
//! are then spread over all remaining nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::types::ids::{Instance, NodeId, ShardId, WorkerId};
use crate::types::limits::MAX_WORKERS;
use crate::types::shard_map::{Assignment, MapMember, ShardMap};

pub(crate) mod avoid;
mod even;
mod exact;
pub(crate) mod relief;
pub(crate) mod rollout;
mod shares;
mod steps;
#[cfg(test)]
mod tests;
mod weighted;
#[cfg(test)]
mod weighted_tests;

pub use shares::{Balance, Share};
pub use steps::limit_moves;

/// A node that may own shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The incarnation that would own them.
    pub instance: Instance,
    /// Relative capacity, at least 1: a node of capacity 2 gets twice the load of one of capacity 1.
    pub capacity: u32,
}

/// Computes the next assignment with the weights that the last map has; see [`place_by`].
pub fn place(
    last: &ShardMap,
    shards: u32,
    nodes: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Assignment {
    place_by(last.weights(), last, shards, nodes, pinned)
}

/// Computes the next assignment.
///
/// - `weights` has one entry for each shard. With `None`, or any other length, all shards weigh the same.
/// - `shards` is the number of shards, used only if `last` is the empty map.
/// - `pinned` shards stay with their owner, even if it is not among `nodes` (rule P4). The rest is balanced around them.
///
/// A restarted node counts as the same node: its shards do not move, though they get new epochs. Without `nodes`, only pinned
/// shards have an owner.
pub fn place_by(
    weights: Option<&Arc<[u32]>>,
    last: &ShardMap,
    shards: u32,
    nodes: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Assignment {
    let shards = if last.shards() == 0 {
        shards
    } else {
        last.shards()
    };
    let weights = weights.filter(|weights| weights.len() == shards as usize);
    let members = next_members(last, nodes, pinned);
    let alike = |weights: &[u32]| weights.windows(2).all(|pair| pair[0] == pair[1]);
    let capacities: BTreeSet<u32> = nodes.iter().map(|node| node.capacity.max(1)).collect();
    let owners = if capacities.len() <= 1 && weights.is_none_or(|weights| alike(weights)) {
        even::place(last, shards, &members, nodes, pinned)
    } else {
        let weights = weights.map(|weights| &weights[..]);
        weighted::place(weights, last, shards, &members, nodes, pinned)
    };
    Assignment {
        members,
        owners,
        weights: weights.cloned(),
    }
}

/// The minimum number of moves that spreads the shards evenly over `nodes`, for equal weights and capacities. For other cases
/// see [`Balance::least_moved`].
pub fn minimum_moves(last: &ShardMap, nodes: &[NodeId]) -> usize {
    let shards = last.shards() as usize;
    let nodes: BTreeSet<&NodeId> = nodes.iter().collect();
    if nodes.is_empty() {
        return shards;
    }
    let counts = last.counts();
    let members = last.members().iter().zip(counts);
    let mut held: Vec<usize> = members
        .filter(|(member, _)| nodes.contains(&member.instance.node))
        .map(|(_, held)| held)
        .collect();
    held.sort_unstable_by(|a, b| b.cmp(a));
    let (base, extra) = (shards / nodes.len(), shards % nodes.len());
    // New nodes hold and keep nothing, so they need no entry in `held`.
    let kept: usize = held
        .iter()
        .enumerate()
        .map(|(at, &held)| held.min(base + usize::from(at < extra)))
        .sum();
    shards - kept
}

/// The members of the next map: all `nodes`, and the owners of pinned shards. A node keeps its worker id.
fn next_members(
    last: &ShardMap,
    nodes: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Vec<MapMember> {
    let mut next: BTreeMap<NodeId, (Instance, u32)> = BTreeMap::new();
    for candidate in nodes {
        let entry = (candidate.instance.clone(), candidate.capacity.max(1));
        let known = next
            .entry(candidate.instance.node.clone())
            .or_insert_with(|| entry.clone());
        if known.0.boot < entry.0.boot {
            *known = entry;
        }
    }
    for owner in pinned.iter().filter_map(|&shard| last.owner(shard)) {
        if !next.contains_key(&owner.node)
            && let Some(member) = last.member(&owner.node)
        {
            next.insert(owner.node.clone(), (owner.clone(), member.capacity));
        }
    }
    let held = |node: &NodeId| last.member(node).map(|member| member.worker);
    let taken: BTreeSet<WorkerId> = next.keys().filter_map(held).collect();
    let mut free = (1..=MAX_WORKERS as u16)
        .map(WorkerId)
        .filter(|worker| !taken.contains(worker));
    let numbered = next.into_iter().filter_map(|(node, (instance, capacity))| {
        let worker = held(&node).or_else(|| free.next())?;
        Some(MapMember {
            instance,
            worker,
            capacity,
        })
    });
    numbered.collect()
}
