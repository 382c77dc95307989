//! What an operator sees of an overload: a condition, lines in the log, and metrics.

use std::time::Duration;

use funk::Cluster;
use funk::health::Effect;
use funk::internal::extension::Watched;

const CONDITION: &str = "overload";
const REASON: &str = "the application cannot keep up, so requests are rejected with 503";
/// How long the condition outlasts the last request that was shed, and how long it names one cause at least.
const RETENTION: Duration = Duration::from_secs(10);
/// Fewer rejections do not show that a key is frequent.
const MIN_LEAD: u32 = 8;
/// Bounds how long a past cause outvotes the present one.
const MAX_LEAD: u32 = 64;

/// Why a request was shed, with the name of its key.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Cause {
    /// The queue of its key's lock was too long.
    BusyKey(String),
    /// The application cannot keep up. The key is to blame if most rejections are its own.
    FrequentKey(String),
    Unknown,
}

impl Cause {
    /// The text of the condition. It names no key, because ports without a login show it.
    fn condition(&self) -> String {
        match self {
            Self::BusyKey(_) => "one key is overloaded, so some of its requests are rejected with 503; this node's log names it".to_owned(),
            Self::FrequentKey(_) => format!("{REASON}; most of them are for one key, which this node's log names"),
            Self::Unknown => self.warning(),
        }
    }

    /// The line in the log.
    fn warning(&self) -> String {
        match self {
            Self::BusyKey(key) => format!(
                "the key {key} is overloaded, so some of its requests are rejected with 503; hold its lock for less time, or split it"
            ),
            Self::FrequentKey(key) => format!("{REASON}; most of them are for the key {key}"),
            Self::Unknown => format!(
                "{REASON}; add workers or nodes, or look for a busy entity with `funk state top`"
            ),
        }
    }
}

pub(super) struct Report {
    node: Watched,
    /// The requests that were shed in this overload, and when the last one was.
    shed: Option<(u64, Duration)>,
    /// The cause of most recent rejections, if there is one, and its lead over all others (Boyer and Moore's majority vote).
    majority: (Cause, u32),
    /// What the condition says, and since when.
    published: Option<(Cause, Duration)>,
    #[cfg(feature = "metrics")]
    metrics: (metrics::Counter, metrics::Gauge),
}

impl Report {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self {
            node: cluster.watch(),
            shed: None,
            majority: (Cause::Unknown, 0),
            published: None,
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

    pub(super) fn shed(&mut self, cause: Cause, now: Duration) {
        match &mut self.majority {
            (leader, lead) if *leader == cause => *lead = MAX_LEAD.min(*lead + 1),
            (_, 0) => self.majority = (cause, 1),
            (_, lead) => *lead -= 1,
        }
        self.shed = Some((self.shed.map_or(1, |(count, _)| count + 1), now));
        #[cfg(feature = "metrics")]
        self.metrics.0.increment(1);
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.shed.is_some()
    }

    pub(super) fn update(&mut self, _waiting: usize, now: Duration) {
        #[cfg(feature = "metrics")]
        self.metrics.1.set(_waiting as f64);
        let ended = self.shed.take_if(|(_, at)| now >= *at + RETENTION);
        let Some(cluster) = self.node.upgrade() else {
            return;
        };
        let node = cluster.node_id();
        if let Some((shed, _)) = ended {
            (self.majority, self.published) = ((Cause::Unknown, 0), None);
            cluster.set_condition(CONDITION, Effect::Warning, None);
            tracing::info!(%node, shed, "the overload has ended");
        }
        let cause = match &self.majority {
            (Cause::FrequentKey(_), ..MIN_LEAD) => &Cause::Unknown,
            (cause, _) => cause,
        };
        let is_outdated = |(old, at): &(Cause, Duration)| {
            old != cause && (*old == Cause::Unknown || now >= *at + RETENTION)
        };
        if self.is_overloaded() && self.published.as_ref().is_none_or(is_outdated) {
            tracing::warn!(%node, "{}", cause.warning());
            cluster.set_condition(CONDITION, Effect::Warning, Some(cause.condition()));
            self.published = Some((cause.clone(), now));
        }
    }
}
