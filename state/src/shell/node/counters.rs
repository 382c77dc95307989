//! The counters of messages, jobs, subscriptions and indexes.

use funk::NodeId;

#[derive(Clone, Copy)]
pub(crate) enum Count {
    MessageHandled,
    MessageFailed,
    MessageRejected,
    JobStarted,
    JobFailed,
    JobCrashed,
    JobGivenUp,
    StepStored,
    WaitBegun,
    EntryPublished,
    Query,
    IncompleteQuery,
    IndexVisit,
    IndexFailure,
}

/// In the order of [`Count`].
#[cfg(feature = "metrics")]
const COUNTERS: [(&str, &str); 14] = [
    (
        "funk_entities_messages_total",
        "Durable messages that were handled.",
    ),
    (
        "funk_entities_message_failures_total",
        "Failed attempts to handle a durable message.",
    ),
    (
        "funk_entities_messages_rejected_total",
        "Durable messages that their handlers refused for good.",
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
    (
        "funk_entities_queries_total",
        "Pages of listings and indexes that were read.",
    ),
    (
        "funk_entities_incomplete_queries_total",
        "Attempts of queries that found their index incomplete.",
    ),
    (
        "funk_entities_index_visits_total",
        "Records that were visited to build or drop an index.",
    ),
    (
        "funk_entities_index_failures_total",
        "Failed attempts to build an index, or to derive an entity's terms.",
    ),
];

pub(crate) struct Counters {
    #[cfg(feature = "metrics")]
    counters: [metrics::Counter; COUNTERS.len()],
}

impl Counters {
    pub(super) fn new(_node: &NodeId) -> Self {
        Self {
            #[cfg(feature = "metrics")]
            counters: COUNTERS.map(|(name, text)| {
                metrics::describe_counter!(name, text);
                metrics::counter!(name, "node" => _node.to_string())
            }),
        }
    }

    pub(crate) fn count(&self, what: Count) {
        self.add(what, 1);
    }

    pub(crate) fn add(&self, _what: Count, _amount: u64) {
        #[cfg(feature = "metrics")]
        self.counters[_what as usize].increment(_amount);
    }
}
