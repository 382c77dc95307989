//! How those who have no log learn the map. A non-member asks a member for leader and map and is answered when they
//! change; a client asks when it has none, or an old one.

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

/// How long a member waits for a change before it answers that there is none.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the asker waits: the member's patience and a generous round trip.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before another member is asked when nobody answered.
const BACKOFF: Duration = Duration::from_millis(100);

/// Question and answer.
#[derive(Serialize, Deserialize)]
struct Observation {
    leader: Option<NodeId>,
    /// Index of the map that the asker has; in the answer, of the map that is in force.
    map_index: LogIndex,
    /// The map in force, where it is newer than the asker's.
    map: Option<Bytes>,
}

/// What a client knows of the map.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownMap {
    /// Of which cluster: another one of the same name counts its maps from the beginning. `None`: it knows no map.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) map: Arc<ShardMap>,
}

/// A client's question: which map it has.
#[derive(Serialize, Deserialize)]
struct MapRequest {
    cluster: Option<ClusterId>,
    map_index: LogIndex,
}

/// The node's cluster, and the map in force there, if the client has an older one.
#[derive(Serialize, Deserialize)]
struct MapResponse {
    cluster: Option<ClusterId>,
    map: Option<Bytes>,
}

impl KnownMap {
    /// Asks for a newer one.
    pub(crate) fn query(&self) -> impl Serialize + use<> {
        MapRequest {
            cluster: self.cluster,
            map_index: self.map.index(),
        }
    }

    /// What is known after the answer. `None`: the bytes are no answer.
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

/// Tells a client the map in force; `None`: the bytes are no question.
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

/// The member's side; `None`: the bytes are no question.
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
    // In the end it is answered either way, so that a silent member is noticed.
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

/// The non-member's side: asks one member after another, for as long as the node runs.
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

/// Those who have a log, and are there.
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
