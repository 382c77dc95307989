//! What a stream of the kind [`StreamKind::Move`] carries: an [`Opening`], and then frames that depend on it.
//!
//! | opening | the opener sends | its peer sends |
//! | --- | --- | --- |
//! | `Prepare` | | an empty frame when it is done |
//! | `Bulk` | an empty frame after each [window](super::pace) of state | a part for each shard, then an empty frame |
//! | `Deliver` | a part for each shard and service | first its services and a mark for each shard and service, last an empty frame |
//!
//! A part is a frame with an optional [`Header`], followed by the bytes of the state.

use std::time::Duration;

use bytes::{BufMut, Bytes};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;

use super::Error;
use super::pace::Pace;
use crate::engine::io::Round;
use crate::node::Node;
use crate::transport::Stream;
use crate::types::ids::{Epoch, Instance, LogIndex, ShardId};
use crate::types::limits::{MAX_EXPORT_BYTES, MAX_MARK_BYTES, MAX_TRANSFER_BYTES, STREAM_DEADLINE};
use crate::types::moves::Exported;
use crate::wire::{self, StreamKind, decode, encode};

/// Largest frame without state: a mark and its header.
const MAX_MESSAGE_BYTES: usize = MAX_MARK_BYTES + 64;

#[derive(Serialize, Deserialize)]
pub(super) enum Opening {
    /// From the leader to a next owner.
    Prepare(List),
    /// From a next owner to the present one.
    Bulk {
        service: String,
        shards: Vec<(ShardId, Epoch)>,
    },
    /// From an owner that has drained these shards to their owner in `proposal`.
    Deliver {
        proposal: LogIndex,
        shards: Vec<(ShardId, Epoch)>,
    },
}

/// The shards that a node is about to get.
#[derive(Serialize, Deserialize)]
pub(super) struct List {
    pub(super) round: Round,
    /// How long the leader waits at most.
    #[serde(with = "crate::types::timing::nanos")]
    pub(super) timeout: Duration,
    pub(super) shards: Vec<(ShardId, Epoch)>,
}

/// Identifies a bulk to the node that exported it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Mark {
    /// See [`Ledger::holding`](super::ledger::Ledger::holding).
    pub(super) holding: u64,
    /// The service's own mark.
    pub(super) bytes: Bytes,
}

#[derive(Serialize, Deserialize)]
struct Header {
    len: u32,
    is_changes: bool,
    mark: Option<Mark>,
}

/// One service's state of one shard.
pub(super) struct Part {
    pub(super) bytes: Bytes,
    pub(super) is_changes: bool,
    pub(super) mark: Option<Mark>,
    /// Counts received bytes against [`MAX_TRANSFER_BYTES`].
    pub(super) _memory: Option<OwnedSemaphorePermit>,
}

impl Part {
    /// `holding` is given for a bulk, which needs its mark.
    pub(super) fn new(exported: Exported, holding: Option<u64>) -> Self {
        let mark = holding.zip(exported.mark);
        Self {
            bytes: exported.bytes,
            is_changes: exported.is_changes,
            mark: mark.map(|(holding, bytes)| Mark { holding, bytes }),
            _memory: None,
        }
    }
}

/// Opens a stream to this incarnation.
pub(super) async fn open(node: &Node, to: &Instance, opening: &Opening) -> Result<Stream, Error> {
    let addr = node.routes.load().addrs.get(&to.node).cloned();
    let addr = addr.ok_or("its address is not known")?;
    let (peer, mut stream) = node.rpc.connect_as_call(&addr).await?;
    if peer.instance != *to {
        return Err("it has restarted".into());
    }
    wire::open_with(
        &mut stream,
        StreamKind::Move,
        peer.version,
        &encode(opening),
    )
    .await?;
    Ok(stream)
}

/// Runs a step of the stream, unless the peer stalls.
pub(super) async fn within<T, E: Into<Error>>(
    node: &Node,
    timeout: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, Error> {
    let result = node.environment.timeout(timeout, step).await;
    result.ok_or("it timed out")?.map_err(Into::into)
}

pub(super) async fn write(stream: &mut Stream, message: &impl Serialize) -> Result<(), Error> {
    Ok(wire::write_frame(&mut *stream.send, &encode(message)).await?)
}

pub(super) async fn read<T: DeserializeOwned>(stream: &mut Stream) -> Result<T, Error> {
    let frame = wire::read_frame(&mut *stream.recv, MAX_MESSAGE_BYTES).await?;
    Ok(decode(&frame).ok_or("a message is malformed")?)
}

/// Sends the empty frame that ends a response. A stream that is merely dropped is reset, which discards what is in flight.
pub(super) async fn finish(node: &Node, mut stream: Stream) -> Result<(), Error> {
    let finish = async {
        write(&mut stream, &()).await?;
        Ok::<_, Error>(stream.send.shutdown().await?)
    };
    within(node, STREAM_DEADLINE, finish).await
}

/// Returns when the transport has taken the last byte, so the sender is never far ahead of the receiver.
pub(super) async fn write_part(
    node: &Node,
    stream: &mut Stream,
    part: Option<Part>,
    pace: &mut Pace,
) -> Result<(), Error> {
    let Some(part) = part else {
        return within(node, STREAM_DEADLINE, write(stream, &None::<Header>)).await;
    };
    let header = Header {
        len: u32::try_from(part.bytes.len())?,
        is_changes: part.is_changes,
        mark: part.mark,
    };
    within(node, STREAM_DEADLINE, write(stream, &Some(header))).await?;
    let mut rest = &part.bytes[..];
    while !rest.is_empty() {
        let piece;
        (piece, rest) = rest.split_at(pace.next_piece(rest.len()));
        let send = async {
            stream.send.write_all(piece).await?;
            stream.send.flush().await?;
            if pace.fills_window(piece.len()) {
                read::<()>(stream).await?;
                pace.pause(&node.environment).await;
            }
            Ok::<_, Error>(())
        };
        within(node, STREAM_DEADLINE, send).await?;
    }
    Ok(())
}

pub(super) async fn read_part(
    node: &Node,
    stream: &mut Stream,
    pace: &mut Pace,
) -> Result<Option<Part>, Error> {
    let Some(header) = read::<Option<Header>>(stream).await? else {
        return Ok(None);
    };
    let memory = node.moves.memory.clone().try_acquire_many_owned(header.len);
    let memory = memory.map_err(|_| {
        format!("more than {MAX_TRANSFER_BYTES} bytes of state would move to this node at once")
    })?;
    let len = header.len as usize;
    if len > MAX_EXPORT_BYTES {
        return Err(
            format!("a state has {len} bytes, and at most {MAX_EXPORT_BYTES} are allowed").into(),
        );
    }
    // The permit covers this allocation.
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let piece = pace.next_piece(len - bytes.len());
        let read = stream.recv.read_buf(&mut (&mut bytes).limit(piece)).await?;
        if read == 0 {
            return Err(wire::FrameError::CutOff.into());
        }
        if pace.fills_window(read) {
            write(stream, &()).await?;
        }
    }
    Ok(Some(Part {
        bytes: bytes.into(),
        is_changes: header.is_changes,
        mark: header.mark,
        _memory: Some(memory),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::Term;

    #[test]
    fn golden_bytes() {
        let shards = || vec![(ShardId(3), Epoch(4))];
        let list = List {
            round: (Term(1), 2),
            timeout: Duration::from_nanos(9),
            shards: shards(),
        };
        assert_eq!(
            encode(&Opening::Prepare(list)),
            b"\0\x01\x02\x09\x01\x03\x04"[..]
        );
        let (service, proposal) = ("s".to_owned(), LogIndex(7));
        let bulk = Opening::Bulk {
            service,
            shards: shards(),
        };
        assert_eq!(encode(&bulk), b"\x01\x01s\x01\x03\x04"[..]);
        let deliver = Opening::Deliver {
            proposal,
            shards: shards(),
        };
        assert_eq!(encode(&deliver), b"\x02\x07\x01\x03\x04"[..]);
        let header = Header {
            len: 5,
            is_changes: true,
            mark: Some(Mark {
                holding: 6,
                bytes: "m".into(),
            }),
        };
        assert_eq!(encode(&Some(header)), b"\x01\x05\x01\x01\x06\x01m"[..]);
    }
}
