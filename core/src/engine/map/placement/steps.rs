//! Splitting a rebalancing into steps with a limited number of moves.

use super::Candidate;
use crate::types::ids::{ShardId, WorkerId};
use crate::types::shard_map::{Assignment, ShardMap};

/// Keeps only the first `most` voluntary moves of an assignment that was computed from `last` for `nodes`, and leaves the
/// other shards where they are. Returns whether it removed any move.
///
/// A move is voluntary if the shard's owner is among `nodes`, in this or a newer incarnation, and so could keep it. Repeating
/// placement and this limit terminates, with no more moves in total than a single step would make: what remains to be moved
/// after a step is exactly what was left out.
pub fn limit_moves(
    assignment: &mut Assignment,
    last: &ShardMap,
    nodes: &[Candidate],
    most: usize,
) -> bool {
    let highest = last.members().iter().map(|member| member.worker.0).max();
    let mut could_keep = vec![false; usize::from(highest.unwrap_or(0)) + 1];
    for node in nodes {
        if let Some(member) = last.member(&node.instance.node) {
            could_keep[usize::from(member.worker.0)] = true;
        }
    }
    let mut moves = 0;
    for (shard, owner) in assignment.owners.iter_mut().enumerate() {
        // The worker id of a node that stays is the same in both maps.
        let before = last.worker(ShardId(shard as u32));
        if before != WorkerId(0) && *owner != before && could_keep[usize::from(before.0)] {
            moves += 1;
            if moves > most {
                *owner = before;
            }
        }
    }
    moves > most
}
