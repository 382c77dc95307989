//! The header of a stream: its kind and protocol version.

use std::io;
use std::time::Duration;

use tokio::io::AsyncReadExt;

use super::frame::{Content, FrameError, write_frame_after};
use crate::runtime::Environment;
use crate::transport::Stream;
use crate::types::versions::VersionRange;

/// The purpose of a stream, sent as its first byte. A value is never reused, and 0 is never used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum StreamKind {
    /// Raft: votes, entries, snapshots.
    Raft = 1,
    /// A request to the owner of a shard.
    Call = 2,
    /// A node's tags, pulled when their gossiped version differs.
    Tags = 3,
    /// An application's proposal, forwarded to the leader.
    Propose = 4,
    /// A non-member that follows the shard map.
    Observe = 5,
    /// A client's request, which the receiving node forwards to the owner.
    ClientCall = 6,
    /// A node's current status. Open to clients.
    Status = 7,
    /// The weights of all shards, forwarded to the leader.
    Weights = 8,
    /// Cordons: nodes forward changes to the leader, and clients request them.
    Cordon = 9,
    /// A reading of a node's clock. Open to clients.
    Clock = 10,
    /// The committed shard map, for clients.
    Map = 11,
    /// A byte stream to an [extension](crate::node::extension). Used only between nodes that have the extension.
    Extension = 12,
    /// The history of the shard map. Open to clients.
    History = 13,
    /// An operator's order, which a node forwards to the leader.
    Order = 14,
    /// The leader's instruction to a node to leave.
    Leave = 15,
    /// A node's event log. Open to clients.
    Events = 16,
    /// The load of a node's shards.
    Load = 17,
    /// A request to connect this stream with one to a third node.
    Relay = 18,
    /// A stream that the peer relays for a third node.
    Relayed = 19,
    /// The preparation of a move, or the transfer of shards' state.
    Move = 20,
    /// A voter's round trips to the other voters.
    Distances = 21,
    /// A stalled node's question whether this one works.
    Probe = 22,
}

impl StreamKind {
    /// Whether clients may open such a stream; all others are for nodes.
    pub fn is_for_clients(self) -> bool {
        matches!(
            self,
            Self::ClientCall
                | Self::Status
                | Self::Cordon
                | Self::Clock
                | Self::Map
                | Self::History
                | Self::Order
                | Self::Events
        )
    }

    /// The kind with this first byte.
    pub fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Raft),
            2 => Some(Self::Call),
            3 => Some(Self::Tags),
            4 => Some(Self::Propose),
            5 => Some(Self::Observe),
            6 => Some(Self::ClientCall),
            7 => Some(Self::Status),
            8 => Some(Self::Weights),
            9 => Some(Self::Cordon),
            10 => Some(Self::Clock),
            11 => Some(Self::Map),
            12 => Some(Self::Extension),
            13 => Some(Self::History),
            14 => Some(Self::Order),
            15 => Some(Self::Leave),
            16 => Some(Self::Events),
            17 => Some(Self::Load),
            18 => Some(Self::Relay),
            19 => Some(Self::Relayed),
            20 => Some(Self::Move),
            21 => Some(Self::Distances),
            22 => Some(Self::Probe),
            _ => None,
        }
    }
}

/// Why an incoming stream is rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AcceptError {
    /// A kind that this release does not have.
    #[error("stream kind {0} is unknown")]
    UnknownKind(u8),
    /// A version of the protocol that this node does not speak.
    #[error("stream of protocol version {0}, which this node does not speak")]
    UnknownVersion(u8),
    /// The peer closed the stream before its header was complete.
    #[error("the stream ended within its header")]
    CutOff,
    /// The header did not arrive in time.
    #[error("the stream's header did not arrive in time")]
    TimedOut,
    /// The stream broke.
    #[error("the stream broke within its header: {0}")]
    Broken(io::ErrorKind),
}

/// Writes the header of a new stream together with its first frame.
pub(crate) async fn open_with(
    stream: &mut Stream,
    kind: StreamKind,
    version: u8,
    frame: &[u8],
) -> Result<(), FrameError> {
    write_frame_after(
        &mut *stream.send,
        &header(kind, version),
        Content::Plain(frame),
    )
    .await
}

/// The header of a stream: kind, version.
pub(super) fn header(kind: StreamKind, version: u8) -> [u8; 2] {
    [kind as u8, version]
}

/// Reads the header of an incoming stream, which must be in one of `versions`. Waits at most `deadline` by the node's clock.
///
/// On an error the stream is dropped, which the opener sees as a reset.
pub async fn accept(
    environment: &Environment,
    mut stream: Stream,
    versions: VersionRange,
    deadline: Duration,
) -> Result<(StreamKind, Stream), AcceptError> {
    let mut head = [0; 2];
    match environment
        .timeout(deadline, stream.recv.read_exact(&mut head))
        .await
    {
        None => return Err(AcceptError::TimedOut),
        Some(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(AcceptError::CutOff);
        }
        Some(Err(error)) => return Err(AcceptError::Broken(error.kind())),
        Some(Ok(_)) => {}
    }
    let [kind, version] = head;
    if !versions.contains(version) {
        return Err(AcceptError::UnknownVersion(version));
    }
    let kind = StreamKind::from_byte(kind).ok_or(AcceptError::UnknownKind(kind))?;
    Ok((kind, stream))
}

#[cfg(test)]
pub(super) mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// The two ends of a stream that hold at most `capacity` bytes in each direction.
    pub(in crate::wire) fn pair(capacity: usize) -> (Stream, Stream) {
        let (ours, theirs) = tokio::io::duplex(capacity);
        let split = |end| {
            let (recv, send) = tokio::io::split(end);
            Stream {
                send: Box::new(send),
                recv: Box::new(recv),
            }
        };
        (split(ours), split(theirs))
    }

    const PATIENCE: Duration = Duration::from_secs(1);

    async fn accept_bytes(bytes: &[u8]) -> Result<StreamKind, AcceptError> {
        let (mut opener, acceptor) = pair(1);
        let environment = Environment::system();
        let (_, accepted) = tokio::join!(
            async {
                opener.send.write_all(bytes).await.unwrap();
                opener.send.shutdown().await.unwrap();
            },
            accept(&environment, acceptor, VersionRange::SPOKEN, PATIENCE),
        );
        accepted.map(|(kind, _)| kind)
    }

    #[tokio::test]
    async fn each_kind_is_recognised_a_byte_at_a_time() {
        let kinds = [
            StreamKind::Raft,
            StreamKind::Call,
            StreamKind::Tags,
            StreamKind::Propose,
            StreamKind::Observe,
            StreamKind::ClientCall,
            StreamKind::Status,
            StreamKind::Weights,
            StreamKind::Cordon,
            StreamKind::Clock,
            StreamKind::Map,
            StreamKind::Extension,
            StreamKind::History,
            StreamKind::Order,
            StreamKind::Leave,
            StreamKind::Events,
            StreamKind::Load,
            StreamKind::Relay,
            StreamKind::Relayed,
            StreamKind::Move,
            StreamKind::Distances,
            StreamKind::Probe,
        ];
        for (byte, kind) in (1..).zip(kinds) {
            assert_eq!(accept_bytes(&[byte, 9]).await, Ok(kind));
            assert_eq!(header(kind, 9), [byte, 9]);
        }
    }

    #[tokio::test]
    async fn each_wrong_head_has_its_error() {
        assert_eq!(
            accept_bytes(&[0, 9]).await,
            Err(AcceptError::UnknownKind(0))
        );
        assert_eq!(
            accept_bytes(&[99, 9]).await,
            Err(AcceptError::UnknownKind(99))
        );
        assert_eq!(
            accept_bytes(&[1, 7]).await,
            Err(AcceptError::UnknownVersion(7))
        );
        assert_eq!(accept_bytes(&[1]).await, Err(AcceptError::CutOff));
        assert_eq!(accept_bytes(&[]).await, Err(AcceptError::CutOff));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_opener_is_given_up_at_the_deadline_of_the_nodes_clock() {
        let (_opener, acceptor) = pair(8);
        let fast = Environment::simulated(1, 2.0, Duration::ZERO);
        let before = fast.monotonic();
        let accepted = accept(&fast, acceptor, VersionRange::SPOKEN, PATIENCE).await;
        assert_eq!(accepted.unwrap_err(), AcceptError::TimedOut);
        assert_eq!(fast.monotonic() - before, PATIENCE);
    }
}
