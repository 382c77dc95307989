//! Openraft's storage traits for [`Stores`].

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};

use super::{MAX_APPEND_BYTES, Stores, size};
use crate::raft::log_record::LogRecord;
use crate::raft::types::{LogEntry, LogId, TypeConfig, Vote};
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};

/// More purged entries than this are freed on another thread, so that heartbeats do not wait for it.
const MAX_INLINE_FREE_BYTES: usize = 16 << 20;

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
            // Returning the later entries would leave a hole in the member's log.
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
                self.flush(durable, Some(record)).await?;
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
        let freed: usize = gone.values().map(size).sum();
        contents.bytes -= freed;
        if freed > MAX_INLINE_FREE_BYTES {
            let free = async { Environment::current().blocking(move || drop(gone)).await };
            Environment::current().spawn(free);
        }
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
    use std::sync::Arc;
    use std::time::Duration;

    use openraft::EntryPayload;
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::raft::durable::{self, Owner};
    use crate::raft::testing::simulate;
    use crate::raft::types;
    use crate::types::ids::{ClusterName, LogIndex, NodeId, RaftId, StoreId};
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
