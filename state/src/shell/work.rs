//! What a node's messages, jobs and subscriptions share: their limits and their metrics.

use std::collections::BTreeSet;
use std::sync::Mutex;

use funk::NodeId;
use tokio::sync::Semaphore;

use crate::format::record::RecordKey;

/// Further jobs are deferred in the store, because each scan must read past all that wait.
const MAX_WAITING_JOBS: usize = 1_024;

#[derive(Clone, Copy)]
pub(super) enum Count {
    MessageHandled,
    MessageFailed,
    JobStarted,
    JobFailed,
    JobCrashed,
    JobGivenUp,
    StepStored,
    WaitBegun,
    EntryPublished,
}

/// In the order of [`Count`].
#[cfg(feature = "metrics")]
const COUNTERS: [(&str, &str); 9] = [
    (
        "funk_entities_messages_total",
        "Durable messages that were handled.",
    ),
    (
        "funk_entities_message_failures_total",
        "Failed attempts to handle a durable message.",
    ),
    (
        "funk_entities_job_attempts_total",
        "Attempts of jobs that were started.",
    ),
    (
        "funk_entities_job_failures_total",
        "Attempts of jobs that failed.",
    ),
    (
        "funk_entities_job_crashes_total",
        "Attempts of jobs that ended with the loss of their node or program.",
    ),
    (
        "funk_entities_jobs_given_up_total",
        "Jobs that failed for good.",
    ),
    (
        "funk_entities_job_steps_total",
        "Steps of jobs that ran to their end.",
    ),
    (
        "funk_entities_job_waits_total",
        "Times that a job began to sleep or to wait for a signal.",
    ),
    (
        "funk_entities_published_total",
        "Entries of logs that this owner has sent to subscribing nodes and clients.",
    ),
];

pub(super) struct Work {
    /// The receivers whose backlog was last found near its limit.
    pub(super) full_inboxes: Mutex<BTreeSet<RecordKey>>,
    pub(super) jobs: Semaphore,
    /// The jobs that run or wait for that.
    pub(super) due_jobs: Semaphore,
    #[cfg(feature = "metrics")]
    counters: [metrics::Counter; COUNTERS.len()],
}

impl Work {
    pub(super) fn new(_node: &NodeId, job_concurrency: usize) -> Self {
        Self {
            full_inboxes: Mutex::default(),
            jobs: Semaphore::new(job_concurrency),
            due_jobs: Semaphore::new(job_concurrency + MAX_WAITING_JOBS),
            #[cfg(feature = "metrics")]
            counters: COUNTERS.map(|(name, text)| {
                metrics::describe_counter!(name, text);
                metrics::counter!(name, "node" => _node.to_string())
            }),
        }
    }

    pub(super) fn count(&self, _what: Count) {
        #[cfg(feature = "metrics")]
        self.counters[_what as usize].increment(1);
    }
}
