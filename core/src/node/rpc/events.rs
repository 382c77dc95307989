//! Long polling of a node's event log by clients.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::broadcast;

use crate::node::Node;
use crate::types::sync::lock;
use crate::wire::{decode, encode};

/// How long the node waits for an event before it responds with none.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Responds with the events after the requested number, at once if there are any. Returns `None` if the request is malformed.
pub(crate) async fn serve(node: &Arc<Node>, request: &[u8]) -> Option<Bytes> {
    let after: u64 = decode(request)?;
    let next = {
        let events = lock(&node.events);
        events.as_ref().map(broadcast::Sender::subscribe)
    };
    let mut events = node.event_log.after(after);
    if let Some(mut next) = next.filter(|_| events.is_empty()) {
        node.environment
            .timeout(LONG_POLL_TIMEOUT, next.recv())
            .await;
        events = node.event_log.after(after);
    }
    Some(encode(&events))
}
