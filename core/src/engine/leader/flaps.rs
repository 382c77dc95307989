//! Flap damping: a node that drops out of the map too often waits longer before it gets shards again (rule M11).
//!
//! A flap is a committed map that lacks an incarnation named by the previous map. All nodes see the same maps, so each counts
//! the same flaps on its own clock, and a new leader continues with its own count.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::types::collect::CollectMap;
use crate::types::ids::{Instance, NodeId};
use crate::types::shard_map::ShardMap;
use crate::types::time::Time;

/// Flaps older than this are forgotten.
pub const FLAP_WINDOW: Duration = Duration::from_secs(300);
/// A node waits once it has this many flaps within the window. Fewer are normal, such as an upgrade and a crash.
pub const FLAP_LIMIT: usize = 3;
/// The wait doubles at most this often, from twice `settle_joins` to [`FLAP_MOST`] times `settle_joins`.
const FLAP_DOUBLINGS: usize = 6;
/// The longest wait, as a multiple of `settle_joins`.
pub const FLAP_MOST: u32 = 1 << FLAP_DOUBLINGS;
/// Flaps remembered for each node. More would not lengthen the wait.
const MAX_REMEMBERED_FLAPS: usize = FLAP_LIMIT + FLAP_DOUBLINGS;

/// When each node dropped out of the map.
#[derive(Debug, Default)]
pub(crate) struct Flaps {
    /// Invariant: at most `MAX_REMEMBERED_FLAPS` for each node, oldest first; only nodes named by maps within one window.
    by_node: BTreeMap<NodeId, VecDeque<Time>>,
}

impl Flaps {
    /// Counts the flaps between two committed maps, except departures for which `is_planned` holds.
    pub(crate) fn handle_committed(
        &mut self,
        now: Time,
        before: &ShardMap,
        after: &ShardMap,
        settle: Duration,
        is_planned: impl Fn(&Instance) -> bool,
    ) {
        self.by_node.retain(|_, times| {
            times.retain(|&at| now < at + FLAP_WINDOW);
            !times.is_empty()
        });
        for member in before.members() {
            let instance = &member.instance;
            let stays = after
                .member(&instance.node)
                .is_some_and(|member| member.instance == *instance);
            if !stays && !is_planned(instance) {
                self.count(now, &instance.node, settle);
            }
        }
    }

    fn count(&mut self, now: Time, node: &NodeId, settle: Duration) {
        let times = self.by_node.entry(node.clone()).or_default();
        // A starting node replays old maps all at once. No node really returns within `settle`, so count those as one.
        if times.back().is_some_and(|&last| now < last + settle) {
            return;
        }
        times.push_back(now);
        if times.len() > MAX_REMEMBERED_FLAPS {
            times.pop_front();
        }
        debug_assert!(times.len() <= MAX_REMEMBERED_FLAPS && times.iter().is_sorted());
    }

    /// Until when the node gets no shards if it is not in the map; `None` if it need not wait.
    pub(crate) fn waits_until(&self, now: Time, node: &NodeId, settle: Duration) -> Option<Time> {
        let times = self.by_node.get(node)?;
        let counted = times.iter().filter(|&&at| now < at + FLAP_WINDOW).count();
        let beyond = counted.checked_sub(FLAP_LIMIT)? as u32;
        let wait = settle * (2 << beyond).min(FLAP_MOST);
        let until = *times.back()? + wait;
        (now < until).then_some(until)
    }

    /// The waiting nodes that are not in `map`, and until when they wait.
    pub(crate) fn held_back(
        &self,
        now: Time,
        map: &ShardMap,
        settle: Duration,
    ) -> BTreeMap<NodeId, Time> {
        let outside = self
            .by_node
            .keys()
            .filter(|node| map.member(node).is_none());
        let waits = |node: &NodeId| Some((node.clone(), self.waits_until(now, node, settle)?));
        outside.filter_map(waits).collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{LogIndex, WorkerId};
    use crate::types::shard_map::Assignment;
    use crate::types::shard_map::tests::member;

    const SETTLE: Duration = Duration::from_millis(200);

    fn at(secs: u64) -> Time {
        Time::default() + Duration::from_secs(secs)
    }

    fn map(index: u64, runs: &[(&str, u64)]) -> ShardMap {
        let members = (1..).zip(runs);
        let members = members.map(|(worker, (node, boot))| member(node, *boot, worker));
        let assignment = Assignment {
            members: members.collect(),
            owners: vec![WorkerId(1); 4],
            weights: None,
        };
        let map = ShardMap::empty().apply_assignment(LogIndex(index), &assignment);
        map.unwrap()
    }

    /// How long `b` waits after so many flaps, ten seconds apart.
    fn wait_after(count: u64) -> Duration {
        let b = NodeId::new("b").unwrap();
        let mut flaps = Flaps::default();
        for flap in 1..=count {
            let with = map(flap, &[("a", 1), ("b", flap)]);
            let without = map(flap, &[("a", 1)]);
            flaps.handle_committed(at(flap * 10), &with, &without, SETTLE, |_| false);
        }
        let now = at(count * 10);
        let until = flaps.waits_until(now, &b, SETTLE);
        until.map_or(Duration::ZERO, |until| until.since(now))
    }

    #[test]
    fn the_wait_begins_late_doubles_and_is_bounded() {
        let waits: Vec<u128> = (1..12).map(|n| wait_after(n).as_millis()).collect();
        let doubled = [400, 800, 1_600, 3_200, 6_400, 12_800];
        assert_eq!(waits[..2], [0, 0]);
        assert_eq!(waits[2..8], doubled);
        assert_eq!(waits[8..], [12_800; 3]);
    }

    #[test]
    fn flaps_are_forgotten_and_a_planned_departure_is_none() {
        let b = NodeId::new("b").unwrap();
        let (with, without) = (map(1, &[("a", 1), ("b", 1)]), map(2, &[("a", 1)]));
        let mut flaps = Flaps::default();
        for flap in 0..5 {
            flaps.handle_committed(at(flap), &with, &without, SETTLE, |i| i.node == b);
        }
        assert_eq!(flaps.waits_until(at(5), &b, SETTLE), None);
        for flap in 5..8 {
            flaps.handle_committed(at(flap), &with, &without, SETTLE, |_| false);
        }
        let now = at(7);
        assert!(flaps.waits_until(now, &b, SETTLE).is_some());
        assert_eq!(flaps.held_back(now, &without, SETTLE).len(), 1);
        assert!(
            flaps.held_back(now, &with, SETTLE).is_empty(),
            "it is in the map"
        );
        let late = at(7) + FLAP_WINDOW;
        flaps.handle_committed(late, &without, &without, SETTLE, |_| false);
        assert!(flaps.by_node.is_empty());
    }

    #[test]
    fn old_maps_applied_in_one_go_are_one_flap_and_another_run_is_one() {
        let b = NodeId::new("b").unwrap();
        let mut flaps = Flaps::default();
        for run in 1..9 {
            let (one, next) = (
                map(run, &[("a", 1), ("b", run)]),
                map(run + 1, &[("a", 1), ("b", run + 1)]),
            );
            flaps.handle_committed(at(1), &one, &next, SETTLE, |_| false);
        }
        assert_eq!(flaps.by_node[&b].len(), 1);
        let runs = (map(9, &[("b", 9)]), map(10, &[("b", 10)]));
        flaps.handle_committed(at(2), &runs.0, &runs.1, SETTLE, |_| false);
        assert_eq!(flaps.by_node[&b].len(), 2);
    }
}
