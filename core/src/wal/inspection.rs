//! A description of a data directory, for operators and tools.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Serialize, Serializer};

use crate::types::ids::{ClusterId, LogIndex, RaftId, StoreId, Term};

/// The contents of a data directory. Every byte has been verified.
///
/// Ids are serialised as text, because JSON's numbers are too short for them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Inspection {
    /// The directory.
    pub dir: PathBuf,
    /// Version of the format.
    pub format_version: u32,
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the node.
    pub node: String,
    /// Id of the store. Together with the node's name it identifies the raft member.
    #[serde(serialize_with = "text")]
    pub store: StoreId,
    /// Id of the cluster, or `None` if there is no log yet.
    #[serde(serialize_with = "optional_text")]
    pub cluster_id: Option<ClusterId>,
    /// Term in which the node last voted, or `None` if it never did.
    pub term: Option<Term>,
    /// The raft member that it voted for in that term.
    #[serde(serialize_with = "optional_text")]
    pub voted_for: Option<RaftId>,
    /// The log.
    pub log: LogInspection,
    /// The snapshot, if there is one.
    pub snapshot: Option<SnapshotInspection>,
    /// The raft configuration: the last one in the log or the snapshot, committed or not.
    pub membership: MembershipInspection,
    /// Bytes after the last complete record, left by an interrupted write. They are truncated at the next start.
    pub torn_bytes: u64,
    /// All files, by name, with their sizes in bytes.
    pub files: Vec<(String, u64)>,
}

/// The log of a data directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct LogInspection {
    /// Index of the first entry that is kept, or `None` if there is none.
    pub first: Option<LogIndex>,
    /// Index of the last entry, kept or in the snapshot.
    pub last: Option<LogIndex>,
    /// Term of that entry.
    pub last_term: Option<Term>,
    /// Index of the last entry that the node knew to be committed. Later ones may be committed, too.
    pub committed: Option<LogIndex>,
    /// Index of the last entry that was dropped because the snapshot contains it.
    pub purged: Option<LogIndex>,
    /// Number of entries kept.
    pub entries: u64,
    /// Number of records written since the store was created.
    pub records: u64,
    /// Number of segment files.
    pub segments: u64,
}

/// The snapshot of a data directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SnapshotInspection {
    /// Index of the last entry that it contains.
    pub last: Option<LogIndex>,
    /// Term of that entry.
    pub last_term: Option<Term>,
    /// Size of the state in it, in bytes.
    pub bytes: u64,
}

/// The members of a raft group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct MembershipInspection {
    /// The voters: one set, or two while the configuration is changing.
    #[serde(serialize_with = "sets_of_text")]
    pub voters: Vec<Vec<RaftId>>,
    /// All members with their addresses.
    #[serde(serialize_with = "members_by_text")]
    pub members: Vec<(RaftId, SocketAddr)>,
}

fn text<S: Serializer>(id: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

fn optional_text<S: Serializer>(
    id: &Option<impl Display>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    id.as_ref().map(ToString::to_string).serialize(serializer)
}

fn sets_of_text<S: Serializer>(sets: &[Vec<RaftId>], serializer: S) -> Result<S::Ok, S::Error> {
    let texts = |set: &Vec<RaftId>| set.iter().map(ToString::to_string).collect::<Vec<_>>();
    serializer.collect_seq(sets.iter().map(texts))
}

fn members_by_text<S: Serializer>(
    members: &[(RaftId, SocketAddr)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(members.iter().map(|(id, addr)| (id.to_string(), addr)))
}
