//! [`Environment`], through which a node gets its time, its tasks and its random numbers.
//!
//! Every task, timer, clock read, blocking job and random number of this crate, of raft and of the QUIC
//! transport goes through an [`Environment`]: a handle that travels with the node's tasks. In production it
//! stands for the machine: clocks run at rate 1, seeds come from the operating system, nothing is ever paused.
//! In a simulation it is made from a seed, has a clock that errs by a fixed rate, and can be paused: then none of
//! the node's tasks runs until it is resumed, while the world's time goes on. What ships is what is simulated.
//!
//! `clippy.toml` forbids the ways around it.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, lazy};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use tokio::sync::Notify;

use crate::testing::mutants::{Mutant, mutated};
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;

mod abandonment;
pub(crate) mod dns;
mod essential;
pub(crate) mod raft;
mod raft_log;
mod spawn_on_drop;
pub(crate) mod standby;
mod system_clock;
mod time_slice;
pub(crate) mod timer;
mod worker;

pub(crate) use essential::Supervisor;
use essential::{TaskGroup, panic_message};
pub(crate) use spawn_on_drop::SpawnOnDrop;
use standby::on_local_reactor;
use system_clock::{system_monotonic, system_now};
pub(crate) use timer::Timer;
pub(crate) use worker::Worker;

tokio::task_local! {
    static CURRENT: Environment;
}

/// Handle of a spawned task. If it is dropped, the task goes on; [`abort`](tokio::task::JoinHandle::abort) ends it.
pub type Task<T> = tokio::task::JoinHandle<T>;

/// The clocks, tasks and randomness of a node: the machine's own, or simulated ones. Cheap to clone; clones are the
/// same environment.
#[derive(Clone)]
pub struct Environment(Arc<World>, Option<Arc<TaskGroup>>);

struct World {
    seeds: AtomicU64,
    clock: Clock,
    /// Only a simulated node can be paused; the others do not pay for it.
    gate: Option<Gate>,
    /// See [`Environment::pace_state`].
    pace: OnceLock<Box<dyn Fn() -> Duration + Send + Sync>>,
    /// See [`Environment::set_names`].
    names: OnceLock<Box<LookUp>>,
    /// See [`Environment::set_raft_time`].
    raft_pace: AtomicU32,
    raft_patience_nanos: AtomicU64,
    raft_rescaled: Arc<Notify>,
    /// See [`Environment::set_interval_scale`].
    interval_scale: AtomicU32,
}

type LookUp = dyn Fn(&str) -> Vec<SocketAddr> + Send + Sync;

enum Clock {
    /// The machine's own.
    System,
    /// Tokio's (paused, stepped) clock times `rate`; the monotonic clock is behind the lease clock by `lead`.
    Simulated {
        origin: tokio::time::Instant,
        rate: f64,
        offset: Duration,
        lead_nanos: AtomicU64,
        /// What the wall clock showed at the origin.
        wall_nanos: AtomicU64,
    },
}

#[derive(Default)]
struct Gate {
    paused: AtomicBool,
    /// Tasks that were woken meanwhile, by the order of their birth so that runs repeat.
    woken: Mutex<BTreeMap<u64, Waker>>,
    births: AtomicU64,
    /// What tasks that panicked said.
    panics: Mutex<Vec<String>>,
    tasks: Arc<abandonment::Tasks>,
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.0.clock {
            Clock::System => "system",
            Clock::Simulated { .. } => "simulated",
        };
        f.debug_tuple("Environment").field(&kind).finish()
    }
}

// Part of the released API. Its locks ignore poisoning.
impl std::panic::UnwindSafe for Environment {}
impl std::panic::RefUnwindSafe for Environment {}

#[allow(
    clippy::disallowed_methods,
    reason = "this is where they are allowed: the seam itself"
)]
impl Environment {
    /// The environment of production: the operating system's clocks and randomness.
    pub fn system() -> Self {
        let seed = rand::random();
        Self::of(World {
            seeds: AtomicU64::new(seed),
            clock: Clock::System,
            gate: None,
            pace: OnceLock::new(),
            names: OnceLock::new(),
            raft_pace: AtomicU32::new(TimeoutScale::GIVEN.hundredths()),
            interval_scale: AtomicU32::new(TimeoutScale::FASTEST.hundredths()),
            raft_patience_nanos: AtomicU64::new(0),
            raft_rescaled: Arc::default(),
        })
    }

    fn of(world: World) -> Self {
        Self(Arc::new(world), None)
    }

    /// Creates the environment for one run of a simulated node. All randomness in it follows from `seed`.
    ///
    /// Its clock starts at `offset` and runs at `rate` times tokio's clock (1.01: 1 % fast). Call this inside the
    /// runtime whose clock the simulation steps.
    pub fn simulated(seed: u64, rate: f64, offset: Duration) -> Self {
        Self::on_tokio_clock(seed, rate, offset, Some(Gate::default()))
    }

    /// The environment for a node in a test that has paused tokio's clock, or `None` if that is not the case.
    ///
    /// Such a clock jumps whenever all tasks wait. So the node must follow it, and must wait for no thread.
    pub(crate) fn for_paused_clock() -> Option<Self> {
        let system = Self::current();
        if system.is_simulated() {
            return None;
        }
        // Tokio has no public way to ask.
        let (before, real) = (tokio::time::Instant::now(), std::time::Instant::now());
        while std::time::Instant::now() == real {}
        (tokio::time::Instant::now() == before).then(|| {
            let own = Self::on_tokio_clock(system.next_seed(), 1.0, Duration::ZERO, None);
            own.set_wall(system.wall_nanos());
            own
        })
    }

    fn on_tokio_clock(seed: u64, rate: f64, offset: Duration, gate: Option<Gate>) -> Self {
        assert!(rate > 0.0, "a clock's rate must be positive, not {rate}");
        Self::of(World {
            seeds: AtomicU64::new(seed),
            clock: Clock::Simulated {
                origin: tokio::time::Instant::now(),
                rate,
                offset,
                lead_nanos: AtomicU64::new(0),
                wall_nanos: AtomicU64::new(offset.as_nanos() as u64),
            },
            gate,
            pace: OnceLock::new(),
            names: OnceLock::new(),
            raft_pace: AtomicU32::new(TimeoutScale::GIVEN.hundredths()),
            interval_scale: AtomicU32::new(TimeoutScale::FASTEST.hundredths()),
            raft_patience_nanos: AtomicU64::new(0),
            raft_rescaled: Arc::default(),
        })
    }

    /// The environment of the running task. Outside any node it is that of the system.
    pub fn current() -> Self {
        Self::with_current(Self::clone)
    }

    fn with_current<T>(look: impl Fn(&Self) -> T) -> T {
        static SYSTEM: OnceLock<Environment> = OnceLock::new();
        CURRENT
            .try_with(&look)
            .unwrap_or_else(|_| look(SYSTEM.get_or_init(Environment::system)))
    }

    /// Runs a future in this environment, as part of the calling task.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(
            self.clone(),
            raft::seeded(self.next_seed(), self.gated(future)),
        )
    }

    /// Spawns a task in this environment.
    pub fn spawn<F>(&self, future: F) -> Task<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        // What a task is wrapped in is compiled for each type of future, and there are a hundred. On the heap they have one.
        match (&self.1, &self.0.gate) {
            (None, None) => tokio::spawn(self.scope(future.boxed())),
            _ => tokio::spawn(self.task(future.boxed())),
        }
    }

    /// What [`spawn`](Self::spawn) would spawn, for a `JoinSet`.
    pub(crate) fn task<T: Send + 'static>(
        &self,
        future: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        self.adopt(self.scope(future).boxed())
    }

    fn adopt<T: Send + 'static>(&self, task: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        let task = match &self.1 {
            Some(group) => group.adopt(task),
            None => task,
        };
        match &self.0.gate {
            Some(gate) => gate.tasks.track(task),
            None => task,
        }
    }

    /// Reads the lease clock, which goes on while the machine is suspended (CLOCK_BOOTTIME on Linux, rule L0).
    pub fn now(&self) -> Time {
        match &self.0.clock {
            Clock::System => system_now(),
            Clock::Simulated { .. } if mutated(Mutant::ClockStopsInSleep) => {
                Time::default() + self.monotonic()
            }
            Clock::Simulated { origin, .. } => self.at(origin.elapsed()),
        }
    }

    /// Time since an arbitrary origin, by a clock that stands still while the machine is suspended.
    pub fn monotonic(&self) -> Duration {
        match &self.0.clock {
            Clock::System => system_monotonic(),
            Clock::Simulated {
                origin,
                rate,
                offset,
                lead_nanos,
                ..
            } => {
                let lead = Duration::from_nanos(lead_nanos.load(Ordering::Relaxed));
                (*offset + scaled(origin.elapsed(), *rate)).saturating_sub(lead)
            }
        }
    }

    /// What a simulated node's lease clock shows once this much true time has passed since it was created. For a look
    /// from outside the node: a paused node's clock goes on as well. In production it is the time now.
    pub fn at(&self, elapsed: Duration) -> Time {
        match &self.0.clock {
            Clock::System => system_now(),
            Clock::Simulated { rate, offset, .. } => {
                Time::default() + *offset + scaled(elapsed, *rate)
            }
        }
    }

    /// Nanoseconds since 1970 by the wall clock. In a simulation it follows the lease clock, from the start that
    /// [`set_wall`](Self::set_wall) sets.
    ///
    /// Nothing is ever timed by it: it only makes the numbers of runs, and the tokens of new clusters, larger than
    /// earlier ones.
    pub fn wall_nanos(&self) -> u64 {
        match &self.0.clock {
            Clock::System => {
                let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
                since.unwrap_or_default().as_nanos() as u64
            }
            Clock::Simulated {
                offset, wall_nanos, ..
            } => {
                let elapsed = self.now().since(Time::default() + *offset);
                wall_nanos.load(Ordering::Relaxed) + elapsed.as_nanos() as u64
            }
        }
    }

    /// Sets what a simulated node's wall clock showed when the environment was created, in nanoseconds since 1970. No
    /// effect in production.
    pub fn set_wall(&self, nanos: u64) {
        if let Clock::Simulated { wall_nanos, .. } = &self.0.clock {
            wall_nanos.store(nanos, Ordering::Relaxed);
        }
    }

    /// The monotonic clock as a [`std::time::Instant`], for libraries that need one.
    pub fn instant(&self) -> std::time::Instant {
        match &self.0.clock {
            Clock::System => tokio::time::Instant::now().into_std(),
            Clock::Simulated { origin, .. } => origin.into_std() + self.monotonic(),
        }
    }

    /// Sleeps for a time span by this node's clock.
    pub fn sleep(&self, span: Duration) -> tokio::time::Sleep {
        funk_history::trace::sleeps(span);
        on_local_reactor(|| tokio::time::sleep(self.true_span(span)))
    }

    /// Sleeps until this node's lease clock has reached `deadline`.
    pub fn sleep_until(&self, deadline: Time) -> tokio::time::Sleep {
        // A hair later rather than earlier: whoever wakes finds the deadline reached.
        self.sleep(deadline.since(self.now()) + Duration::from_nanos(1))
    }

    /// Runs a future for at most `span`. Returns `None` if it took longer and was dropped.
    // Not an async function: that would hold the future twice, as its argument and where it is polled. The timer is made at the
    // first poll, as it would be there: before that there may be no runtime.
    pub fn timeout<F: Future>(
        &self,
        span: Duration,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        let span = self.true_span(span);
        lazy(move |_| on_local_reactor(|| tokio::time::timeout(span, future)))
            .flatten()
            .map(Result::ok)
    }

    /// Runs a blocking job on a thread of its own, or at once in a simulation. Returns `None` if it panicked, or no
    /// thread could be started.
    ///
    /// Not on tokio's blocking threads: they are shared with the application, and all of them may be taken.
    pub async fn blocking<F, T>(&self, job: F) -> Option<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        if self.is_simulated() {
            return Some(job());
        }
        let (sender, done) = tokio::sync::oneshot::channel();
        let started = worker::thread(self, "funk-job", move || drop(sender.send(job())));
        if let Err(error) = &started {
            tracing::error!(%error, "a thread could not be started");
        }
        done.await.ok()
    }

    /// A thread for jobs that block and come again and again. An error: there was none to be had.
    pub(crate) fn worker(&self, name: &str) -> std::io::Result<Worker> {
        Worker::new(self, name)
    }

    /// The thread of the application's state.
    pub(crate) fn state_worker(&self) -> std::io::Result<Worker> {
        Worker::paced(self, "funk-state")
    }

    /// Sets how long a simulated node's replicated state takes for each piece of work; `pace` is asked each time.
    /// Without this it takes no time.
    ///
    /// Only the first call counts. No effect in production.
    pub fn pace_state(&self, pace: impl Fn() -> Duration + Send + Sync + 'static) {
        let _ = self.0.pace.set(Box::new(pace));
    }

    /// Sets what is behind the names of hosts for a simulated node, each as `HOST:PORT`. Without this there is nothing.
    ///
    /// Only the first call counts. No effect in production.
    pub fn set_names(&self, look_up: impl Fn(&str) -> Vec<SocketAddr> + Send + Sync + 'static) {
        let _ = self.0.names.set(Box::new(look_up));
    }

    /// The addresses behind a host's name and a port.
    pub(crate) async fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if self.is_simulated() {
            let names = self.0.names.get();
            return Ok(names.map_or_else(Vec::new, |look_up| look_up(name)));
        }
        let name = name.to_owned();
        let found = self.blocking(move || name.to_socket_addrs()).await;
        let found = found.unwrap_or_else(|| Err(io::Error::other("the look-up panicked")));
        Ok(found?.collect())
    }

    fn pace(&self) -> Duration {
        self.0.pace.get().map_or(Duration::ZERO, |pace| pace())
    }

    /// Makes openraft, whose times are fixed when it starts, run at another pace: see [`raft`]. Whoever it asks may take
    /// `patience` longer than it allows, because an answer needs a round trip.
    pub(crate) fn set_raft_time(&self, pace: TimeoutScale, patience: Duration) {
        let World {
            raft_pace,
            raft_patience_nanos,
            raft_rescaled,
            ..
        } = &*self.0;
        raft_patience_nanos.store(patience.as_nanos() as u64, Ordering::Relaxed);
        if raft_pace.swap(pace.hundredths(), Ordering::Relaxed) != pace.hundredths() {
            raft_rescaled.notify_waiters();
        }
    }

    fn raft_pace(&self) -> TimeoutScale {
        TimeoutScale::from_hundredths(self.0.raft_pace.load(Ordering::Relaxed))
    }

    /// How long a time of openraft's configuration takes now.
    pub(crate) fn raft_span(&self, span: Duration) -> Duration {
        self.raft_pace().stretch(span)
    }

    /// Sets the least scale of the interval between heartbeats (rule L9).
    pub(crate) fn set_interval_scale(&self, scale: TimeoutScale) {
        let hundredths = scale.hundredths();
        self.0.interval_scale.store(hundredths, Ordering::Relaxed);
    }

    /// How long the configured interval between heartbeats takes now.
    pub(crate) fn heartbeat_interval(&self, configured: Duration) -> Duration {
        let least = TimeoutScale::from_hundredths(self.0.interval_scale.load(Ordering::Relaxed));
        self.raft_pace().max(least).stretch(configured)
    }

    /// How long openraft waits for an answer for which its configuration allows this time.
    pub(crate) fn raft_timeout(&self, span: Duration) -> Duration {
        let patience = self.0.raft_patience_nanos.load(Ordering::Relaxed);
        self.raft_span(span) + Duration::from_nanos(patience)
    }

    /// Between half of `backoff` and all of it, so that clients that have failed together do not return together.
    #[doc(hidden)]
    pub fn jittered(&self, backoff: Duration) -> Duration {
        backoff * (512 + (self.next_seed() % 512) as u32) / 1_024
    }

    /// Draws a new seed, from the operating system's randomness or from the simulation's seed.
    pub fn next_seed(&self) -> u64 {
        // Weyl sequence and mixer of SplitMix64 (Steele, Lea, Flood 2014).
        let mut z = self
            .0
            .seeds
            .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Creates a random number generator. In production it is seeded with 256 bits from the operating system.
    pub fn rng(&self) -> ChaCha8Rng {
        match self.0.clock {
            Clock::System => ChaCha8Rng::from_seed(rand::random()),
            Clock::Simulated { .. } => ChaCha8Rng::seed_from_u64(self.next_seed()),
        }
    }

    /// Whether this is a simulated node.
    pub fn is_simulated(&self) -> bool {
        matches!(self.0.clock, Clock::Simulated { .. })
    }

    /// Pauses all tasks of a simulated node where they are, like SIGSTOP. No effect in production.
    pub fn pause(&self) {
        if let Some(gate) = &self.0.gate {
            gate.paused.store(true, Ordering::SeqCst);
        }
    }

    /// Resumes the tasks of a paused node.
    pub fn resume(&self) {
        let Some(gate) = &self.0.gate else { return };
        gate.paused.store(false, Ordering::SeqCst);
        let woken = std::mem::take(&mut *lock(&gate.woken));
        woken.into_values().for_each(Waker::wake);
    }

    /// Declares that a paused node's machine was suspended for `span` (true time): its monotonic clock stood still
    /// meanwhile, its lease clock went on. Call this before [`resume`](Self::resume).
    pub fn slept(&self, span: Duration) {
        if let Clock::Simulated {
            rate, lead_nanos, ..
        } = &self.0.clock
        {
            let own = span.mul_f64(*rate);
            lead_nanos.fetch_add(own.as_nanos() as u64, Ordering::Relaxed);
        }
    }

    /// Takes the messages of the panics in a simulated node's tasks since the last call. A task that panicked stands
    /// still from then on; otherwise it would bring down the whole simulation.
    pub fn take_panics(&self) -> Vec<String> {
        let gate = self.0.gate.as_ref();
        gate.map_or_else(Vec::new, |gate| std::mem::take(&mut *lock(&gate.panics)))
    }

    /// Wakes all tasks of a simulated node. While they are abandoned, a task that is dropped runs no destructors.
    #[doc(hidden)]
    pub fn set_abandoned(&self, is_abandoned: bool) {
        if let Some(gate) = &self.0.gate {
            gate.tasks.set_abandoned(is_abandoned);
        }
    }

    /// The same span on the clock that timers run on.
    fn true_span(&self, span: Duration) -> Duration {
        match &self.0.clock {
            Clock::Simulated { rate, .. } if *rate != 1.0 => span.div_f64(*rate),
            _ => span,
        }
    }

    fn gated<F: Future>(&self, future: F) -> Gated<F> {
        let birth = self
            .0
            .gate
            .as_ref()
            .map_or(0, |gate| gate.births.fetch_add(1, Ordering::Relaxed));
        Gated {
            environment: self.clone(),
            birth,
            has_panicked: false,
            future,
        }
    }
}

pin_project_lite::pin_project! {
    /// A task that does not run while its node is paused.
    struct Gated<F> {
        environment: Environment,
        birth: u64,
        has_panicked: bool,
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for Gated<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Some(gate) = &this.environment.0.gate else {
            return this.future.poll(cx);
        };
        if gate.paused.load(Ordering::SeqCst) {
            let mut woken = lock(&gate.woken);
            woken.insert(*this.birth, cx.waker().clone());
            // `resume` may have come between the look and the lock.
            if gate.paused.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
        }
        if *this.has_panicked {
            return Poll::Pending;
        }
        let polled = catch_unwind(AssertUnwindSafe(|| this.future.poll(cx)));
        polled.unwrap_or_else(|panic| {
            *this.has_panicked = true;
            let mut panics = lock(&gate.panics);
            panics.push(panic_message(&*panic).to_owned());
            Poll::Pending
        })
    }
}

/// The span on a clock that runs at this rate, to the nearest nanosecond. Exact for a hundred days; simulations read
/// their clocks all the time, and the standard library's `mul_f64` takes several times as long.
fn scaled(span: Duration, rate: f64) -> Duration {
    let nanos = span.as_secs() * 1_000_000_000 + u64::from(span.subsec_nanos());
    Duration::from_nanos((nanos as f64 * rate + 0.5) as u64)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests watch from outside")]
mod tests {
    use super::*;

    fn paused_runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
    }

    #[test]
    fn a_paused_node_stands_still_while_time_goes_on() {
        paused_runtime().block_on(async {
            let node = Environment::simulated(1, 1.0, Duration::ZERO);
            let ticks = Arc::new(AtomicU64::new(0));
            let (seen, env) = (ticks.clone(), node.clone());
            node.spawn(async move {
                loop {
                    env.sleep(Duration::from_millis(10)).await;
                    seen.fetch_add(1, Ordering::SeqCst);
                }
            });
            tokio::time::sleep(Duration::from_millis(55)).await;
            assert_eq!(ticks.load(Ordering::SeqCst), 5);
            node.pause();
            let before = node.now();
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(ticks.load(Ordering::SeqCst), 5, "nothing runs while paused");
            assert_eq!(node.now().since(before), Duration::from_millis(500));
            node.resume();
            tokio::time::sleep(Duration::from_millis(15)).await;
            assert_eq!(ticks.load(Ordering::SeqCst), 7, "it goes on where it stood");
        });
    }

    #[test]
    fn clocks_err_by_their_rate_and_timers_with_them() {
        paused_runtime().block_on(async {
            let fast = Environment::simulated(1, 1.25, Duration::from_secs(7));
            let start = tokio::time::Instant::now();
            fast.sleep(Duration::from_millis(250)).await;
            assert_eq!(start.elapsed(), Duration::from_millis(200));
            assert_eq!(fast.monotonic(), Duration::from_millis(7_250));
            fast.pause();
            tokio::time::sleep(Duration::from_secs(2)).await;
            fast.slept(Duration::from_secs(2));
            fast.resume();
            assert_eq!(fast.now(), Time(9_750_000_000));
            assert_eq!(fast.monotonic(), Duration::from_millis(7_250));
        });
    }

    #[test]
    fn tasks_know_their_environment_and_so_do_their_children() {
        paused_runtime().block_on(async {
            let node = Environment::simulated(1, 2.0, Duration::ZERO);
            let inherited = node
                .spawn(async {
                    let child = Environment::current().spawn(async { Environment::current() });
                    child.await.unwrap()
                })
                .await
                .unwrap();
            assert!(Arc::ptr_eq(&inherited.0, &node.0));
            assert!(!Environment::current().is_simulated());
        });
    }

    #[test]
    fn one_seed_gives_one_sequence() {
        paused_runtime().block_on(async {
            let draw = |seed| {
                let node = Environment::simulated(seed, 1.0, Duration::ZERO);
                [node.next_seed(), node.next_seed()]
            };
            assert_eq!(draw(3), draw(3));
            assert_ne!(draw(3), draw(4));
        });
    }

    #[test]
    fn the_lease_clock_never_runs_behind_the_monotonic_one() {
        let system = Environment::system();
        let monotonic = Time::default() + system.monotonic();
        assert!(system.now() >= monotonic);
    }
}
