//! Builds this node's [`NodeStatus`], serves it, and collects those of the other nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::send::query;
use crate::engine::lag::Report;
use crate::engine::leader_placement::zone_warning;
use crate::engine::zone_risk;
use crate::node::{Node, Status};
use crate::telemetry::status::{Failover, MemberStatus, NodeStatus, REQUEST};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::conditions::{CATCHING_UP, Condition, Effect};
use crate::types::events::{MemberState, NodeState, Role};
use crate::types::ids::{Instance, MemberKind, NodeId, PeerAddr};
use crate::types::orders::Orders;
use crate::types::shard_map::ShardMap;
use crate::types::stall::{Standstill, list};
use crate::types::tags::VERSION_TAG;
use crate::wire::StreamKind;

/// Timeout for another node's status.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The node's current status.
pub(crate) fn of(node: &Node) -> NodeStatus {
    let status = node.status.load();
    let routes = node.routes.load();
    let counts = routes.map.counts();
    let owned = |instance: &Instance| {
        let members = routes.map.members().iter();
        let mut counted = members.zip(&counts);
        let found = counted.find(|(member, _)| member.instance == *instance);
        found.map_or(0, |(_, count)| *count)
    };
    let now = node.environment.now();
    let waits = |name: &NodeId| {
        let until = status.held_back.get(name);
        let until = until.filter(|_| routes.map.member(name).is_none());
        until.map_or(0, |until| until.since(now).as_millis() as u64)
    };
    let members = status.members.values().map(|member| {
        let name = &member.instance.node;
        let role = if *name == node.instance.node {
            status.role
        } else if status.leader.as_ref() == Some(name) {
            Role::Leader
        } else if member.kind == MemberKind::NonMember {
            Role::NonMember
        } else if status.voters.contains(name) {
            Role::Follower
        } else if status.raft_members.contains(name) {
            Role::NonVoter
        } else {
            Role::Unknown
        };
        MemberStatus {
            node: name.clone(),
            boot: member.instance.boot,
            addr: member.addr,
            kind: member.kind,
            role,
            versions: member.versions,
            state: member.state,
            worker: routes.map.member(name).map(|member| member.worker),
            capacity: member.capacity,
            shards: owned(&member.instance),
            cordon: routes.cordons.get(name).copied(),
            ready: member.ready,
            waits_ms: waits(name),
        }
    });
    let lease_left = node.lease.end().since(now);
    let conditions = conditions(node, &status, &routes.map);
    let warnings = conditions
        .iter()
        .filter(|found| found.effect != Effect::Unsettled);
    let unhealthy = conditions
        .first()
        .filter(|worst| worst.effect >= Effect::NotReady);
    NodeStatus {
        cluster: node.cluster.clone(),
        cluster_id: status.cluster,
        node: node.instance.node.clone(),
        boot: node.instance.boot,
        addr: node.transport.local_addr(),
        state: status.state,
        role: status.role,
        versions: node.versions,
        cluster_version: status.cluster_version,
        leader: status.leader.clone(),
        term: status.term,
        shards: routes.map.shards(),
        map_index: routes.map.index(),
        pending: routes.pending,
        lease_left_ms: u64::try_from(lease_left.as_millis()).unwrap_or(u64::MAX),
        members: members.collect(),
        counters: counters(node)
            .into_iter()
            .map(|(name, count)| (name.to_owned(), count))
            .collect_map(),
        waits_for: status.standstill.as_ref().map(ToString::to_string),
        warnings: warnings.map(|found| found.reason.clone()).collect(),
        endpoints: endpoints(&status),
        orders: Orders::clone(&routes.orders),
        traffic: node.traffic.counts(),
        entities: node.entities.load().as_deref().cloned(),
        unhealthy: unhealthy.map(|worst| worst.reason.clone()),
        app_versions: app_versions(&status),
        fault_tolerance: status.quorum.as_ref().map(|quorum| quorum.fault_tolerance),
        quorum_risk: quorum_risk(node, &status),
        conditions,
        failover: Some(Failover {
            lease_ms: u64::try_from(status.failover.time.as_millis()).unwrap_or(u64::MAX),
            cause: status.failover.cause.to_string(),
        }),
    }
}

/// Why no voter should be stopped now (rule M17). The engine knows the last configuration, but not whether it is committed.
fn quorum_risk(node: &Node, status: &Status) -> Option<String> {
    status.quorum.as_ref()?.risk.clone().or_else(|| {
        let is_changing = node.raft.load().as_ref()?.has_uncommitted_voters();
        (is_changing && !mutated(Mutant::SettledBeforeCommit))
            .then(|| "the raft configuration is changing".to_owned())
    })
}

/// The conditions that were set, and those that follow from the node's state; the most severe first.
fn conditions(node: &Node, status: &Status, map: &ShardMap) -> Vec<Condition> {
    let mut all = node.conditions.all();
    let network = [node.transport.warnings(), node.calls.detours().warnings()].concat();
    all.extend(
        network
            .into_iter()
            .map(|reason| Condition::new("network", Effect::Warning, reason)),
    );
    if status.served != map.index()
        && map.owned_by(&node.instance).next().is_some()
        && !mutated(Mutant::SettledBeforeAcquire)
    {
        let cause = node
            .unacquired
            .any_reason()
            .map(|cause| format!(": {}", cause.summary));
        let reason = format!(
            "{} does not serve all its shards yet{}",
            node.instance.node,
            cause.unwrap_or_default()
        );
        all.push(Condition::new("acquiring", Effect::Unsettled, reason));
    }
    let mut others = status
        .members
        .values()
        .filter(|member| member.is_present() && member.instance != node.instance);
    if let Some(member) = others.find(|member| !member.works()) {
        let cause = member.slow_cause().map(|cause| format!(" ({cause})"));
        let (node, cause) = (&member.instance.node, cause.unwrap_or_default());
        let reason = format!("{node} is not ready{cause}");
        all.push(Condition::new("peers", Effect::Unsettled, reason));
    }
    if let Some(reason) = lags(status) {
        all.push(Condition::new(CATCHING_UP, Effect::Warning, reason));
    }
    if status.role == Role::NonMember
        && let Some(reason) = obstacle(node, status, map)
    {
        all.push(Condition::new("members", Effect::NotReady, reason));
    }
    if let Some(reason) = node.rollout_obstacle(status) {
        all.push(Condition::new("rollout", Effect::Unsettled, reason));
    }
    if let Some(reason) = zone_risk(&status.members, &status.voters) {
        all.push(Condition::new("zones", Effect::Warning, reason));
    }
    if let Some(reason) = zone_warning(&status.tags, &status.members, &status.voters) {
        all.push(Condition::new("leader-zone", Effect::Warning, reason));
    }
    if let Some(reason) = status.failover.warning() {
        all.push(Condition::new("failover", Effect::Warning, reason));
    }
    if let Some(rival) = &status.outranked_by {
        all.push(Condition::new(
            "second-cluster",
            Effect::NotReady,
            rival.to_string(),
        ));
    }
    all.sort_by_key(|found| Reverse(found.effect));
    all
}

/// How much longer than a failover the shards of a dead owner may stay, before a non-member concludes that nothing is committed.
const STALL_MARGIN: Duration = Duration::from_secs(2);

/// The progress of the members that lag (rule M24), if any do.
pub(crate) fn lags(status: &Status) -> Option<String> {
    let leader = (status.leader.as_ref()).and_then(|leader| status.members.get(leader));
    // A former leader's report may not have expired yet, so the present one's comes last.
    let reports = (status.members.values().chain(leader)).flat_map(Report::all_of);
    let reports: BTreeMap<&str, String> = reports
        .map(|report| (report.node, report.to_string()))
        .collect_map();
    (!reports.is_empty()).then(|| Vec::from_iter(reports.into_values()).join("; "))
}

/// Why a non-member cannot serve (rule M25). Once the node has diagnosed a stall, that says more.
fn obstacle(node: &Node, status: &Status, map: &ShardMap) -> Option<String> {
    if status.standstill.is_some() || status.state == NodeState::Stopping {
        return None;
    }
    let members = status.members.values();
    let members: Vec<&NodeId> = members
        .filter(|member| member.kind != MemberKind::NonMember)
        .filter(|member| matches!(member.state, MemberState::Alive | MemberState::Leaving))
        .map(|member| &member.instance.node)
        .collect();
    let takes_requests = |owner: &Instance| {
        let member = status.members.get(&owner.node);
        member.is_some_and(|member| member.instance == *owner && member.takes_requests())
    };
    let stalled_after = status.failover.time + STALL_MARGIN;
    let is_long_dead = |owner: &&Instance| {
        status.members.get(&owner.node).is_some_and(|member| {
            let is_dead = !member.state.is_there() || member.instance.boot > owner.boot;
            is_dead && node.environment.now() >= member.since + stalled_after
        }) && !mutated(Mutant::GatewayReadyBesideStall)
    };
    let mut owners = map.members().iter().map(|owner| &owner.instance);
    if members.is_empty() {
        let advice = "check that members run, and that UDP packets reach them";
        Some(format!("no member responds; {advice}"))
    } else if status.leader.is_none() {
        let nodes = members.into_iter().cloned().collect();
        Some(Standstill::NoLeaderReported { nodes }.to_string())
    } else if let Some(dead) = owners.clone().find(is_long_dead) {
        let (dead, members) = (&dead.node, list(&members));
        Some(format!(
            "the shards of {dead} have not moved although it is down; look at the status of {members}"
        ))
    } else if !owners.any(takes_requests) {
        let members = list(&members);
        Some(format!(
            "no owner of shards is ready; look at the status of {members}"
        ))
    } else {
        None
    }
}

/// The node's own counters and those of its transport.
pub(crate) fn counters(node: &Node) -> BTreeMap<&'static str, u64> {
    let mut all = node.counters.all();
    let transport = node.transport.counters();
    all.insert("connections refused", transport.refused);
    all.insert("datagrams dropped", transport.datagrams_dropped);
    all.insert("malformed packets", transport.malformed);
    all
}

fn app_versions(status: &Status) -> BTreeMap<NodeId, String> {
    let members = status.members.iter();
    let versions = members.filter_map(|(node, member)| Some((node, member.tags.get(VERSION_TAG)?)));
    let versions = versions.map(|(node, version)| (node.clone(), version.to_owned()));
    versions.collect_map()
}

fn endpoints(status: &Status) -> BTreeMap<String, BTreeMap<NodeId, String>> {
    let mut endpoints: BTreeMap<String, BTreeMap<NodeId, String>> = BTreeMap::new();
    for member in status.members.values().filter(|member| member.is_present()) {
        for (name, endpoint) in member.tags.endpoints() {
            let offers = endpoints.entry(name.to_owned()).or_default();
            offers.insert(member.instance.node.clone(), endpoint.to_owned());
        }
    }
    endpoints
}

/// The status of this node and of every other node that responds.
pub(crate) async fn of_all(node: &Arc<Node>) -> BTreeMap<NodeId, NodeStatus> {
    let members = node.status.load().members.clone();
    let others = members.values().filter(|member| {
        // A suspected node may still respond. A failed one does not.
        member.is_present() && member.instance != node.instance
    });
    let queries = others.map(|member| async {
        let to = PeerAddr {
            node: Some(member.instance.node.clone()),
            addr: member.addr,
        };
        let response = query(
            &node.rpc,
            &to,
            StreamKind::Status,
            &REQUEST,
            RESPONSE_TIMEOUT,
        );
        Some((member.instance.node.clone(), response.await.ok()?))
    });
    let mut all: BTreeMap<_, _> = join_all(queries).await.into_iter().flatten().collect_map();
    all.insert(node.instance.node.clone(), of(node));
    all
}
