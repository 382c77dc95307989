//! Placement for equal weights and capacities: shares in closed form, with the minimum number of moves.

use std::collections::BTreeSet;

use super::Candidate;
use crate::types::ids::{NodeId, ShardId, WorkerId};
use crate::types::shard_map::{MapMember, ShardMap};

/// The load of one worker id.
#[derive(Clone, Copy, Default)]
struct Load {
    /// Whether the id belongs to the same node in both maps. A departing node's id may pass to a new node, which inherits
    /// none of its shards.
    stays: bool,
    /// Whether it gets a share. Otherwise it keeps only its pinned shards.
    takes_part: bool,
    /// Shards in the last map.
    held: u32,
    /// How many of those must not move.
    pinned: u32,
    /// Remaining capacity for shards that are not pinned to it.
    free: u32,
}

impl Load {
    /// How many shards it can keep without a move.
    fn keepable(&self) -> u32 {
        if self.stays { self.held } else { 0 }
    }
}

/// An empty load for each worker id of either map; id 0 means no owner.
fn loads(last: &ShardMap, members: &[MapMember], nodes: &[Candidate]) -> Vec<Load> {
    let present: BTreeSet<&NodeId> = nodes.iter().map(|c| &c.instance.node).collect();
    let all = members.iter().chain(last.members());
    let highest = all.map(|member| member.worker.0).max().unwrap_or(0);
    let mut loads = vec![Load::default(); usize::from(highest) + 1];
    for member in members {
        let node = &member.instance.node;
        let load = &mut loads[usize::from(member.worker.0)];
        load.stays = last.member(node).is_some();
        load.takes_part = present.contains(node);
    }
    loads
}

/// Computes the owner of each shard.
pub(super) fn place(
    last: &ShardMap,
    shards: u32,
    members: &[MapMember],
    nodes: &[Candidate],
    pinned: &BTreeSet<ShardId>,
) -> Vec<WorkerId> {
    let mut loads = loads(last, members, nodes);
    for shard in (0..shards).map(ShardId) {
        let load = &mut loads[usize::from(last.worker(shard).0)];
        load.held += 1;
        load.pinned += u32::from(!pinned.is_empty() && load.stays && pinned.contains(&shard));
    }
    compute_shares(&mut loads, members, shards);
    assign(last, shards, &mut loads, members, pinned)
}

/// Gives each node an even share, but at least its pinned shards. The remainder goes to the nodes that hold the most.
fn compute_shares(loads: &mut [Load], members: &[MapMember], shards: u32) {
    let workers = members.iter().map(|member| usize::from(member.worker.0));
    let (mut taking, going): (Vec<usize>, Vec<usize>) =
        workers.partition(|&worker| loads[worker].takes_part);
    let kept: u32 = going.iter().map(|&worker| loads[worker].pinned).sum();
    let mut left = shards - kept;
    // A node with more pinned shards than an even share keeps them, and the others share the rest. The sorts are stable and
    // `members` is sorted, so names break ties.
    taking.sort_by_key(|&worker| loads[worker].pinned);
    while let Some(&worker) = taking.last()
        && loads[worker].pinned > left / taking.len() as u32
    {
        left -= loads[worker].pinned;
        taking.pop();
    }
    if taking.is_empty() {
        return;
    }
    let even = left / taking.len() as u32;
    let extra = (left % taking.len() as u32) as usize;
    taking.sort_unstable();
    taking.sort_by_key(|&worker| std::cmp::Reverse(loads[worker].keepable()));
    for (at, &worker) in taking.iter().enumerate() {
        let share = even + u32::from(at < extra);
        loads[worker].free = share - loads[worker].pinned;
    }
}

/// Leaves each shard with its owner while that has capacity, and assigns the rest in contiguous runs.
fn assign(
    last: &ShardMap,
    shards: u32,
    loads: &mut [Load],
    members: &[MapMember],
    pinned: &BTreeSet<ShardId>,
) -> Vec<WorkerId> {
    let mut owners = vec![WorkerId(0); shards as usize];
    let mut unassigned = Vec::new();
    for shard in (0..shards).map(ShardId) {
        let worker = last.worker(shard);
        let load = &mut loads[usize::from(worker.0)];
        if load.stays && !pinned.is_empty() && pinned.contains(&shard) {
            owners[shard.0 as usize] = worker;
        } else if load.stays && load.free > 0 {
            load.free -= 1;
            owners[shard.0 as usize] = worker;
        } else {
            unassigned.push(shard);
        }
    }
    let mut unassigned = unassigned.into_iter();
    for member in members {
        let free = loads[usize::from(member.worker.0)].free;
        for shard in unassigned.by_ref().take(free as usize) {
            owners[shard.0 as usize] = member.worker;
        }
    }
    owners
}
