//! Openraft's type configuration, and aliases for the resulting types.

use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::engine::log::entry::{LogMessage, LogMessageError};
use crate::types::ids::{LogIndex, RaftId, Term};
use crate::types::shard_map::StaleEpoch;
use crate::types::versions::VersionRange;

openraft::declare_raft_types!(
    /// `leader_id_std` allows at most one leader per term. The protocol relies on that to identify leaders by term.
    pub(crate) TypeConfig:
        D = Entry,
        R = Response,
        NodeId = RaftId,
        Node = MemberAddr,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        MembershipEdit = super::change::Step,
        AsyncRuntime = crate::runtime::raft::Runtime,
);

pub(super) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(super) type LogEntry = openraft::alias::EntryOf<TypeConfig>;
pub(super) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(super) type Membership = openraft::Membership<RaftId, MemberAddr>;
pub(super) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(super) type Fatal = openraft::errors::Fatal<TypeConfig>;
pub(super) type RpcError = openraft::errors::RPCError<TypeConfig>;

/// How soon the members must apply an entry (rule R6).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Urgency {
    /// All learn of its commit at once, and the proposer waits until it has applied the entry.
    #[default]
    Immediate,
    /// They learn of it with the leader's next message. The proposer waits only for the leader's response.
    Deferred,
}

/// An encoded [`LogMessage`]. It is decoded only when it is applied, so a node that is too old to read it stops at this entry,
/// with all earlier ones applied, instead of rejecting its leader's requests.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    bytes: Bytes,
    /// Known only to the leader that has appended it.
    #[serde(skip)]
    pub(super) urgency: Urgency,
}

impl Entry {
    pub(super) fn new(message: &LogMessage) -> Self {
        Self {
            bytes: message.encode(),
            urgency: Urgency::Immediate,
        }
    }

    /// Decodes the message. Fails if its protocol version is outside `versions`.
    pub(super) fn message(&self, versions: VersionRange) -> Result<LogMessage, LogMessageError> {
        LogMessage::decode(&self.bytes, versions)
    }

    pub(super) fn bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// The encoded size, without frame and log id.
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

/// The result of applying an entry, for its proposer. Openraft requires it to be serialisable, but it never leaves the node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// Not an application's entry.
    None,
    /// The application's response.
    Applied(Bytes),
    /// The entry's epoch is not the shard's current one.
    Rejected(StaleEpoch),
}

/// The address of a raft member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MemberAddr(pub(crate) SocketAddr);

pub(super) fn term_of(id: &LogId) -> Term {
    Term(id.leader_id.term)
}

pub(super) fn index_of(id: &LogId) -> LogIndex {
    LogIndex(id.index)
}

/// The number in a snapshot's file name: how many entries it covers.
pub(in crate::raft) fn snapshot_number(meta: &SnapshotMeta) -> u64 {
    meta.last_log_id.map_or(0, |last| last.index + 1)
}

/// Implementations that tests need, including openraft's storage suite.
#[cfg(test)]
mod for_tests {
    use super::*;
    use crate::types::ids::{NodeId, StoreId};

    impl Entry {
        /// Bytes that need not be a message.
        pub(crate) fn raw(bytes: &[u8]) -> Self {
            Self {
                bytes: Bytes::copy_from_slice(bytes),
                urgency: Urgency::Immediate,
            }
        }
    }

    impl From<u64> for RaftId {
        fn from(number: u64) -> Self {
            RaftId {
                node: NodeId::new(&format!("n{number}")).unwrap(),
                store: StoreId(number),
            }
        }
    }

    impl Default for MemberAddr {
        fn default() -> Self {
            Self(([127, 0, 0, 1], 1).into())
        }
    }
}
