//! The layout of raft's values on the wire and on the disk.
//!
//! Openraft's types change between its releases, and postcard has no field names, so none of them is serialised. Each is
//! converted to a type of this module first: by `#[serde(with = "format")]` on a field, or by [`encode_meta`] and
//! [`decode_meta`]. The order of fields and variants here is the format; `tests/golden.txt` has the bytes.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{EntryPayload, raft};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::types::{self, Entry, MemberAddr, TypeConfig};
use crate::types::collect::CollectMap;
use crate::types::ids::RaftId;

/// An openraft type that is sent or stored.
pub(super) trait Format: Sized {
    /// The type that is serialised instead.
    type Layout: Serialize + DeserializeOwned;

    fn to_layout(&self) -> Self::Layout;

    /// `None` if no correct member writes this value.
    fn from_layout(layout: Self::Layout) -> Option<Self>;
}

pub(super) fn serialize<T: Format, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    value.to_layout().serialize(to)
}

pub(super) fn deserialize<'de, T: Format, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    let layout = T::Layout::deserialize(from)?;
    T::from_layout(layout).ok_or_else(|| D::Error::custom("invalid vote or membership"))
}

/// Encodes the metadata for a snapshot file.
pub(super) fn encode_meta(meta: &types::SnapshotMeta) -> postcard::Result<Vec<u8>> {
    postcard::to_stdvec(&meta.to_layout())
}

pub(super) fn decode_meta(bytes: &[u8]) -> postcard::Result<types::SnapshotMeta> {
    deserialize(&mut postcard::Deserializer::from_bytes(bytes))
}

impl<T: Format> Format for Option<T> {
    type Layout = Option<T::Layout>;

    fn to_layout(&self) -> Self::Layout {
        self.as_ref().map(T::to_layout)
    }

    fn from_layout(layout: Self::Layout) -> Option<Self> {
        layout.map_or(Some(None), |layout| T::from_layout(layout).map(Some))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct LogId {
    term: u64,
    index: u64,
}

impl Format for types::LogId {
    type Layout = LogId;

    fn to_layout(&self) -> LogId {
        LogId {
            term: self.leader_id.term,
            index: self.index,
        }
    }

    fn from_layout(id: LogId) -> Option<Self> {
        Some(Self::new_term_index(id.term, id.index))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Vote {
    term: u64,
    /// Never `None`.
    voted_for: Option<RaftId>,
    committed: bool,
}

impl Format for types::Vote {
    type Layout = Vote;

    fn to_layout(&self) -> Vote {
        Vote {
            term: self.leader_id.term,
            voted_for: Some(self.leader_id.voted_for.clone()),
            committed: self.committed,
        }
    }

    fn from_layout(vote: Vote) -> Option<Self> {
        Some(Self {
            committed: vote.committed,
            ..Self::new(vote.term, vote.voted_for?)
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Membership {
    /// Two sets in a joint configuration.
    voters: Vec<BTreeSet<RaftId>>,
    members: BTreeMap<RaftId, MemberAddr>,
}

impl Format for types::Membership {
    type Layout = Membership;

    fn to_layout(&self) -> Membership {
        Membership {
            voters: self.get_joint_config().clone(),
            members: self
                .nodes()
                .map(|(id, addr)| (id.clone(), *addr))
                .collect_map(),
        }
    }

    fn from_layout(membership: Membership) -> Option<Self> {
        if membership.voters.iter().any(BTreeSet::is_empty) {
            return None;
        }
        Self::new(membership.voters, membership.members).ok()
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredMembership {
    log_id: Option<LogId>,
    membership: Membership,
}

impl Format for types::StoredMembership {
    type Layout = StoredMembership;

    fn to_layout(&self) -> StoredMembership {
        StoredMembership {
            log_id: self.log_id().to_layout(),
            membership: self.membership().to_layout(),
        }
    }

    fn from_layout(stored: StoredMembership) -> Option<Self> {
        Some(Self::new(
            Format::from_layout(stored.log_id)?,
            Format::from_layout(stored.membership)?,
        ))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotMeta {
    last: Option<LogId>,
    membership: StoredMembership,
    /// Always empty.
    reserved: String,
}

impl Format for types::SnapshotMeta {
    type Layout = SnapshotMeta;

    fn to_layout(&self) -> SnapshotMeta {
        SnapshotMeta {
            last: self.last_log_id.to_layout(),
            membership: self.last_membership.to_layout(),
            reserved: String::new(),
        }
    }

    fn from_layout(meta: SnapshotMeta) -> Option<Self> {
        Some(Self {
            last_log_id: Format::from_layout(meta.last)?,
            last_membership: Format::from_layout(meta.membership)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct LogEntry {
    log_id: LogId,
    payload: Payload,
}

#[derive(Serialize, Deserialize)]
enum Payload {
    Blank,
    Normal(Entry),
    Membership(Membership),
}

impl Format for types::LogEntry {
    type Layout = LogEntry;

    fn to_layout(&self) -> LogEntry {
        let payload = match &self.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(entry) => Payload::Normal(entry.clone()),
            EntryPayload::Membership(members) => Payload::Membership(members.to_layout()),
        };
        let log_id = self.log_id.to_layout();
        LogEntry { log_id, payload }
    }

    fn from_layout(entry: LogEntry) -> Option<Self> {
        let payload = match entry.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Normal(entry) => EntryPayload::Normal(entry),
            Payload::Membership(members) => EntryPayload::Membership(Format::from_layout(members)?),
        };
        let log_id = Format::from_layout(entry.log_id)?;
        Some(Self { log_id, payload })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct AppendRequest {
    vote: Vote,
    previous: Option<LogId>,
    entries: Vec<LogEntry>,
    committed: Option<LogId>,
}

impl Format for raft::AppendEntriesRequest<TypeConfig> {
    type Layout = AppendRequest;

    fn to_layout(&self) -> AppendRequest {
        AppendRequest {
            vote: self.vote.to_layout(),
            previous: self.prev_log_id.to_layout(),
            entries: self.entries.iter().map(Format::to_layout).collect(),
            committed: self.leader_commit.to_layout(),
        }
    }

    fn from_layout(request: AppendRequest) -> Option<Self> {
        let entries = request.entries.into_iter().map(Format::from_layout);
        Some(Self {
            vote: Format::from_layout(request.vote)?,
            prev_log_id: Format::from_layout(request.previous)?,
            entries: entries.collect::<Option<_>>()?,
            leader_commit: Format::from_layout(request.committed)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteRequest {
    vote: Vote,
    last: Option<LogId>,
    /// The leader asked the candidate to take over.
    is_transfer: bool,
}

impl Format for raft::VoteRequest<TypeConfig> {
    type Layout = VoteRequest;

    fn to_layout(&self) -> VoteRequest {
        VoteRequest {
            vote: self.vote.to_layout(),
            last: self.last_log_id.to_layout(),
            is_transfer: self.leadership_transfer_from.is_some(),
        }
    }

    fn from_layout(request: VoteRequest) -> Option<Self> {
        let vote = types::Vote::from_layout(request.vote)?;
        Some(Self {
            // The leader's vote is not sent. The receiver replaces this placeholder: see `vote_despite_lease`.
            leadership_transfer_from: request.is_transfer.then(|| vote.clone()),
            vote,
            last_log_id: Format::from_layout(request.last)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteResponse {
    vote: Vote,
    granted: bool,
    last: Option<LogId>,
}

impl Format for raft::VoteResponse<TypeConfig> {
    type Layout = VoteResponse;

    fn to_layout(&self) -> VoteResponse {
        VoteResponse {
            vote: self.vote.to_layout(),
            granted: self.vote_granted,
            last: self.last_log_id.to_layout(),
        }
    }

    fn from_layout(response: VoteResponse) -> Option<Self> {
        Some(Self {
            vote: Format::from_layout(response.vote)?,
            vote_granted: response.granted,
            last_log_id: Format::from_layout(response.last)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct TransferRequest {
    from: Vote,
    to: RaftId,
    last: Option<LogId>,
}

impl Format for raft::TransferLeaderRequest<TypeConfig> {
    type Layout = TransferRequest;

    fn to_layout(&self) -> TransferRequest {
        TransferRequest {
            from: self.from_leader().to_layout(),
            to: self.to_node_id().clone(),
            last: self.last_log_id().map(Format::to_layout),
        }
    }

    fn from_layout(request: TransferRequest) -> Option<Self> {
        Some(Self::new(
            Format::from_layout(request.from)?,
            request.to,
            Format::from_layout(request.last)?,
        ))
    }
}

/// Each variant holds the value that the leader expected, then the member's actual one.
#[derive(Serialize, Deserialize)]
pub(super) enum TransferError {
    VoteChanged(Vote, Vote),
    LogNotFlushed(Option<LogId>, Option<LogId>),
}

impl Format for raft::TransferLeaderResponse<TypeConfig> {
    type Layout = Result<(), TransferError>;

    fn to_layout(&self) -> Self::Layout {
        Err(match self {
            Ok(()) => return Ok(()),
            Err(raft::TransferLeaderError::VoteChanged { expected, actual }) => {
                TransferError::VoteChanged(expected.to_layout(), actual.to_layout())
            }
            Err(raft::TransferLeaderError::LogNotFlushed { expected, actual }) => {
                TransferError::LogNotFlushed(expected.to_layout(), actual.to_layout())
            }
        })
    }

    fn from_layout(response: Self::Layout) -> Option<Self> {
        Some(match response {
            Ok(()) => Ok(()),
            Err(TransferError::VoteChanged(expected, actual)) => {
                Err(raft::TransferLeaderError::VoteChanged {
                    expected: Format::from_layout(expected)?,
                    actual: Format::from_layout(actual)?,
                })
            }
            Err(TransferError::LogNotFlushed(expected, actual)) => {
                Err(raft::TransferLeaderError::LogNotFlushed {
                    expected: Format::from_layout(expected)?,
                    actual: Format::from_layout(actual)?,
                })
            }
        })
    }
}
