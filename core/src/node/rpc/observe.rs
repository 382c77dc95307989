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
const PATIENCE: Duration = Duration::from_secs(1);
/// How long the asker waits: the member's patience and a generous round trip.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Pause before another member is asked when nobody answered.
const PAUSE: Duration = Duration::from_millis(100);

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
struct MapQuestion {
    cluster: Option<ClusterId>,
    map_index: LogIndex,
}

/// The node's cluster, and the map in force there, if the client has an older one.
#[derive(Serialize, Deserialize)]
struct MapAnswer {
    cluster: Option<ClusterId>,
    map: Option<Bytes>,
}

impl KnownMap {
    /// Asks for a newer one.
    pub(crate) fn question(&self) -> impl Serialize + use<> {
        MapQuestion {
            cluster: self.cluster,
            map_index: self.map.index(),
        }
    }

    /// What is known after the answer. `None`: the bytes are no answer.
    pub(crate) fn updated(&self, answer: &[u8]) -> Option<Self> {
        let answer: MapAnswer = decode(answer)?;
        let Some(map) = answer.map else {
            return Some(self.clone());
        };
        Some(Self {
            cluster: answer.cluster,
            map: Arc::new(decode_map(&map).ok()?),
        })
    }
}

/// Tells a client the map in force; `None`: the bytes are no question.
pub(crate) fn serve_map(node: &Node, request: &[u8]) -> Option<Bytes> {
    let asked: MapQuestion = decode(request)?;
    let cluster = node.status.load().cluster;
    let map = node.routes.load().map.clone();
    let is_newer = map.shards() > 0 && (cluster != asked.cluster || map.index() > asked.map_index);
    Some(encode(&MapAnswer {
        cluster,
        map: is_newer.then(|| encode_map(&map)),
    }))
}

/// The member's side; `None`: the bytes are no question.
pub(crate) async fn serve(node: &Arc<Node>, request: &[u8]) -> Option<Bytes> {
    let asked: Observation = decode(request)?;
    let mut changes = node.changes.subscribe();
    let change = async {
        loop {
            let routes = node.routes.load();
            if routes.leader != asked.leader || routes.map.index() > asked.map_index {
                return;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    };
    // In the end it is answered either way, so that a silent member is noticed.
    let _ = node.environment.timeout(PATIENCE, change).await;
    let routes = node.routes.load();
    let newer = routes.map.index() > asked.map_index;
    let answer = Observation {
        leader: routes.leader.clone(),
        map_index: routes.map.index(),
        map: newer.then(|| encode_map(&routes.map)),
    };
    Some(encode(&answer))
}

/// The non-member's side: asks one member after another, for as long as the node runs.
pub(crate) async fn follow(node: Arc<Node>, facts: mpsc::UnboundedSender<Input>) {
    let mut at = 0;
    while !node.is_stopped() {
        let members = members(&node);
        let Some(peer) = members.get(at % members.len().max(1)) else {
            node.environment.sleep(PAUSE).await;
            continue;
        };
        match ask(&node, peer).await {
            Some(input) => {
                if facts.send(input).is_err() {
                    return;
                }
            }
            None => {
                at += 1;
                node.environment.sleep(PAUSE).await;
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

async fn ask(node: &Node, peer: &PeerAddr) -> Option<Input> {
    let routes = node.routes.load_full();
    let question = Observation {
        leader: routes.leader.clone(),
        map_index: routes.map.index(),
        map: None,
    };
    let kind = StreamKind::Observe;
    let asked = send::ask(&node.rpc, peer, kind, &question, ANSWER_WITHIN);
    let answer: Observation = asked.await.ok()?;
    let map = match answer.map {
        Some(map) => Arc::new(decode_map(&map).ok()?),
        None => routes.map.clone(),
    };
    Some(Input::Observed {
        leader: answer.leader,
        map,
    })
}
