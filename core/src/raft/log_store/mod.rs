//! The log, the vote and the log's origin.
//!
//! Reads are served from memory, which [`compaction`](super::compaction) bounds. A durable store also writes every change to a
//! [`Journal`], in the same order, and acknowledges it once it is on disk. An in-memory store has no journal.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};

use super::durable::StoreImage;
use super::journal::{Failure, Journal};
use super::log_record::{Head, LogRecord, Origin, Replay};
use super::types::{LogEntry, LogId, SnapshotMeta, TypeConfig, Vote};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, LogIndex, StoreId, Term};
use crate::wal::Durability;

mod snapshots;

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
    is_saving_vote: bool,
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
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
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
        }
    }

    /// Flushes pending writes and rejects all later changes. Blocks. Has no effect on an in-memory store.
    pub(crate) fn close(&self) {
        if let Some(durable) = &self.durable {
            durable.journal.close();
        }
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

    /// Whether openraft's core is blocked until a vote is durable.
    pub(super) fn is_saving_vote(&self) -> bool {
        self.contents().is_saving_vote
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

    /// The log's cluster, unless the log holds only this node's own initialisation, which is not a cluster yet (rule B3).
    pub(crate) fn established_cluster(&self) -> Option<ClusterId> {
        let contents = self.contents();
        let (last, origin) = (contents.last()?, contents.origin?);
        (!origin.own || last.index > 0).then_some(origin.cluster)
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn size(entry: &LogEntry) -> usize {
    let payload = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(entry) => entry.len(),
        EntryPayload::Membership(membership) => membership.nodes().count() * 2 * 96,
    };
    payload + ENTRY_OVERHEAD
}

impl RaftLogReader<TypeConfig> for Stores {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let contents = self.contents();
        Ok(contents
            .entries
            .range(range)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let contents = self.contents();
        if contents.purged.is_some_and(|purged| start <= purged.index) {
            // After an error, openraft may purge entries that a replication stream is still reading. Returning the later ones
            // would leave a hole in the member's log.
            return Ok(Vec::new());
        }
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in contents
            .entries
            .range(start..end.max(start))
            .map(|(_, entry)| entry)
        {
            bytes += size(entry);
            if bytes > MAX_APPEND_BYTES && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.contents().vote.clone())
    }
}

impl RaftLogStorage<TypeConfig> for Stores {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let contents = self.contents();
        Ok(LogState {
            last_purged_log_id: contents.purged,
            last_log_id: contents.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        if let Some(durable) = &self.durable {
            let record = LogRecord::Vote(vote.clone());
            if mutated(Mutant::VoteNotPersisted) {
                durable.journal.push(record)?;
            } else {
                self.contents().is_saving_vote = true;
                let saved = self.flush(durable, Some(record)).await;
                self.contents().is_saving_vote = false;
                saved?;
            }
        }
        self.contents().vote = Some(vote.clone());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.contents().committed = committed;
        match &self.durable {
            Some(durable) => durable.journal.set_committed(committed),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.contents().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let mut contents = self.contents();
        for entry in entries {
            debug_assert!(
                contents
                    .last()
                    .is_none_or(|last| last.index + 1 == entry.log_id.index),
                "a hole in the log before {}",
                entry.log_id.index
            );
            contents.bytes += size(&entry);
            contents.appended += size(&entry) as u64;
            if self.durable.is_some() {
                records.push(LogRecord::Entry(entry.clone()));
            }
            contents.entries.insert(entry.log_id.index, entry);
        }
        let end = contents.last().map_or(0, |last| last.index + 1);
        if let Some(durable) = &self.durable {
            // Under the lock, so that the callbacks are in the order of the records.
            durable.journal.push_append(records)?;
            contents.flushing.push_back((end, Some(callback)));
            drop(contents);
            self.kick(durable);
            return Ok(());
        }
        contents.flushed = end;
        drop(contents);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let first = last.map_or(0, |last| last.index + 1);
        let mut contents = self.contents();
        contents.discard_from(first);
        if let Some(durable) = &self.durable {
            durable.journal.push(LogRecord::Truncate(last))?;
            drop(contents);
            self.kick(durable);
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let mut contents = self.contents();
        contents.purged = contents.purged.max(Some(upto));
        let left = contents.entries.split_off(&(upto.index + 1));
        let gone = std::mem::replace(&mut contents.entries, left);
        contents.bytes -= gone.values().map(size).sum::<usize>();
        contents.flushed = contents.flushed.max(upto.index + 1);
        if let Some(durable) = &self.durable {
            durable.journal.push(LogRecord::Purge(upto))?;
            drop(contents);
            self.kick(durable);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::raft::durable::{self, Owner};
    use crate::raft::testing::simulate;
    use crate::raft::types;
    use crate::runtime::Environment;
    use crate::types::ids::{ClusterName, NodeId, RaftId};
    use crate::wal::files::Files;
    use crate::wal::sim_disk::{SimDisk, Unsynced};
    use openraft::type_config::TypeConfigExt;

    const MS: Duration = Duration::from_millis(1);
    const FSYNC: Duration = Duration::from_millis(10);

    type Acknowledged = openraft::alias::OneshotReceiverOf<TypeConfig, io::Result<()>>;

    fn id(term: u64, index: u64) -> LogId {
        LogId {
            leader_id: CommittedLeaderId::new(term),
            index,
        }
    }

    fn open(disk: &SimDisk) -> Stores {
        let files: Arc<dyn Files> = Arc::new(disk.clone());
        let owner = Owner {
            cluster: ClusterName::new("test").unwrap(),
            node: NodeId::new("n1").unwrap(),
        };
        durable::open(&files, &owner, StoreId(1)).unwrap().1
    }

    /// A store on a slow disk.
    fn slow() -> (SimDisk, Stores) {
        let disk = SimDisk::new();
        disk.slow_down(FSYNC);
        let stores = open(&disk);
        (disk, stores)
    }

    /// The store's contents after a power loss.
    fn cut_power(disk: &SimDisk) -> Stores {
        disk.cut_power(Unsynced::Lost);
        open(disk)
    }

    /// Appends entries of a term. The result resolves once they are acknowledged.
    async fn append(stores: &Stores, term: u64, indexes: std::ops::Range<u64>) -> Acknowledged {
        let (sender, acknowledged) = TypeConfig::oneshot();
        let entries = indexes.map(|index| LogEntry {
            log_id: id(term, index),
            payload: EntryPayload::Normal(types::Entry::raw(b"entry")),
        });
        let callback = IOFlushed::signal(sender);
        stores.clone().append(entries, callback).await.unwrap();
        acknowledged
    }

    fn is_done(acknowledged: &mut Acknowledged) -> bool {
        acknowledged.try_recv().is_ok()
    }

    async fn wait(span: Duration) {
        Environment::current().sleep(span).await;
    }

    /// Terms and indexes of the log.
    async fn log(stores: &Stores) -> Vec<(u64, u64)> {
        let entries = stores.clone().try_get_log_entries(0..).await.unwrap();
        let expected: usize = entries.iter().map(size).sum();
        assert_eq!(stores.log_bytes().0, expected);
        let ids = entries.iter().map(|entry| entry.log_id);
        ids.map(|id| (id.leader_id.term, id.index)).collect()
    }

    fn test(test: impl Future<Output = ()>) {
        simulate(async {
            let environment = Environment::simulated(1, 1.0, Duration::ZERO);
            environment.scope(test).await;
        });
    }

    #[test]
    fn what_follows_dropped_entries_is_not_sent_in_their_place() {
        test(async {
            let (_, mut stores) = slow();
            append(&stores, 1, 0..10).await;
            stores.purge(id(1, 4)).await.unwrap();
            let mut read = async |start| {
                let entries = stores.limited_get_log_entries(start, 10).await.unwrap();
                entries.first().map(|entry| entry.log_id.index)
            };
            assert_eq!(
                (read(5).await, read(4).await, read(0).await),
                (Some(5), None, None)
            );
        });
    }

    #[test]
    fn a_loss_of_power_takes_exactly_what_was_not_synchronised() {
        test(async {
            let (disk, mut stores) = slow();
            append(&stores, 1, 0..2).await;
            wait(6 * MS).await;
            append(&stores, 1, 2..5).await;
            stores.save_committed(Some(id(1, 3))).await.unwrap();
            assert!(stores.is_volatile());
            wait(5 * MS).await;
            assert!(stores.has_flushed(&id(1, 1)) && !stores.has_flushed(&id(1, 2)));
            assert_eq!(stores.durability().survives, LogIndex(2));
            assert_eq!(log(&stores).await.len(), 5, "all of it can be read before");
            assert_eq!(stores.take_new_entries().len(), 5);
            assert!(stores.take_new_entries().is_empty());
            let mut stores = cut_power(&disk);
            assert_eq!(log(&stores).await, [(1, 0), (1, 1)]);
            let state = stores.get_log_state().await.unwrap();
            assert_eq!(state.last_log_id, Some(id(1, 1)));
            assert_eq!(stores.durability().found, LogIndex(2));
            assert_eq!(
                stores.take_new_entries().len(),
                2,
                "what was found is looked at again"
            );
            let committed = stores.read_committed().await.unwrap();
            assert!(committed <= Some(id(1, 1)), "what is lost is not committed");
            // A second loss takes nothing more.
            assert_eq!(log(&cut_power(&disk)).await.len(), 2);
        });
    }

    #[test]
    fn appends_are_acknowledged_in_their_order_and_not_before_they_would_survive() {
        test(async {
            let (_, stores) = slow();
            let mut pending = Vec::new();
            for index in 0..4 {
                pending.push(append(&stores, 1, index..index + 1).await);
                wait(MS).await;
            }
            let mut done = 0;
            for elapsed in 4..30 {
                while done < pending.len() && is_done(&mut pending[done]) {
                    done += 1;
                }
                // Those after the first that waits wait as well.
                assert!(!pending[done..].iter_mut().any(is_done), "out of order");
                for index in 0..4 {
                    let flushed = stores.has_flushed(&id(1, index));
                    assert_eq!(flushed, (index as usize) < done, "after {elapsed} ms");
                }
                // The first alone, then all that came meanwhile.
                let most = if elapsed < 10 { 0 } else { 1 };
                assert!(elapsed >= 20 || done <= most, "{done} after {elapsed} ms");
                wait(MS).await;
            }
            assert_eq!(done, 4);
        });
    }

    #[test]
    fn what_replaces_a_truncated_entry_is_not_durable_with_it() {
        test(async {
            let (disk, mut stores) = slow();
            append(&stores, 1, 0..4).await;
            wait(5 * MS).await;
            stores.truncate_after(Some(id(1, 1))).await.unwrap();
            append(&stores, 2, 2..4).await;
            wait(6 * MS).await;
            assert!(stores.has_flushed(&id(1, 1)));
            assert!(
                !stores.has_flushed(&id(2, 2)),
                "the first append is the old one"
            );
            let found = log(&cut_power(&disk)).await;
            assert_eq!(found[..2], [(1, 0), (1, 1)]);
            assert!(found[2..].iter().all(|(term, _)| *term == 1));
        });
    }

    #[test]
    fn a_vote_is_answered_once_it_would_survive_and_no_earlier() {
        test(async {
            let (disk, mut stores) = slow();
            let vote = |term| Vote::new(term, RaftId::from(1));
            // A store without a log is thrown away at its next opening.
            stores.save_vote(&vote(1)).await.unwrap();
            append(&stores, 1, 0..1).await.await.unwrap().unwrap();
            let mut saving = stores.clone();
            let save = async move { saving.save_vote(&vote(2)).await };
            let saved = Environment::current().timeout(FSYNC / 2, save).await;
            assert!(saved.is_none(), "it was answered at once");
            let mut stores = cut_power(&disk);
            assert_eq!(stores.read_vote().await.unwrap(), Some(vote(1)));
            stores.save_vote(&vote(3)).await.unwrap();
            let mut stores = cut_power(&disk);
            assert_eq!(stores.read_vote().await.unwrap(), Some(vote(3)));
        });
    }

    #[test]
    fn stores_in_memory_acknowledge_at_once() {
        test(async {
            let mut stores = Stores::in_memory();
            let mut acknowledged = append(&stores, 1, 0..3).await;
            assert!(is_done(&mut acknowledged));
            assert_eq!(stores.durability().survives, LogIndex(3));
            stores
                .save_vote(&Vote::new(4, RaftId::from(1)))
                .await
                .unwrap();
            stores.purge(id(1, 0)).await.unwrap();
            assert_eq!(log(&stores).await, [(1, 1), (1, 2)]);
            assert!(stores.read_vote().await.unwrap().is_some());
        });
    }
}
