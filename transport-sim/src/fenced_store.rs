//! [`FencedStore`]: the mock of a database outside the cluster, which checks fencing tokens.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Environment;
use funk_history::trace::{Activity, Handler, Source, Stage, Trace};
use tokio::runtime::{Handle, Id};

use crate::random::Random;
use crate::runner::{Topic, recording};

/// How long a request or a response is in flight.
const LATENCY_MS: (u64, u64) = (1, 4);
/// How long a write is in flight if a fault is aimed at it. Another node has usually taken over by then.
const LATE_LATENCY_MS: (u64, u64) = (900, 1_500);
/// The share of the writes that fail while faults happen.
const WRITE_FAILURE_RATE: f64 = 0.02;
/// The same for reads. It is higher, because a service that caches makes few of them.
const READ_FAILURE_RATE: f64 = 0.15;

/// The mock of a database outside the cluster, with one value and one fence for each key. Clones are the same store.
///
/// A request raises its key's fence to its token, and is rejected if the fence is higher. A request without a token is never rejected.
///
/// It behaves as a database behind a network does:
///
/// - Each request takes a few milliseconds.
/// - **A write that was sent arrives,** even if its future is dropped, or its node is paused or killed. Faults are aimed at writes, and
///   such a write arrives about a second late.
/// - The requests of one node arrive in the order in which it has sent them, until it restarts.
/// - While faults happen, some requests fail with [`StoreError::Unavailable`].
///
/// Put your real database behind a trait, and implement that for this type too.
pub struct FencedStore<V>(Arc<Mutex<Store<V>>>);

/// Why a request to a [`FencedStore`] failed.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StoreError {
    /// The store has seen a higher token for the key. Nothing was written.
    Fenced {
        /// The token of the request.
        token: u64,
        /// The highest token that the store has seen.
        fence: u64,
    },
    /// The connection broke. A write may have taken effect.
    Unavailable,
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fenced { token, fence } => write!(
                f,
                "the store rejects token {token}, because it has seen {fence}"
            ),
            Self::Unavailable => f.write_str("the connection to the store broke"),
        }
    }
}

impl std::error::Error for StoreError {}

/// Lets `?` pass it on in a service and in its hooks.
impl From<StoreError> for String {
    fn from(error: StoreError) -> Self {
        error.to_string()
    }
}

struct Store<V> {
    rows: BTreeMap<String, Row<V>>,
    /// By their time of arrival, and then by their number.
    in_flight: BTreeMap<(Duration, u64), Write<V>>,
    sent: u64,
    /// For each runtime, and so for each run of a node: when its last request arrives.
    connections: Vec<(Option<Id>, Duration)>,
}

struct Row<V> {
    fence: u64,
    /// All that were accepted, in their order.
    values: Vec<V>,
}

struct Write<V> {
    key: String,
    token: Option<u64>,
    value: V,
    /// The key in the timeline, if the write is late.
    late_for: Option<String>,
    outcome: Arc<OnceLock<Result<(), StoreError>>>,
}

impl<V> Clone for FencedStore<V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<V> Default for FencedStore<V> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Store {
            rows: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            connections: Vec::new(),
        })))
    }
}

impl<V> fmt::Debug for FencedStore<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FencedStore")
    }
}

impl<V: Clone + fmt::Debug> FencedStore<V> {
    /// Reads the value of a key. `token` is a number, such as `guard.epoch().0`, or `None`.
    ///
    /// # Errors
    ///
    /// If the token is too low, or the connection breaks.
    pub async fn read(
        &self,
        key: &str,
        token: impl Into<Option<u64>>,
    ) -> Result<Option<V>, StoreError> {
        let (token, mut random) = (
            token.into(),
            Random::new(Environment::current().next_seed()),
        );
        let arrival = self.lock().send(latency(&mut random, LATENCY_MS));
        sleep_until(arrival).await;
        let read = {
            let mut store = self.lock();
            store.deliver(arrival);
            store
                .enter(key, token)
                .map(|row| row.values.last().cloned())
        };
        sleep_until(now() + latency(&mut random, LATENCY_MS)).await;
        match breaks(&mut random, READ_FAILURE_RATE) {
            true => {
                recording::note_about(
                    Topic::Error,
                    format_args!("read of {key:?} fails: {}", StoreError::Unavailable),
                );
                Err(StoreError::Unavailable)
            }
            false => read,
        }
    }

    /// Replaces the value of a key. `token` is a number, such as `guard.epoch().0`, or `None`.
    ///
    /// # Errors
    ///
    /// If the token is too low, or the connection breaks.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it does not cancel the write.
    pub async fn write(
        &self,
        key: &str,
        token: impl Into<Option<u64>>,
        value: V,
    ) -> Result<(), StoreError> {
        let (token, mut random) = (
            token.into(),
            Random::new(Environment::current().next_seed()),
        );
        let trace = Trace::begin(|| Activity {
            detail: format!("with {key:?} = {value:?}, {}", describe(token)),
            ..Handler::new(Source::Write, "", "").on(key.as_bytes(), 1)
        });
        let late_for = recording::with(|run| run.handlers.key_of_latest_if_hit()).flatten();
        let delay = latency(
            &mut random,
            if late_for.is_some() {
                LATE_LATENCY_MS
            } else {
                LATENCY_MS
            },
        );
        let is_broken = breaks(&mut random, WRITE_FAILURE_RATE);
        let outcome = Arc::<OnceLock<_>>::default();
        let arrival = {
            let mut store = self.lock();
            let arrival = store.send(delay);
            if !is_broken || random.chance(0.5) {
                let (key, outcome, number) = (key.to_owned(), outcome.clone(), store.sent);
                let write = Write {
                    key,
                    token,
                    value,
                    late_for,
                    outcome,
                };
                store.in_flight.insert((arrival, number), write);
            }
            arrival
        };
        sleep_until(arrival + latency(&mut random, LATENCY_MS)).await;
        self.lock().deliver(arrival);
        let outcome = outcome.get().filter(|_| !is_broken).cloned();
        let outcome = outcome.unwrap_or(Err(StoreError::Unavailable));
        trace.note(|| match &outcome {
            Ok(()) => Stage::Ended("is accepted".to_owned()),
            Err(error) => Stage::Failed(error.to_string()),
        });
        outcome
    }

    /// All values of a key that the store has accepted so far, the oldest first. For a test's assertions: it takes no time, and needs
    /// no token.
    pub fn values(&self, key: &str) -> Vec<V> {
        let mut store = self.lock();
        store.deliver(turmoil::sim_elapsed().unwrap_or(Duration::MAX));
        store
            .rows
            .get(key)
            .map_or_else(Vec::new, |row| row.values.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Store<V>> {
        lock(&self.0)
    }
}

impl<V: fmt::Debug> Store<V> {
    /// Returns when a request of the running node arrives.
    fn send(&mut self, latency: Duration) -> Duration {
        let (runtime, now) = (Handle::try_current().ok().map(|it| it.id()), now());
        let earlier = self
            .connections
            .extract_if(.., |(id, _)| *id == runtime)
            .next();
        let arrival = (now + latency).max(earlier.map_or(now, |(_, arrival)| arrival));
        self.connections.push((runtime, arrival));
        self.sent += 1;
        arrival
    }

    /// Applies the writes that have arrived. No task does that, because a task would belong to a node and die with it.
    fn deliver(&mut self, until: Duration) {
        while let Some(next) = self.in_flight.first_entry()
            && next.key().0 <= until
        {
            let Write {
                key,
                token,
                value,
                late_for,
                outcome,
            } = next.remove();
            let entered = self.enter(&key, token);
            if let Some(subject) = late_for {
                let verdict = if entered.is_ok() {
                    "accepted"
                } else {
                    "rejected"
                };
                let text = format!(
                    "the late write of {key:?} = {value:?}, {}, is {verdict}",
                    describe(token)
                );
                recording::with(|run| run.push(None, Topic::Fault, &subject, text));
            }
            _ = outcome.set(entered.map(|row| row.values.push(value)));
        }
    }

    /// Checks a request's token, and raises the fence to it.
    fn enter(&mut self, key: &str, token: Option<u64>) -> Result<&mut Row<V>, StoreError> {
        let empty = Row {
            fence: 0,
            values: Vec::new(),
        };
        let row = self.rows.entry(key.to_owned()).or_insert(empty);
        match token {
            Some(token) if token < row.fence => Err(StoreError::Fenced {
                token,
                fence: row.fence,
            }),
            _ => {
                row.fence = token.unwrap_or(row.fence);
                Ok(row)
            }
        }
    }
}

fn describe(token: Option<u64>) -> String {
    token.map_or_else(|| "no token".to_owned(), |token| format!("token {token}"))
}

fn latency(random: &mut Random, (least, most): (u64, u64)) -> Duration {
    Duration::from_millis(random.between(least, most))
}

fn breaks(random: &mut Random, rate: f64) -> bool {
    recording::with(|run| !run.aim.nodes.is_empty()) == Some(true) && random.chance(rate)
}

/// The simulated time. Outside a simulation it stands still.
fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

async fn sleep_until(time: Duration) {
    Environment::current()
        .sleep(time.saturating_sub(now()))
        .await;
}
