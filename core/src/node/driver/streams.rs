//! Receives from the transport. Each stream is served by its own task, so that none blocks another.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::engine::Input;
use crate::node::Node;
use crate::node::rpc::{reject_client, serve};
use crate::runtime::Environment;
use crate::transport::{Incoming, Peer, PeerKind, Stream};
use crate::types::limits::STREAM_DEADLINE;
use crate::wire::StreamKind;

/// Dispatches datagrams and streams until the transport or the driver stops. An essential task.
#[allow(clippy::disallowed_methods, reason = "within the node's environment")]
pub(super) async fn receive(
    node: Arc<Node>,
    mut incoming: mpsc::Receiver<Incoming>,
    datagrams: mpsc::Sender<(Peer, Bytes)>,
    inputs: mpsc::UnboundedSender<Input>,
) {
    let essential = Environment::current();
    let mut tasks = JoinSet::new();
    let mut unknown = FuturesUnordered::new();
    loop {
        let next = tokio::select! {
            biased;
            Some(peeked) = unknown.next() => {
                let Some((is_raft, from, stream)) = peeked else {
                    node.counters.add("streams that broke");
                    continue;
                };
                let served = serve(node.clone(), from, stream);
                match is_raft {
                    true => tasks.spawn(essential.task(served.boxed())),
                    false => tasks.spawn(node.environment.scope(served)),
                };
                continue;
            }
            next = incoming.recv() => next,
            Some(_) = tasks.join_next() => continue,
            () = datagrams.closed() => return,
        };
        match next {
            None => return,
            Some(Incoming::Datagram { from, .. }) if from.kind == PeerKind::Client => {
                reject_client(&node, &from, "a datagram", "datagrams of clients refused");
            }
            Some(Incoming::Datagram { from, payload }) => {
                if datagrams.try_send((from, payload)).is_err() {
                    node.counters.add("datagrams dropped by a busy driver");
                }
            }
            Some(Incoming::Stream { from, stream }) if from.kind == PeerKind::Node => {
                unknown.push(peek(&node.environment, from, stream));
            }
            Some(Incoming::Stream { from, stream }) => {
                tasks.spawn(node.environment.scope(serve(node.clone(), from, stream)));
            }
            Some(Incoming::Superseded { by }) => {
                // Fails only once the driver has stopped.
                let _ = inputs.send(Input::Superseded { by });
            }
        }
    }
}

/// Peeks whether the stream carries raft's messages, and so needs an essential task. Returns `None` if it broke or timed out.
async fn peek(
    environment: &Environment,
    from: Peer,
    Stream { send, mut recv }: Stream,
) -> Option<(bool, Peer, Stream)> {
    let kind = environment.timeout(STREAM_DEADLINE, recv.read_u8());
    let kind = kind.await?.ok()?;
    let recv = Box::new(Cursor::new([kind]).chain(recv));
    Some((kind == StreamKind::Raft as u8, from, Stream { send, recv }))
}
