//! Load measurement: the leader polls all owners for the cost of each shard (rule M16).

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

/// How often the leader polls the owners.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The cost of receiving, delivering and responding to a request, on top of the service's own work.
const REQUEST_OVERHEAD: Duration = Duration::from_micros(20);
/// The load of an average shard. An idle shard has load 1.
const AVERAGE: u128 = 100;
/// Less total work than this per interval, a thousandth of a processor, is too little to compare shards by.
const IDLE: Duration = Duration::from_millis(5);

/// Requests and busy time of a shard since the node started.
type Count = (ShardId, u64, Duration);
/// Sorted by shard.
type Counts = Vec<Count>;

/// The owner's side: responds with the counts of all shards that it has served requests for.
pub(crate) fn serve(node: &Node) -> Bytes {
    encode(&counts(node))
}

fn counts(node: &Node) -> Counts {
    let table = node.table.load();
    let counts = table.work();
    counts.filter(|(_, requests, _)| *requests > 0).collect()
}

/// Runs as long as the node does. While the node leads, measures the loads and passes them to the engine.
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

/// The counts of all owners that respond.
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

/// The measurements since this node became the leader.
#[derive(Default)]
struct Measured {
    /// Each owner's latest report.
    reports: BTreeMap<Instance, Counts>,
    /// The moving average of each shard's cost, in nanoseconds.
    work: Vec<u64>,
}

impl Measured {
    /// Adds the owners' new reports, and returns the loads if they can be computed.
    ///
    /// Only the difference between consecutive reports counts. An owner's first report, or its first after a gap, leaves the
    /// loads of its shards unchanged.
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
            // The cluster is idle, so keep the previous loads. If there are none, leave the shards where an earlier leader put
            // them, unless a node has no shards: then report equal loads, so that it gets its share.
            let is_unknown = self.work.is_empty() && has_reported.contains(&true);
            let may_move = is_unknown && map.counts().contains(&0);
            return may_move.then(|| vec![1; shards].into());
        }
        self.work.resize(shards, 0);
        for (shard, (work, delta)) in (0..).map(ShardId).zip(self.work.iter_mut().zip(delta)) {
            if delta > 0 || has_reported[usize::from(map.worker(shard).0)] {
                // Exponential moving average over about a minute.
                *work = (*work * 3 + delta) / 4;
            }
        }
        Some(loads(&self.work))
    }
}

/// Adds each shard's cost between two reports of one owner, in nanoseconds.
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

/// Scales the work relative to the average, into the range of weights.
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

    /// An incarnation's report: shards, each with its busy time in milliseconds.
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

        // Shard 2 has moved from a to c. This is c's first report, so its total does not count.
        let second = BTreeMap::from([
            owner("a", 1, &[(0, 22), (2, 17)]),
            owner("b", 1, &[(1, 62)]),
            owner("c", 1, &[(2, 9_000)]),
        ]);
        let even = measured.update(second.clone(), &map).unwrap();
        assert_eq!(even[..], [100, 100, 100]);

        assert_eq!(measured.update(second, &map), None, "an idle time");
        // The shards of an owner that does not respond keep their loads, and its next report counts as a first one.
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
