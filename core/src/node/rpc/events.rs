//! What has happened on a node, for clients that ask again and again.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::broadcast;

use crate::node::Node;
use crate::wire::{decode, encode};

/// How long the node waits for something to happen before it answers that nothing has.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Events after the one of this number, at once if there are any; `None`: the bytes are no number.
pub(crate) async fn serve(node: &Arc<Node>, request: &[u8]) -> Option<Bytes> {
    let after: u64 = decode(request)?;
    let next = {
        let events = node.events.lock().unwrap_or_else(PoisonError::into_inner);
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
