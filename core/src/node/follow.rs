//! The task by which a non-member follows the cluster: it polls several members at once, and takes the newest view (rule M25).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::Node;
use super::rpc::observe::{self, Report};
use crate::engine::Input;
use crate::engine::membership::Member;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::events::MemberState;
use crate::types::ids::{ClusterId, MemberKind, NodeId, PeerAddr};
use crate::types::shard_map::ShardMap;

/// How many members are polled at once. Each sends every new map, and one of them should outlast the loss of a zone.
const MAX_POLLED: usize = 5;
/// The pause before a member is polled in the place of one that has failed.
const BACKOFF: Duration = Duration::from_millis(100);

/// The latest reports of the members that are polled, and the cluster that they show.
#[derive(Default)]
struct Reports {
    /// Each with the number of the report in which its leader last changed.
    by_member: BTreeMap<NodeId, (Report, u64)>,
    count: u64,
    cluster: Option<ClusterId>,
    map: Arc<ShardMap>,
}

impl Reports {
    fn record(&mut self, report: Report) {
        self.count += 1;
        let earlier = self.by_member.get(&report.from.node);
        let earlier = earlier.filter(|(earlier, _)| earlier.leader == report.leader);
        let changed_at = earlier.map_or(self.count, |(_, changed_at)| *changed_at);
        self.by_member
            .insert(report.from.node.clone(), (report, changed_at));
    }

    /// The reports with a map of the followed cluster.
    fn own(&self) -> impl Iterator<Item = &(Report, u64)> {
        self.by_member
            .values()
            .filter(|(report, _)| report.map.shards() > 0 && report.cluster == self.cluster)
    }

    /// Another cluster with a leader, if the followed one has none and was not recovered from it.
    fn other_cluster(&self) -> Option<ClusterId> {
        let has_leader = self.own().any(|(report, _)| report.leader.is_some());
        let is_preferred = |other: &ClusterId| match self.cluster {
            None => true,
            Some(own) => !has_leader && own != *other && !own.replaces(*other),
        };
        let reports = self.by_member.values().map(|(report, _)| report);
        let led = reports.filter(|report| report.leader.is_some());
        led.filter_map(|report| report.cluster).find(is_preferred)
    }

    fn newest(&mut self) -> Input {
        if let Some(other) = self.other_cluster() {
            (self.cluster, self.map) = (Some(other), Arc::default());
        }
        let maps = self.own().map(|(report, _)| &report.map).chain([&self.map]);
        let map = maps.max_by_key(|map| map.index()).cloned();
        self.map = map.unwrap_or_default();
        // A member that has just died still names its leader, so the latest change counts.
        let led = self.own().filter(|(report, _)| report.leader.is_some());
        let latest = led.max_by_key(|(report, changed_at)| (report.map.index(), *changed_at));
        Input::Observed {
            cluster: self.cluster,
            leader: latest.and_then(|(report, _)| report.leader.clone()),
            map: self.map.clone(),
        }
    }
}

/// Runs for as long as the node does.
pub(crate) async fn follow(node: Arc<Node>, inputs: mpsc::UnboundedSender<Input>) {
    let limit = match mutated(Mutant::GatewayFollowsOne) {
        true => 1,
        false => MAX_POLLED,
    };
    let mut changes = node.changes.subscribe();
    let (mut polls, mut polled) = (FuturesUnordered::new(), BTreeSet::new());
    let mut reports = Reports::default();
    let (mut turn, mut delay) = (0, Duration::ZERO);
    while !node.is_stopped() {
        changes.mark_unchanged();
        let members = node.status.load().members.clone();
        let is_spare =
            |member: &&Member| can_report(member) && !polled.contains(&member.instance.node);
        let mut spare: Vec<&Member> = members.values().filter(is_spare).collect();
        while polled.len() < limit && !spare.is_empty() {
            turn += 1;
            let member = spare.remove(turn % spare.len());
            polled.insert(member.instance.node.clone());
            polls.push(poll(&node, member.clone(), None, delay));
        }
        let (member, report) = tokio::select! {
            biased;
            Some(result) = polls.next() => result,
            _ = changes.changed() => continue,
        };
        // A member without a leader may be cut off from the others, so it gives way to one that is not polled.
        let report = report.filter(|report| report.leader.is_some() || spare.is_empty());
        if let Some(report) = report {
            reports.record(report.clone());
            polls.push(poll(&node, member, Some(report), Duration::ZERO));
        } else {
            reports.by_member.remove(&member.instance.node);
            polled.remove(&member.instance.node);
            delay = BACKOFF;
        }
        if inputs.send(reports.newest()).is_err() {
            return;
        }
    }
}

/// Whether the node has a log, and gossip does not doubt that it runs.
fn can_report(member: &Member) -> bool {
    member.kind != MemberKind::NonMember
        && matches!(member.state, MemberState::Alive | MemberState::Leaving)
}

/// One poll after a delay. It ends without a report as soon as gossip suspects the member, or finds it elsewhere.
async fn poll(
    node: &Node,
    member: Member,
    previous: Option<Report>,
    delay: Duration,
) -> (Member, Option<Report>) {
    let peer = PeerAddr {
        node: Some(member.instance.node.clone()),
        addr: member.addr,
    };
    let polled = async {
        if !delay.is_zero() {
            node.environment.sleep(delay).await;
        }
        observe::poll(node, &peer, previous).await
    };
    let is_outdated = |_: &_| {
        let status = node.status.load();
        let now = status.members.get(&member.instance.node);
        !now.is_some_and(|now| {
            can_report(now) && now.instance == member.instance && now.addr == member.addr
        })
    };
    let mut changes = node.changes.subscribe();
    let report = tokio::select! {
        biased;
        report = polled => report,
        _ = changes.wait_for(is_outdated) => None,
    };
    (member, report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{BootId, Instance, LogIndex};
    use crate::types::shard_map::tests::{assignment, member};

    /// Records a report, and returns the cluster, the leader and the index of the map that follow from all.
    fn report(
        reports: &mut Reports,
        (from, cluster, leader, index): (&str, u64, Option<&str>, u64),
    ) -> (u64, Option<String>, u64) {
        let name = |name| NodeId::new(name).unwrap();
        let assignment = assignment(&[member("n1", 1, 1)], &[1]);
        let map = ShardMap::empty().apply_assignment(LogIndex(index), &assignment);
        reports.record(Report {
            from: Instance {
                node: name(from),
                boot: BootId(1),
            },
            leader: leader.map(name),
            cluster: Some(ClusterId(u128::from(cluster) << 64)),
            map: Arc::new(map.unwrap()),
        });
        let Input::Observed {
            cluster,
            leader,
            map,
        } = reports.newest()
        else {
            unreachable!()
        };
        let leader = leader.map(|leader| leader.to_string());
        ((cluster.unwrap().0 >> 64) as u64, leader, map.index().0)
    }

    #[test]
    fn m25_the_newest_view_counts_and_a_cluster_is_left_only_without_a_leader() {
        let reports = &mut Reports::default();
        let led = |cluster, leader: &str, index| (cluster, Some(leader.to_owned()), index);
        assert_eq!(report(reports, ("n1", 1, Some("n1"), 50)), led(1, "n1", 50));
        assert_eq!(report(reports, ("n2", 1, Some("n2"), 50)), led(1, "n2", 50));
        assert_eq!(report(reports, ("n1", 1, Some("n1"), 50)), led(1, "n2", 50));
        assert_eq!(report(reports, ("n2", 1, Some("n2"), 60)), led(1, "n2", 60));
        assert_eq!(report(reports, ("n1", 1, None, 50)), led(1, "n2", 60));
        assert_eq!(report(reports, ("m1", 2, Some("m1"), 7)), led(1, "n2", 60));
        assert_eq!(report(reports, ("n2", 1, None, 60)), led(2, "m1", 7));
        assert_eq!(report(reports, ("n2", 1, Some("n2"), 70)), led(2, "m1", 7));
    }
}
