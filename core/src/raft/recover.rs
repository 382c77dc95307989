//! Disaster recovery: rewrites a store so that its node is the only member of a new cluster.
//!
//! The new store holds one snapshot and an empty log. Like any new store, it supersedes the old one atomically when the identity
//! file is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use openraft::Membership;

use super::application::guarded;
use super::combined_state::is_marked;
use super::durable::{self, Contents, StoreImage};
use super::log_record::{Head, Origin};
use super::snapshot::{self, ApplicationPart, SNAPSHOT_CHUNK_BYTES, SnapshotData, unreadable};
use super::state_machine::fold;
use super::types::{MemberAddr, SnapshotMeta, StoredMembership, Vote};
use crate::engine::log::state::EPOCH_LEAP;
use crate::runtime::Environment;
use crate::types::ids::{ClusterId, LogIndex, NodeId, RaftId, StoreId};
use crate::types::limits::MAX_STATE_BYTES;
use crate::types::state::{Applied, ReplicatedState};
use crate::wal::files::Files;
use crate::wal::identity::{self, Identity};
use crate::wal::{Fault, StorageError, snapshot_file, volume};

/// The result of [`force_new_cluster`](crate::recover::force_new_cluster).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The node that is the new cluster's only member.
    pub node: NodeId,
    /// Id of its new store.
    pub store: StoreId,
    /// Id of the new cluster. It rejects nodes of the old one, which stop when they contact it.
    pub cluster_id: ClusterId,
    /// Index of the last entry that the directory held. It and all before it are in the new cluster.
    pub last: LogIndex,
    /// Index after which the new log begins.
    pub begins_after: LogIndex,
    /// Path of the backup of the original directory.
    pub backup: PathBuf,
}

/// Why a recovery failed. The directory is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The backup of the directory could not be made.
    #[error("cannot back up the data directory to {path}: {source}", path = path.display())]
    Backup {
        /// Path of the backup.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The directory holds no log, so there is nothing to recover.
    #[error("{dir} holds no log: there is nothing to recover", dir = dir.display())]
    NoLog {
        /// The directory.
        dir: PathBuf,
    },
    /// The node was never a member of the raft group.
    #[error(
        "the log in {dir} does not name its own node {node} as a member: use the directory of another node",
        dir = dir.display()
    )]
    NoMember {
        /// The directory.
        dir: PathBuf,
        /// The node.
        node: String,
    },
    /// The log cannot be applied to the application's state.
    #[error("the log cannot be applied: {0}")]
    State(io::Error),
}

/// The store to recover from.
pub(crate) struct OldStore(Contents);

impl OldStore {
    /// Id of the store.
    pub(crate) fn store(&self) -> StoreId {
        self.0.identity.store
    }
}

/// Reads and checks the directory.
pub(crate) fn read(files: &Arc<dyn Files>, dir: &Path) -> Result<OldStore, RecoverError> {
    let fault = |fault: Fault| RecoverError::Storage(fault.at(&**files));
    let Some(identity) = identity::read(&**files).map_err(fault)? else {
        let dir = dir.to_owned();
        return Err(StorageError::Empty { dir }.into());
    };
    // Rule D12.
    if volume::is_partial(&**files).map_err(StorageError::io("list", dir))? {
        let reason = "the node was receiving the entities, so they are incomplete; use the directory of another node, or restore a backup";
        return Err(StorageError::io("recover", dir)(io::Error::other(reason)).into());
    }
    Ok(OldStore(durable::read(&**files, identity).map_err(fault)?))
}

/// Replaces the store. Without `state`, the application applies its entries at the next start.
pub(crate) fn rewrite(
    files: &Arc<dyn Files>,
    dir: &Path,
    old: OldStore,
    state: Option<Box<dyn ReplicatedState>>,
    backup: PathBuf,
) -> Result<Recovered, RecoverError> {
    let OldStore(contents) = old;
    let fault = |fault: Fault| RecoverError::Storage(fault.at(&**files));
    let dir_of = || dir.to_owned();
    let name = contents.identity.node.clone();
    let unknown = || RecoverError::NoMember {
        dir: dir_of(),
        node: name.clone(),
    };
    let node = NodeId::new(&name).map_err(|_| unknown())?;
    let covered = contents
        .snapshot
        .as_ref()
        .and_then(|(_, meta, _)| meta.last_log_id);
    let last = contents.replay.head.last.max(covered);
    let last = last.ok_or_else(|| RecoverError::NoLog { dir: dir_of() })?;
    let members = contents.membership().members;
    let known = members.iter().find(|(id, _)| id.node == node);
    let (_, addr) = known.ok_or_else(unknown)?;

    let environment = Environment::current();
    let origin = contents.replay.head.origin;
    let origin = origin.ok_or_else(|| RecoverError::NoLog { dir: dir_of() })?;
    let cluster = origin.cluster.successor(environment.next_seed());
    let me = RaftId {
        node: node.clone(),
        store: StoreId(environment.next_seed()),
    };
    let voted = contents.replay.head.vote.as_ref();
    let term = voted
        .map_or(0, |vote| vote.leader_id.term)
        .max(last.leader_id.term)
        + 1;
    let begins_after = openraft::LogId {
        leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(term),
        index: last.index + EPOCH_LEAP,
    };
    let voters = BTreeSet::from([me.clone()]);
    let nodes = BTreeMap::from([(me.clone(), MemberAddr(*addr))]);
    let membership = Membership::new(vec![voters], nodes)
        .map_err(|error| RecoverError::State(std::io::Error::other(error.to_string())))?;
    let membership = StoredMembership::new(Some(begins_after), membership);

    let snapshot = contents.snapshot.as_ref().map(|(number, _, _)| {
        let opened = snapshot_file::open(&**files, contents.identity.store, *number);
        opened.and_then(|snapshot| snapshot.whole())
    });
    let snapshot = snapshot.transpose().map_err(fault)?;
    let first = covered.map_or(0, |covered| covered.index + 1);
    let entries = contents
        .replay
        .entries
        .range(first..)
        .map(|(_, entry)| entry.clone());
    let (mut replicated, application) =
        fold(snapshot.as_ref(), entries).map_err(RecoverError::State)?;
    let wall = environment.wall_nanos() / 1_000;
    replicated.begin_anew(LogIndex(last.index), LogIndex(begins_after.index), wall);
    let snapshot_head = snapshot::Head {
        cluster: Some(cluster),
        membership: membership.clone(),
        replicated: replicated.encode(),
    };
    let version = replicated.version;
    // The application's state alone would lose the entities.
    let unguarded = application
        .entries
        .iter()
        .filter(|entry| entry.shard.is_none());
    let has_entities = unguarded
        .map(|entry| &entry.bytes)
        .chain(&application.written)
        .any(|bytes| is_marked(bytes));
    let body = match state.filter(|_| !has_entities) {
        Some(state) => apply(application, state)
            .and_then(|written| SnapshotData::new(&snapshot_head, version, written)),
        None => SnapshotData::without_application(&snapshot_head, version, application),
    };
    let body = body.and_then(|body| body.pieces());
    let body = body.map_err(RecoverError::State)?;

    let meta = SnapshotMeta {
        last_log_id: Some(begins_after),
        last_membership: membership,
    };
    let head = Head {
        origin: Some(Origin {
            cluster,
            own: false,
        }),
        vote: Some(Vote::new(term, me.clone())),
        committed: Some(begins_after),
        purged: Some(begins_after),
        last: Some(begins_after),
    };
    let identity = Identity {
        store: me.store,
        ..contents.identity
    };
    let whole = StoreImage {
        head,
        snapshot: Some((meta, body)),
        ..StoreImage::default()
    };
    durable::write(files, &identity, whole).map_err(|source| {
        RecoverError::Storage(StorageError::Io {
            action: "write the new store",
            path: dir_of(),
            source,
        })
    })?;
    Ok(Recovered {
        node,
        store: me.store,
        cluster_id: cluster,
        last: LogIndex(last.index),
        begins_after: LogIndex(begins_after.index),
        backup,
    })
}

/// Applies all entries to `state` and returns its snapshot.
fn apply(part: ApplicationPart, mut state: Box<dyn ReplicatedState>) -> io::Result<Vec<Bytes>> {
    if let Some(written) = part.written {
        guarded("restore", || state.restore(written))?.map_err(unreadable)?;
    }
    for due in &part.entries {
        let entry = Applied {
            index: due.index,
            shard: due.shard,
            epoch: due.epoch,
            bytes: &due.bytes,
        };
        guarded("apply", || state.apply(entry))?;
    }
    guarded("snapshot", || {
        let begun = state.begin_snapshot();
        begun.write(SNAPSHOT_CHUNK_BYTES, MAX_STATE_BYTES)
    })?
}
