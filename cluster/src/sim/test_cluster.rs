//! [`TestCluster`]: what a test can do with the simulated cluster, and with its time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use funk::internal::lock;
use funk::runtime::Environment;
use funk::{Client, NodeId};
use funk_sim::runner::{note, note_skip, running_handlers, warn};
use funk_state::EntityClient;
use funk_state::internal::time::{DueWork, TimeControl};

use super::TICK;
use super::http::HttpClient;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a test waits for work that is due. A job may never end, and work may keep causing more.
const MAX_WAIT: Duration = Duration::from_secs(120);
/// A longer backoff is skipped.
const MAX_AWAITED_BACKOFF: Duration = Duration::from_secs(3);
/// How far [`TestCluster::settle`] follows retries: beyond the longest default backoff.
const SETTLING_HORIZON: Duration = Duration::from_secs(400);
/// The same at the end of a skip: beyond the backoff of a job that has crashed five times.
const SKIPPING_HORIZON: Duration = Duration::from_secs(41);
/// Timers that are due within this time share one stop of a skip.
const MIN_JUMP: Duration = Duration::from_secs(1);
/// After so many stops, a skip covers its remaining time in [`LAST_JUMPS`].
const MAX_STOPS: u32 = 1_000;
const LAST_JUMPS: u32 = 20;
/// After so many waits of [`MAX_WAIT`], a skip covers its remaining time at once.
const MAX_LONG_WAITS: u32 = 3;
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
    /// The client of a service on the core, once the test has begun.
    pub(super) service_client: Option<Client>,
    /// How far the test wants the wall clocks advanced, in total.
    pub(super) skipped: Duration,
    /// How many calls of [`TestCluster::skip`] and [`TestCluster::settle`] are running. Faults are aimed during those too.
    pub(super) aiming: usize,
    pub(super) has_test_ended: bool,
    /// The result of the checks that follow the test.
    pub(super) verdict: Option<Result<(), String>>,
    /// The work that a wait has given up on.
    endless: BTreeSet<DueWork>,
}

/// The simulated cluster, as the test of [`check`](super::check) sees it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TestCluster {
    pub(super) http: HttpClient,
    pub(super) client: EntityClient,
    pub(super) service_client: Client,
    pub(super) environment: Environment,
    pub(super) control: Arc<Mutex<Control>>,
}

impl TestCluster {
    /// A client for the routes. A clone of it is the channel of a generated gRPC client.
    pub fn http(&self) -> &HttpClient {
        &self.http
    }

    /// A client for the services on the core, and for the typed messages of a [`Keeper`](funk::typed::Keeper).
    pub fn service_client(&self) -> &Client {
        &self.service_client
    }

    /// A client for the typed messages and subscriptions of entities.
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
    /// Faults are aimed at that work too. It waits two minutes for work that runs, and skips backoffs for up to 400 s. If work is left
    /// then, the summary or the report has a warning.
    pub async fn settle(&self) {
        self.heal().await;
        if !self.await_retries(SETTLING_HORIZON).await {
            warn("`settle` has returned while a job or a message waited for a retry");
        }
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
        let aiming = Aiming::begin(&self.control);
        let (mut least, mut long_waits) = (MIN_JUMP, 0);
        for stop in 0.. {
            let begun = self.environment.now();
            self.await_due(MAX_WAIT).await;
            // Work that never lets up would cost that wait at each stop.
            long_waits += u32::from(self.environment.now().since(begun) >= MAX_WAIT);
            if long_waits == MAX_LONG_WAITS {
                least = duration;
            }
            let due = self.due(end).await.unwrap_or_default();
            let now = self.wall();
            if now >= end {
                break;
            }
            if stop == MAX_STOPS {
                warn("a skip has stopped 1,000 times, so further timers have fired late");
                least = least.max((end - now) / LAST_JUMPS);
            }
            let next = due
                .iter()
                .map(|work| work.at)
                .find(|at| *at + POLL_INTERVAL > now);
            self.jump_to(next.unwrap_or(end).max(now + least).min(end))
                .await;
        }
        drop(aiming);
        self.await_retries(SKIPPING_HORIZON).await;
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
        note_skip(format_args!("the clocks skip to {}", date(wall)));
        self.sleep(2 * TICK).await;
    }

    /// Lets the work that is due run, and the retries within `horizon`. Returns whether no retry is left.
    async fn await_retries(&self, horizon: Duration) -> bool {
        let end = self.wall() + horizon;
        let mut aiming = Some(Aiming::begin(&self.control));
        loop {
            let now = self.await_due(MAX_WAIT).await;
            let due = self.due(now + MAX_SKIPPED).await.unwrap_or_default();
            let Some(retry) = due.iter().find(|work| work.has_begun && work.at > now) else {
                return true;
            };
            match retry.at - now {
                _ if retry.at > end => return false,
                backoff if backoff <= MAX_AWAITED_BACKOFF => self.sleep(backoff).await,
                _ => {
                    // Each further crash would quadruple a job's backoff, until a correct job is left unfinished.
                    drop(aiming.take());
                    self.jump_to(retry.at).await;
                }
            }
        }
    }

    /// Waits until the cluster is stable and no work is due, and returns that time. It warns of work that outlasts `timeout`.
    pub(super) async fn await_due(&self, timeout: Duration) -> Duration {
        let deadline = self.environment.now() + timeout;
        loop {
            let now = self.wall() + TICK;
            let is_stable = || lock(&self.control).is_stable;
            if is_stable() {
                let due = self.due(now).await;
                let is_late = self.environment.now() >= deadline;
                if is_late {
                    warn(&format!(
                        "work was still due after a wait of {timeout:?}: {}",
                        running_handlers().join(", ")
                    ));
                    lock(&self.control).endless = due.clone().unwrap_or_default();
                }
                let is_done = due.is_some_and(|due| due.is_subset(&lock(&self.control).endless));
                if is_late || is_done && is_stable() {
                    return now;
                }
            }
            self.sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks all nodes, because only the leader's copy of the store has each commit at once.
    async fn due(&self, until: Duration) -> Option<BTreeSet<DueWork>> {
        let nodes = lock(&self.control).nodes.clone();
        let mut due = BTreeSet::new();
        for node in nodes.values() {
            due.extend(
                self.environment
                    .timeout(MAX_WAIT, node.due(until))
                    .await??,
            );
        }
        Some(due)
    }
}

/// A time since 1970, in UTC.
pub(super) fn date(wall: Duration) -> jiff::Timestamp {
    jiff::Timestamp::from_second(wall.as_secs() as i64).unwrap_or(jiff::Timestamp::MAX)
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
