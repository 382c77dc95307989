//! Opens a data directory: reads and verifies its contents, and repairs what a power loss can explain.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;

use super::combined_state::split;
use super::format;
use super::journal::{Journal, Writer, encode};
use super::log_record::{Head, LogRecord, Replay};
use super::log_store::{SavedSnapshot, Stores};
use super::snapshot::{SnapshotData, Unsaved, decode};
use super::types::{LogEntry, SnapshotMeta, index_of, snapshot_number, term_of};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterName, LogIndex, NodeId, StoreId, Term};
use crate::types::versions::VersionRange;
use crate::wal::files::Files;
use crate::wal::identity::{self, IDENTITY_FILE, Identity};
use crate::wal::inspection::{Inspection, LogInspection, MembershipInspection, SnapshotInspection};
use crate::wal::segments::{self, Log, Scan};
use crate::wal::{Fault, StorageError, snapshot_file, volume};

/// Maximum size of the log of a store whose creation was interrupted. It holds only an empty checkpoint.
const MAX_INCOMPLETE_LOG_BYTES: u64 = 128;

/// The node that the directory must belong to.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    pub(crate) cluster: ClusterName,
    pub(crate) node: NodeId,
}

impl Owner {
    pub(super) fn identity(&self, store: StoreId) -> Identity {
        Identity {
            cluster: self.cluster.to_string(),
            node: self.node.to_string(),
            store,
        }
    }
}

/// An open store and its id.
pub(crate) type Opened = Result<(StoreId, Stores), StorageError>;

/// What a store holds, as read without changing it.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) identity: Identity,
    pub(super) replay: Replay,
    pub(super) found: Scan,
    /// The newest snapshot: the number in its file name, its metadata, and the size of its state.
    pub(super) snapshot: Option<(u64, SnapshotMeta, u64)>,
}

/// Opens the store in a directory that the caller has locked. If the log is missing or empty, creates a new store with the id
/// `fresh`. Blocks.
pub(crate) fn open(files: &Arc<dyn Files>, owner: &Owner, fresh: StoreId) -> Opened {
    open_files(files, owner, fresh).map_err(|error| match error {
        OpenError::Fault(fault) => fault.at(&**files),
        OpenError::Other(error) => error,
    })
}

/// Replaces the directory's store by a new, empty one with the id `fresh`. Blocks.
pub(crate) fn reset(files: &Arc<dyn Files>, owner: &Owner, fresh: StoreId) -> Opened {
    create(files, owner, fresh).map_err(|fault| fault.at(&**files))
}

enum OpenError {
    Fault(Fault),
    Other(StorageError),
}

impl From<Fault> for OpenError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

fn open_files(
    files: &Arc<dyn Files>,
    owner: &Owner,
    fresh: StoreId,
) -> Result<(StoreId, Stores), OpenError> {
    let Some(identity) = identity::read(&**files)? else {
        check_uninitialised(&**files)?;
        return Ok(create(files, owner, fresh)?);
    };
    let dir = || files.path("");
    if identity.cluster != owner.cluster.as_str() {
        return Err(OpenError::Other(StorageError::OtherCluster {
            dir: dir(),
            found: identity.cluster,
            expected: owner.cluster.to_string(),
        }));
    }
    if identity.node != owner.node.as_str() {
        return Err(OpenError::Other(StorageError::OtherNode {
            dir: dir(),
            found: identity.node,
            expected: owner.node.to_string(),
        }));
    }
    let contents = read(&**files, identity)?;
    if contents.replay.head.last.is_none() && contents.snapshot.is_none() {
        // Promises that an earlier incarnation made under this store's id are void (rule B2).
        let is_partial = volume::is_partial(&**files).map_err(Fault::io("list", ""))?;
        // Rule D13: a new member has no log until its entities have arrived, and keeps those that have.
        return Ok(
            match is_partial && !mutated(Mutant::RestartDiscardsUpdate) {
                true => create_log(files, owner, fresh)?,
                false => create(files, owner, fresh)?,
            },
        );
    }
    Ok(resume(files, contents)?)
}

/// Reads and checks everything, without changing anything.
pub(super) fn read(files: &dyn Files, identity: Identity) -> Result<Contents, Fault> {
    let store = identity.store;
    let mut replay = Replay::default();
    let found = segments::read(files, store, &mut |is_first, payload| {
        replay.read(is_first, payload)
    })?;
    if let Some(what) = replay.hole() {
        let oldest = found.oldest();
        return Err(Fault::corrupt(
            &segments::segment_name(store, oldest),
            0,
            what,
        ));
    }
    let number = snapshot_file::newest(files, store)?;
    let snapshot = number.map(|number| read_snapshot(files, store, number));
    let snapshot = snapshot.transpose()?;
    let covered = snapshot.as_ref().and_then(|(_, meta, _)| meta.last_log_id);
    if let Some(purged) = replay.head.purged
        && covered.is_none_or(|covered| covered.index < purged.index)
    {
        let name = snapshot_file::snapshot_name(store, purged.index + 1);
        let what = format!("the snapshot that covers the log up to entry {purged} is missing");
        return Err(Fault::corrupt(&name, 0, what));
    }
    Ok(Contents {
        identity,
        replay,
        found,
        snapshot,
    })
}

fn read_snapshot(
    files: &dyn Files,
    store: StoreId,
    number: u64,
) -> Result<(u64, SnapshotMeta, u64), Fault> {
    let snapshot = snapshot_file::open(files, store, number)?;
    let meta = format::decode_meta(&snapshot.description).map_err(|error| {
        let name = snapshot_file::snapshot_name(store, number);
        Fault::corrupt(&name, 0, format!("its metadata cannot be decoded: {error}"))
    })?;
    snapshot.read_chunks(|_| {})?;
    Ok((number, meta, snapshot.state_bytes()))
}

/// The node that the directory belongs to, if any.
pub(crate) fn owner(files: &dyn Files) -> Result<Option<NodeId>, StorageError> {
    let identity = identity::read(files).map_err(|fault| fault.at(files))?;
    Ok(identity.and_then(|identity| NodeId::new(&identity.node).ok()))
}

/// Describes the contents of a directory, for operators.
pub(crate) fn inspect(files: &dyn Files, dir: &Path) -> Result<Inspection, StorageError> {
    let fault = |fault: Fault| fault.at(files);
    let Some(identity) = identity::read(files).map_err(fault)? else {
        check_uninitialised(files).map_err(fault)?;
        let dir = dir.to_owned();
        return Err(StorageError::Empty { dir });
    };
    let contents = read(files, identity).map_err(fault)?;
    let sizes = || -> Result<Vec<(String, u64)>, Fault> {
        let names = files.list().map_err(Fault::io("list", ""))?;
        let size = |name: String| {
            let len = files.open(&name).and_then(|file| file.len());
            let len = len.map_err(Fault::io("open", &name))?;
            Ok((name, len))
        };
        names.into_iter().map(size).collect()
    };
    let head = &contents.replay.head;
    let snapshot = contents.snapshot.as_ref().map(|(_, meta, bytes)| {
        let last = meta.last_log_id.as_ref();
        SnapshotInspection {
            last: last.map(index_of),
            last_term: last.map(term_of),
            bytes: *bytes,
        }
    });
    let last = head.last.as_ref();
    Ok(Inspection {
        dir: dir.to_owned(),
        format_version: crate::wal::FORMAT_VERSION,
        cluster: contents.identity.cluster.clone(),
        node: contents.identity.node.clone(),
        store: contents.identity.store,
        cluster_id: head.origin.map(|origin| origin.cluster),
        term: head.vote.as_ref().map(|vote| Term(vote.leader_id.term)),
        voted_for: head
            .vote
            .as_ref()
            .map(|vote| vote.leader_id.voted_for.clone()),
        log: LogInspection {
            first: contents.replay.entries.keys().next().copied().map(LogIndex),
            last: last.map(index_of),
            last_term: last.map(term_of),
            committed: head.committed.min(head.last).as_ref().map(index_of),
            purged: head.purged.as_ref().map(index_of),
            entries: contents.replay.entries.len() as u64,
            records: contents.found.records(),
            segments: contents.found.segments() as u64,
        },
        snapshot,
        membership: contents.membership(),
        torn_bytes: contents.found.torn_bytes,
        files: sizes().map_err(fault)?,
    })
}

/// The extension's part of the snapshot in a directory, if it has one.
pub(crate) fn extension_snapshot(
    files: &dyn Files,
    store: StoreId,
) -> Result<Option<Bytes>, Fault> {
    let Some(number) = snapshot_file::newest(files, store)? else {
        return Ok(None);
    };
    let whole = snapshot_file::open(files, store, number)?.whole()?;
    // That of a later release cannot be decoded, and is still worth inspecting.
    let part = decode(&whole, VersionRange::SPOKEN).ok();
    let written = part.and_then(|(_, part)| part.written);
    Ok(written.and_then(|written| Some(split(&written)?.0)))
}

impl Contents {
    /// The last configuration, committed or not.
    pub(super) fn membership(&self) -> MembershipInspection {
        let logged = self.replay.entries.values().rev();
        let logged = logged.filter_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            _ => None,
        });
        let kept = self.snapshot.as_ref();
        let kept = kept.map(|(_, meta, _)| meta.last_membership.membership().clone());
        let Some(membership) = logged.into_iter().next().or(kept) else {
            return MembershipInspection::default();
        };
        let voters = membership.get_joint_config().iter();
        MembershipInspection {
            voters: voters.map(|set| set.iter().cloned().collect()).collect(),
            members: membership
                .nodes()
                .map(|(id, node)| (id.clone(), node.0))
                .collect(),
        }
    }
}

/// Checks a directory that has no identity file. It may hold only the start of a log, left by an interrupted first start.
fn check_uninitialised(files: &dyn Files) -> Result<(), Fault> {
    for name in files.list().map_err(Fault::io("list", ""))? {
        let log = segments::parse_segment_name(&name);
        let snapshot = snapshot_file::parse_snapshot_name(&name);
        let len = || files.open(&name).and_then(|file| file.len());
        let is_harmless = match (log, snapshot) {
            (None, None) => name != volume::FILE,
            (Some((_, 0)), None) => {
                len().map_err(Fault::io("open", &name))? <= MAX_INCOMPLETE_LOG_BYTES
            }
            _ => false,
        };
        if !is_harmless {
            let what = format!("the file is missing, but {name} exists");
            return Err(Fault::corrupt(IDENTITY_FILE, 0, what));
        }
    }
    Ok(())
}

/// Creates a new store, then removes the previous one.
fn create(
    files: &Arc<dyn Files>,
    owner: &Owner,
    store: StoreId,
) -> Result<(StoreId, Stores), Fault> {
    // First, because the file's name does not tell which store it belongs to.
    volume::remove(&**files).map_err(Fault::io("remove", volume::FILE))?;
    create_log(files, owner, store)
}

fn create_log(
    files: &Arc<dyn Files>,
    owner: &Owner,
    store: StoreId,
) -> Result<(StoreId, Stores), Fault> {
    let nothing = StoreImage::default();
    let writer = write(files, &owner.identity(store), nothing).map_err(Fault::io("write", ""))?;
    let journal = Journal::new(files.clone(), writer);
    Ok((
        store,
        Stores::durable(journal, store, Replay::default(), None),
    ))
}

/// Everything that a store holds.
#[derive(Debug, Default)]
pub(super) struct StoreImage {
    /// The log's metadata before `entries` are appended.
    pub(super) head: Head,
    /// In index order.
    pub(super) entries: Vec<LogEntry>,
    /// The snapshot that the log continues from.
    pub(super) snapshot: Option<(SnapshotMeta, Arc<[Bytes]>)>,
}

/// Entries per write to the operating system.
const WRITE_BATCH_ENTRIES: usize = 1_000;

/// Writes a new store. It supersedes any previous store atomically, when the identity file is replaced.
pub(super) fn write(
    files: &Arc<dyn Files>,
    identity: &Identity,
    whole: StoreImage,
) -> io::Result<Writer> {
    let store = identity.store;
    let checkpoint = encode(&LogRecord::Checkpoint(whole.head.clone()))?;
    let log = Log::create(files.clone(), store, &checkpoint)?;
    let mut writer = Writer::new(log, whole.head);
    if !whole.entries.is_empty() {
        let mut records = whole.entries.into_iter().map(LogRecord::Entry).peekable();
        while records.peek().is_some() {
            let some: Vec<_> = records.by_ref().take(WRITE_BATCH_ENTRIES).collect();
            writer.write(&some)?;
        }
        writer.sync(None)?;
    }
    if let Some((meta, state)) = &whole.snapshot {
        let description = format::encode_meta(meta).map_err(io::Error::other)?;
        let (number, state) = (
            snapshot_number(meta),
            Unsaved::from(SnapshotData::Memory(state.clone())),
        );
        snapshot_file::write(&**files, store, number, &description, state.len(), |out| {
            state.write_to(out)
        })?;
    }
    identity::write(&**files, identity)?;
    remove_leftovers(&**files, store)?;
    Ok(writer)
}

fn resume(files: &Arc<dyn Files>, contents: Contents) -> Result<(StoreId, Stores), Fault> {
    let Contents {
        identity,
        mut replay,
        found,
        snapshot,
    } = contents;
    let store = identity.store;
    let torn_bytes = found.torn_bytes;
    if torn_bytes > 0 {
        tracing::info!(
            bytes = torn_bytes,
            "truncated the torn tail of the log, left by an interrupted write"
        );
    }
    remove_leftovers(&**files, store).map_err(Fault::io("clean up", ""))?;
    if let Some((number, _, _)) = &snapshot {
        let cleaned = snapshot_file::remove_others(&**files, store, *number);
        cleaned.map_err(Fault::io("clean up", ""))?;
    }
    let failed = Fault::io("write", "");
    let log = Log::resume(files.clone(), found).map_err(&failed)?;
    let mut writer = Writer::new(log, replay.head.clone());
    let (number, meta) = snapshot.map(|(number, meta, _)| (number, meta)).unzip();
    // Power was lost after a leader's snapshot was saved, but before the log was purged.
    let covered = meta.as_ref().and_then(|meta| meta.last_log_id);
    if let Some(covered) = covered
        && replay
            .head
            .last
            .is_none_or(|last| last.index < covered.index)
    {
        let purge = LogRecord::Purge(covered);
        writer.write(&[purge]).map_err(&failed)?;
        writer.sync(Some(covered.index)).map_err(&failed)?;
        replay.entries.clear();
        replay.head.purged = Some(covered);
        replay.head.last = Some(covered);
    }
    let snapshot = match (meta, number) {
        (Some(meta), Some(number)) => {
            let opened = snapshot_file::open(&**files, store, number)?;
            let data = SnapshotData::stored(files.clone(), opened);
            Some(SavedSnapshot { meta, data })
        }
        _ => None,
    };
    let journal = Journal::new(files.clone(), writer);
    let stores = Stores::durable(journal, store, replay, snapshot);
    stores.set_torn_bytes(torn_bytes);
    Ok((store, stores))
}

/// Removes temporary files left by a power loss, and the files of discarded stores.
fn remove_leftovers(files: &dyn Files, store: StoreId) -> io::Result<()> {
    for name in files.list()? {
        let log = segments::parse_segment_name(&name).map(|(of, _)| of);
        let snapshot = snapshot_file::parse_snapshot_name(&name).map(|(of, _)| of);
        let is_other = log.or(snapshot).is_some_and(|of| of != store);
        let is_temporary = identity::is_temporary(&name)
            || snapshot_file::is_temporary(&name)
            || segments::is_temporary(&name)
            || volume::is_temporary(&name);
        if is_other || is_temporary {
            files.remove(&name)?;
        }
    }
    Ok(())
}
