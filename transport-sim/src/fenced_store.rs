//! [`FencedStore`]: the mock of a database outside the cluster, which checks fencing tokens.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::{check_file_name, lock};
use funk::runtime::Environment;
use funk::{Epoch, FencedError, FencedFiles};
use funk_history::trace::{Activity, Handler, Source, Stage, Trace};
use tokio::runtime::{Handle, Id};

use crate::random::Random;
use crate::runner::{Subject, Topic, recording};

/// How long a request or a response is in flight.
const LATENCY_MS: (u64, u64) = (1, 4);
/// How long after the next writer's first write a late one arrives. That first write often has the same value, and would hide it.
const LATE_LAG: Duration = Duration::from_millis(100);
/// How long the sender of a late write waits, until its connection breaks.
const LATE_TIMEOUT_MS: (u64, u64) = (900, 1_500);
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
///   such a write is *late*: it arrives shortly after the next owner or leader has written its key, however long that takes.
/// - The requests of one node for one key arrive in the order in which it has sent them, until it restarts.
/// - While faults happen, some requests fail with [`StoreError::Unavailable`].
///
/// `FencedStore<Bytes>` implements [`FencedFiles`], as `FencedDir` does. Put any other database behind a trait of your own, and implement
/// that for this type too.
pub struct FencedStore<V = Bytes>(Arc<Mutex<Store<V>>>);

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
    /// The late writes in their order, each with the time at which its sender gives up.
    late: Vec<(Duration, Write<V>)>,
    /// For each runtime, and so for each run of a node: when its last request arrives.
    connections: Vec<(Option<Id>, Duration)>,
}

struct Row<V> {
    fence: u64,
    /// All that were accepted, in their order.
    values: Vec<V>,
    is_removed: bool,
}

struct Write<V> {
    key: String,
    token: Option<u64>,
    /// `None` removes the key.
    value: Option<V>,
    /// The runtime of its node.
    sender: Option<Id>,
    /// Its subject in the timeline, if a fault was aimed at it.
    late_for: Option<Subject>,
    /// When a late write arrives, once another node has written its key.
    due: Option<Duration>,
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
            late: Vec::new(),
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
        let arrival = self.lock().send(key, latency(&mut random, LATENCY_MS));
        sleep_until(arrival).await;
        let read = {
            let mut store = self.lock();
            store.deliver(arrival);
            store
                .enter(key, token)
                .map(|row| row.values.last().filter(|_| !row.is_removed).cloned())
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
        self.change(key, token.into(), Some(value)).await
    }

    async fn change(
        &self,
        key: &str,
        token: Option<u64>,
        value: Option<V>,
    ) -> Result<(), StoreError> {
        let mut random = Random::new(Environment::current().next_seed());
        let trace = Trace::begin(|| Activity {
            detail: format!("with {}", describe(key, token, value.as_ref())),
            ..Handler::new(Source::Write, "", "").on(key.as_bytes(), 1)
        });
        let late_for = recording::with(|run| run.handlers.latest_if_hit()).flatten();
        let is_broken = breaks(&mut random, WRITE_FAILURE_RATE);
        let outcome = Arc::<OnceLock<_>>::default();
        let arrival = {
            let mut store = self.lock();
            let timeout = late_for
                .as_ref()
                .map(|_| now() + latency(&mut random, LATE_TIMEOUT_MS));
            let write = Write {
                key: key.to_owned(),
                token,
                value,
                sender: sender(),
                late_for,
                due: None,
                outcome: outcome.clone(),
            };
            // A write cannot overtake a late one of its node.
            let earlier = store.late.iter().rfind(|(_, late)| late.is_own(key));
            let earlier = earlier.map(|(until, _)| *until).filter(|it| *it > now());
            if let Some(until) = timeout.or(earlier) {
                store.late.push((until, write));
                until
            } else {
                let arrival = store.send(key, latency(&mut random, LATENCY_MS));
                if !is_broken || random.chance(0.5) {
                    store.schedule(arrival, write);
                }
                arrival
            }
        };
        // In its scope, so that the wait does not count as the period of a task.
        let reply = sleep_until(arrival + latency(&mut random, LATENCY_MS));
        trace.scope(reply).await;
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
    /// no token. Once the cluster has recovered from its faults, the late writes of the key arrive first.
    pub fn values(&self, key: &str) -> Vec<V> {
        let mut store = self.lock();
        let now = turmoil::sim_elapsed();
        store.deliver(now.unwrap_or(Duration::MAX));
        if now.is_none() || recording::with(|run| run.evidence.is_calm) == Some(true) {
            store.deliver_late(|late| late.key == key);
        }
        store
            .rows
            .get(key)
            .map_or_else(Vec::new, |row| row.values.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Store<V>> {
        lock(&self.0)
    }
}

impl FencedFiles for FencedStore<Bytes> {
    async fn read(&self, name: &str, token: Epoch) -> Result<Option<Vec<u8>>, FencedError> {
        check_file_name(name)?;
        let read = FencedStore::read(self, name, token.0).await;
        Ok(read.map_err(|error| error.of_file(name))?.map(Vec::from))
    }

    async fn write(
        &self,
        name: &str,
        token: Epoch,
        content: impl Into<Vec<u8>> + Send,
    ) -> Result<(), FencedError> {
        check_file_name(name)?;
        let written = self.change(name, Some(token.0), Some(content.into().into()));
        written.await.map_err(|error| error.of_file(name))
    }

    async fn remove(&self, name: &str, token: Epoch) -> Result<(), FencedError> {
        check_file_name(name)?;
        let removed = self.change(name, Some(token.0), None);
        removed.await.map_err(|error| error.of_file(name))
    }
}

impl StoreError {
    fn of_file(self, name: &str) -> FencedError {
        match self {
            Self::Fenced { token, fence } => FencedError::Stale {
                used: Epoch(token),
                newest: Epoch(fence),
            },
            Self::Unavailable => FencedError::Io {
                path: name.into(),
                error: std::io::Error::other(self),
            },
        }
    }
}

impl<V> Write<V> {
    /// Whether the running node has sent it for this key.
    fn is_own(&self, key: &str) -> bool {
        self.key == key && self.sender == sender()
    }
}

impl<V: fmt::Debug> Store<V> {
    /// Returns when a request of the running node arrives. That node's late writes of the key arrive just before it.
    fn send(&mut self, key: &str, latency: Duration) -> Duration {
        let (runtime, now) = (sender(), now());
        let earlier = self
            .connections
            .extract_if(.., |(id, _)| *id == runtime)
            .next();
        let mut arrival = (now + latency).max(earlier.map_or(now, |(_, arrival)| arrival));
        for (until, late) in Vec::from_iter(self.late.extract_if(.., |(_, it)| it.is_own(key))) {
            arrival = arrival.max(until);
            self.schedule(arrival, late);
        }
        self.connections.push((runtime, arrival));
        arrival
    }

    fn schedule(&mut self, arrival: Duration, write: Write<V>) {
        self.sent += 1;
        self.in_flight.insert((arrival, self.sent), write);
    }

    /// Applies the writes that have arrived. No task does that, because a task would belong to a node and die with it.
    fn deliver(&mut self, until: Duration) {
        let is_due = |time| move |late: &Write<V>| late.due.is_some_and(|due| due <= time);
        while let Some(next) = self.in_flight.first_entry()
            && next.key().0 <= until
        {
            let ((arrival, _), write) = next.remove_entry();
            self.deliver_late(is_due(arrival));
            let (key, sender) = (write.key.clone(), write.sender);
            if self.apply(write) {
                let all = self.late.iter_mut().map(|(_, late)| late);
                for late in all.filter(|late| late.key == key && late.sender != sender) {
                    late.due.get_or_insert(arrival + LATE_LAG);
                }
            }
        }
        self.deliver_late(is_due(until));
    }

    fn deliver_late(&mut self, arrives: impl Fn(&Write<V>) -> bool) {
        for (_, late) in Vec::from_iter(self.late.extract_if(.., |(_, late)| arrives(late))) {
            self.apply(late);
        }
    }

    /// Returns whether the write is accepted.
    fn apply(&mut self, write: Write<V>) -> bool {
        let entered = self.enter(&write.key, write.token);
        let is_accepted = entered.is_ok();
        if let Some(subject) = write.late_for {
            let verdict = if is_accepted { "accepted" } else { "rejected" };
            let content = describe(&write.key, write.token, write.value.as_ref());
            let text = format!("the late write of {content}, is {verdict}");
            recording::with(|run| run.push_about(None, Topic::Fault, subject, text));
        }
        _ = write.outcome.set(entered.map(|row| {
            row.is_removed = write.value.is_none();
            row.values.extend(write.value);
        }));
        is_accepted
    }

    /// Checks a request's token, and raises the fence to it.
    fn enter(&mut self, key: &str, token: Option<u64>) -> Result<&mut Row<V>, StoreError> {
        let empty = Row {
            fence: 0,
            values: Vec::new(),
            is_removed: false,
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

fn describe(key: &str, token: Option<u64>, value: Option<&impl fmt::Debug>) -> String {
    let token = token.map_or_else(|| "no token".to_owned(), |token| format!("token {token}"));
    match value {
        Some(value) => format!("{key:?} = {value:?}, {token}"),
        None => format!("{key:?} removed, {token}"),
    }
}

/// The runtime of the running node. Each of its starts has another.
fn sender() -> Option<Id> {
    Handle::try_current().ok().map(|runtime| runtime.id())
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
