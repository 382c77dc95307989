//! Streams that reach a node through a third one (rule C8).
//!
//! The origin opens a [`StreamKind::Relay`] stream to the relay, which opens a [`StreamKind::Relayed`] stream to the target and
//! connects the two. The target confirms through the relay. From then on the stream carries what a direct one would.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::clocks::ClockReading;
use super::links;
use crate::node::Node;
use crate::transport::{Peer, PeerKind, Stream};
use crate::types::ids::{Instance, NodeId, PeerAddr};
use crate::types::limits::{MAX_FRAME_BYTES, STREAM_DEADLINE};
use crate::types::versions::VersionRange;
use crate::wire::{self, FrameError, StreamKind, decode, encode, read_frame, write_frame};

/// Timeout for setting up a relayed stream, which may need a new connection on each of its two legs.
pub(super) const SETUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of an encoded [`Confirmation`].
const MAX_CONFIRMATION_BYTES: usize = 256;

/// What a relayed stream is for. Nothing else is relayed, so neither is a request to relay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// Only the confirmation is wanted.
    Probe,
    Call,
    Extension,
}

/// From the origin to the relay.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RelayRequest {
    target: NodeId,
    purpose: Purpose,
    /// The protocol versions that the origin supports.
    versions: VersionRange,
}

/// From the relay to the target: the origin, as the relay's transport authenticated it, and its request.
pub(super) type RelayedRequest = (Instance, RelayRequest);

/// From the target to the origin.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Confirmation {
    instance: Instance,
    /// The version that origin and target speak on this stream.
    version: u8,
    clock: ClockReading,
}

/// Opens a stream to `to` through `relay`, and records the target's clock. Returns only after the target has confirmed, so no
/// call is sent to a dead one.
pub(super) async fn connect(
    node: &Node,
    to: &PeerAddr,
    relay: &PeerAddr,
    purpose: Purpose,
) -> Result<(Peer, Stream), String> {
    let request = RelayRequest {
        target: to.node.clone().ok_or("the target has no name")?,
        purpose,
        versions: node.versions,
    };
    let confirmed = async {
        let mut stream = open(node, relay, purpose, StreamKind::Relay, &encode(&request)).await?;
        let frame = read_frame(&mut *stream.recv, MAX_CONFIRMATION_BYTES).await;
        let frame = frame.map_err(|_| "it cannot reach the target".to_owned())?;
        let confirmation = decode(&frame).filter(|confirmation: &Confirmation| {
            confirmation.instance.node == request.target
                && node.versions.contains(confirmation.version)
        });
        Ok((confirmation.ok_or("invalid confirmation")?, stream))
    };
    let confirmed = node.environment.timeout(SETUP_TIMEOUT, confirmed).await;
    let (confirmation, stream) = confirmed
        .unwrap_or_else(|| Err("timed out".to_owned()))
        .map_err(|reason| format!("relay {}: {reason}", relay.addr))?;
    let (instance, now) = (confirmation.instance, node.environment.now());
    node.clocks.record(&instance, confirmation.clock, now);
    let peer = Peer {
        instance,
        kind: PeerKind::Node,
        version: confirmation.version,
        addr: to.addr,
    };
    Ok((peer, stream))
}

/// Opens one leg. It counts against the limits for that peer, so that raft always finds a free stream.
async fn open(
    node: &Node,
    to: &PeerAddr,
    purpose: Purpose,
    kind: StreamKind,
    request: &[u8],
) -> Result<Stream, String> {
    let permit = match purpose {
        Purpose::Probe => None,
        Purpose::Call => Some(node.rpc.acquire(to, Some("relayed calls")).await),
        Purpose::Extension => Some(node.rpc.acquire_stream(to).await),
    };
    let connected = node.rpc.connect_as_call(to).await;
    let (peer, mut stream) = connected.map_err(|error| error.to_string())?;
    let opened = wire::open_with(&mut stream, kind, peer.version, request).await;
    opened.map_err(|error| error.to_string())?;
    Ok(match permit {
        Some(permit) => permit.held_by(stream),
        None => stream,
    })
}

/// The relay's side: connects the origin's stream with a direct one to the target, until both have closed.
pub(crate) async fn forward(
    node: &Node,
    from: &Peer,
    request: &[u8],
    origin: Stream,
) -> Result<(), String> {
    let request: RelayRequest = decode(request).ok_or("invalid request to relay")?;
    let to = node.routes.load().addrs.get(&request.target).cloned();
    let to = to.filter(|_| request.target != node.instance.node);
    let to = to.ok_or_else(|| format!("{} is not a peer of this node", request.target))?;
    let purpose = request.purpose;
    let request = encode::<RelayedRequest>(&(from.instance.clone(), request));
    let opened = open(node, &to, purpose, StreamKind::Relayed, &request);
    let opened = node.environment.timeout(SETUP_TIMEOUT, opened).await;
    let target = opened.ok_or("timed out opening a stream to the target")??;
    if purpose == Purpose::Extension {
        node.counters.add("streams relayed for other nodes");
        // Each direction closes independently: a side that stops reading may still have bytes in flight.
        tokio::join!(
            copy_bytes(origin.recv, target.send),
            copy_bytes(target.recv, origin.send)
        );
        return Ok(());
    }
    let copied = tokio::select! {
        biased;
        copied = copy_frames(node, target.recv, origin.send) => copied,
        Err(error) = copy_frames(node, origin.recv, target.send) => Err(error),
    };
    copied.map_err(|error| error.to_string())
}

type Reader = Box<dyn AsyncRead + Send + Unpin>;
type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// A failure drops both halves, which passes the reset on.
async fn copy_bytes(mut from: Reader, mut to: Writer) {
    if tokio::io::copy(&mut from, &mut to).await.is_ok() {
        let _ = to.shutdown().await;
    }
}

/// Copies whole frames: a transport recognizes large messages by the size of a write, and sends raft's messages before them.
async fn copy_frames(node: &Node, mut from: Reader, mut to: Writer) -> Result<(), FrameError> {
    loop {
        let frame = match read_frame(&mut *from, MAX_FRAME_BYTES).await {
            Err(FrameError::Ended) => {
                // Fails if the receiver has all that it needs, and has dropped its half.
                let _ = to.shutdown().await;
                return Ok(());
            }
            frame => frame?,
        };
        let written = write_frame(&mut *to, &frame);
        let written = node.environment.timeout(STREAM_DEADLINE, written).await;
        written.unwrap_or(Err(FrameError::TimedOut))?;
    }
}

/// The target's side: confirms the stream. Returns it with its origin and kind, unless it was a probe.
pub(crate) async fn accept(
    node: &Arc<Node>,
    relay: &Peer,
    request: &[u8],
    mut stream: Stream,
) -> Result<Option<(Peer, StreamKind, Stream)>, String> {
    let (origin, request): RelayedRequest = decode(request).ok_or("invalid relayed request")?;
    let version = node.versions.common(request.versions).ok();
    let version = version.ok_or("no protocol version in common with the origin")?;
    if request.target != node.instance.node || origin.node == node.instance.node {
        return Err("the relayed stream is not for this node".to_owned());
    }
    let confirmation = encode(&Confirmation {
        instance: node.instance.clone(),
        version,
        clock: node.clock_reading(),
    });
    let environment = &node.environment;
    let confirmed = wire::respond_on(environment, &mut stream, &confirmation, STREAM_DEADLINE);
    confirmed.await.map_err(|error| error.to_string())?;
    let kind = match request.purpose {
        Purpose::Probe => {
            let _ = stream.send.shutdown().await;
            return Ok(None);
        }
        Purpose::Call => StreamKind::Call,
        Purpose::Extension => StreamKind::Extension,
    };
    links::adopt(node, &origin.node, &relay.instance.node);
    let origin = Peer {
        instance: origin,
        kind: PeerKind::Node,
        version,
        addr: relay.addr,
    };
    Ok(Some((origin, kind, stream)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::BootId;
    use crate::types::time::Time;

    #[test]
    fn the_encoding_is_stable() {
        let instance = |name| Instance {
            node: NodeId::new(name).unwrap(),
            boot: BootId(7),
        };
        let purposes = [Purpose::Probe, Purpose::Call, Purpose::Extension];
        for (byte, purpose) in (0..).zip(purposes) {
            let request = RelayRequest {
                target: instance("c").node,
                purpose,
                versions: VersionRange {
                    oldest: 1,
                    newest: 4,
                },
            };
            let relayed = encode::<RelayedRequest>(&(instance("a"), request));
            assert_eq!(relayed[..], [1, b'a', 7, 1, b'c', byte, 1, 4]);
        }
        let confirmation = Confirmation {
            instance: instance("c"),
            version: 4,
            clock: ClockReading {
                now: Time(9),
                error: 0.0,
            },
        };
        assert_eq!(
            &encode(&confirmation)[..],
            b"\x01c\x07\x04\x09\0\0\0\0\0\0\0\0"
        );
    }
}
