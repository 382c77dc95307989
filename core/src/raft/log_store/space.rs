//! The log's share of a disk that fills up (rule D16), and the erasure of its old entries (rule D18).

use std::io;
use std::time::Duration;

use super::{Stores, size};
use crate::raft::checkpoints::blocking;
use crate::raft::types::LogEntry;
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::wal::files::Space;

const MIN_ALLOWANCE_BYTES: u64 = 1 << 20;
/// Smaller appends are accepted on any disk, because elections and shard maps need them.
const LARGE_APPEND_BYTES: usize = 64 << 10;
const ERASURE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Stores {
    /// `None` without an extension, which is what watches the disk.
    fn known_space(&self) -> Option<Space> {
        let space = self.volume()?.known_space();
        space.filter(|_| !mutated(Mutant::LogIgnoresFreeSpace))
    }

    /// The size to which the log should be kept: a quarter of the space that it could take.
    pub(in crate::raft) fn allowance(&self) -> usize {
        self.known_space().map_or(usize::MAX, |space| {
            let share = space.available.saturating_add(self.log_bytes().0 as u64) / 4;
            usize::try_from(share.max(MIN_ALLOWANCE_BYTES)).unwrap_or(usize::MAX)
        })
    }

    /// Whether a follower must reject these entries for now, because they would endanger its disk.
    pub(in crate::raft) fn lacks_room_for(&self, entries: &[LogEntry]) -> bool {
        entries.iter().map(size).sum::<usize>() >= LARGE_APPEND_BYTES
            && self.known_space().is_some_and(|space| {
                space.available < (space.floor() / 4).max(2 * self.log_bytes().0 as u64)
            })
    }

    /// The index up to which [`erase_log`](Self::erase_log) waits for a purge.
    pub(in crate::raft) fn pending_erasure(&self) -> Option<u64> {
        let contents = self.contents();
        let purged = contents.purged.map(|purged| purged.index);
        contents.erase_upto.filter(|upto| purged < Some(*upto))
    }

    /// Returns once no file holds an entry that the log has now. That takes a later snapshot, and therefore further entries.
    pub(in crate::raft) async fn erase_log(&self) -> io::Result<()> {
        let Some(durable) = self
            .durable
            .as_ref()
            .filter(|_| !mutated(Mutant::ErasureKeepsLog))
        else {
            return Ok(());
        };
        self.sync().await?;
        let journal = durable.journal.clone();
        let (first_kept, highest) = blocking(move || journal.seal()).await?;
        // Only a purge removes segments, so the index must be one that is not purged yet.
        let upto = highest.max(Some(self.end().0));
        self.contents().erase_upto = upto;
        loop {
            let journal = durable.journal.clone();
            if blocking(move || journal.oldest_segment()).await? >= first_kept {
                return Ok(());
            }
            Environment::current().sleep(ERASURE_POLL_INTERVAL).await;
        }
    }
}
