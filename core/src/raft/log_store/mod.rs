//! The log, the vote and the log's origin.
//!
//! Reads are served from memory, which [`compaction`](super::compaction) bounds. A durable store also writes every change to a
//! [`Journal`], in the same order, and acknowledges it once it is on disk. An in-memory store has no journal.
//!
//! [`traits`] implements openraft's storage traits, [`snapshots`] stores the snapshot, and [`space`] bounds the log on the disk.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::IOFlushed;

use super::durable::StoreImage;
use super::journal::{Failure, Journal};
use super::log_record::{Head, LogRecord, Origin, Replay};
use super::types::{LogEntry, LogId, SnapshotMeta, TypeConfig, Vote};
use crate::engine::log::entry::LogMessage;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, LogIndex, StoreId, Term};
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::types::versions::FIRST;
use crate::types::versions::VersionRange;
use crate::wal::Durability;
use crate::wal::memory::MemoryFiles;
use crate::wal::volume::Volume;

mod snapshots;
mod space;
mod traits;

pub(super) use snapshots::SavedSnapshot;

/// Maximum bytes of entries in one AppendEntries, unless a single entry is larger.
pub(super) const MAX_APPEND_BYTES: usize = 1 << 20;
/// The approximate memory that an entry takes besides its payload.
const ENTRY_OVERHEAD: usize = 256;

/// The state of a raft member that must survive a restart. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stores {
    contents: Arc<Mutex<Contents>>,
    durable: Option<Durable>,
    /// The files of an in-memory store.
    memory: Arc<MemoryFiles>,
    /// The volume that was opened last.
    volume: Arc<Mutex<Option<Volume>>>,
}

/// The on-disk part of a durable store.
#[derive(Clone, Debug)]
struct Durable {
    journal: Arc<Journal>,
    store: StoreId,
}

#[derive(Default)]
struct Contents {
    origin: Option<Origin>,
    vote: Option<Vote>,
    entries: BTreeMap<u64, LogEntry>,
    /// Entries before this index are durable.
    flushed: u64,
    /// The value of `flushed` when the store was opened.
    found: u64,
    /// The size of the torn tail that was truncated at that time.
    torn_bytes: u64,
    /// Appends that are not durable yet, oldest first: the index after the last entry, and the callback.
    flushing: VecDeque<(u64, Option<IOFlushed<TypeConfig>>)>,
    /// Entries from this index on were appended since the last [`Stores::take_new_entries`].
    unseen_from: u64,
    /// Invariant: the sum of [`size`] over `entries`.
    bytes: usize,
    /// Total bytes ever appended.
    appended: u64,
    /// The value of `appended` when the snapshot was saved.
    covered: u64,
    purged: Option<LogId>,
    /// The entries up to this index are to be purged as soon as possible (rule D18).
    erase_upto: Option<u64>,
    committed: Option<LogId>,
    snapshot: Option<SavedSnapshot>,
}

impl std::fmt::Debug for Contents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let entries = self.entries.len();
        write!(f, "Contents({entries} entries, vote {:?})", self.vote)
    }
}

impl Contents {
    fn last(&self) -> Option<LogId> {
        let last = self.entries.last_key_value();
        last.map(|(_, entry)| entry.log_id).or(self.purged)
    }

    fn holds_entry(&self, id: &LogId) -> bool {
        let entry = self.entries.get(&id.index);
        entry.is_some_and(|entry| entry.log_id == *id)
    }

    /// Whether the store has this snapshot or a newer one.
    fn holds_snapshot(&self, meta: &SnapshotMeta) -> bool {
        let present = self.snapshot.as_ref().map(|snapshot| &snapshot.meta);
        present.is_some_and(|present| present.last_log_id > meta.last_log_id || present == meta)
    }

    /// Drops all entries from `first` on.
    fn discard_from(&mut self, first: u64) {
        let gone = self.entries.split_off(&first);
        self.bytes -= gone.values().map(size).sum::<usize>();
        self.flushed = self.flushed.min(first);
        self.unseen_from = self.unseen_from.min(first);
        for (end, _) in &mut self.flushing {
            *end = (*end).min(first);
        }
    }
}

fn identify(id: &LogId) -> (LogIndex, Term) {
    (super::types::index_of(id), super::types::term_of(id))
}

impl Stores {
    /// Creates an empty in-memory store.
    pub(crate) fn in_memory() -> Self {
        Self::default()
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        lock(&self.contents)
    }

    /// Creates a durable store from a replayed log.
    pub(super) fn durable(
        journal: Journal,
        store: StoreId,
        replay: Replay,
        snapshot: Option<SavedSnapshot>,
    ) -> Self {
        let Replay { head, entries, .. } = replay;
        let bytes = entries.values().map(size).sum();
        let covered = snapshot.as_ref().and_then(|kept| kept.meta.last_log_id);
        let covered = entries.range(..covered.map_or(0, |covered| covered.index + 1));
        let covered: usize = covered.map(|(_, entry)| size(entry)).sum();
        let contents = Contents {
            origin: head.origin,
            vote: head.vote,
            flushed: head.last.map_or(0, |last| last.index + 1),
            found: head.last.map_or(0, |last| last.index + 1),
            bytes,
            appended: bytes as u64,
            covered: covered as u64,
            entries,
            purged: head.purged,
            // The commit index may point past the end of this log. The leader will send it again.
            committed: head.committed.min(head.last),
            snapshot,
            ..Contents::default()
        };
        let journal = Arc::new(journal);
        Self {
            contents: Arc::new(Mutex::new(contents)),
            durable: Some(Durable { journal, store }),
            ..Self::default()
        }
    }

    /// Flushes pending writes and rejects all later changes. Blocks. Has no effect on an in-memory store.
    pub(crate) fn close(&self) {
        if let Some(durable) = &self.durable {
            self.close_volume();
            durable.journal.close();
        }
    }

    /// Leaves the log as it was opened, also when the store is closed (rule V4).
    pub(crate) fn refuse_writes(&self) {
        if let Some(durable) = &self.durable {
            durable.journal.refuse_writes();
        }
    }

    fn close_volume(&self) {
        if let Some(volume) = self.volume() {
            volume.close();
        }
    }

    /// Opens a volume for the extension's state, and closes the previous one. Blocks.
    pub(super) fn open_volume(
        &self,
        on_failure: impl Fn(String) + Send + Sync + 'static,
    ) -> Volume {
        self.close_volume();
        let files = match &self.durable {
            Some(durable) => durable.journal.files.clone(),
            None => self.memory.clone(),
        };
        let is_durable = self.durable.is_some() && !files.keeps_entities_in_memory();
        let volume = Volume::new(files, is_durable, on_failure);
        lock(&self.volume).insert(volume).clone()
    }

    /// The volume that was opened last.
    pub(crate) fn volume(&self) -> Option<Volume> {
        lock(&self.volume).clone()
    }

    /// Sets the function that gets the error with which the log fails.
    pub(super) fn on_failure(&self, report: impl FnOnce(String) + Send + 'static) {
        if let Some(durable) = &self.durable {
            durable.journal.on_failure(report);
        }
    }

    /// Waits until all changes so far are durable.
    pub(super) async fn sync(&self) -> io::Result<()> {
        match &self.durable {
            Some(durable) => self.flush(durable, None).await,
            None => Ok(()),
        }
    }

    /// The index after the last entry, in the log or in the snapshot.
    pub(super) fn end(&self) -> LogIndex {
        let covered = self.snapshot().and_then(|kept| kept.meta.last_log_id);
        let last = [self.last(), covered].into_iter().flatten();
        LogIndex(last.map(|last| last.index + 1).max().unwrap_or(0))
    }

    /// Starts writing the queued records.
    fn kick(&self, durable: &Durable) {
        let stores = self.clone();
        durable
            .journal
            .kick(move |result| stores.on_flushed(result));
    }

    fn on_flushed(&self, result: Result<usize, Failure>) {
        match result {
            Ok(appends) => (0..appends).for_each(|_| self.flushed_one()),
            Err(failure) => {
                let left = std::mem::take(&mut self.contents().flushing);
                for callback in left.into_iter().filter_map(|(_, callback)| callback) {
                    callback.io_completed(Err(failure.error()));
                }
            }
        }
    }

    /// Queues `record`, if any, and waits until all changes so far are durable.
    async fn flush(&self, durable: &Durable, record: Option<LogRecord>) -> io::Result<()> {
        let done = durable.journal.push_and_sync(record)?;
        self.kick(durable);
        done.await
    }

    /// Overrides the segment size, for tests.
    #[cfg(test)]
    pub(super) fn roll_at(&self, bytes: u64) {
        if let Some(durable) = &self.durable {
            durable.journal.roll_at(bytes);
        }
    }

    /// The index and term of each entry that was appended since the last call.
    pub(crate) fn take_new_entries(&self) -> Vec<(LogIndex, Term)> {
        let mut contents = self.contents();
        let unseen = contents.entries.range(contents.unseen_from..);
        let unseen: Vec<_> = unseen.map(|(_, entry)| identify(&entry.log_id)).collect();
        contents.unseen_from = contents.last().map_or(0, |last| last.index + 1);
        unseen
    }

    /// Whether the log holds this entry. Purged entries count as held, because their terms are no longer known.
    pub(crate) fn holds(&self, index: LogIndex, term: Term) -> bool {
        let contents = self.contents();
        let purged = contents
            .purged
            .is_some_and(|purged| index.0 <= purged.index);
        let entry = contents.entries.get(&index.0);
        purged || entry.is_some_and(|entry| identify(&entry.log_id) == (index, term))
    }

    /// The typical recent time to make entries durable. Zero for an in-memory store.
    pub(super) fn sync_latency(&self) -> Duration {
        let durable = self.durable.as_ref();
        durable.map_or(Duration::ZERO, |durable| durable.journal.sync_latency())
    }

    /// How long the last write took.
    pub(super) fn last_sync_latency(&self) -> Duration {
        let durable = self.durable.as_ref();
        durable.map_or(Duration::ZERO, |it| it.journal.last_sync_latency())
    }

    /// How long the current write has been in flight. Syncs an idle log now and then.
    pub(super) fn probe_disk(&self, now: Time) -> Duration {
        let Some(durable) = &self.durable else {
            return Duration::ZERO;
        };
        let in_flight = durable.journal.probe(now);
        if durable.journal.has_probe() {
            self.kick(durable);
        }
        in_flight
    }

    /// The last entry of the log, purged or not.
    pub(super) fn last(&self) -> Option<LogId> {
        self.contents().last()
    }

    /// The newest vote, and how far the log is known to be committed.
    pub(super) fn vote_and_committed(&self) -> (Option<Vote>, Option<LogId>) {
        let contents = self.contents();
        (contents.vote.clone(), contents.committed)
    }

    /// Whether the log has an entry with this index and term.
    #[cfg(test)]
    pub(super) fn holds_entry(&self, id: &LogId) -> bool {
        self.contents().holds_entry(id)
    }

    /// Whether the entry at this index would survive a loss of power.
    #[cfg(test)]
    pub(super) fn has_flushed(&self, id: &LogId) -> bool {
        id.index < self.contents().flushed
    }

    /// Whether this entry of the current leader's log would survive a loss of power, in the log or in the snapshot.
    pub(super) fn is_durable(&self, id: &LogId) -> bool {
        let contents = self.contents();
        let snapshot = contents.snapshot.as_ref();
        // A snapshot holds only committed entries, which every leader has.
        let covered = snapshot.and_then(|kept| kept.meta.last_log_id);
        covered.is_some_and(|last| id.index <= last.index)
            || contents.holds_entry(id) && id.index < contents.flushed
    }

    /// Whether some entries are not durable yet.
    pub(super) fn is_flushing(&self) -> bool {
        !self.contents().flushing.is_empty()
    }

    /// Whether no entry would survive a loss of power.
    pub(crate) fn is_volatile(&self) -> bool {
        self.contents().flushed == 0
    }

    /// How much of the log is durable.
    pub(crate) fn durability(&self) -> Durability {
        let contents = self.contents();
        Durability {
            survives: LogIndex(contents.flushed),
            found: LogIndex(contents.found),
            torn_bytes: contents.torn_bytes,
        }
    }

    /// Records the size of the torn tail that was truncated when the store was opened.
    pub(super) fn set_torn_bytes(&self, bytes: u64) {
        self.contents().torn_bytes = bytes;
    }

    /// Completes the oldest pending append. Appends become durable in order.
    fn flushed_one(&self) {
        let mut contents = self.contents();
        let Some((end, callback)) = contents.flushing.pop_front() else {
            return;
        };
        contents.flushed = contents.flushed.max(end);
        drop(contents);
        if let Some(callback) = callback {
            callback.io_completed(Ok(()));
        }
    }

    /// The cluster that the log belongs to; `None` while the log is empty.
    pub(crate) fn origin(&self) -> Option<Origin> {
        let contents = self.contents();
        contents.last().and(contents.origin)
    }

    /// Whether the log holds only an initialisation and openings of terms, and none is known to be committed (rule B3).
    pub(super) fn is_provisional(&self) -> bool {
        let is_opening = |entry: &LogEntry| match &entry.payload {
            EntryPayload::Blank => true,
            EntryPayload::Membership(_) => entry.log_id.index == 0,
            EntryPayload::Normal(entry) => {
                let message = entry.message(VersionRange::SPOKEN);
                matches!(message, Ok(LogMessage::LeaderOpened { .. }))
                    || mutated(Mutant::AnyLogIsProvisional)
            }
        };
        let contents = self.contents();
        contents.committed.or(contents.purged).is_none()
            && contents.snapshot.is_none()
            && contents.entries.values().all(is_opening)
    }

    /// The log's cluster, unless the log is provisional, which is not a cluster yet.
    pub(crate) fn established_cluster(&self) -> Option<ClusterId> {
        let origin = self.origin()?;
        (!self.is_provisional()).then_some(origin.cluster)
    }

    /// Records the cluster of a log that is about to get its first entry.
    pub(super) fn save_origin(&self, origin: Origin) -> io::Result<()> {
        self.contents().origin = Some(origin);
        match &self.durable {
            // Queued before the entries, so they cannot be durable without it.
            Some(durable) => durable.journal.push(LogRecord::Origin(origin)),
            None => Ok(()),
        }
    }

    /// The first index that is not purged, and the committed messages from `from` on: as many as fit into one append.
    pub(super) fn committed_messages(
        &self,
        from: LogIndex,
    ) -> (LogIndex, Vec<(LogIndex, Term, Bytes)>) {
        let contents = self.contents();
        let first = contents.purged.map_or(0, |purged| purged.index + 1);
        let end = contents.committed.map_or(0, |last| last.index + 1);
        let (mut messages, mut bytes) = (Vec::new(), 0);
        for (_, entry) in contents.entries.range(from.0.min(end)..end) {
            if let EntryPayload::Normal(message) = &entry.payload {
                bytes += size(entry);
                if bytes > MAX_APPEND_BYTES && !messages.is_empty() {
                    break;
                }
                let (index, term) = identify(&entry.log_id);
                messages.push((index, term, message.bytes()));
            }
        }
        (LogIndex(first), messages)
    }

    /// The newest protocol version that the snapshot or an entry has given the cluster. `None` for an empty or unreadable store.
    pub(crate) async fn cluster_version(&self) -> Option<u8> {
        self.last()?;
        let covered = match self.snapshot() {
            Some(snapshot) => snapshot.data.version().await?,
            None => FIRST,
        };
        let raised = |entry: &LogEntry| match &entry.payload {
            EntryPayload::Normal(message) => LogMessage::raised_version(&message.bytes()),
            _ => None,
        };
        let newest = self.contents().entries.values().filter_map(raised).max();
        Some(covered.max(newest.unwrap_or(FIRST)))
    }

    /// The addresses of the members in the newest membership, committed or not.
    pub(crate) fn member_addrs(&self) -> Vec<SocketAddr> {
        let contents = self.contents();
        let mut entries = contents.entries.values().rev();
        let appended = entries.find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership),
            _ => None,
        });
        let covered = || {
            Some(
                contents
                    .snapshot
                    .as_ref()?
                    .meta
                    .last_membership
                    .membership(),
            )
        };
        let nodes = appended
            .or_else(covered)
            .into_iter()
            .flat_map(|found| found.nodes());
        nodes.map(|(_, addr)| addr.0).collect()
    }

    /// The last purged entry.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.contents().purged
    }

    /// A copy of the store's current contents. Blocks if the snapshot is in a file.
    pub(super) fn image(&self) -> io::Result<StoreImage> {
        let contents = self.contents();
        let head = Head {
            origin: contents.origin,
            vote: contents.vote.clone(),
            committed: contents.committed,
            purged: contents.purged,
            last: contents.purged,
        };
        let entries = contents.entries.values().cloned().collect();
        let snapshot = contents.snapshot.clone();
        drop(contents);
        let snapshot = match snapshot {
            Some(SavedSnapshot { meta, data }) => Some((meta, data.pieces()?)),
            None => None,
        };
        Ok(StoreImage {
            head,
            entries,
            snapshot,
        })
    }

    /// The size of the entries in memory, and the bytes appended since the snapshot was saved, including removed entries.
    pub(super) fn log_bytes(&self) -> (usize, u64) {
        let contents = self.contents();
        (contents.bytes, contents.appended - contents.covered)
    }
}

pub(super) fn size(entry: &LogEntry) -> usize {
    let payload = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(entry) => entry.len(),
        EntryPayload::Membership(membership) => membership.nodes().count() * 2 * 96,
    };
    payload + ENTRY_OVERHEAD
}
