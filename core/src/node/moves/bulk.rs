//! The transfer of the bulk: the next owner fetches it while the shards are still served (rule T3).

use std::sync::Arc;

use super::pace::Pace;
use super::stream::{self, Opening, Part};
use super::{Error, export, response_timeout, transfer_failed};
use crate::api::guard::ShardGuard;
use crate::node::Node;
use crate::transport::Stream;
use crate::types::ids::{Epoch, Instance, ShardId};
use crate::types::limits::STREAM_DEADLINE;
use crate::types::moves::{ExportRequest, OwnedShard};

/// Returns the bulks that arrive completely. The caller limits the time.
pub(super) async fn fetch(
    node: &Node,
    service: &str,
    owner: &Instance,
    shards: &[(ShardId, Epoch)],
) -> Vec<(ShardId, Part)> {
    let mut bulks = Vec::new();
    let opening = Opening::Bulk {
        service: service.to_owned(),
        shards: shards.to_vec(),
    };
    let fetch = async {
        let timeout = response_timeout(node.moves.timing.lease);
        let opened = stream::within(node, timeout, stream::open(node, owner, &opening));
        let mut stream = opened.await?;
        let mut pace = Pace::of_bulk(node);
        for &(shard, _) in shards {
            let part = stream::read_part(node, &mut stream, &mut pace).await?;
            bulks.extend(part.map(|part| (shard, part)));
        }
        stream::read::<()>(&mut stream).await
    };
    if let Err(error) = fetch.await {
        transfer_failed(node, owner, &error);
    }
    bulks
}

/// Exports one shard at a time.
pub(super) async fn serve(
    node: &Arc<Node>,
    service: &str,
    shards: Vec<(ShardId, Epoch)>,
    mut stream: Stream,
) -> Result<(), Error> {
    let prepare_timeout = node.moves.prepare_timeout;
    let until = node.environment.now() + prepare_timeout;
    // Only shards that exist, so that a peer cannot make the table grow.
    let count = node.routes.load().map.shards();
    let departing = shards.iter().filter(|(shard, _)| shard.0 < count);
    let departing = departing.map(|&(shard, epoch)| (shard, (epoch, until)));
    node.moves.departures().extend(departing);
    let mut pace = Pace::of_bulk(node);
    for (shard, epoch) in shards {
        let export = export_bulk(node, service, OwnedShard { shard, epoch });
        let timeout = STREAM_DEADLINE.max(prepare_timeout);
        let bulk = node.environment.timeout(timeout, export).await;
        stream::write_part(node, &mut stream, bulk.ok_or("it timed out")?, &mut pace).await?;
    }
    stream::finish(node, stream).await
}

async fn export_bulk(node: &Arc<Node>, service: &str, owned: OwnedShard) -> Option<Part> {
    let guard = ShardGuard::take(node, owned.shard).filter(|guard| guard.epoch() == owned.epoch)?;
    let holding = node.moves.ledger().holding(owned.shard);
    let request = ExportRequest {
        owned,
        is_final: false,
        since: None,
    };
    tokio::select! {
        biased;
        () = guard.draining() => None,
        exported = export(node, service, request) => Some(Part::new(exported?, holding)),
    }
}
