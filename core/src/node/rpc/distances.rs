//! Measures the distances between voters, and transfers leadership as [`Placement`] decides (rule M23).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::proposals::barrier;
use super::send::query;
use crate::engine::leader_placement::{Candidate, MIN_GAIN, Placement, is_preferred, write_time};
use crate::engine::membership::Member;
use crate::node::routing::probe;
use crate::node::{Command, Node};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::conditions::Effect;
use crate::types::events::{MemberState, Role};
use crate::types::ids::NodeId;
use crate::types::orders::Order;
use crate::wire::{StreamKind, decode, encode};

const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// For all samples of one link, and for catching up with the log.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest counts, because the others include queues.
const SAMPLES: usize = 3;

/// Runs as long as the node does.
pub(crate) async fn place_leader(node: Arc<Node>) {
    let (mut placement, mut changes) = (Placement::default(), node.changes.subscribe());
    loop {
        let stopped = async { _ = changes.wait_for(|_| node.is_stopped()).await };
        node.environment.timeout(MEASURE_INTERVAL, stopped).await;
        if node.is_stopped() {
            return;
        }
        let Some((own, others)) = measure(&node).await else {
            placement.skip();
            continue;
        };
        let Some(next) = placement.update(node.environment.now(), &own, others) else {
            continue;
        };
        let reason = match next.is_preferred == own.is_preferred {
            true => format!(
                "writes will spend {} ms in the network instead of {}",
                next.write_time.as_millis(),
                own.write_time.as_millis()
            ),
            false => "it is in the preferred zone".to_owned(),
        };
        tracing::info!(node = %node.instance, "transferring leadership to {}, because {reason}", next.node);
        _ = node.commands.send(Command::Order {
            order: Order::StepDown {
                to: Some(next.node),
            },
            query_only: false,
            done: oneshot::channel().0,
        });
    }
}

/// This node and the voters that are fit to replace it. `None` unless it leads, and another could be better.
async fn measure(node: &Arc<Node>) -> Option<(Candidate, Vec<Candidate>)> {
    let (status, routes) = (node.status.load_full(), node.routes.load_full());
    if status.role != Role::Leader {
        return None;
    }
    let voters = status
        .voters
        .iter()
        .filter_map(|voter| status.members.get(voter));
    let live: Vec<&Member> = voters.filter(|voter| voter.is_present()).collect();
    let is_in_zone = is_preferred(&status.tags);
    let may_lead = |voter: &&&Member| {
        let name = &voter.instance.node;
        *name != node.instance.node
            && voter.state == MemberState::Alive
            && voter.works()
            && !status.held_back.contains_key(name)
            && routes.cordons.get(name).is_none()
            && (is_preferred(&voter.tags) || !is_in_zone)
    };
    let others: Vec<&Member> = live.iter().filter(may_lead).copied().collect();
    let has_better_zone = !is_in_zone && others.iter().any(|voter| is_preferred(&voter.tags));
    // In a local network this costs no packet.
    if others.is_empty() || !has_better_zone && slowest_round_trip(node).await? < MIN_GAIN / 2 {
        return None;
    }
    let names: Vec<NodeId> = live
        .iter()
        .map(|voter| voter.instance.node.clone())
        .collect();
    let own = Candidate {
        node: node.instance.node.clone(),
        is_preferred: is_in_zone,
        write_time: own_write_time(node, &names).await?,
    };
    let others = join_all(others.into_iter().map(|voter| ask(node, voter, &names))).await;
    let is_calm = node.routes.load().pending.is_none();
    is_calm.then(|| (own, others.into_iter().flatten().collect()))
}

async fn slowest_round_trip(node: &Node) -> Option<Duration> {
    let (done, slowest) = oneshot::channel();
    node.commands.send(Command::SlowestRoundTrip(done)).ok()?;
    slowest.await.ok()
}

async fn ask(node: &Node, voter: &Member, live: &[NodeId]) -> Option<Candidate> {
    let peer = node.routes.load().addrs.get(&voter.instance.node)?.clone();
    let time: Option<Duration> = query(
        &node.rpc,
        &peer,
        StreamKind::Distances,
        &live,
        RESPONSE_TIMEOUT,
    )
    .await
    .ok()?;
    Some(Candidate {
        node: voter.instance.node.clone(),
        is_preferred: is_preferred(&voter.tags),
        write_time: time?,
    })
}

/// The voter's side. Its response is `None` if it should not lead.
pub(super) async fn serve(node: &Arc<Node>, request: &[u8]) -> Option<Bytes> {
    let live: Vec<NodeId> = decode(request)?;
    let is_fit = live.len() <= node.status.load().voters.len()
        && node.conditions.worst() < Some(Effect::Unsettled)
        && matches!(
            node.environment.timeout(STEP_TIMEOUT, barrier(node)).await,
            Some(Ok(()))
        );
    let time = match is_fit {
        true => own_write_time(node, &live).await,
        false => None,
    };
    Some(encode(&time))
}

/// `None` unless this node reaches all these voters directly, as a leader must.
async fn own_write_time(node: &Node, live: &[NodeId]) -> Option<Duration> {
    let measured = live.iter().map(|voter| {
        node.environment
            .timeout(STEP_TIMEOUT, round_trip(node, voter))
    });
    let round_trips: Vec<Duration> = join_all(measured)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    if round_trips.len() < live.len() && !mutated(Mutant::LeaderMovesToCutLink) {
        return None;
    }
    write_time(round_trips, node.status.load().voters.len())
}

async fn round_trip(node: &Node, voter: &NodeId) -> Option<Duration> {
    if *voter == node.instance.node {
        return Some(Duration::ZERO);
    }
    let peer = node.routes.load().addrs.get(voter)?.clone();
    let mut shortest = Duration::MAX;
    for _ in 0..SAMPLES {
        let begun = node.environment.now();
        probe(node, &peer).await.ok()?;
        shortest = shortest.min(node.environment.now().since(begun));
    }
    Some(shortest)
}
