//! [`TestCluster`]: what a test can do with the simulated cluster, and with its time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use funk::NodeId;
use funk::runtime::Environment;
use funk_sim::runner::note;
use funk_state::EntityClient;
use funk_state::internal::time::{DueWork, TimeControl};

use super::http::HttpClient;
use super::{TICK, lock};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A job that has run for so long may never end, so nothing waits for it any longer.
const MAX_JOB_WAIT: Duration = Duration::from_secs(10);
/// Ends a wait for work that keeps causing more work.
const MAX_SETTLING: Duration = Duration::from_secs(60);
/// Longer than the backoff of a job that has crashed five times.
const MAX_AWAITED_BACKOFF: Duration = Duration::from_secs(41);
/// Timers that are due within this time share one stop of a skip.
const MIN_JUMP: Duration = Duration::from_secs(1);
/// After so many stops, a skip covers its remaining time in [`LAST_JUMPS`].
const MAX_STOPS: u32 = 1_000;
const LAST_JUMPS: u32 = 20;
/// The clocks count nanoseconds in 64 bits.
const MAX_SKIPPED: Duration = Duration::from_secs(100 * 365 * 86_400);

/// What the test and the loop that steps the simulation tell each other.
#[derive(Debug, Default)]
pub(super) struct Control {
    pub(super) is_healed: bool,
    /// Whether no fault is in force, and all nodes are operational.
    pub(super) is_stable: bool,
    pub(super) nodes: BTreeMap<NodeId, TimeControl>,
    pub(super) shards: u32,
    /// How far the test wants the wall clocks advanced, in total.
    pub(super) skipped: Duration,
    /// How many calls of [`TestCluster::skip`] and [`TestCluster::settle`] are running. Faults are aimed during those too.
    pub(super) aiming: usize,
    pub(super) has_test_ended: bool,
    /// The result of the checks that follow the test.
    pub(super) verdict: Option<Result<(), String>>,
    /// How long each piece of work has been waited for.
    waited: BTreeMap<DueWork, Duration>,
}

/// The simulated cluster, as the test of [`check`](super::check) sees it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TestCluster {
    pub(super) http: HttpClient,
    pub(super) client: EntityClient,
    pub(super) environment: Environment,
    pub(super) control: Arc<Mutex<Control>>,
}

impl TestCluster {
    /// A client for the routes. A clone of it is the channel of a generated gRPC client.
    pub fn http(&self) -> &HttpClient {
        &self.http
    }

    /// A client for typed messages and subscriptions.
    pub fn client(&self) -> &EntityClient {
        &self.client
    }

    /// The simulated date. Until the faults have ended, a node's clock may be up to 10 s ahead of it.
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.wall()
    }

    /// Waits for this span of simulated time. For more than some seconds, use [`skip`](Self::skip).
    pub async fn sleep(&self, duration: Duration) {
        self.environment.sleep(duration).await;
    }

    /// Waits until the faults have ended and all nodes are operational. Timers, messages and jobs may still be pending.
    pub async fn heal(&self) {
        while !self.is_healed() {
            self.sleep(TICK).await;
        }
    }

    /// Whether [`heal`](Self::heal) would return at once. Use it to keep up a load while faults happen.
    pub fn is_healed(&self) -> bool {
        lock(&self.control).is_healed
    }

    /// [Heals](Self::heal), and waits until the timers, messages and jobs that are due have run, with the retries of jobs and messages.
    ///
    /// Faults are aimed at that work too. It waits at most 10 s for one attempt of a job, 40 s for a retry, and a minute in all.
    pub async fn settle(&self) {
        self.heal().await;
        let _aiming = Aiming::begin(&self.control);
        self.await_due(MAX_AWAITED_BACKOFF).await;
    }

    /// [Heals](Self::heal), and advances the wall clocks to `duration` after the call. Time in which nothing is due costs nothing.
    ///
    /// It stops wherever a timer, a delayed message or a job is due, and lets that run under aimed faults. After 1,000 stops it takes
    /// long strides, so timers then fire late. Monotonic clocks and tokio's timers do not advance.
    ///
    /// Idempotency keys expire meanwhile, so let the test's requests end first.
    ///
    /// # Panics
    ///
    /// If a run skips more than 100 years.
    pub async fn skip(&self, duration: Duration) {
        let total = lock(&self.control).skipped.saturating_add(duration);
        assert!(total <= MAX_SKIPPED, "a run can skip at most 100 years");
        let (begun, skipped_before) = (self.environment.now(), total - duration);
        self.heal().await;
        note(format_args!("the test skips {duration:?}"));
        // Counted from the clock that was furthest ahead, which all others have joined by now.
        let passed =
            self.environment.now().since(begun) + lock(&self.control).skipped - skipped_before;
        let end = self.wall() + duration.saturating_sub(passed);
        let _aiming = Aiming::begin(&self.control);
        let mut least = MIN_JUMP;
        for stop in 0.. {
            self.await_due(Duration::ZERO).await;
            let due = self.due(end).await.unwrap_or_default();
            let now = self.wall();
            if now >= end {
                break;
            }
            if stop == MAX_STOPS {
                note("the skip has stopped too often, so further timers fire late");
                least = least.max((end - now) / LAST_JUMPS);
            }
            let next = due
                .iter()
                .map(|work| work.at)
                .find(|at| *at + POLL_INTERVAL > now);
            self.jump_to(next.unwrap_or(end).max(now + least).min(end))
                .await;
        }
        self.await_due(MAX_AWAITED_BACKOFF).await;
    }

    /// Since 1970.
    pub(super) fn wall(&self) -> Duration {
        Duration::from_nanos(self.environment.wall_nanos())
    }

    pub(super) async fn jump_to(&self, wall: Duration) {
        // Whole milliseconds, as entities count them.
        let millis = wall
            .saturating_sub(self.wall())
            .min(MAX_SKIPPED)
            .as_nanos()
            .div_ceil(1_000_000);
        lock(&self.control).skipped += Duration::from_millis(millis as u64);
        self.sleep(2 * TICK).await;
    }

    /// Waits until no work is due, and no retry within `backoff`.
    pub(super) async fn await_due(&self, backoff: Duration) {
        for _ in 0..MAX_SETTLING.as_millis() / POLL_INTERVAL.as_millis() {
            while !lock(&self.control).is_stable {
                self.sleep(TICK).await;
            }
            let now = self.wall() + TICK;
            if self
                .due(now + backoff)
                .await
                .is_some_and(|due| !self.must_wait(due, now))
                && lock(&self.control).is_stable
            {
                return;
            }
            self.sleep(POLL_INTERVAL).await;
        }
    }

    fn must_wait(&self, due: BTreeSet<DueWork>, now: Duration) -> bool {
        let waited = &mut lock(&self.control).waited;
        waited.retain(|work, _| due.contains(work));
        let mut must_wait = false;
        for work in due {
            if work.at > now {
                must_wait |= work.has_begun;
            } else {
                let waited = waited.entry(work).or_default();
                *waited += POLL_INTERVAL;
                must_wait |= *waited < MAX_JOB_WAIT;
            }
        }
        must_wait
    }

    /// Asks all nodes, because only the leader's copy of the store has each commit at once.
    async fn due(&self, until: Duration) -> Option<BTreeSet<DueWork>> {
        let nodes = lock(&self.control).nodes.clone();
        let mut due = BTreeSet::new();
        for node in nodes.values() {
            due.extend(
                self.environment
                    .timeout(MAX_JOB_WAIT, node.due(until))
                    .await??,
            );
        }
        Some(due)
    }
}

/// Counts such a call until it ends or is cancelled.
struct Aiming<'a>(&'a Mutex<Control>);

impl<'a> Aiming<'a> {
    fn begin(control: &'a Mutex<Control>) -> Self {
        lock(control).aiming += 1;
        Self(control)
    }
}

impl Drop for Aiming<'_> {
    fn drop(&mut self) {
        lock(self.0).aiming -= 1;
    }
}
