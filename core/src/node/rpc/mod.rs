//! The RPCs that peers and clients send to a node. Each is one request and one response, usually on a stream of its own.
//!
//! This file dispatches incoming streams. Each kind of RPC has a file with both its sides, and calls are in [`routing`].

pub(crate) mod cordon;
pub(crate) mod distances;
mod events;
pub(crate) mod history;
pub(crate) mod load;
pub(crate) mod observe;
pub(crate) mod orders;
pub(crate) mod proposals;
pub(crate) mod send;
pub(crate) mod status;
mod tags;
pub(crate) mod weights;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use super::routing::{self, relay};
use super::{Node, moves, progress};
use crate::transport::{BoxFuture, Peer, PeerKind, Stream};
use crate::types::limits::{MAX_FRAME_BYTES, STREAM_DEADLINE};
use crate::wire::{self, Encoded, FrameError, StreamKind, decode, encode};
pub(crate) use send::query_with;
pub(crate) use tags::pull_tags;

/// How often a handler checks whether the requester has stopped waiting.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Counts a message that clients may not send. Logs only at powers of two, so that a client cannot flood the log.
pub(crate) fn reject_client(node: &Node, from: &Peer, what: &str, counter: &'static str) {
    let count = node.counters.add(counter);
    if count.is_power_of_two() {
        tracing::warn!(
            node = %node.instance,
            client = %from.instance.node,
            addr = %from.addr,
            count,
            "rejected {what} from a client: only nodes may send that. If the program should be a node, give it a node certificate"
        );
    }
}

/// Serves one incoming stream.
pub(crate) async fn serve(node: Arc<Node>, from: Peer, stream: Stream) {
    if let Err(error) = try_serve(&node, &from, stream).await {
        node.counters.add("streams that broke");
        tracing::debug!(node = %node.instance, from = %from.instance, %error, "a request on a stream failed");
    }
}

type Error = Box<dyn std::error::Error + Send + Sync>;

async fn try_serve(node: &Arc<Node>, from: &Peer, stream: Stream) -> Result<(), Error> {
    let environment = &node.environment;
    let (kind, mut stream) =
        wire::accept(environment, stream, node.versions, STREAM_DEADLINE).await?;
    if from.kind == PeerKind::Client && !kind.is_for_clients() {
        let what = format!("a {kind:?} stream");
        reject_client(node, from, &what, "streams of clients refused");
        return Ok(());
    }
    if kind == StreamKind::Raft {
        let respond = |request: Bytes| async move {
            let raft = node.raft.load_full()?;
            Some(raft.handle_rpc(from, request).await)
        };
        let serve = wire::serve_all(
            environment,
            stream,
            MAX_FRAME_BYTES,
            STREAM_DEADLINE,
            respond,
        );
        // Boxed: the future is large, and one allocation serves many requests.
        return Ok(Box::pin(serve).await?);
    }
    let request = wire::read_request(environment, &mut stream, MAX_FRAME_BYTES, STREAM_DEADLINE);
    let request = request.await?;
    // Boxed: they are rare, and would enlarge the task of every stream.
    match kind {
        StreamKind::Relay => Ok(Box::pin(relay::forward(node, from, &request, stream)).await?),
        StreamKind::Relayed => Box::pin(serve_relayed(node, from, &request, stream)).await,
        StreamKind::Move => Box::pin(moves::serve(node, &request, stream)).await,
        _ => serve_requests(node, from, kind, request, stream).await,
    }
}

/// Serves a relayed stream as if its origin had opened it.
async fn serve_relayed(
    node: &Arc<Node>,
    via: &Peer,
    request: &[u8],
    stream: Stream,
) -> Result<(), Error> {
    let Some((origin, kind, mut stream)) = relay::accept(node, via, request, stream).await? else {
        return Ok(());
    };
    let environment = &node.environment;
    let request = wire::read_request(environment, &mut stream, MAX_FRAME_BYTES, STREAM_DEADLINE);
    let request = request.await?;
    serve_requests(node, &origin, kind, request, stream).await
}

/// Serves the first request of a stream, and those that follow.
async fn serve_requests(
    node: &Arc<Node>,
    from: &Peer,
    kind: StreamKind,
    mut request: Bytes,
    mut stream: Stream,
) -> Result<(), Error> {
    let environment = &node.environment;
    if kind == StreamKind::Extension {
        let (name, head): (String, Bytes) =
            decode(&request).ok_or("malformed extension request")?;
        let extension = node.extensions.get(&name);
        let extension = extension.ok_or_else(|| format!("this node has no extension {name:?}"))?;
        extension.stream(head, stream).await;
        return Ok(());
    }
    while let Some(mut reused) = respond(node, from, kind, &request, stream).await? {
        let next = wire::read_request(environment, &mut reused, MAX_FRAME_BYTES, STREAM_DEADLINE);
        match next.await {
            Ok(next) => (request, stream) = (next, reused),
            Err(error @ FrameError::TooLarge { .. }) => return Err(error.into()),
            // The stream was closed while idle.
            Err(_) => {
                let _ = reused.send.shutdown().await;
                break;
            }
        }
    }
    Ok(())
}

/// Serves one request. Returns the stream if it can be reused.
async fn respond(
    node: &Arc<Node>,
    from: &Peer,
    kind: StreamKind,
    request: &Bytes,
    mut stream: Stream,
) -> Result<Option<Stream>, Error> {
    let environment = &node.environment;
    let is_call = matches!(kind, StreamKind::Call | StreamKind::ClientCall);
    // A node that is leaving waits for these responses.
    let is_waited_for = is_call || kind == StreamKind::Order;
    let _open = is_waited_for.then(|| node.open_calls.enter());
    // Boxed individually. Otherwise every request would move a future as large as the largest handler.
    let mut served: BoxFuture<'_, Option<Encoded>> = match kind {
        // These long-lived streams are served above.
        StreamKind::Raft
        | StreamKind::Extension
        | StreamKind::Relay
        | StreamKind::Relayed
        | StreamKind::Move => boxed(ready(None)),
        StreamKind::Call => Box::pin(routing::serve(node, from, request)),
        StreamKind::Propose => boxed(proposals::serve(node, request)),
        StreamKind::Tags => boxed(ready(Some(tags::serve(node)))),
        StreamKind::Observe => boxed(observe::serve(node, request)),
        StreamKind::ClientCall => Box::pin(routing::serve_client(node, from, request)),
        StreamKind::Weights => boxed(weights::serve(node, request)),
        StreamKind::Cordon => boxed(cordon::serve(node, from, request)),
        StreamKind::Status => boxed(ready(Some(encode(&status::of(node))))),
        StreamKind::Clock => boxed(ready(Some(encode(&node.clock_reading())))),
        StreamKind::Map => boxed(ready(observe::serve_map(node, request))),
        StreamKind::History => boxed(ready(Some(history::serve(node, request)))),
        StreamKind::Order => boxed(orders::serve(node, from, request)),
        StreamKind::Leave => boxed(ready(Some(orders::leave(node)))),
        StreamKind::Events => boxed(events::serve(node, request)),
        StreamKind::Distances => boxed(distances::serve(node, request)),
        StreamKind::Probe => boxed(progress::probe::serve(node, &from.instance.node, request)),
        StreamKind::Load => boxed(ready(Some(load::serve(node)))),
    };
    let response = loop {
        if let Some(response) = environment.timeout(CANCEL_POLL_INTERVAL, &mut served).await {
            break response;
        }
        if wire::is_abandoned(&mut stream) {
            if kind == StreamKind::Order {
                // Cancel it: the operator has given up, and would not expect it to take effect later.
                return Ok(None);
            }
            // Free the stream but finish the request: a retry may ask for its outcome.
            drop(stream);
            served.await;
            return Ok(None);
        }
    };
    let malformed = || format!("{kind:?}: the request is malformed or not for this node");
    let response = response.ok_or_else(malformed)?;
    let response = response.content();
    let is_last = wire::is_last(kind, request.len()) || wire::is_last(kind, response.len());
    let is_pooled = is_call || kind == StreamKind::Propose;
    let is_reused = is_pooled && !is_last;
    let send = async {
        wire::write_frame_after(&mut *stream.send, &[], response).await?;
        if !is_reused {
            stream.send.shutdown().await?;
        }
        Ok(())
    };
    let sent = environment.timeout(STREAM_DEADLINE, send).await;
    sent.unwrap_or(Err(FrameError::TimedOut))?;
    Ok(is_reused.then_some(stream))
}

fn boxed<'a>(
    served: impl Future<Output = Option<Bytes>> + Send + 'a,
) -> BoxFuture<'a, Option<Encoded>> {
    Box::pin(async { served.await.map(Encoded::from) })
}
