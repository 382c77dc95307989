//! An assignment encoded as its difference from the committed map.

use super::parts::{put_members, symbols_of, worker_of};
use super::symbols::{Reader, put_number};
use super::{DELTA, MapDecodeError, SHORT_DELTA};
use crate::types::ids::{LogIndex, ShardId, WorkerId};
use crate::types::limits::MAX_WORKERS;
use crate::types::shard_map::{Assignment, AssignmentError, MapMember, ShardMap};

/// Writes the positions of removed or changed members, each as the gap after the previous one, then the added or changed
/// members.
fn put_member_changes(out: &mut Vec<u8>, before: &[MapMember], after: &[MapMember]) {
    let is_among = |members: &[MapMember], member: &MapMember| {
        let at = members.binary_search_by(|other| other.instance.node.cmp(&member.instance.node));
        at.is_ok_and(|at| members[at] == *member)
    };
    let gone: Vec<usize> = (0..before.len())
        .filter(|&at| !is_among(after, &before[at]))
        .collect();
    put_number(out, gone.len() as u64);
    let mut next = 0;
    for at in gone {
        put_number(out, (at - next) as u64);
        next = at + 1;
    }
    let new = after.iter().filter(|member| !is_among(before, member));
    put_members(out, &new.cloned().collect::<Vec<_>>());
}

/// Encodes the delta against a map with as many shards. If `is_short`, the member list is a delta too.
pub(super) fn encode(assignment: &Assignment, base: &ShardMap, is_short: bool) -> Vec<u8> {
    // The short form needs sorted members: the decoder sorts them, and owners are written as positions in that list.
    let is_short = is_short
        && assignment
            .members
            .is_sorted_by(|a, b| a.instance.node < b.instance.node);
    let mut out = vec![if is_short { SHORT_DELTA } else { DELTA }];
    put_number(&mut out, base.index().0);
    match is_short {
        true => put_member_changes(&mut out, base.members(), &assignment.members),
        false => put_members(&mut out, &assignment.members),
    }
    let symbols = symbols_of(&assignment.members);
    let (mut before, mut after) = (base.owners(), &assignment.owners[..]);
    loop {
        let gap = common_prefix(before, after);
        let Some(&owner) = after.get(gap) else {
            return out;
        };
        let pairs = before[gap..].iter().zip(&after[gap..]);
        let run = pairs
            .take_while(|&(old, new)| *new == owner && new != old)
            .count();
        let symbol = symbols.get(usize::from(owner.0)).copied().unwrap_or(0);
        put_number(&mut out, gap as u64);
        put_number(&mut out, run as u64);
        put_number(&mut out, u64::from(symbol));
        (before, after) = (&before[gap + run..], &after[gap + run..]);
    }
}

/// The number of leading shards that have the same owner in both lists.
fn common_prefix(before: &[WorkerId], after: &[WorkerId]) -> usize {
    // Most shards stay. A block without an early exit is compared in a few vector instructions.
    const BLOCK: usize = 32;
    let is_same = |(old, new): &(&[WorkerId; BLOCK], &[WorkerId; BLOCK])| {
        let pairs = old.iter().zip(*new);
        pairs.fold(0, |bits, (old, new)| bits | (old.0 ^ new.0)) == 0
    };
    let blocks = before.as_chunks().0.iter().zip(after.as_chunks().0);
    let start = blocks.take_while(is_same).count() * BLOCK;
    let rest = before[start..].iter().zip(&after[start..]);
    start + rest.take_while(|(old, new)| old == new).count()
}

impl Reader<'_> {
    fn changed_members(
        &mut self,
        mut before: &[MapMember],
    ) -> Result<Vec<MapMember>, MapDecodeError> {
        let mut members = Vec::new();
        let gone = self.at_most("number of members that go", before.len() as u64)?;
        for left in (1..=gone).rev() {
            let stay =
                self.at_most("number of members that stay", before.len() as u64 - left)? as usize;
            members.extend_from_slice(&before[..stay]);
            before = &before[stay + 1..];
        }
        members.extend_from_slice(before);
        members.extend(self.members()?);
        if members.len() > MAX_WORKERS {
            return Err(AssignmentError::Members.into());
        }
        members.sort_by(|a, b| a.instance.node.cmp(&b.instance.node));
        Ok(members)
    }

    pub(super) fn delta(
        &mut self,
        base: &ShardMap,
        is_short: bool,
    ) -> Result<Assignment, MapDecodeError> {
        let found = LogIndex(self.number()?);
        if found != base.index() {
            return Err(MapDecodeError::OtherBase {
                found,
                expected: base.index(),
            });
        }
        let members = match is_short {
            true => self.changed_members(base.members())?,
            false => self.members()?,
        };
        let mut owners = base.owners().to_vec();
        let mut shard = 0;
        while !self.is_at_end() {
            let left = (owners.len() - shard) as u64;
            shard += self.at_most("gap", left)? as usize;
            let run = self.at_most("length of a run", (owners.len() - shard) as u64)? as usize;
            let worker = worker_of(
                &members,
                self.at_most("symbol", members.len() as u64)? as u32,
            );
            owners[shard..shard + run].fill(worker);
            shard += run;
        }
        // A shard that the delta leaves unchanged may belong to a worker that is no longer a member.
        let mut known = vec![false; MAX_WORKERS + 1];
        known[0] = true;
        for member in &members {
            known[usize::from(member.worker.0)] = true;
        }
        if let Some(at) = owners.iter().position(|owner| !known[usize::from(owner.0)]) {
            let (shard, worker) = (ShardId(at as u32), owners[at]);
            return Err(AssignmentError::UnknownWorker { shard, worker }.into());
        }
        Ok(Assignment {
            members,
            owners,
            weights: base.weights().cloned(),
        })
    }
}
