//! A bounded history of shard map changes and their reasons, which explains why a shard moved.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::engine::log::state::Change;
use crate::types::ids::{LogIndex, NodeId, ShardId, WorkerId};
use crate::types::shard_map::{MapMember, ShardMap};
use crate::types::sync::lock;

/// Maximum number of changes kept.
const MAX_CHANGES: usize = 1_000;
/// Maximum number of shards listed in all changes together. Older changes keep only their count.
const MAX_LISTED: usize = 1 << 15;

/// A change of the shard map. See [`Cluster::history`](crate::Cluster::history).
#[doc(alias = "rebalance")]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MapChange {
    /// Log index of the new map.
    pub map: LogIndex,
    /// Why the leader proposed it.
    pub reason: String,
    /// When this node learned of the proposal, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Time from the proposal to the commit, in milliseconds. In that time the former owners release the shards that they lose.
    /// `None` if the map is still pending or was superseded.
    pub took_ms: Option<u64>,
    /// How long the hand-over of shards took on this node, or on a slower one that its console has queried.
    pub phases: PhaseTimes,
    /// The later map that replaced this one before it was committed.
    pub superseded_by: Option<LogIndex>,
    /// Number of shards that change their owner.
    pub moved: usize,
    /// The shards that move. Empty if this change and the later ones together move more than 32,768 shards.
    pub moves: Vec<ShardMove>,
}

/// The duration of each hand-over phase on one node, in microseconds: that of its slowest shard, or 0 if it had none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PhaseTimes {
    /// Waiting for the last requests on the shards that the node loses.
    pub drain_us: u64,
    /// Running the services' `release` hooks for those shards.
    pub release_us: u64,
    /// Running the services' `acquire` hooks for the shards that the node gains.
    pub acquire_us: u64,
    /// Fetching state and running the services' `prepare` hooks for those shards, while their former owners still served them.
    #[serde(default)]
    pub prepare_us: u64,
    /// Sending the final state of the shards that the node loses, between their drain and their release.
    #[serde(default)]
    pub transfer_us: u64,
}

/// A phase of a hand-over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// The last requests finish.
    Drain,
    /// The `release` hooks run.
    Release,
    /// The `acquire` hooks run.
    Acquire,
    /// The `prepare` hooks run.
    Prepare,
    /// The final state is sent.
    Transfer,
}

impl PhaseTimes {
    /// The maximum of both durations, for each phase.
    pub fn longest(self, other: Self) -> Self {
        Self {
            drain_us: self.drain_us.max(other.drain_us),
            release_us: self.release_us.max(other.release_us),
            acquire_us: self.acquire_us.max(other.acquire_us),
            prepare_us: self.prepare_us.max(other.prepare_us),
            transfer_us: self.transfer_us.max(other.transfer_us),
        }
    }
}

/// Shards that move from one node to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardMove {
    /// The former owner, if any.
    pub from: Option<NodeId>,
    /// The new owner, if any.
    pub to: Option<NodeId>,
    /// The shards, in order.
    pub shards: Vec<ShardId>,
}

/// The shards whose owner differs between the maps, grouped by old and new owner. A restarted node counts as the same owner.
pub(crate) fn moves(before: &ShardMap, after: &ShardMap) -> Vec<ShardMove> {
    // A node that stays keeps its worker id, but a new node may inherit the id of one that has left.
    let node = |map: &ShardMap, shard| map.owner(shard).map(|owner| owner.node.clone());
    let is_new = |member: &&MapMember| before.member(&member.instance.node).is_none();
    let new = after.members().iter().filter(is_new);
    let new: Vec<WorkerId> = new.map(|member| member.worker).collect();
    let mut moves: BTreeMap<(WorkerId, WorkerId), Vec<ShardId>> = BTreeMap::new();
    for shard in (0..after.shards()).map(ShardId) {
        let owners = (before.worker(shard), after.worker(shard));
        if owners.0 != owners.1 || new.contains(&owners.1) {
            moves.entry(owners).or_default().push(shard);
        }
    }
    let moves = moves.into_values().map(|shards| ShardMove {
        from: node(before, shards[0]),
        to: node(after, shards[0]),
        shards,
    });
    moves.collect()
}

/// The most recent changes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<VecDeque<MapChange>>);

impl History {
    /// Records the effect of a log entry that was applied while `before` was the committed map.
    pub(crate) fn record(&self, before: &ShardMap, change: &Change, now_ms: u64) {
        match change {
            Change::Proposed {
                pending,
                superseded,
                reason,
            } => {
                let map = &pending.map;
                let moves = moves(before, map);
                let mut changes = self.changes();
                if let Some(superseded) = superseded.and_then(|index| find(&mut changes, index)) {
                    superseded.superseded_by = Some(map.index());
                }
                changes.push_back(MapChange {
                    map: map.index(),
                    reason: reason.clone(),
                    at_ms: now_ms,
                    took_ms: None,
                    phases: PhaseTimes::default(),
                    superseded_by: None,
                    moved: moves.iter().map(|moved| moved.shards.len()).sum(),
                    moves,
                });
                shorten(&mut changes);
            }
            Change::Committed { map } => {
                if let Some(change) = find(&mut self.changes(), map.index()) {
                    change.took_ms = Some(now_ms.saturating_sub(change.at_ms));
                }
            }
            _ => {}
        }
    }

    /// Records the duration of a phase for the latest change or, for the phases of a new owner, the latest committed one.
    pub(crate) fn record_phase(&self, phase: Phase, took: Duration) {
        let mut changes = self.changes();
        let is_gain = matches!(phase, Phase::Prepare | Phase::Acquire);
        let is_meant = |change: &&mut MapChange| !is_gain || change.took_ms.is_some();
        let Some(change) = changes.iter_mut().rev().find(is_meant) else {
            return;
        };
        let longest = match phase {
            Phase::Drain => &mut change.phases.drain_us,
            Phase::Release => &mut change.phases.release_us,
            Phase::Acquire => &mut change.phases.acquire_us,
            Phase::Prepare => &mut change.phases.prepare_us,
            Phase::Transfer => &mut change.phases.transfer_us,
        };
        *longest = (*longest).max(took.as_micros() as u64);
    }

    /// Takes over another node's phase times where they are longer, so that they outlast that node's restart.
    pub(crate) fn add_phases(&self, theirs: &[MapChange]) {
        let mut changes = self.changes();
        for theirs in theirs {
            if let Some(change) = find(&mut changes, theirs.map) {
                change.phases = change.phases.longest(theirs.phases);
            }
        }
    }

    /// The latest changes, at most `count`, oldest first.
    pub(crate) fn latest(&self, count: usize) -> Vec<MapChange> {
        let changes = self.changes();
        let first = changes.len().saturating_sub(count);
        changes.range(first..).cloned().collect()
    }

    fn changes(&self) -> MutexGuard<'_, VecDeque<MapChange>> {
        lock(&self.0)
    }
}

fn find(changes: &mut VecDeque<MapChange>, map: LogIndex) -> Option<&mut MapChange> {
    changes.iter_mut().rev().find(|change| change.map == map)
}

fn shorten(changes: &mut VecDeque<MapChange>) {
    if changes.len() > MAX_CHANGES {
        changes.pop_front();
    }
    let mut listed = 0;
    for change in changes.iter_mut().rev() {
        listed += change.moved;
        if listed > MAX_LISTED {
            change.moves = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::engine::log::state::Pending;
    use crate::types::ids::Term;
    use crate::types::shard_map::Assignment;
    use crate::types::shard_map::tests::member;

    fn map(before: &ShardMap, index: u64, members: &[(&str, u16)], owners: &[u16]) -> ShardMap {
        let members = members
            .iter()
            .map(|(node, worker)| member(node, index, *worker));
        let assignment = Assignment {
            members: members.collect(),
            owners: owners.iter().map(|worker| WorkerId(*worker)).collect(),
            weights: None,
        };
        before
            .apply_assignment(LogIndex(index), &assignment)
            .unwrap()
    }

    fn proposed(map: &ShardMap, superseded: Option<u64>, reason: &str) -> Change {
        let pending = Pending {
            map: Arc::new(map.clone()),
            term: Term(1),
            ack_set: Arc::default(),
        };
        Change::Proposed {
            pending,
            superseded: superseded.map(LogIndex),
            reason: reason.to_owned(),
        }
    }

    fn said(moves: &[ShardMove]) -> Vec<String> {
        let name = |node: &Option<NodeId>| node.as_ref().map_or("-".to_owned(), NodeId::to_string);
        let said = moves.iter().map(|moved| {
            let shards: Vec<u32> = moved.shards.iter().map(|shard| shard.0).collect();
            format!("{} {} {shards:?}", name(&moved.from), name(&moved.to))
        });
        said.collect()
    }

    #[test]
    fn only_another_node_is_another_owner() {
        let first = map(&ShardMap::empty(), 1, &[("a", 1), ("b", 2)], &[1, 1, 2, 2]);
        assert_eq!(
            said(&moves(&ShardMap::empty(), &first)),
            ["- a [0, 1]", "- b [2, 3]"]
        );
        let restarted = map(&first, 2, &[("a", 1), ("b", 2)], &[1, 1, 2, 2]);
        assert_eq!(moves(&first, &restarted), []);
        // The new node has the worker id of the one that left.
        let replaced = map(&first, 3, &[("a", 1), ("c", 2)], &[1, 2, 2, 2]);
        assert_eq!(said(&moves(&first, &replaced)), ["a c [1]", "b c [2, 3]"]);
    }

    #[test]
    fn each_change_says_why_and_what_became_of_it() {
        let history = History::default();
        let first = map(&ShardMap::empty(), 1, &[("a", 1), ("b", 2)], &[1, 2]);
        history.record(
            &ShardMap::empty(),
            &proposed(&first, None, "a and b joined"),
            1_000,
        );
        history.record(
            &ShardMap::empty(),
            &Change::Committed {
                map: first.clone().into(),
            },
            1_020,
        );
        let second = map(&first, 5, &[("a", 1), ("b", 2)], &[2, 2]);
        let third = map(&first, 6, &[("a", 1)], &[1, 1]);
        history.record(&first, &proposed(&second, None, "balance"), 2_000);
        history.record(
            &first,
            &proposed(&third, Some(5), "b does not answer"),
            2_010,
        );
        let ms = Duration::from_millis;
        for (phase, took) in [(Phase::Acquire, 3), (Phase::Drain, 5), (Phase::Drain, 4)] {
            history.record_phase(phase, ms(took));
        }
        let all = history.latest(usize::MAX);
        let phases: Vec<_> = all
            .iter()
            .map(|c| (c.phases.drain_us, c.phases.release_us, c.phases.acquire_us))
            .collect();
        assert_eq!(phases, [(0, 0, 3_000), (0, 0, 0), (5_000, 0, 0)]);
        let said: Vec<_> = all
            .iter()
            .map(|c| (c.map.0, &*c.reason, c.took_ms, c.superseded_by, c.moved))
            .collect();
        assert_eq!(
            said,
            [
                (1, "a and b joined", Some(20), None, 2),
                (5, "balance", None, Some(LogIndex(6)), 1),
                (6, "b does not answer", None, None, 1),
            ]
        );
    }

    #[test]
    fn old_changes_lose_their_lists_and_then_go() {
        let history = History::default();
        let shards = MAX_LISTED / 2;
        let mut before = map(
            &ShardMap::empty(),
            1,
            &[("a", 1), ("b", 2)],
            &vec![1; shards],
        );
        for index in 2..MAX_CHANGES as u64 + 4 {
            let owners = vec![(index % 2 + 1) as u16; shards];
            let after = if index < 6 {
                map(&before, index, &[("a", 1), ("b", 2)], &owners)
            } else {
                map(&before, index, &[("a", 1), ("b", 2)], &[1; 2])
            };
            history.record(&before, &proposed(&after, None, ""), index);
            before = after;
            if index == 5 {
                let lists: Vec<_> = history
                    .latest(usize::MAX)
                    .iter()
                    .map(|c| (c.moved, c.moves.len()))
                    .collect();
                assert_eq!(lists, [(0, 0), (shards, 0), (shards, 1), (shards, 1)]);
                before = ShardMap::empty();
            }
        }
        let all = history.latest(usize::MAX);
        assert_eq!((all.len(), all[0].map), (MAX_CHANGES, LogIndex(4)));
    }
}
