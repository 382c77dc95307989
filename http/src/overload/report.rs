//! What an operator sees of an overload: a condition, two lines in the log, and metrics.

use std::time::Duration;

use funk::Cluster;
use funk::health::Effect;
use funk::internal::extension::Watched;

const CONDITION: &str = "overload";
const REASON: &str = "the application cannot keep up, so requests are rejected with 503; add workers or nodes, or look for a busy key";
/// How long the condition outlasts the last request that was shed.
const RETENTION: Duration = Duration::from_secs(10);

pub(super) struct Report {
    node: Watched,
    /// The requests that were shed in this overload, and when the last one was.
    shed: Option<(u64, Duration)>,
    is_published: bool,
    #[cfg(feature = "metrics")]
    metrics: (metrics::Counter, metrics::Gauge),
}

impl Report {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self {
            node: cluster.watch(),
            shed: None,
            is_published: false,
            #[cfg(feature = "metrics")]
            metrics: {
                const SHED: &str = "funk_http_shed_total";
                const WAITING: &str = "funk_http_waiting";
                metrics::describe_counter!(
                    SHED,
                    "Requests that were rejected because of overload."
                );
                metrics::describe_gauge!(WAITING, "Requests that wait for the application.");
                let labels = [("node", cluster.node_id().to_string())];
                (
                    metrics::counter!(SHED, &labels),
                    metrics::gauge!(WAITING, &labels),
                )
            },
        }
    }

    pub(super) fn shed(&mut self, now: Duration) {
        self.shed = Some((self.shed.map_or(1, |(count, _)| count + 1), now));
        #[cfg(feature = "metrics")]
        self.metrics.0.increment(1);
    }

    /// Returns whether the node has the condition.
    pub(super) fn update(&mut self, _waiting: usize, now: Duration) -> bool {
        #[cfg(feature = "metrics")]
        self.metrics.1.set(_waiting as f64);
        let ended = self.shed.take_if(|(_, at)| now >= *at + RETENTION);
        let is_overloaded = self.shed.is_some();
        if std::mem::replace(&mut self.is_published, is_overloaded) != is_overloaded
            && let Some(cluster) = self.node.upgrade()
        {
            let (node, reason) = (cluster.node_id(), is_overloaded.then(|| REASON.to_owned()));
            cluster.set_condition(CONDITION, Effect::Warning, reason);
            match ended {
                Some((shed, _)) => tracing::info!(%node, shed, "the overload has ended"),
                None => tracing::warn!(%node, "{REASON}"),
            }
        }
        is_overloaded
    }
}
