//! Shards that wait for the application: what is proposed under one owner must be there when the next one serves (rule S8).

use std::collections::{BTreeMap, BTreeSet};

use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Epoch, LogIndex, ShardId};
use crate::types::time::Time;
use crate::types::timing::Timing;

/// How far the application is behind the maps, and what waits for it.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// It has still to apply entries before this one.
    behind: Option<LogIndex>,
    /// To be acquired when it has. Invariant: empty, if it is not behind.
    deferred: BTreeMap<ShardId, Epoch>,
    /// When that takes too long.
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

    /// The application has come so far: what may be acquired now.
    pub(crate) fn handle_caught_up(&mut self, index: LogIndex) -> Vec<(ShardId, Epoch)> {
        self.behind = self.behind.filter(|behind| *behind > index);
        match self.behind {
            None => self.take(),
            Some(_) => Vec::new(),
        }
    }

    /// These are to be acquired. Returns those that need not wait.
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

    /// These are not to be acquired any more. Returns those that never were.
    pub(crate) fn forget(&mut self, shards: &[(ShardId, Epoch)]) -> BTreeSet<(ShardId, Epoch)> {
        let waits = |(shard, _): &&(ShardId, Epoch)| self.deferred.remove(shard).is_some();
        shards.iter().filter(waits).copied().collect()
    }

    /// What has waited too long.
    pub(crate) fn handle_timeout(&mut self, now: Time) -> Vec<(ShardId, Epoch)> {
        match self.deadline {
            Some(at) if at <= now => self.take(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.deadline
    }

    fn take(&mut self) -> Vec<(ShardId, Epoch)> {
        self.deadline = None;
        std::mem::take(&mut self.deferred).into_iter().collect()
    }
}
