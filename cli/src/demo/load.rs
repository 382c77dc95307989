//! The load: open loop, at a fixed rate, from random nodes for random keys.
//!
//! Requests are sent when they are due, whether earlier ones were answered or not; the number in flight is bounded,
//! and what is due beyond the bound is skipped and counted. A request ends in one of these ways:
//!
//! - *ok*: answered.
//! - *abandoned*: the node that sent it was killed meanwhile, so no caller was left to receive the response. Such an increment is
//!   *ambiguous*: it may have been executed.
//! - *failed*: everything else. That includes an increment that a live caller is left in doubt about.
//!
//! What the service certainly did not execute is asked for again until the deadline, as any client would.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::internal::lock;
use funk::key::shard_of;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use sketches_ddsketch::DDSketch;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use super::counter::Add;
use super::fleet::{Callers, LiveNode};
use super::measure::counts::Counts;
use super::measure::now;
use super::measure::windows::Windows;
use super::options::Options;

/// Counters that the load uses.
const KEYS: usize = 4_096;
/// How often the generator checks for requests that are due.
const TICK: Duration = Duration::from_millis(1);
/// Backoff before retrying a request that was certainly not executed.
const RETRY_BACKOFF: Duration = Duration::from_millis(2);
/// Descriptions of failures that are kept.
const MAX_REASONS: usize = 5;
/// Gets in flight when all counters are read at the end.
const READERS: usize = 32;

/// What requests share.
pub(crate) struct Requests {
    callers: Callers,
    names: Vec<Bytes>,
    shards: Vec<ShardId>,
    deadline: Duration,
    pub(crate) counts: Counts,
    pub(crate) windows: Arc<Windows>,
    results: Mutex<Results>,
}

/// What became of the requests.
#[derive(Clone, Default)]
pub(crate) struct Results {
    pub(crate) ok: u64,
    pub(crate) failed: u64,
    pub(crate) ambiguous: u64,
    /// Gets whose caller was killed.
    pub(crate) abandoned: u64,
    /// Requests that were due while too many were in flight.
    pub(crate) skipped: u64,
    /// Times that a request was sent again because it was certainly not executed.
    pub(crate) asked_again: u64,
    pub(crate) get: DDSketch,
    pub(crate) increment: DDSketch,
    /// Why the first few failed.
    pub(crate) reasons: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Get,
    Increment,
}

#[derive(Debug)]
enum Outcome {
    Ok(u64),
    Ambiguous,
    Abandoned,
    Failed(String),
}

impl Requests {
    pub(crate) fn new(options: &Options, callers: Callers, windows: Arc<Windows>) -> Self {
        let names: Vec<Bytes> = (0..KEYS).map(|key| format!("key-{key}").into()).collect();
        Self {
            callers,
            shards: names
                .iter()
                .map(|name| shard_of(name, options.shards))
                .collect(),
            names,
            deadline: options.preset.deadline(),
            counts: Counts::new(KEYS),
            windows,
            results: Mutex::default(),
        }
    }

    /// What has become of the requests so far.
    pub(crate) fn results(&self) -> Results {
        self.locked().clone()
    }

    /// How many were answered so far.
    pub(crate) fn answered(&self) -> u64 {
        self.locked().ok
    }

    /// A request failed: one of the load, or a probe.
    pub(crate) fn record_failure(&self, reason: String) {
        let mut results = self.locked();
        results.failed += 1;
        if results.reasons.len() < MAX_REASONS {
            results.reasons.push(reason);
        }
    }

    /// One request of the load, from beginning to end.
    async fn run(&self, node: &Arc<LiveNode>, key: usize, kind: Kind) {
        let _in_flight = node.enter();
        let floor = self.counts.floor(key);
        if kind == Kind::Increment {
            self.counts.sent(key);
        }
        let start = now();
        let outcome = tokio::select! {
            biased;
            () = node.was_cut() => Outcome::Abandoned,
            outcome = self.ask(node, key, kind) => outcome,
        };
        let end = now();
        let outcome = match outcome {
            // Callers on a node without power cannot receive its errors.
            Outcome::Failed(_) | Outcome::Ambiguous if node.is_cut() => Outcome::Abandoned,
            outcome => outcome,
        };
        if kind == Kind::Get && !matches!(outcome, Outcome::Abandoned) {
            self.windows.note_get(self.shards[key], start, end);
        }
        self.windows.note_load(self.shards[key], start, end);
        let latency_us = u64::try_from(end.since(start).as_micros()).unwrap_or(u64::MAX);
        match (outcome, kind) {
            (Outcome::Ok(value), Kind::Get) => {
                self.counts.observed(key, floor, value);
                let mut results = self.locked();
                results.ok += 1;
                results.get.add(latency_us as f64);
            }
            (Outcome::Ok(_), Kind::Increment) => {
                self.counts.acked(key);
                self.windows.note_ack(end);
                let mut results = self.locked();
                results.ok += 1;
                results.increment.add(latency_us as f64);
            }
            (Outcome::Abandoned, Kind::Increment) => {
                self.counts.ambiguous(key);
                self.locked().ambiguous += 1;
            }
            (Outcome::Abandoned, Kind::Get) => self.locked().abandoned += 1,
            (Outcome::Ambiguous, _) => {
                self.counts.ambiguous(key);
                self.record_failure(format!(
                    "an increment from {} was left in doubt",
                    node.name()
                ));
            }
            (Outcome::Failed(reason), _) => {
                self.record_failure(format!(
                    "{kind:?} of shard {} from {}: {reason}",
                    self.shards[key],
                    node.name()
                ));
            }
        }
    }

    async fn ask(&self, node: &LiveNode, key: usize, kind: Kind) -> Outcome {
        let deadline = Instant::now() + self.deadline;
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            let name = self.names[key].clone();
            let ask = node
                .counters
                .ask(name, Add((kind == Kind::Increment).into()));
            match ask.deadline(time_left).await {
                Ok(value) => return Outcome::Ok(value),
                Err(error) if error.is_retryable() && Instant::now() + RETRY_BACKOFF < deadline => {
                    self.locked().asked_again += 1;
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
                Err(error) if error.may_be_executed() && kind == Kind::Increment => {
                    return Outcome::Ambiguous;
                }
                Err(error) => return Outcome::Failed(error.to_string()),
            }
        }
    }

    /// Reads every counter once more and settles its account; how many could not be read.
    pub(crate) async fn settle(self: &Arc<Self>) -> usize {
        let mut readers = Vec::new();
        for first in 0..READERS {
            let requests = self.clone();
            readers.push(tokio::spawn(async move {
                let mut unreadable = 0;
                for key in (first..requests.counts.len()).step_by(READERS) {
                    let Some(node) = requests.callers.choose(key as u64) else {
                        unreadable += 1;
                        continue;
                    };
                    match requests.ask(&node, key, Kind::Get).await {
                        Outcome::Ok(value) => requests.counts.settled(key, value),
                        _ => unreadable += 1,
                    }
                }
                unreadable
            }));
        }
        let mut unreadable = 0;
        for reader in readers {
            unreadable += reader.await.unwrap_or(1);
        }
        unreadable
    }

    fn locked(&self) -> MutexGuard<'_, Results> {
        lock(&self.results)
    }
}

/// A running load.
pub(crate) struct Load {
    generator: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

impl Load {
    pub(crate) fn start(requests: Arc<Requests>, rate: u32, seed: u64) -> Self {
        let stop = watch::Sender::new(false);
        let generator = tokio::spawn(generate(requests, rate, seed, stop.subscribe()));
        Self { generator, stop }
    }

    /// Sends no more and waits until nothing is in flight any more.
    pub(crate) async fn finish(self) {
        self.stop.send_replace(true);
        // A panic in the pacer has been printed, and shows as too few requests.
        let _ = self.generator.await;
    }
}

async fn generate(requests: Arc<Requests>, rate: u32, seed: u64, stop: watch::Receiver<bool>) {
    // Two seconds' worth: the longest outage that is expected, several times over.
    let most = (rate * 2).clamp(512, 16_384);
    let permits = Arc::new(Semaphore::new(most as usize));
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let begin = Instant::now();
    let mut sent = 0;
    while !*stop.borrow() {
        ticks.tick().await;
        let due = (begin.elapsed().as_secs_f64() * f64::from(rate)) as u64;
        while sent < due {
            sent += 1;
            let (caller, key) = (rng.random::<u64>(), rng.random_range(0..KEYS));
            let kind = if rng.random::<bool>() {
                Kind::Get
            } else {
                Kind::Increment
            };
            let permit = permits.clone().try_acquire_owned();
            let (Ok(permit), Some(node)) = (permit, requests.callers.choose(caller)) else {
                requests.locked().skipped += 1;
                continue;
            };
            let requests = requests.clone();
            tokio::spawn(async move {
                requests.run(&node, key, kind).await;
                drop(permit);
            });
        }
    }
    // Every request in flight completes by its deadline.
    let _ = permits.acquire_many(most).await;
}
