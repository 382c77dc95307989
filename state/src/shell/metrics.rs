//! What a node reports about its entities: in its status, and through the `metrics` facade with the feature of that name.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::NodeId;
use funk::health::Effect;
use funk::status::EntityCounts;
use funk::time::Time;

use super::Shell;
use crate::engine::MIN_BACKOFF;
use crate::engine::backlog::{Background, MIN_FAILURES};
use crate::format::record::RecordKey;
use crate::lock;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const NEARLY_FULL_PERCENT: u64 = 80;
/// Fewer reports in a row with late timers are normal after a restart.
const MIN_LATE_REPORTS: u64 = 10;
/// How long a failure of a timer is reported: at least one timeout of its handler, and at most twice its longest backoff.
const MIN_FAILURE_RETENTION: Duration = Duration::from_secs(40);
const MAX_FAILURE_RETENTION: Duration = Duration::from_secs(600);

/// The counts are those since the last report.
#[derive(Default)]
pub(super) struct Metrics {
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
}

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
                "Timers that the last scan found more than a second late.",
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

    pub(super) fn committed(&self, latency: Duration, records: usize) {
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

    pub(super) fn store_failed(&self) {
        #[cfg(feature = "metrics")]
        if let Some(recorder) = &self.recorder {
            recorder.store_errors.increment(1);
        }
    }

    pub(super) fn timer_failed(
        &self,
        entity: &RecordKey,
        name: &str,
        failures: u32,
        reason: &str,
        now: Time,
    ) {
        #[cfg(feature = "metrics")]
        if let Some(recorder) = &self.recorder {
            recorder.timer_failures.increment(1);
        }
        if failures >= MIN_FAILURES {
            // Until after its next attempt.
            let retention =
                MIN_FAILURE_RETENTION + MIN_BACKOFF * 2 * 2_u32.saturating_pow(failures);
            let (text, until) = &mut *lock(&self.failing_timer);
            *text = format!("{name:?} of {entity} has failed {failures} times: {reason}");
            *until = (now + retention.min(MAX_FAILURE_RETENTION)).max(*until);
        }
    }

    fn failing_timer(&self, now: Time) -> Option<String> {
        let (text, until) = &*lock(&self.failing_timer);
        (now < *until).then(|| text.clone())
    }

    pub(super) fn overdue(&self, timers: usize) {
        self.overdue.store(timers as u64, Relaxed);
    }
}

impl Shell {
    fn lack_of_space(&self) -> Option<String> {
        let Some(log) = &self.log else {
            return self
                .store
                .is_full()
                .then(|| "the store of the entities is full".to_owned());
        };
        let percent = log.bytes() * 100 / log.limit_bytes().max(1);
        let near_limit = (percent >= NEARLY_FULL_PERCENT).then(|| {
            format!("the store of the entities is {percent} % full, and `funk state usage` shows of what; delete that, raise its limit, or move to PostgreSQL")
        });
        log.shortage().or(near_limit)
    }

    pub(super) async fn report(self: Arc<Self>) {
        let metrics = &self.node().metrics;
        let mut late_reports = 0;
        while let Ok(cluster) = self.cluster() {
            let (loaded, bytes) = self.node().tasks.memory.totals();
            let commits = metrics.commits.swap(0, Relaxed).max(1);
            let mut counts = EntityCounts::default();
            (counts.loaded, counts.loaded_bytes) = (loaded as u64, bytes as u64);
            counts.commit_micros = metrics.commit_micros.swap(0, Relaxed) / commits;
            counts.commit_records = metrics.records.swap(0, Relaxed).div_ceil(commits);
            counts.overdue_timers = metrics.overdue.load(Relaxed);
            counts.log_bytes = self.log.as_ref().map_or(0, |log| log.bytes());
            counts.store_error = self.outage();
            #[cfg(feature = "metrics")]
            if let Some(recorder) = &metrics.recorder {
                recorder.loaded.set(counts.loaded as f64);
                recorder.loaded_bytes.set(counts.loaded_bytes as f64);
                recorder.overdue.set(counts.overdue_timers as f64);
                recorder.log_bytes.set(counts.log_bytes as f64);
                let limit = self.log.as_ref().map_or(0, |log| log.limit_bytes());
                recorder.log_limit_bytes.set(limit as f64);
                let replies = self.log.as_ref().map_or(0, |log| log.reply_bytes().0);
                recorder.log_reply_bytes.set(replies as f64);
            }
            let overdue = counts.overdue_timers;
            late_reports = if overdue > 0 { late_reports + 1 } else { 0 };
            let late_timers =
                (late_reports >= MIN_LATE_REPORTS).then(|| format!("at least {overdue} now"));
            let warn = |name, reason: Option<String>| {
                if cluster.set_condition(name, Effect::Warning, reason.clone())
                    && let Some(reason) = reason
                {
                    tracing::warn!(node = %self.node().name, "{reason}");
                }
            };
            warn("store-space", self.lack_of_space());
            // Logged by the transfer.
            let transfer = self.replica.transfer().map(|progress| progress.to_string());
            cluster.set_condition("store-transfer", Effect::Warning, transfer);
            for background in Background::ALL {
                let (failure, late) = match background {
                    // A survey would have to read every entity to find the timers in backoff.
                    Background::Timers => {
                        (metrics.failing_timer(self.now().lease), late_timers.clone())
                    }
                    Background::Messages | Background::Jobs => self.surveyed(background),
                };
                let (names, work) = (background.names(), background.names().work);
                let late = late.map(|late| {
                    format!("{work} are late, {late}; their handlers are slow, or too few may run at once")
                });
                warn(names.late, late);
                let failure = failure.map(|failure| {
                    format!("{work} fail, and `funk state {work}` lists them; {failure}")
                });
                // Logged where they fail.
                cluster.set_condition(names.failing, Effect::Warning, failure);
            }
            cluster.report_entities(counts);
            self.node().environment.sleep(REPORT_INTERVAL).await;
        }
        // The node has stopped, which ends this task.
        std::future::pending().await
    }
}
