//! A member whose log is behind routes by the leader's map (rule M28).

use std::sync::Arc;
use std::time::Duration;

use super::next_tick;
use crate::node::rpc::observe::KnownMap;
use crate::node::rpc::query_with;
use crate::node::{Command, Node};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::NodeId;
use crate::wire::StreamKind;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A grant counts only once its map is applied (rule L1). So a node that has missed a map hears a leader, but has no lease.
pub(super) async fn follow(node: &Arc<Node>) {
    let mut was_unleased = false;
    for attempt in (0..=u8::MAX.into()).cycle() {
        next_tick(node).await;
        let is_unleased = node.lease.end() <= node.environment.now();
        if std::mem::replace(&mut was_unleased, is_unleased)
            && is_unleased
            && !mutated(Mutant::RoutesByOldMap)
            && let Some(source) = source(node, attempt)
            && let Some(newer) = fetch(node, &source).await
        {
            _ = node.commands.send(Command::RouteBy(newer.map));
        }
    }
}

/// The leader. A slow disk can keep a node from following one, and that node asks the other voters in turn.
fn source(node: &Node, attempt: usize) -> Option<NodeId> {
    let status = node.status.load();
    let voter = || {
        node.slow_cause()?;
        status.voters.iter().cycle().nth(attempt).cloned()
    };
    let source = status.leader.clone().or_else(voter);
    source.filter(|source| *source != node.instance.node)
}

/// The committed map of another node, if it is newer than the one by which this node routes.
async fn fetch(node: &Node, source: &NodeId) -> Option<KnownMap> {
    let routes = node.routes.load_full();
    let address = routes.addrs.get(source);
    let address = address.filter(|_| routes.map.shards() > 0)?;
    let known = KnownMap {
        cluster: node.status.load().cluster,
        map: routes.map.clone(),
    };
    let request = known.query();
    let read = |response: &[u8]| known.updated(response);
    let fetched = query_with(
        &node.rpc,
        address,
        StreamKind::Map,
        &request,
        RESPONSE_TIMEOUT,
        read,
    );
    fetched.await.ok().filter(|fetched| {
        fetched.cluster == known.cluster
            && fetched.map.shards() == known.map.shards()
            && fetched.map.index() > known.map.index()
    })
}
