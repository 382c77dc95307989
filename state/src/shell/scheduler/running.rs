//! [`RunningJobs`]: the attempts that run on this node, for its status and for operators.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::ShardId;
use funk::internal::lock;
use funk::time::Time;

use crate::format::record::RecordKey;
use crate::shell::transaction::attempt::Attempt;

/// A job no longer counts as failing once an attempt has run for so long.
pub(crate) const RECOVERED_AFTER: Duration = Duration::from_secs(600);

struct Entry {
    shard: ShardId,
    since: Time,
    attempt: Arc<Attempt>,
}

/// By the records of their jobs.
#[derive(Default)]
pub(crate) struct RunningJobs(Mutex<BTreeMap<RecordKey, Entry>>);

/// Marks a job as running until it is dropped.
pub(super) struct Running<'a>(&'a RunningJobs, RecordKey);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let entry = lock(&self.0.0).remove(&self.1);
        if let Some(Entry { attempt, .. }) = entry {
            attempt.update(|state| state.stop());
        }
    }
}

impl RunningJobs {
    pub(super) fn run(
        &self,
        shard: ShardId,
        job: &RecordKey,
        since: Time,
        attempt: Arc<Attempt>,
    ) -> Running<'_> {
        let entry = Entry {
            shard,
            since,
            attempt,
        };
        lock(&self.0).insert(job.clone(), entry);
        Running(self, job.clone())
    }

    pub(crate) fn running_since(&self, job: &RecordKey) -> Option<Time> {
        lock(&self.0).get(job).map(|entry| entry.since)
    }

    pub(crate) fn attempt(&self, job: &RecordKey) -> Option<Arc<Attempt>> {
        Some(lock(&self.0).get(job)?.attempt.clone())
    }

    /// Waits until the tries that run in a shard have ended. The caller has made sure that no further ones begin (rule W17).
    pub(crate) async fn await_tries(&self, shard: ShardId) {
        let own = |entry: &Entry| (entry.shard == shard).then(|| entry.attempt.clone());
        let attempts: Vec<_> = lock(&self.0).values().filter_map(own).collect();
        for attempt in attempts {
            attempt.until_no_try_runs().await;
        }
    }
}
