//! How much work each shard makes: the leader asks all owners again and again (rule M16).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::send::query;
use crate::node::{Command, Node};
use crate::types::events::Role;
use crate::types::ids::{Instance, ShardId};
use crate::types::limits::{MAX_WEIGHT, MAX_WORKERS};
use crate::types::shard_map::ShardMap;
use crate::wire::{StreamKind, encode};

/// How often it is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// What a request costs a node beside the service's own work: it is received, delivered and answered.
const REQUEST_OVERHEAD: Duration = Duration::from_micros(20);
/// The load of a shard that makes as much work as the average one; one that makes none has 1.
const AVERAGE: u128 = 100;
/// Less work than this in all, a thousandth of a processor, says nothing about the shards.
const IDLE: Duration = Duration::from_millis(5);

/// Requests and busy time of a shard since the node started.
type Count = (ShardId, u64, Duration);
/// In the order of the shards.
type Counts = Vec<Count>;

/// The owner's side: all shards that it has worked for.
pub(crate) fn serve(node: &Node) -> Bytes {
    encode(&counts(node))
}

fn counts(node: &Node) -> Counts {
    let table = node.table.load();
    let counts = table.work();
    counts.filter(|(_, requests, _)| *requests > 0).collect()
}

/// Measures for as long as the node runs, and tells the engine while it leads.
pub(crate) async fn measure(node: Arc<Node>) {
    let mut measured = Measured::default();
    while !node.is_stopped() {
        node.environment.sleep(MEASURE_INTERVAL).await;
        if node.status.load().role != Role::Leader {
            measured = Measured::default();
            continue;
        }
        let map = node.routes.load().map.clone();
        let reports = query_owners(&node, &map).await;
        if let Some(loads) = measured.update(reports, &map) {
            let _ = node.commands.send(Command::SetLoads(loads));
        }
    }
}

/// What owners answer. Those that do not are left out.
async fn query_owners(node: &Arc<Node>, map: &ShardMap) -> BTreeMap<Instance, Counts> {
    let routes = node.routes.load_full();
    let queries = map.members().iter().map(|member| {
        let (owner, routes) = (&member.instance, &routes);
        async move {
            if *owner == node.instance {
                return Some((owner.clone(), counts(node)));
            }
            let peer = routes.addrs.get(&owner.node)?;
            let response = query(&node.rpc, peer, StreamKind::Load, &(), RESPONSE_TIMEOUT).await;
            Some((owner.clone(), response.ok()?))
        }
    });
    join_all(queries).await.into_iter().flatten().collect()
}

/// What the leader has measured since it leads.
#[derive(Default)]
struct Measured {
    /// What the owners said last.
    reports: BTreeMap<Instance, Counts>,
    /// What each shard has cost lately, in nanoseconds.
    work: Vec<u64>,
}

impl Measured {
    /// Takes what the owners say now; the loads, if they can be told from that.
    ///
    /// What an owner has worked for since it was last heard counts, so one that is heard for the first time, or again, says nothing
    /// yet: its shards stay as heavy as they were.
    fn update(&mut self, now: BTreeMap<Instance, Counts>, map: &ShardMap) -> Option<Arc<[u32]>> {
        let shards = map.shards() as usize;
        let mut delta = vec![0; shards];
        let mut has_reported = vec![false; MAX_WORKERS + 1];
        for (owner, counts) in &now {
            let Some(earlier) = self.reports.get(owner) else {
                continue;
            };
            add_since(&mut delta, earlier, counts);
            if let Some(member) = map.member(&owner.node) {
                has_reported[usize::from(member.worker.0)] = true;
            }
        }
        self.reports = now;
        if delta.iter().sum::<u64>() < IDLE.as_nanos() as u64 {
            // What was measured before stands. If nothing was, they stay where an earlier leader has put them by their work, unless
            // a node waits for its part of them: for that all are alike.
            let is_unknown = self.work.is_empty() && has_reported.contains(&true);
            let may_move = is_unknown && map.counts().contains(&0);
            return may_move.then(|| vec![1; shards].into());
        }
        self.work.resize(shards, 0);
        for (shard, (work, delta)) in (0..).map(ShardId).zip(self.work.iter_mut().zip(delta)) {
            if delta > 0 || has_reported[usize::from(map.worker(shard).0)] {
                // The last minute counts, the last seconds most.
                *work = (*work * 3 + delta) / 4;
            }
        }
        Some(loads(&self.work))
    }
}

/// Adds what each shard has cost an owner between two answers, in nanoseconds.
fn add_since(delta: &mut [u64], earlier: &[Count], now: &[Count]) {
    let cost = |(_, requests, busy): &Count| {
        *busy + REQUEST_OVERHEAD * u32::try_from(*requests).unwrap_or(u32::MAX)
    };
    for count in now {
        let known = earlier.binary_search_by_key(&count.0, |known| known.0);
        let before = known.map_or(Duration::ZERO, |at| cost(&earlier[at]));
        if let Some(delta) = delta.get_mut(count.0.0 as usize) {
            *delta += cost(count).saturating_sub(before).as_nanos() as u64;
        }
    }
}

/// The work in proportion to the average, as numbers that can be weights.
fn loads(work: &[u64]) -> Arc<[u32]> {
    let all: u128 = work.iter().map(|work| u128::from(*work)).sum();
    let shards = work.len() as u128;
    let load = |work: &u64| {
        let load = u128::from(*work) * shards * AVERAGE / all.max(1);
        u32::try_from(load).unwrap_or(u32::MAX).clamp(1, MAX_WEIGHT)
    };
    work.iter().map(load).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::LogIndex;
    use crate::types::shard_map::tests::{assignment, member};

    /// What a run of a node says: shards, and for how many milliseconds it has worked on each.
    fn owner(name: &str, boot: u64, worked: &[(u32, u64)]) -> (Instance, Counts) {
        let count = |&(shard, ms)| (ShardId(shard), 0, Duration::from_millis(ms));
        let counts = worked.iter().map(count).collect();
        (member(name, boot, 1).instance, counts)
    }

    #[test]
    fn work_is_what_has_been_made_since_the_last_answer_wherever_the_shard_was() {
        let members = [member("a", 1, 1), member("b", 1, 2), member("c", 1, 3)];
        let map = ShardMap::empty();
        let thirds = assignment(&members, &[1, 2, 3]);
        let map = map.apply_assignment(LogIndex(1), &thirds).unwrap();
        let mut measured = Measured::default();
        let first = BTreeMap::from([owner("a", 1, &[(0, 10), (2, 5)]), owner("b", 1, &[(1, 50)])]);
        let compared = measured.update(first.clone(), &map);
        assert_eq!(compared, None, "nothing to compare");

        let idle = measured.update(first.clone(), &map);
        assert_eq!(idle, None, "an earlier leader may have known them");
        let joined = [&members[..], &[member("d", 1, 4)]].concat();
        let joined = assignment(&joined, &[1, 2, 3]);
        let joined = map.apply_assignment(LogIndex(2), &joined).unwrap();
        let idle = measured.update(first.clone(), &joined).unwrap();
        assert_eq!(idle[..], [1, 1, 1], "a node has nothing");

        // Shard 2 has moved from a to c, which is heard for the first time: its hours do not count.
        let second = BTreeMap::from([
            owner("a", 1, &[(0, 22), (2, 17)]),
            owner("b", 1, &[(1, 62)]),
            owner("c", 1, &[(2, 9_000)]),
        ]);
        let even = measured.update(second.clone(), &map).unwrap();
        assert_eq!(even[..], [100, 100, 100]);

        assert_eq!(measured.update(second, &map), None, "an idle time");
        // Who does not answer keeps what it had, and then begins anew.
        let without_b = BTreeMap::from([
            owner("a", 1, &[(0, 22), (2, 17)]),
            owner("c", 1, &[(2, 9_012)]),
        ]);
        let loads = measured.update(without_b, &map).unwrap();
        assert_eq!(measured.work, [2_250_000, 3_000_000, 5_250_000]);
        assert_eq!(loads[..], [64, 85, 150]);
        let restarted = BTreeMap::from([
            owner("a", 1, &[(0, 22), (2, 17)]),
            owner("b", 2, &[(1, 70_000)]),
        ]);
        assert_eq!(measured.update(restarted, &map), None);
        assert!(measured.reports.len() == 2, "nobody is remembered for ever");
    }
}
