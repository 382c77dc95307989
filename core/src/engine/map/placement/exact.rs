//! Exhaustive search for the placement that moves the least weight. Used for few shards on few nodes.

use super::shares::Share;
use crate::types::ids::WorkerId;

/// A shard's weight and number. Shards are chosen in this order.
pub(super) type WeightedShard = (u64, u32);
/// Maximum number of assignments to try: eight shards on four nodes.
pub(super) const MAX_ASSIGNMENTS: usize = 1 << 16;

/// The movable shards and their current nodes.
#[derive(Debug)]
pub(super) struct Problem {
    /// Worker id, load that must not move, share.
    nodes: Vec<(WorkerId, u64, Share)>,
    /// Each shard with its current node, if any. The heaviest comes first, which prunes the search earliest.
    shards: Vec<(WeightedShard, Option<usize>)>,
}

/// The voluntary moves: their weight, then their number.
type Cost = (u64, u32);

impl Problem {
    pub(super) fn new(
        nodes: Vec<(WorkerId, u64, Share)>,
        mut shards: Vec<(WeightedShard, Option<usize>)>,
    ) -> Self {
        shards.sort_unstable_by_key(|&((weight, shard), _)| (std::cmp::Reverse(weight), shard));
        Self { nodes, shards }
    }

    /// Overwrites these shards' `owners` if a balanced placement moves less weight than `voluntary`. Shards that must move
    /// anyway cost nothing. Ties go to the first placement in a fixed order, so the result is deterministic.
    pub(super) fn improve(&self, voluntary: u64, owners: &mut [WorkerId]) {
        let mut search = Search {
            before: self,
            loads: self.nodes.iter().map(|&(_, pinned, _)| pinned).collect(),
            partial: Vec::with_capacity(self.shards.len()),
            best: None,
            bound: (voluntary, 0),
        };
        search.place_rest((0, 0));
        for (at, &((_, shard), _)) in search.best.iter().flatten().zip(&self.shards) {
            owners[shard as usize] = self.nodes[*at].0;
        }
    }
}

struct Search<'a> {
    before: &'a Problem,
    loads: Vec<u64>,
    /// The nodes of the shards placed so far.
    partial: Vec<usize>,
    best: Option<Vec<usize>>,
    /// The cost to beat.
    bound: Cost,
}

impl Search<'_> {
    fn place_rest(&mut self, cost: Cost) {
        if cost >= self.bound {
            return;
        }
        let nodes = &self.before.nodes;
        let Some(&((weight, _), owner)) = self.before.shards.get(self.partial.len()) else {
            let mut loads = nodes.iter().zip(&self.loads);
            if loads.all(|((_, _, share), &load)| share.allows(load)) {
                self.best = Some(self.partial.clone());
                self.bound = cost;
            }
            return;
        };
        let others = (0..nodes.len()).filter(|&at| owner != Some(at));
        for at in owner.into_iter().chain(others) {
            if self.loads[at] + weight > nodes[at].2.high {
                continue;
            }
            let moves = owner.is_some_and(|owner| owner != at);
            let more = if moves { (weight, 1) } else { (0, 0) };
            self.loads[at] += weight;
            self.partial.push(at);
            self.place_rest((cost.0 + more.0, cost.1 + more.1));
            self.partial.pop();
            self.loads[at] -= weight;
        }
    }
}
