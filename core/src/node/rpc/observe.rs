//! How non-members and clients, which have no log, learn the shard map.
//!
//! A non-member long-polls members for changes of leader and map; [`follow`](crate::node::follow) chooses them. A client queries a node
//! when it has no map or an outdated one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::engine::map::encoding::{decode_map, encode_map};
use crate::node::Node;
use crate::types::ids::{ClusterId, Instance, LogIndex, NodeId, PeerAddr};
use crate::types::limits::MAX_FRAME_BYTES;
use crate::types::shard_map::ShardMap;
use crate::wire::{StreamKind, decode, encode};

/// How long a member waits for a change before it responds without one.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// [`LONG_POLL_TIMEOUT`] plus a generous round trip.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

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

/// What one incarnation of a member has told a non-member.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) from: Instance,
    pub(crate) leader: Option<NodeId>,
    /// The cluster of the map. `None` while the member has no map.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) map: Arc<ShardMap>,
}

/// The non-member's side of a long poll: waits briefly for the member to know more than in its `previous` report.
///
/// Returns `None` if the member does not respond, or has restarted since.
pub(crate) async fn poll(node: &Node, peer: &PeerAddr, previous: Option<Report>) -> Option<Report> {
    let ask =
        |kind, request| (node.rpc).call(peer, kind, request, MAX_FRAME_BYTES, RESPONSE_TIMEOUT);
    let known = previous.as_ref();
    let request = Observation {
        leader: known.and_then(|known| known.leader.clone()),
        map_index: known.map_or(LogIndex(0), |known| known.map.index()),
        map: None,
    };
    let (member, response) = ask(StreamKind::Observe, encode(&request)).await.ok()?;
    let response: Observation = decode(&response)?;
    let mut report = previous.unwrap_or_else(|| Report {
        from: member.instance.clone(),
        leader: None,
        cluster: None,
        map: Arc::default(),
    });
    report.leader = response.leader;
    if let Some(map) = response.map {
        report.map = Arc::new(decode_map(&map).ok()?);
    }
    // An observation does not name the cluster. That of an incarnation is fixed once it has a map, so it is asked for once.
    if report.cluster.is_none() && report.map.shards() > 0 {
        let request = MapRequest {
            cluster: node.status.load().cluster,
            map_index: LogIndex(u64::MAX),
        };
        let (again, response) = ask(StreamKind::Map, encode(&request)).await.ok()?;
        let response = decode::<MapResponse>(&response).filter(|_| again.instance == report.from);
        report.cluster = Some(response?.cluster?);
    }
    (member.instance == report.from).then_some(report)
}
