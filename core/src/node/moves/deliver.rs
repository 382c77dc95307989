//! The transfer of the final state: the owner sends it between the drain and the release (rules T2, T3).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;

use super::ledger::Delivery;
use super::pace::Pace;
use super::stream::{self, Mark, Opening, Part};
use super::{Error, export, response_timeout, transfer_failed};
use crate::node::Node;
use crate::telemetry::map_history::Phase;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::Stream;
use crate::types::ids::{Epoch, Instance, LogIndex, ShardId};
use crate::types::limits::{MAX_PREPARED_SHARDS, STREAM_DEADLINE};
use crate::types::moves::{ExportRequest, OwnedShard};
use crate::types::time::Time;

/// For one peer. The shards are paused meanwhile, and an export may be a round trip to another process.
const MAX_CONCURRENT_EXPORTS: usize = 4;

/// Sends the state of drained shards to their next owners, following the proposals. Gives up at `deadline`.
pub(crate) async fn send(
    node: &Node,
    shards: &[(ShardId, Epoch)],
    deadline: Time,
    lease: Duration,
) {
    let (moves, environment) = (&node.moves, &node.environment);
    if moves.transferring().next().is_none() {
        return;
    }
    let started_at = environment.now();
    // A shard that has drained too late is back already, and its state can still be kept.
    let deadline = deadline.max(started_at + lease);
    let reason = loop {
        let (proposal, destinations) = moves.ledger().destinations(shards);
        let redirected = moves.until(|ledger| ledger.destinations(shards).1 != destinations);
        tokio::select! {
            biased;
            () = redirected => {}
            () = send_all(node, proposal, &destinations, lease) => break None,
            () = environment.sleep_until(deadline) => break Some("it would outlast the drain timeout"),
            () = delays_failover(node, lease) => break Some("the shards of a dead node wait for it"),
        }
    };
    if let Some(reason) = reason {
        node.counters.add("transfers given up");
        tracing::warn!(node = %node.instance, reason, "gave up a transfer; shards move without their state");
    }
    node.record_phase(Phase::Transfer, environment.now().since(started_at));
}

/// Rule T2: completes when an owner seems to be dead, after the time for which its shards have to wait anyway.
async fn delays_failover(node: &Node, lease: Duration) {
    node.environment.sleep(lease).await;
    let is_owner_dead = |_: &u64| {
        let routes = node.routes.load();
        let mut unreachable = routes.unreachable.iter();
        unreachable.any(|node| routes.map.member(node).is_some())
            && !mutated(Mutant::TransferDelaysFailover)
    };
    let _ = node.changes.subscribe().wait_for(is_owner_dead).await;
}

async fn send_all(
    node: &Node,
    proposal: LogIndex,
    destinations: &BTreeMap<Instance, Vec<(ShardId, Epoch)>>,
    lease: Duration,
) {
    let timeout = response_timeout(lease);
    let redirect_by = node.environment.now() + timeout;
    let sends = destinations.iter().map(|(to, shards)| async move {
        let shards = &shards[..shards.len().min(MAX_PREPARED_SHARDS)];
        if *to == node.instance {
            keep(node, shards).await;
        } else if let Err(error) = send_to(node, to, proposal, shards, timeout).await {
            transfer_failed(node, to, &error);
            // If the peer is dead, the leader is about to name another owner.
            node.environment.sleep_until(redirect_by).await;
        }
    });
    join_all(sends).await;
}

async fn export_final(
    node: &Node,
    service: &str,
    (shard, epoch): (ShardId, Epoch),
    mark: Option<Mark>,
) -> Option<Part> {
    let request = ExportRequest {
        owned: OwnedShard { shard, epoch },
        is_final: true,
        since: mark.and_then(|mark| node.moves.ledger().accept_mark(shard, mark)),
    };
    Some(Part::new(export(node, service, request).await?, None))
}

/// Keeps the state of shards that come back, for the `acquire` that follows their `release`.
async fn keep(node: &Node, shards: &[(ShardId, Epoch)]) {
    let services: Vec<&String> = node.moves.transferring().collect();
    for &(shard, epoch) in shards {
        let mut parts = BTreeMap::new();
        for &service in &services {
            let part = export_final(node, service, (shard, epoch), None).await;
            parts.extend(part.map(|part| (service.clone(), part)));
        }
        let delivery = Delivery {
            epoch,
            proposal: None,
            base: None,
            parts,
        };
        node.moves.ledger().deliver(shard, delivery);
    }
}

async fn send_to(
    node: &Node,
    to: &Instance,
    proposal: LogIndex,
    shards: &[(ShardId, Epoch)],
    timeout: Duration,
) -> Result<(), Error> {
    let opening = Opening::Deliver {
        proposal,
        shards: shards.to_vec(),
    };
    let opened = stream::within(node, timeout, stream::open(node, to, &opening));
    let mut stream = opened.await?;
    let services: Vec<String> = stream::within(node, timeout, stream::read(&mut stream)).await?;
    let mut marks: Vec<Option<Mark>> = Vec::new();
    for _ in 0..shards.len() * services.len() {
        marks.push(stream::read(&mut stream).await?);
    }
    let services = &services;
    let exports = marks.into_iter().enumerate().map(|(at, mark)| {
        export_final(
            node,
            &services[at % services.len()],
            shards[at / services.len()],
            mark,
        )
    });
    let mut parts = futures_util::stream::iter(exports).buffered(MAX_CONCURRENT_EXPORTS);
    while let Some(part) = parts.next().await {
        stream::write_part(node, &mut stream, part, &mut Pace::unlimited()).await?;
    }
    stream::read(&mut stream).await
}

/// The next owner's side. Whether the state is current is decided when the shard is acquired.
pub(super) async fn receive(
    node: &Node,
    proposal: LogIndex,
    shards: Vec<(ShardId, Epoch)>,
    mut stream: Stream,
) -> Result<(), Error> {
    let services: Vec<&String> = node.moves.transferring().collect();
    let mut bases = Vec::new();
    let offer = async {
        stream::write(&mut stream, &services).await?;
        for &(shard, epoch) in &shards {
            let bulk = node.moves.ledger().bulk(shard, epoch);
            for &service in &services {
                let mark = bulk.as_ref().and_then(|(_, marks)| marks.get(service));
                stream::write(&mut stream, &mark).await?;
            }
            bases.push(bulk.map(|(run, _)| run));
        }
        Ok::<_, Error>(())
    };
    stream::within(node, STREAM_DEADLINE, offer).await?;
    for ((shard, epoch), base) in shards.into_iter().zip(bases) {
        let mut parts = BTreeMap::new();
        for &service in &services {
            let mut pace = Pace::unlimited();
            let part = stream::read_part(node, &mut stream, &mut pace);
            let part = stream::within(node, STREAM_DEADLINE, part);
            parts.extend(part.await?.map(|part| (service.clone(), part)));
        }
        let delivery = Delivery {
            epoch,
            proposal: Some(proposal),
            base,
            parts,
        };
        if !delivery.parts.is_empty() {
            node.moves.ledger().deliver(shard, delivery);
        }
    }
    stream::finish(node, stream).await
}
