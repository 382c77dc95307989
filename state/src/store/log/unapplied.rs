//! This node's commits that are acknowledged, but not in its own table yet (rule D10).

use std::collections::VecDeque;

use bytes::Bytes;
use funk::ShardId;
use funk::ids::LogIndex;
use funk::internal::extension_state::Urgency;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::mutants::{Mutant, mutated};
use crate::store::Batch;
use crate::store::table::batch_rows;

/// With so many, the next commit waits until the table has caught up.
const MAX_COMMITS: usize = 64;
/// Deferring a larger commit saves little, and a node that applies slowly should slow its own writes down.
const MAX_COMMIT_BYTES: usize = 64 << 10;
/// By how much the table's size can be out of date. A row counts at most twice its size in a commit.
pub(super) const MAX_BYTES: u64 = (2 * MAX_COMMITS * MAX_COMMIT_BYTES) as u64;
/// A program that reads what it has just written will do so again, and a barrier costs more than a few notices.
const IMMEDIATE_AFTER_READ: u32 = 8;

/// What a read depends on.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    Rows(&'a [(ShardId, Bytes)]),
    All,
    /// Only what the table has applied. The caller has had a barrier.
    Applied,
}

#[derive(Default)]
pub(super) struct Unapplied {
    /// Each with the sorted hashes of its rows. A collision only makes a load wait.
    commits: VecDeque<(LogIndex, Vec<u64>)>,
    /// How many of the next commits are not deferred.
    immediate: u32,
}

fn hash(shard: ShardId, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, shard.0.into())
}

impl Unapplied {
    /// Forgets the commits that a table with this end includes.
    pub(super) fn advance(&mut self, end: LogIndex) {
        self.commits.retain(|(index, _)| *index >= end);
    }

    /// How to propose the next commit.
    pub(super) fn urgency(&mut self, batches: &[Batch]) -> Urgency {
        let writes = batches.iter().flat_map(Batch::writes);
        let is_immediate = self.immediate > 0
            || self.commits.len() >= MAX_COMMITS
            || writes.map(|(_, change)| change.bytes()).sum::<usize>() > MAX_COMMIT_BYTES
            // A message's receiver reads it from its own table.
            || batches.iter().flat_map(Batch::arrivals).next().is_some();
        self.immediate = self.immediate.saturating_sub(1);
        match is_immediate {
            true => Urgency::Immediate,
            false => Urgency::Deferred,
        }
    }

    pub(super) fn record(&mut self, index: LogIndex, batches: &[Batch]) {
        let mut rows = Vec::from_iter(batch_rows(batches).map(|(shard, key)| hash(shard, key)));
        rows.sort_unstable();
        self.commits.push_back((index, rows));
    }

    /// Returns the last commit that the read must wait for.
    pub(super) fn begin_read(&mut self, scope: Scope<'_>) -> Option<LogIndex> {
        let wanted = match scope {
            Scope::Rows(rows) => Some(Vec::from_iter(
                rows.iter().map(|(shard, key)| hash(*shard, key)),
            )),
            Scope::All => None,
            Scope::Applied => return None,
        };
        let missing = self.commits.iter().filter(|(_, written)| match &wanted {
            Some(rows) => {
                rows.iter().any(|row| written.binary_search(row).is_ok())
                    && !mutated(Mutant::LoadMissesOwnCommit)
            }
            None => !mutated(Mutant::ScanMissesOwnCommit),
        });
        let last = missing.map(|(index, _)| *index).max();
        if last.is_some() || wanted.is_none() {
            self.immediate = IMMEDIATE_AFTER_READ;
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::keys::ARRIVAL;
    use crate::store::{Change, Fence};

    fn commit(key: &'static str, bytes: usize) -> [Batch; 1] {
        let change = Change::new(key.into(), Some(vec![0; bytes].into()), None);
        [Batch::new(ShardId(1), Fence::default(), vec![change])]
    }

    #[test]
    fn only_a_read_of_unapplied_rows_waits() {
        let mut unapplied = Unapplied::default();
        unapplied.record(LogIndex(7), &commit("a", 1));
        for (end, expected) in [(7, [true, false, false, true]), (8, [false; 4])] {
            unapplied.advance(LogIndex(end));
            let rows =
                [(1, "a"), (1, "b"), (2, "a")].map(|(shard, key)| [(ShardId(shard), key.into())]);
            let scopes = rows.iter().map(|row| Scope::Rows(row)).chain([Scope::All]);
            assert_eq!(
                Vec::from_iter(scopes.map(|scope| unapplied.begin_read(scope).is_some())),
                expected
            );
        }
    }

    #[test]
    fn commits_are_deferred_only_within_bounds_and_while_no_node_reads_them() {
        let (mut unapplied, small) = (Unapplied::default(), commit("a", 1));
        let mut message = small.clone();
        message[0].deliveries = vec![(ShardId(2), Change::new(vec![ARRIVAL].into(), None, None))];
        for batches in [message, commit("a", MAX_COMMIT_BYTES)] {
            assert_eq!(unapplied.urgency(&batches), Urgency::Immediate);
        }
        unapplied.begin_read(Scope::All);
        for _ in 0..IMMEDIATE_AFTER_READ {
            assert_eq!(unapplied.urgency(&small), Urgency::Immediate);
        }
        for index in 0..MAX_COMMITS {
            assert_eq!(unapplied.urgency(&small), Urgency::Deferred);
            unapplied.record(LogIndex(index as u64), &small);
        }
        assert_eq!(unapplied.urgency(&small), Urgency::Immediate);
    }
}
