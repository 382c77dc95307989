//! The JSON object of one update to the page.

use std::collections::BTreeMap;

use funk::ids::{LogIndex, Term};
use funk::status::MemberStatus;
use funk::{
    Cluster, MapChange, MemberKind, NodeId, PhaseTimes, ShardId, ShardMap, ShardMove, TrafficCounts,
};
use serde::Serialize;

use super::node::NodeSummary;

/// Changes of the map that the page lists.
const CHANGES: usize = 30;
/// The endpoint under which a node offers its console.
const ENDPOINT: &str = "console";

#[derive(Serialize)]
pub(super) struct View {
    at_ms: u64,
    cluster: String,
    /// The node that built this view.
    node: NodeId,
    leader: Option<NodeId>,
    term: Term,
    frozen: bool,
    fault_tolerance: Option<u32>,
    quorum_risk: Option<String>,
    map: Map,
    /// What is being handed over.
    moving: Option<Moving>,
    nodes: Vec<Node>,
    /// The newest first.
    history: Vec<Change>,
    acts: BTreeMap<NodeId, Vec<&'static str>>,
}

#[derive(Serialize)]
struct Map {
    index: LogIndex,
    pending: Option<LogIndex>,
    shards: u32,
    /// From the first shard on: worker id of the owner, or 0, and how many shards in a row.
    runs: Vec<(u16, u32)>,
}

#[derive(Serialize)]
struct Moving {
    reason: String,
    moves: Vec<ShardMove>,
}

#[derive(Serialize)]
struct Change {
    map: LogIndex,
    reason: String,
    at_ms: u64,
    took_ms: Option<u64>,
    moved: usize,
    superseded: bool,
    phases: PhaseTimes,
}

#[derive(Serialize)]
struct Node {
    #[serde(flatten)]
    summary: NodeSummary,
    boot: String,
    kind: MemberKind,
    worker: Option<u16>,
    capacity: u32,
    lease_left_ms: u64,
    waits_for: Option<String>,
    warnings: Vec<String>,
    traffic: Option<TrafficCounts>,
    console: Option<String>,
}

pub(super) async fn of(cluster: &Cluster, acts: BTreeMap<NodeId, Vec<&'static str>>) -> View {
    // First, because it waits up to a second for a dead node, and the map may change meanwhile.
    let (statuses, _) =
        tokio::join!(biased; cluster.statuses(), cluster.collect_phase_times(CHANGES));
    // The cards' counts come from the status and the squares from the map, so both must describe the same map.
    let (status, map) = loop {
        let (status, map) = (cluster.status(), cluster.shard_map());
        if status.map_index == map.index() {
            break (status, map);
        }
    };
    let history = cluster.history();
    let consoles = status.endpoints.get(ENDPOINT);
    let node = |member: &MemberStatus| {
        // A newer incarnation than the one that gossip knows counts as present too.
        let own = statuses.get(&member.node);
        Node {
            summary: NodeSummary::new(member, &status, own),
            boot: member.boot.to_string(),
            kind: member.kind,
            worker: member.worker.map(|worker| worker.0),
            capacity: member.capacity,
            lease_left_ms: own.map_or(0, |own| own.lease_left_ms),
            waits_for: own.and_then(|own| own.waits_for.clone()),
            warnings: own.map(|own| own.warnings.clone()).unwrap_or_default(),
            traffic: own.map(|own| own.traffic),
            console: consoles.and_then(|consoles| consoles.get(&member.node).cloned()),
        }
    };
    let nodes: Vec<Node> = status.members.iter().map(node).collect();
    let latest = history.last().filter(|_| status.pending.is_some());
    View {
        at_ms: cluster.environment().wall_nanos() / 1_000_000,
        cluster: status.cluster.to_string(),
        node: status.node.clone(),
        leader: status.leader.clone(),
        term: status.term,
        frozen: status.orders.frozen,
        fault_tolerance: status.fault_tolerance,
        quorum_risk: status.quorum_risk.clone(),
        moving: latest.map(|change| Moving {
            reason: change.reason.clone(),
            moves: change.moves.clone(),
        }),
        nodes,
        history: history
            .iter()
            .rev()
            .take(CHANGES)
            .map(Change::from)
            .collect(),
        map: Map {
            index: status.map_index,
            pending: status.pending,
            shards: status.shards,
            runs: runs(&map),
        },
        acts,
    }
}

fn runs(map: &ShardMap) -> Vec<(u16, u32)> {
    let mut runs: Vec<(u16, u32)> = Vec::new();
    for shard in (0..map.shards()).map(ShardId) {
        let worker = map.worker(shard).0;
        match runs.last_mut() {
            Some((last, count)) if *last == worker => *count += 1,
            _ => runs.push((worker, 1)),
        }
    }
    runs
}

impl From<&MapChange> for Change {
    fn from(change: &MapChange) -> Self {
        Self {
            map: change.map,
            reason: change.reason.clone(),
            at_ms: change.at_ms,
            took_ms: change.took_ms,
            moved: change.moved,
            superseded: change.superseded_by.is_some(),
            phases: change.phases,
        }
    }
}
