//! [`LivenessChecker`]: probes of endpoints that the application chooses.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Notify;

use crate::runtime::{Environment, Task};
use crate::transport::BoxFuture;
use crate::types::sync::lock;
use crate::types::timing::MIN_PROBE;

type Probe = Arc<dyn Fn(String) -> BoxFuture<'static, bool> + Send + Sync>;

/// Probes endpoints of any protocol at an interval, and reports when one stops or starts to respond. Dropping it ends the probes.
///
/// It needs no cluster, and its verdicts move no shards: nodes already watch each other. To check an endpoint of every node, feed it
/// from [`Cluster::endpoints`](crate::Cluster::endpoints).
///
/// ```no_run
/// use std::time::Duration;
///
/// use funk::LivenessChecker;
/// use tokio::net::TcpStream;
///
/// # async fn example() {
/// let connects = |endpoint| async { TcpStream::connect(endpoint).await.is_ok() };
/// let mut checker = LivenessChecker::new(Duration::from_millis(150), 3, connects);
/// checker.add("db", "127.0.0.1:5432");
/// loop {
///     let change = checker.next().await;
///     println!("{} is {}", change.id, if change.is_alive { "alive" } else { "dead" });
/// }
/// # }
/// ```
pub struct LivenessChecker {
    prober: Prober,
    checks: BTreeMap<String, Check>,
}

/// A new verdict on an endpoint. See [`LivenessChecker::next`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LivenessChange {
    /// The id under which the endpoint was added.
    pub id: String,
    /// Whether it responds.
    pub is_alive: bool,
}

/// What the tasks of all endpoints share.
#[derive(Clone)]
struct Prober {
    environment: Environment,
    interval: Duration,
    failures: u32,
    probe: Probe,
    changed: Arc<Notify>,
}

/// Whether an endpoint is alive; `None` until that is known.
type Verdict = Option<bool>;

struct Check {
    endpoint: String,
    task: Task<()>,
    latest: Arc<Mutex<Verdict>>,
    reported: Verdict,
}

impl Drop for Check {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for LivenessChecker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LivenessChecker({:?})", self.checks.keys())
    }
}

impl LivenessChecker {
    /// Creates a checker without endpoints. `probe` gets an endpoint, and returns whether it has responded.
    ///
    /// Each endpoint is probed once per `interval`, at least 10 ms. A probe also fails if it panics or takes longer than that. An
    /// endpoint is dead after `failures` failed probes in a row, at least 1, and alive after one that succeeds.
    pub fn new<F>(
        interval: Duration,
        failures: u32,
        probe: impl Fn(String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let prober = Prober {
            environment: Environment::current(),
            interval: interval.max(MIN_PROBE),
            failures: failures.max(1),
            probe: Arc::new(move |endpoint| Box::pin(probe(endpoint))),
            changed: Arc::default(),
        };
        Self {
            prober,
            checks: BTreeMap::new(),
        }
    }

    /// Starts to probe an endpoint. It replaces another one with this id; adding the same one again changes nothing.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn add(&mut self, id: &str, endpoint: &str) {
        let known = self.checks.get(id);
        if known.is_some_and(|check| check.endpoint == endpoint) {
            return;
        }
        let latest = Arc::<Mutex<Verdict>>::default();
        let probes = self.prober.clone().run(endpoint.to_owned(), latest.clone());
        let check = Check {
            endpoint: endpoint.to_owned(),
            task: self.prober.environment.spawn(probes),
            latest,
            reported: None,
        };
        self.checks.insert(id.to_owned(), check);
    }

    /// Stops probing an endpoint. Nothing more is reported about it.
    pub fn remove(&mut self, id: &str) {
        self.checks.remove(id);
    }

    /// Removes all endpoints.
    pub fn clear(&mut self) {
        self.checks.clear();
    }

    /// Waits for the first verdict on an endpoint, or for one that differs from the last that was returned.
    ///
    /// Only the latest verdict is kept, so a slow caller misses an outage that has ended.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: no change is lost if the future is dropped.
    pub async fn next(&mut self) -> LivenessChange {
        loop {
            for (id, check) in &mut self.checks {
                let latest = *lock(&check.latest);
                if let Some(is_alive) = latest.filter(|_| latest != check.reported) {
                    check.reported = latest;
                    let id = id.clone();
                    return LivenessChange { id, is_alive };
                }
            }
            self.prober.changed.notified().await;
        }
    }
}

impl Prober {
    async fn run(self, endpoint: String, latest: Arc<Mutex<Verdict>>) {
        let mut failed = 0_u32;
        loop {
            let next_round = self.environment.sleep(self.interval);
            let probe = AssertUnwindSafe(async { (self.probe)(endpoint.clone()).await });
            let probe = self
                .environment
                .timeout(self.interval, probe.catch_unwind());
            let has_responded = matches!(probe.await, Some(Ok(true)));
            failed = match has_responded {
                true => 0,
                false => failed.saturating_add(1),
            };
            if has_responded || failed >= self.failures {
                let mut latest = latest.lock().unwrap_or_else(PoisonError::into_inner);
                if latest.replace(has_responded) != Some(has_responded) {
                    self.changed.notify_one();
                }
            }
            next_round.await;
        }
    }
}
