//! What a node reports about its entities: in its status, and through the `metrics` facade with the feature of that name.

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk::NodeId;
use funk::internal::lock;
use funk::status::EntityCounts;
use funk::time::Time;

use crate::engine::MIN_BACKOFF;
use crate::engine::backlog::{Backlog, Failure, MIN_FAILURES};
use crate::format::record::RecordKey;
use crate::wire::limits::LimitReport;

/// How long a failure of a timer is reported: at least one timeout of its handler, and at most twice its longest backoff.
const MIN_FAILURE_RETENTION: Duration = Duration::from_secs(40);
const MAX_FAILURE_RETENTION: Duration = Duration::from_secs(600);

/// The size of the log store.
#[derive(Default)]
#[cfg_attr(not(feature = "metrics"), allow(dead_code))]
pub(crate) struct LogUsage {
    pub(crate) bytes: u64,
    pub(crate) limit_bytes: u64,
    pub(crate) reply_bytes: u64,
}

/// The counts are those since the last report.
#[derive(Default)]
pub(crate) struct Metrics {
    commits: AtomicU64,
    commit_micros: AtomicU64,
    records: AtomicU64,
    overdue: AtomicU64,
    /// The latest repeated failure of a timer, and until when it is reported.
    failing_timer: Mutex<(String, Time)>,
    #[cfg(feature = "metrics")]
    recorder: Option<Recorder>,
}

#[cfg(feature = "metrics")]
struct Recorder {
    commit_seconds: metrics::Histogram,
    commit_records: metrics::Histogram,
    store_errors: metrics::Counter,
    timer_failures: metrics::Counter,
    log_limit_bytes: metrics::Gauge,
    loaded: metrics::Gauge,
    loaded_bytes: metrics::Gauge,
    overdue: metrics::Gauge,
    log_bytes: metrics::Gauge,
    log_reply_bytes: metrics::Gauge,
    /// The size and the age of each backlog.
    backlogs: [[metrics::Gauge; 2]; crate::engine::backlog::Background::ALL.len()],
    node: String,
    /// The limits that have had gauges.
    limits: Mutex<std::collections::BTreeSet<String>>,
}

#[cfg(feature = "metrics")]
const LIMIT_GAUGES: [(&str, &str); 3] = [
    (
        "funk_entities_limit_running",
        "Steps that hold a place of a limit.",
    ),
    (
        "funk_entities_limit_waiting",
        "Steps that wait for a limit.",
    ),
    (
        "funk_entities_limit_wait_seconds",
        "How long the oldest of them has waited.",
    ),
];

#[cfg(feature = "metrics")]
impl Recorder {
    fn new(node: &NodeId) -> Self {
        let labels = [("node", node.to_string())];
        let gauge = |name: &'static str, text: &'static str| {
            metrics::describe_gauge!(name, text);
            metrics::gauge!(name, &labels)
        };
        let histogram = |name: &'static str, text: &'static str| {
            metrics::describe_histogram!(name, text);
            metrics::histogram!(name, &labels)
        };
        metrics::describe_counter!(
            "funk_entities_store_errors_total",
            "Failed requests to the store of the entities."
        );
        metrics::describe_counter!(
            "funk_entities_timer_failures_total",
            "Failed attempts to fire a timer."
        );
        Self {
            node: node.to_string(),
            limits: Mutex::default(),
            backlogs: crate::engine::backlog::Background::ALL.map(|work| {
                let gauges = [
                    (
                        "funk_entities_backlog",
                        "Timers, messages or jobs that wait.",
                    ),
                    (
                        "funk_entities_backlog_age_seconds",
                        "How long the oldest of them has waited.",
                    ),
                ];
                gauges.map(|(name, text)| {
                    metrics::describe_gauge!(name, text);
                    metrics::gauge!(name, "node" => node.to_string(), "work" => work.names().work)
                })
            }),
            commit_seconds: histogram(
                "funk_entities_commit_seconds",
                "Latency of commits of entities.",
            ),
            commit_records: histogram(
                "funk_entities_commit_records",
                "Records in each commit of entities.",
            ),
            store_errors: metrics::counter!("funk_entities_store_errors_total", &labels),
            timer_failures: metrics::counter!("funk_entities_timer_failures_total", &labels),
            log_limit_bytes: gauge(
                "funk_entities_log_limit_bytes",
                "Size from which the cluster's log rejects growth; 0 with another store.",
            ),
            loaded: gauge(
                "funk_entities_loaded",
                "Entities and idempotency keys in memory.",
            ),
            loaded_bytes: gauge(
                "funk_entities_loaded_bytes",
                "Memory of the loaded entities.",
            ),
            overdue: gauge(
                "funk_entities_overdue_timers",
                "Entities with a timer that is more than a second late.",
            ),
            log_reply_bytes: gauge(
                "funk_entities_log_reply_bytes",
                "Size of the recorded replies in the cluster's log.",
            ),
            log_bytes: gauge(
                "funk_entities_log_bytes",
                "Size of the entities in the cluster's log.",
            ),
        }
    }
}

impl Metrics {
    pub(super) fn new(_node: &NodeId) -> Self {
        Self {
            #[cfg(feature = "metrics")]
            recorder: Some(Recorder::new(_node)),
            ..Self::default()
        }
    }

    pub(crate) fn committed(&self, latency: Duration, records: usize) {
        self.commits.fetch_add(1, Relaxed);
        self.commit_micros
            .fetch_add(latency.as_micros() as u64, Relaxed);
        self.records.fetch_add(records as u64, Relaxed);
        #[cfg(feature = "metrics")]
        if let Some(recorder) = &self.recorder {
            recorder.commit_seconds.record(latency);
            recorder.commit_records.record(records as f64);
        }
    }

    pub(crate) fn store_failed(&self) {
        #[cfg(feature = "metrics")]
        if let Some(recorder) = &self.recorder {
            recorder.store_errors.increment(1);
        }
    }

    pub(crate) fn timer_failed(&self, entity: &RecordKey, failures: u32, now: Time) {
        #[cfg(feature = "metrics")]
        if let Some(recorder) = &self.recorder {
            recorder.timer_failures.increment(1);
        }
        self.note_failing_timer(entity, failures, now);
    }

    /// Keeps a failure for the condition `timers-failing`, without counting an attempt.
    pub(crate) fn note_failing_timer(&self, entity: &RecordKey, failures: u32, now: Time) {
        if failures >= MIN_FAILURES {
            // Until after its next attempt.
            let retention =
                MIN_FAILURE_RETENTION + MIN_BACKOFF * 2 * 2_u32.saturating_pow(failures);
            let (text, until) = &mut *lock(&self.failing_timer);
            let record = entity.clone();
            *text = Failure { record, failures }.describe();
            *until = (now + retention.min(MAX_FAILURE_RETENTION)).max(*until);
        }
    }

    pub(crate) fn failing_timer(&self, now: Time) -> Option<String> {
        let (text, until) = &*lock(&self.failing_timer);
        (now < *until).then(|| text.clone())
    }

    /// Takes the result of a survey.
    pub(crate) fn backlogs(&self, backlogs: &[Backlog]) {
        let timers = &backlogs[crate::engine::backlog::Background::Timers as usize];
        self.overdue.store(timers.waiting, Relaxed);
        #[cfg(feature = "metrics")]
        if let Some(recorder) = &self.recorder {
            for ([waiting, age], backlog) in recorder.backlogs.iter().zip(backlogs) {
                waiting.set(backlog.waiting as f64);
                age.set(backlog.age);
            }
        }
    }

    /// Takes the result of a survey of limits. The gauges of all others return to 0.
    pub(crate) fn set_limits(&self, _reports: &[LimitReport]) {
        #[cfg(feature = "metrics")]
        if let Some(Recorder { node, limits, .. }) = &self.recorder {
            let set = |limit: &str, values: [f64; 3]| {
                for ((name, text), value) in LIMIT_GAUGES.into_iter().zip(values) {
                    metrics::describe_gauge!(name, text);
                    let labels = [("node", node.clone()), ("limit", limit.to_owned())];
                    metrics::gauge!(name, &labels).set(value);
                }
            };
            let present = _reports.iter().map(|report| report.name.clone()).collect();
            let mut limits = lock(limits);
            for gone in limits.difference(&present) {
                set(gone, [0.0; 3]);
            }
            *limits = present;
            for own in _reports {
                let seconds = own.oldest_wait_ms.unwrap_or(0) as f64 / 1e3;
                set(&own.name, [own.running as f64, own.waiting as f64, seconds]);
            }
        }
    }

    /// Returns the counts since the last call, and sets the gauges.
    pub(crate) fn take_counts(
        &self,
        loaded: usize,
        loaded_bytes: usize,
        log: LogUsage,
    ) -> EntityCounts {
        let commits = self.commits.swap(0, Relaxed).max(1);
        let mut counts = EntityCounts::default();
        counts.loaded = loaded as u64;
        counts.loaded_bytes = loaded_bytes as u64;
        counts.commit_micros = self.commit_micros.swap(0, Relaxed) / commits;
        counts.commit_records = self.records.swap(0, Relaxed).div_ceil(commits);
        counts.overdue_timers = self.overdue.load(Relaxed);
        counts.log_bytes = log.bytes;
        #[cfg(feature = "metrics")]
        if let Some(recorder) = &self.recorder {
            recorder.loaded.set(counts.loaded as f64);
            recorder.loaded_bytes.set(counts.loaded_bytes as f64);
            recorder.overdue.set(counts.overdue_timers as f64);
            recorder.log_bytes.set(log.bytes as f64);
            recorder.log_limit_bytes.set(log.limit_bytes as f64);
            recorder.log_reply_bytes.set(log.reply_bytes as f64);
        }
        counts
    }
}
