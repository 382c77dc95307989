//! Raft's RPC messages. Each is a version byte followed by the postcard encoding of the types in [`format`](mod@format). Each
//! request gets one reply.

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::format;
use super::types::{LogId, SnapshotMeta, TypeConfig, Vote};
use crate::types::ids::{ClusterId, LogIndex, RaftId};

/// Version of the encoding. A request in another version is rejected, and the reply's first byte carries this one.
pub(super) const RPC_VERSION: u8 = 1;

/// A request from one raft member to another.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Request {
    /// A log belongs to one cluster. Requests from any other are rejected.
    pub(super) cluster: ClusterId,
    pub(super) from: RaftId,
    /// Includes the store's id: a node that has lost its store must not respond as its former member (rule M0).
    pub(super) to: RaftId,
    pub(super) call: Call,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Call {
    Append(#[serde(with = "format")] AppendEntriesRequest<TypeConfig>),
    Vote(#[serde(with = "format")] VoteRequest<TypeConfig>),
    PreVote(#[serde(with = "format")] VoteRequest<TypeConfig>),
    TransferLeader(#[serde(with = "format")] TransferLeaderRequest<TypeConfig>),
    Snapshot(SnapshotChunk),
    /// Carries the sender's log status, and the reply carries the receiver's (rule P6).
    RollbackCheck(LogStatus),
    Transfer(TransferQuery),
    Update(UpdatePart),
}

/// A request that updates the extension's state in place. The reply is [`Reply::Update`] or [`TransferReply::Complete`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct UpdatePart {
    #[serde(with = "format")]
    pub(super) vote: Vote,
    /// The least end of a state from which the leader's snapshot can continue.
    pub(super) needed: LogIndex,
    pub(super) request: Bytes,
}

/// Asks whether the extension's state needs an update.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct TransferQuery {
    #[serde(with = "format")]
    pub(super) vote: Vote,
    /// The least end of a state from which the leader's snapshot can continue.
    pub(super) needed: LogIndex,
    pub(super) page: Option<Unused>,
}

/// An `Option` of this is always `None`, and keeps the byte that the encoding has at its place.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Unused {}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum TransferReply {
    /// The receiver needs an update.
    Continue(Option<Unused>),
    /// The receiver's durable state has reached the needed end.
    Complete,
}

/// A member's view of the log, from which another member can detect that its own store was rolled back.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LogStatus {
    /// The newest vote that it has seen.
    #[serde(with = "format")]
    pub(super) vote: Vote,
    /// The last entry that it knows to be committed, in its own log or not.
    #[serde(with = "format")]
    pub(super) committed: Option<LogId>,
    /// The last entry of its log.
    #[serde(with = "format")]
    pub(super) last: Option<LogId>,
    /// If this member leads, the last entry that the recipient has acknowledged to it.
    #[serde(with = "format")]
    pub(super) acknowledged: Option<LogId>,
}

impl LogStatus {
    /// Whether no entry has a later term than the vote, as is true of every correct member.
    pub(super) fn is_consistent(&self) -> bool {
        let newest = self.committed.max(self.last).max(self.acknowledged);
        newest.is_none_or(|newest| newest.leader_id.term <= self.vote.leader_id.term)
    }
}

impl PartialEq for Call {
    /// Compares the encodings, because openraft's append request does not implement `PartialEq`.
    fn eq(&self, other: &Self) -> bool {
        postcard::to_stdvec(self).ok() == postcard::to_stdvec(other).ok()
    }
}

/// A part of a snapshot. An empty chunk queries how many bytes the receiver has. The others follow in order from that offset.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct SnapshotChunk {
    #[serde(with = "format")]
    pub(super) vote: Vote,
    #[serde(with = "format")]
    pub(super) meta: SnapshotMeta,
    pub(super) offset: u64,
    /// Bytes of the whole snapshot.
    pub(super) total: u64,
    pub(super) bytes: Bytes,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Append(AppendReply),
    Vote(#[serde(with = "format")] VoteResponse<TypeConfig>),
    TransferLeader(#[serde(with = "format")] TransferLeaderResponse<TypeConfig>),
    /// The chunk was accepted, or its vote is stale. `vote` is the newest one.
    Snapshot {
        #[serde(with = "format")]
        vote: Vote,
        /// How many leading bytes of the snapshot the receiver has. If that is all of them, the snapshot is installed.
        held: u64,
    },
    Rejected(Rejection),
    RollbackCheck(LogStatus),
    Transfer(TransferReply),
    Update(Bytes),
}

/// The reply to entries or a heartbeat.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum AppendReply {
    /// The log is durable up to the end of the request.
    Success,
    /// Part of the format, but no release sends it.
    PartialSuccess(#[serde(with = "format")] Option<LogId>),
    /// The log lacks the entry that the request follows.
    Conflict,
    HigherVote(#[serde(with = "format")] Vote),
}

/// Why a request was rejected before it reached openraft.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub(super) enum Rejection {
    #[error("the request is malformed or violates the protocol")]
    Malformed,
    #[error("unsupported encoding version")]
    OtherVersion,
    #[error("the request is for another cluster")]
    OtherCluster,
    #[error("the request is for another store of this node")]
    OtherStore,
    #[error("the sender does not match the connected peer")]
    OtherSender,
    #[error("the chunk does not continue the snapshot")]
    OutOfOrder,
    #[error("the snapshot is too large")]
    TooLarge,
    #[error("the member has stopped")]
    Stopped,
    #[error("the member's application or disk is too far behind")]
    Busy,
}

/// Why bytes could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RpcDecodeError {
    Malformed,
    OtherVersion,
}

fn encode<T: Serialize>(message: &T) -> Bytes {
    // Enough for a heartbeat or a reply, which most messages are.
    let mut bytes = Vec::with_capacity(128);
    bytes.push(RPC_VERSION);
    postcard::to_extend(message, bytes)
        .expect("plain data always encodes")
        .into()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcDecodeError> {
    let (&version, body) = bytes.split_first().ok_or(RpcDecodeError::Malformed)?;
    if version != RPC_VERSION {
        return Err(RpcDecodeError::OtherVersion);
    }
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        _ => Err(RpcDecodeError::Malformed),
    }
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, RpcDecodeError> {
        decode(bytes)
    }
}

impl Reply {
    pub(super) fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, RpcDecodeError> {
        decode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{NodeId, StoreId};
    use proptest::prelude::*;

    fn id(n: u64) -> RaftId {
        RaftId {
            node: NodeId::new(&format!("n{n}")).unwrap(),
            store: StoreId(n),
        }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn log_id(term: u64, index: u64) -> crate::raft::types::LogId {
        openraft::LogId {
            leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(term),
            index,
        }
    }

    fn requests() -> [(Call, &'static str); 3] {
        let vote = Vote::new(3, id(1));
        let heartbeat = AppendEntriesRequest {
            vote: Vote::new_committed(3, id(1)),
            prev_log_id: Some(log_id(2, 300)),
            entries: vec![],
            leader_commit: None,
        };
        let chunk = SnapshotChunk {
            vote: Vote::new_committed(3, id(1)),
            meta: SnapshotMeta::default(),
            offset: 1,
            total: 3,
            bytes: Bytes::from_static(&[0xaa, 0xbb]),
        };
        [
            (
                Call::Vote(VoteRequest::new(vote, None)),
                "0107026e3101026e3202010301026e3101000000",
            ),
            (
                Call::Append(heartbeat),
                "0107026e3101026e3202000301026e3101010102ac020000",
            ),
            (
                Call::Snapshot(chunk),
                "0107026e3101026e3202040301026e3101010000000000010302aabb",
            ),
        ]
    }

    fn request(call: Call) -> Request {
        Request {
            cluster: ClusterId(7),
            from: id(1),
            to: id(2),
            call,
        }
    }

    #[test]
    fn golden_bytes() {
        for (call, golden) in requests() {
            let request = request(call);
            assert_eq!(hex(&request.encode()), golden, "{request:?}");
            assert_eq!(Request::decode(&request.encode()), Ok(request));
        }
        let reply = Reply::Append(AppendReply::Conflict);
        assert_eq!(hex(&reply.encode()), "010002");
        assert_eq!(Reply::decode(&reply.encode()), Ok(reply));
    }

    #[test]
    fn what_cannot_be_read_is_told_apart() {
        let bytes = request(requests()[0].0.clone()).encode();
        for cut in 0..bytes.len() {
            assert_eq!(
                Request::decode(&bytes[..cut]),
                Err(RpcDecodeError::Malformed),
                "{cut}"
            );
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert_eq!(Request::decode(&longer), Err(RpcDecodeError::Malformed));
        longer[0] = 2;
        assert_eq!(Request::decode(&longer), Err(RpcDecodeError::OtherVersion));
    }

    proptest! {
        #[test]
        fn hostile_bytes_are_errors_or_come_back(mut bytes in prop::collection::vec(any::<u8>(), 0..96), own in any::<bool>()) {
            if own && !bytes.is_empty() { bytes[0] = RPC_VERSION; }
            if let Ok(request) = Request::decode(&bytes) {
                prop_assert_eq!(Request::decode(&request.encode()), Ok(request));
            }
            let _ = Reply::decode(&bytes);
        }
    }
}
