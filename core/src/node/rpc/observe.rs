//! How non-members and clients, which have no log, learn the shard map.
//!
//! A non-member long-polls a member for changes of leader and map. A client queries a node when it has no map or an outdated
//! one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::send;
use crate::engine::Input;
use crate::engine::map::encoding::{decode_map, encode_map};
use crate::node::Node;
use crate::types::ids::{ClusterId, LogIndex, MemberKind, NodeId, PeerAddr};
use crate::types::shard_map::ShardMap;
use crate::wire::{StreamKind, decode, encode};

/// How long a member waits for a change before it responds without one.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// [`LONG_POLL_TIMEOUT`] plus a generous round trip.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Backoff before the next member is tried after a failure.
const BACKOFF: Duration = Duration::from_millis(100);

/// Both the request and the response of a long poll.
#[derive(Serialize, Deserialize)]
struct Observation {
    leader: Option<NodeId>,
    /// In a request, the index of the requester's map. In a response, that of the committed map.
    map_index: LogIndex,
    /// The committed map, if it is newer than the requester's.
    map: Option<Bytes>,
}

/// A client's cached shard map.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownMap {
    /// The cluster that the map belongs to, or `None` if there is no map. Map indexes of another cluster with the same name are
    /// unrelated.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) map: Arc<ShardMap>,
}

/// Names the map that the client has.
#[derive(Serialize, Deserialize)]
struct MapRequest {
    cluster: Option<ClusterId>,
    map_index: LogIndex,
}

/// The node's cluster, and its committed map if the client's is outdated.
#[derive(Serialize, Deserialize)]
struct MapResponse {
    cluster: Option<ClusterId>,
    map: Option<Bytes>,
}

impl KnownMap {
    /// The request for a newer map.
    pub(crate) fn query(&self) -> impl Serialize + use<> {
        MapRequest {
            cluster: self.cluster,
            map_index: self.map.index(),
        }
    }

    /// The cache after applying a response. Returns `None` if the response is malformed.
    pub(crate) fn updated(&self, response: &[u8]) -> Option<Self> {
        let response: MapResponse = decode(response)?;
        let Some(map) = response.map else {
            return Some(self.clone());
        };
        Some(Self {
            cluster: response.cluster,
            map: Arc::new(decode_map(&map).ok()?),
        })
    }
}

/// Serves a client's request for the committed map. Returns `None` if the request is malformed.
pub(crate) fn serve_map(node: &Node, request: &[u8]) -> Option<Bytes> {
    let request: MapRequest = decode(request)?;
    let cluster = node.status.load().cluster;
    let map = node.routes.load().map.clone();
    let is_newer =
        map.shards() > 0 && (cluster != request.cluster || map.index() > request.map_index);
    Some(encode(&MapResponse {
        cluster,
        map: is_newer.then(|| encode_map(&map)),
    }))
}

/// The member's side of a long poll. Returns `None` if the request is malformed.
pub(crate) async fn serve(node: &Arc<Node>, request: &[u8]) -> Option<Bytes> {
    let request: Observation = decode(request)?;
    let mut changes = node.changes.subscribe();
    let change = async {
        loop {
            let routes = node.routes.load();
            if routes.leader != request.leader || routes.map.index() > request.map_index {
                return;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    };
    // Respond even without a change, so that the requester can detect a dead member.
    let _ = node.environment.timeout(LONG_POLL_TIMEOUT, change).await;
    let routes = node.routes.load();
    let newer = routes.map.index() > request.map_index;
    let response = Observation {
        leader: routes.leader.clone(),
        map_index: routes.map.index(),
        map: newer.then(|| encode_map(&routes.map)),
    };
    Some(encode(&response))
}

/// The non-member's side: long-polls a member for as long as the node runs, and moves to the next one after a failure.
pub(crate) async fn follow(node: Arc<Node>, inputs: mpsc::UnboundedSender<Input>) {
    let mut at = 0;
    while !node.is_stopped() {
        let members = members(&node);
        let Some(peer) = members.get(at % members.len().max(1)) else {
            node.environment.sleep(BACKOFF).await;
            continue;
        };
        match poll_member(&node, peer).await {
            Some(input) => {
                if inputs.send(input).is_err() {
                    return;
                }
            }
            None => {
                at += 1;
                node.environment.sleep(BACKOFF).await;
            }
        }
    }
}

/// The present nodes that have a log.
fn members(node: &Node) -> Vec<PeerAddr> {
    let status = node.status.load();
    let members = status
        .members
        .values()
        .filter(|member| member.is_present() && member.kind != MemberKind::NonMember);
    let peer = |member: &crate::engine::membership::Member| PeerAddr {
        node: Some(member.instance.node.clone()),
        addr: member.addr,
    };
    members.map(peer).collect()
}

async fn poll_member(node: &Node, peer: &PeerAddr) -> Option<Input> {
    let routes = node.routes.load_full();
    let request = Observation {
        leader: routes.leader.clone(),
        map_index: routes.map.index(),
        map: None,
    };
    let kind = StreamKind::Observe;
    let response = send::query(&node.rpc, peer, kind, &request, RESPONSE_TIMEOUT);
    let response: Observation = response.await.ok()?;
    let map = match response.map {
        Some(map) => Arc::new(decode_map(&map).ok()?),
        None => routes.map.clone(),
    };
    Some(Input::Observed {
        leader: response.leader,
        map,
    })
}
