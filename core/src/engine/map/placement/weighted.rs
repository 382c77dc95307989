//! Placement for shards of different weights or nodes of different capacities.
//!
//! There are three steps. The comment on each explains why it can always complete.
//!
//! 1. Nodes above their allowed load shed the fewest shards that suffice.
//! 2. Those shards, and the shards of departing owners, are assigned heaviest first, each to the node that lacks the most.
//! 3. Nodes below their allowed load take shards from nodes above their share.
//!
//! A shard moves at most once, because a node that gives in step 1 or 3 is above its share and takes nothing. Every move
//! therefore brings the loads closer to their allowed ranges, and none takes a load further away. So any subset of the moves
//! can be made first and the rest recomputed (`steps`), and that terminates.
//!
//! The moved weight is bounded. If step 3 does nothing, it is the departing owners' load plus the nodes' excess, both of
//! which must move, plus less than one heaviest shard for each shedding node, because shards are indivisible. Otherwise all
//! moved weight went to underloaded nodes, and each received less than one heaviest shard more than it needed.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::exact::{self, WeightedShard};
use super::shares::{Share, shares};
use super::{Candidate, MapMember};
use crate::types::ids::{NodeId, ShardId, WorkerId};
use crate::types::shard_map::ShardMap;

/// A node that takes part.
#[derive(Debug)]
struct Node {
    worker: WorkerId,
    capacity: u32,
    /// Load that must not move.
    pinned: u64,
    load: u64,
    share: Share,
    /// The shards that it holds and may give away.
    movable: Vec<WeightedShard>,
    sorted: bool,
}

impl Node {
    fn lacks(&self) -> i64 {
        self.share.lacks(self.load)
    }

    /// Gives up the lightest shard that weighs at least `amount`, or else the heaviest.
    fn give(&mut self, amount: u64) -> Option<WeightedShard> {
        if !std::mem::replace(&mut self.sorted, true) {
            self.movable.sort_unstable();
        }
        let enough = self.movable.partition_point(|&(weight, _)| weight < amount);
        let given = match self.movable.get(enough) {
            // The last one of this weight, so that the first shards stay.
            Some(&(weight, _)) => {
                let alike = self.movable[enough..].partition_point(|&(other, _)| other == weight);
                self.movable.remove(enough + alike - 1)
            }
            None => self.movable.pop()?,
        };
        self.load -= given.0;
        Some(given)
    }
}

/// Computes the owner of each shard. `weights` has one entry for each shard; with `None` all weigh 1.
pub(super) fn place(
    weights: Option<&[u32]>,
    last: &ShardMap,
    shards: u32,
    members: &[MapMember],
    candidates: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Vec<WorkerId> {
    let weight = |shard: u32| u64::from(weights.map_or(1, |w| w[shard as usize]).max(1));
    let present: BTreeSet<&NodeId> = candidates.iter().map(|c| &c.instance.node).collect();
    let mut nodes = Vec::with_capacity(members.len());
    // For each worker id: whether it belongs to the same node in both maps, and its index in `nodes`.
    let all = members.iter().chain(last.members());
    let highest = all.map(|member| member.worker.0).max().unwrap_or(0);
    let mut positions = vec![(false, None); usize::from(highest) + 1];
    for member in members {
        let node = &member.instance.node;
        let at = present.contains(node).then_some(nodes.len());
        positions[usize::from(member.worker.0)] = (last.member(node).is_some(), at);
        if at.is_some() {
            nodes.push(Node {
                worker: member.worker,
                capacity: member.capacity,
                pinned: 0,
                load: 0,
                share: Share::default(),
                movable: Vec::with_capacity(shards as usize / members.len() + 1),
                sorted: false,
            });
        }
    }

    let mut owners = vec![WorkerId(0); shards as usize];
    let mut unassigned: Vec<WeightedShard> = Vec::new();
    let (mut total, mut heaviest) = (0, 1);
    for shard in 0..shards {
        let (weight, worker) = (weight(shard), last.worker(ShardId(shard)));
        heaviest = weight.max(heaviest);
        total += weight;
        let stays = !pinned.is_empty() && pinned.contains(&ShardId(shard));
        match positions[usize::from(worker.0)] {
            (true, Some(at)) => {
                let node: &mut Node = &mut nodes[at];
                owners[shard as usize] = worker;
                node.load += weight;
                if stays {
                    node.pinned += weight;
                } else {
                    node.movable.push((weight, shard));
                }
            }
            // Pinned to a departing node, so it is not part of the load to share.
            (true, None) if stays => {
                owners[shard as usize] = worker;
                total -= weight;
            }
            _ => unassigned.push((weight, shard)),
        }
    }
    if nodes.is_empty() {
        return owners;
    }
    let parts: Vec<(u32, u64)> = nodes.iter().map(|n| (n.capacity, n.pinned)).collect();
    for (node, share) in nodes.iter_mut().zip(shares(total, heaviest, &parts)) {
        node.share = share;
    }

    let before = exact::Problem::of(&nodes, &unassigned);
    let voluntary = shed(&mut nodes, &mut unassigned);
    assign(&mut nodes, &mut unassigned, &mut owners);
    let voluntary = voluntary + fill_up(&mut nodes, &mut owners);
    if let Some(best) = before.filter(|_| voluntary > 0) {
        best.improve(voluntary, &mut owners);
    }
    owners
}

/// Step 1. A node above its allowed load can give any shard without falling below its share, and it has one to give, because
/// its pinned load does not exceed its share. Returns the weight that was shed.
fn shed(nodes: &mut [Node], unassigned: &mut Vec<WeightedShard>) -> u64 {
    let mut moved = 0;
    for node in nodes {
        while node.load > node.share.high
            && let Some(given) = node.give(node.load - node.share.high)
        {
            moved += given.0;
            unassigned.push(given);
        }
    }
    moved
}

/// Step 2. While a shard is unassigned, the loads sum to less than the shares, so some node is below its share. That node can
/// take any shard without exceeding its allowed load.
fn assign(nodes: &mut [Node], unassigned: &mut [WeightedShard], owners: &mut [WorkerId]) {
    unassigned.sort_unstable_by_key(|&(weight, shard)| (Reverse(weight), shard));
    let mut neediest: BinaryHeap<(i64, Reverse<usize>)> = nodes
        .iter()
        .enumerate()
        .map(|(at, node)| (node.lacks(), Reverse(at)))
        .collect();
    let mut takers = Vec::with_capacity(unassigned.len());
    for alike in unassigned.chunk_by(|a, b| a.0 == b.0) {
        takers.clear();
        for &(weight, _) in alike {
            if let Some(mut most) = neediest.peek_mut() {
                let Reverse(at) = most.1;
                nodes[at].load += weight;
                *most = (nodes[at].lacks(), Reverse(at));
                takers.push(at);
            }
        }
        // Shards of equal weight are interchangeable, and contiguous runs make the encoded map shorter.
        takers.sort_unstable();
        for (&at, &(_, shard)) in takers.iter().zip(alike) {
            owners[shard as usize] = nodes[at].worker;
        }
    }
}

/// Step 3. While a node is below its share, another is above its own and can give any shard. It has one to give, because it
/// took none in step 2, whose shards, if any, all went to nodes below their allowed load. Returns the weight that was moved.
fn fill_up(nodes: &mut [Node], owners: &mut [WorkerId]) -> u64 {
    let poor = |node: &Node| node.load < node.share.low;
    if !nodes.iter().any(poor) {
        return 0;
    }
    let mut richest: BinaryHeap<(i64, Reverse<usize>)> = nodes
        .iter()
        .enumerate()
        .filter(|(_, node)| node.lacks() < 0)
        .map(|(at, node)| (-node.lacks(), Reverse(at)))
        .collect();
    let mut moved = 0;
    for at in 0..nodes.len() {
        while poor(&nodes[at]) {
            let Some((_, Reverse(from))) = richest.pop() else {
                return moved;
            };
            let amount = nodes[at].share.low - nodes[at].load;
            let Some((weight, shard)) = nodes[from].give(amount) else {
                continue;
            };
            nodes[at].load += weight;
            owners[shard as usize] = nodes[at].worker;
            moved += weight;
            if nodes[from].lacks() < 0 {
                richest.push((-nodes[from].lacks(), Reverse(from)));
            }
        }
    }
    moved
}

impl exact::Problem {
    /// The search problem, if it is small enough to search exhaustively.
    fn of(nodes: &[Node], unassigned: &[WeightedShard]) -> Option<Self> {
        if nodes.len() < 2 {
            return None;
        }
        let movable: usize = nodes.iter().map(|node| node.movable.len()).sum();
        let positions = u32::try_from(movable + unassigned.len()).ok()?;
        let assignments = nodes.len().checked_pow(positions)?;
        if assignments > exact::MAX_ASSIGNMENTS {
            return None;
        }
        let held = nodes.iter().enumerate();
        let held = held.flat_map(|(at, n)| n.movable.iter().map(move |&shard| (shard, Some(at))));
        let unassigned = unassigned.iter().map(|&shard| (shard, None));
        Some(Self::new(
            nodes
                .iter()
                .map(|n| (n.worker, n.pinned, n.share))
                .collect(),
            held.chain(unassigned).collect(),
        ))
    }
}
