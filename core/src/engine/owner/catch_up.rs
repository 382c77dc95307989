//! Defers `acquire` until the application has applied all that was proposed under a shard's previous owners (rule S8).

use std::collections::{BTreeMap, BTreeSet};

use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Epoch, LogIndex, ShardId};
use crate::types::time::Time;
use crate::types::timing::Timing;

/// How far the application lags behind the maps, and the shards that wait for it.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// The application has not yet applied all entries before this index.
    behind: Option<LogIndex>,
    /// The shards to acquire once it has. Invariant: empty unless `behind` is set.
    deferred: BTreeMap<ShardId, Epoch>,
    /// When the wait times out.
    deadline: Option<Time>,
}

impl CatchUp {
    pub(crate) fn is_caught_up(&self) -> bool {
        self.behind.is_none()
    }

    pub(crate) fn handle_behind(&mut self, index: LogIndex) {
        if !mutated(Mutant::AcquiresBehind) {
            self.behind = self.behind.max(Some(index));
        }
    }

    /// The application has applied all entries before `index`. Returns the shards that may now be acquired.
    pub(crate) fn handle_caught_up(&mut self, index: LogIndex) -> Vec<(ShardId, Epoch)> {
        self.behind = self.behind.filter(|behind| *behind > index);
        match self.behind {
            None => self.take(),
            Some(_) => Vec::new(),
        }
    }

    /// Defers these shards if the application is behind. Returns those that may be acquired now.
    pub(crate) fn defer(
        &mut self,
        now: Time,
        timing: &Timing,
        shards: Vec<(ShardId, Epoch)>,
    ) -> Vec<(ShardId, Epoch)> {
        if self.is_caught_up() || shards.is_empty() {
            return shards;
        }
        self.deferred.extend(shards);
        self.deadline.get_or_insert(now + timing.acquire_timeout);
        Vec::new()
    }

    /// Cancels the acquisition of these shards. Returns those that were still deferred.
    pub(crate) fn forget(&mut self, shards: &[(ShardId, Epoch)]) -> BTreeSet<(ShardId, Epoch)> {
        let waits = |(shard, _): &&(ShardId, Epoch)| self.deferred.remove(shard).is_some();
        shards.iter().filter(waits).copied().collect()
    }

    /// Takes the deferred shards if their wait has timed out.
    pub(crate) fn handle_timeout(&mut self, now: Time) -> Vec<(ShardId, Epoch)> {
        match self.deadline {
            Some(at) if at <= now => self.take(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.deadline
    }

    pub(crate) fn check_invariants(&self) {
        assert!(
            self.deferred.is_empty() || (self.behind.is_some() && self.deadline.is_some()),
            "S8: shards wait although the application has caught up, or without a timeout"
        );
    }

    fn take(&mut self) -> Vec<(ShardId, Epoch)> {
        self.deadline = None;
        std::mem::take(&mut self.deferred).into_iter().collect()
    }
}
