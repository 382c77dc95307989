//! Pulling a node's tags. They are too large for gossip, which carries only their version. A node with an older version pulls
//! them.

use std::time::Duration;

use bytes::Bytes;

use crate::node::Node;
use crate::types::ids::PeerAddr;
use crate::types::tags::Tags;
use crate::wire::{StreamKind, decode, encode};

/// Timeout for pulling a node's tags.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);
/// Largest response: [`MAX_TAGS_BYTES`](crate::limits::MAX_TAGS_BYTES) plus framing.
const MAX_RESPONSE_BYTES: usize = 16 << 10;

/// Fetches a node's tags and their version.
pub(crate) async fn pull_tags(node: &Node, from: &PeerAddr) -> Option<(u64, Tags)> {
    let kind = StreamKind::Tags;
    let call = node
        .rpc
        .call(from, kind, Bytes::new(), MAX_RESPONSE_BYTES, PULL_TIMEOUT);
    let (_, response) = call.await.ok()?;
    let tags = decode(&response);
    if tags.is_none() {
        node.counters.add("malformed tags");
    }
    tags
}

/// Responds with this node's tags and their version.
pub(super) fn serve(node: &Node) -> Bytes {
    let status = node.status.load();
    let version = status
        .members
        .get(&node.instance.node)
        .map_or(0, |own| own.tag_version);
    encode(&(version, status.tags.as_ref()))
}
