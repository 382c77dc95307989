//! [`RunningJobs`]: the attempts that run on this node, for its status and for operators.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::time::Time;

use crate::format::record::RecordKey;
use crate::lock;
use crate::shell::transaction::attempt::Attempt;

/// A job no longer counts as failing once an attempt has run for so long.
pub(crate) const RECOVERED_AFTER: Duration = Duration::from_secs(600);

/// The records of the jobs that run, since when, and their attempts.
#[derive(Default)]
pub(crate) struct RunningJobs(Mutex<BTreeMap<RecordKey, (Time, Arc<Attempt>)>>);

/// Marks a job as running until it is dropped.
pub(super) struct Running<'a>(&'a RunningJobs, RecordKey);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

impl RunningJobs {
    pub(super) fn run(&self, job: &RecordKey, now: Time, attempt: Arc<Attempt>) -> Running<'_> {
        lock(&self.0).insert(job.clone(), (now, attempt));
        Running(self, job.clone())
    }

    pub(crate) fn running_since(&self, job: &RecordKey) -> Option<Time> {
        lock(&self.0).get(job).map(|(since, _)| *since)
    }

    pub(crate) fn attempt(&self, job: &RecordKey) -> Option<Arc<Attempt>> {
        Some(lock(&self.0).get(job)?.1.clone())
    }
}
