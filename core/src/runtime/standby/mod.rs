//! A thread that runs the essential tasks of nodes while the application's runtime is too busy for them.
//!
//! Tokio has no priorities, and looks at sockets and timers only once in 61 polls of a busy worker: with handlers that compute for
//! 20 ms, that is once a second. A runtime of their own would protect pings and heartbeats, but they share their connection with the
//! calls, and every call would have to change threads four times.
//!
//! So each essential task is an ordinary task of the application's runtime, its *home*, whose future the standby thread can poll as
//! well. The standby takes over when the home runtime lags, and hands back when it has recovered. It has a reactor of its own, to which
//! [`Timer`](super::Timer)s and sockets move meanwhile.
//!
//! This file decides where the tasks run. [`tasks`] hands them over.

use std::cell::OnceCell;
use std::io;
use std::panic::catch_unwind;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tracing::Dispatch;
use tracing::subscriber::NoSubscriber;

use super::system_monotonic;
use crate::types::timeout_scale::TimeoutScale;

#[cfg(test)]
mod loom_tests;
mod tasks;

use tasks::{HomeTask, SharedTask, TaskSet};

/// What [`tasks`] synchronises with. `loom_tests` compiles that file again with loom's types.
mod sync {
    pub(super) use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
    pub(super) use std::sync::{Mutex, OnceLock};

    pub(super) use tokio::sync::mpsc::UnboundedSender as Sender;

    pub(super) use super::lock;
}

/// How often the home runtime is checked. A lag is noticed within three checks, well before a leader's authority expires. The
/// interval grows with the timeouts of all nodes, because these checks would be most of the work of an idle one.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How often a probe waits for the reactor and its turn in the run queue. A heartbeat does so several times, too.
const PROBE_YIELDS: usize = 2;
/// Checks in a row that must pass before the tasks are handed back.
const RECOVERY_CHECKS: u32 = 10;
/// Checks in a row after which only long timers can be left on the standby's reactor. From then on the thread sleeps outside it, which
/// saves two of three wake-ups, and those timers fire at the next check.
const QUIET_CHECKS: u32 = 100;
/// Time without any progress after which the application counts as hung, not busy. Its shards are then better served by another
/// node, so the standby lets the lease expire.
const HUNG_AFTER: Duration = Duration::from_secs(5);
/// How long the standby polls tasks before it looks at its own sockets and timers.
const TIME_SLICE: Duration = Duration::from_millis(1);

thread_local! {
    /// The standby's runtime, on its thread alone.
    static REACTOR: OnceCell<Handle> = const { OnceCell::new() };
}

/// Whether the caller runs on a standby thread.
pub fn is_on_standby() -> bool {
    REACTOR.try_with(|own| own.get().is_some()) == Ok(true)
}

/// Creates a timer or a socket on the reactor that serves the calling thread.
pub fn on_local_reactor<T>(create: impl FnOnce() -> T) -> T {
    let own = REACTOR.try_with(|own| own.get().cloned()).ok().flatten();
    let _entered = own.as_ref().map(Handle::enter);
    create()
}

/// The standby of one tokio runtime, shared by all nodes on it. Its thread ends when this is dropped.
pub(super) struct Standby {
    home: Handle,
    tasks: Arc<TaskSet>,
    /// The timeout scale of each node.
    scales: Mutex<Vec<Weak<Mutex<TimeoutScale>>>>,
    is_probing: AtomicBool,
    /// Whether the home runtime has run a probe or a request since the last check.
    has_progressed: AtomicBool,
}

/// What a task needs around it when the standby polls it.
struct Scope {
    standby: Arc<Standby>,
    /// The spans that the future holds exist only in this subscriber.
    subscriber: Option<Dispatch>,
}

impl Scope {
    fn run<T>(&self, poll: impl FnOnce() -> T) -> T {
        // Whatever the task spawns belongs to the home runtime.
        let _home = self.standby.home.enter();
        let subscriber = self.subscriber.as_ref();
        let _subscriber = subscriber.map(tracing::dispatcher::set_default);
        poll()
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[allow(clippy::disallowed_methods, reason = "the seam itself")]
impl Standby {
    /// The standby of the caller's runtime, started if there is none.
    pub(super) fn of_current_runtime() -> io::Result<Arc<Self>> {
        static ALL: Mutex<Vec<Weak<Standby>>> = Mutex::new(Vec::new());
        let home = Handle::try_current().map_err(io::Error::other)?;
        let mut all = lock(&ALL);
        all.retain(|standby| standby.strong_count() > 0);
        let mut running = all.iter().filter_map(Weak::upgrade);
        if let Some(standby) = running.find(|standby| standby.home.id() == home.id()) {
            return Ok(standby);
        }
        let (queue, woken) = mpsc::unbounded_channel();
        let standby = Arc::new(Self {
            home,
            tasks: TaskSet::new(queue),
            scales: Mutex::default(),
            is_probing: AtomicBool::new(false),
            has_progressed: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&standby);
        let thread = std::thread::Builder::new().name("funk-standby".to_owned());
        let subscriber = standby.local_subscriber();
        thread.spawn(move || {
            let _subscriber = subscriber.as_ref().map(tracing::dispatcher::set_default);
            run(&weak, woken);
        })?;
        all.push(Arc::downgrade(&standby));
        Ok(standby)
    }

    /// A runtime on one thread may have a subscriber of that thread alone, and another one for its next node.
    fn local_subscriber(&self) -> Option<Dispatch> {
        let is_local = self.home.runtime_flavor() == RuntimeFlavor::CurrentThread;
        let subscriber = is_local.then(|| tracing::dispatcher::get_default(Dispatch::clone));
        subscriber.filter(|subscriber| !subscriber.is::<NoSubscriber>())
    }

    /// Makes `future` available to the standby whenever `is_essential` is set. The result must be spawned on the home runtime.
    pub(super) fn share(
        self: &Arc<Self>,
        future: BoxFuture<'static, ()>,
        is_essential: Arc<AtomicBool>,
    ) -> HomeTask {
        let scope = Scope {
            standby: self.clone(),
            subscriber: self.local_subscriber(),
        };
        self.tasks.share(future, is_essential, scope)
    }

    /// Adds a node, which keeps its timeout scale in the result.
    pub(super) fn add_node(&self) -> Arc<Mutex<TimeoutScale>> {
        let scale = Arc::new(Mutex::new(TimeoutScale::GIVEN));
        lock(&self.scales).push(Arc::downgrade(&scale));
        scale
    }

    fn check_interval(&self) -> Duration {
        let mut scales = lock(&self.scales);
        scales.retain(|scale| scale.strong_count() > 0);
        let in_use = scales
            .iter()
            .filter_map(|scale| Some(*lock(&*scale.upgrade()?)));
        let smallest = in_use.min().unwrap_or(TimeoutScale::GIVEN);
        let scale = smallest.clamp(TimeoutScale::GIVEN, TimeoutScale::IDLE);
        scale.stretch(CHECK_INTERVAL)
    }

    /// The application is busy, not hung.
    pub(super) fn note_progress(&self) {
        // Called for each request: most calls only read the cache line.
        if !self.has_progressed.load(Relaxed) {
            self.has_progressed.store(true, Relaxed);
        }
    }

    /// Whether the home runtime has kept a probe or an essential task waiting since the last check.
    fn lags(self: &Arc<Self>, parks: &mut Vec<u64>) -> bool {
        let has_been_idle = self.has_been_idle(parks);
        let is_probe_late = self.is_probing.load(SeqCst);
        // A probe wakes a parked worker, which then competes for the sockets and slows single calls by a twentieth.
        if !is_probe_late && !has_been_idle {
            self.probe();
        }
        // No task waits for a runtime whose workers are all parked. A node has several for each peer, and checking them would be
        // a fifth of the work of an idle follower among fifty.
        if !self.tasks.is_active() && parks.iter().copied().all(is_parked) {
            return is_probe_late;
        }
        let is_task_late = self.tasks.check();
        is_probe_late || is_task_late
    }

    /// Whether every worker has been without work since the last check, whose counts of parks and unparks are in `parks`.
    fn has_been_idle(&self, parks: &mut Vec<u64>) -> bool {
        let metrics = self.home.metrics();
        parks.resize(metrics.num_workers(), 0);
        let mut all_have = true;
        for (worker, before) in parks.iter_mut().enumerate() {
            let count = metrics.worker_park_unpark_count(worker);
            // One step only ends a park that the last check has seen.
            all_have &= is_parked(count) || count >= *before + 2;
            *before = count;
        }
        all_have
    }

    fn probe(self: &Arc<Self>) {
        self.is_probing.store(true, SeqCst);
        let standby = self.clone();
        self.home.spawn(async move {
            for _ in 0..PROBE_YIELDS {
                standby.note_progress();
                tokio::task::yield_now().await;
            }
            standby.is_probing.store(false, SeqCst);
        });
    }
}

/// Whether a worker with this count of parks and unparks is parked.
fn is_parked(count: u64) -> bool {
    count % 2 == 1
}

/// The body of the standby's thread.
fn run(standby: &Weak<Standby>, woken: mpsc::UnboundedReceiver<Arc<SharedTask>>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return warn_of_no_standby(&error),
    };
    REACTOR.with(|own| drop(own.set(runtime.handle().clone())));
    runtime.block_on(async {
        tokio::select! {
            biased;
            () = watch(standby) => {}
            () = poll_tasks(woken) => {}
        }
    });
}

pub(super) fn warn_of_no_standby(error: &io::Error) {
    tracing::warn!(
        %error,
        "the standby thread cannot be started, so a busy application can cost this node its lease; raise the limits on threads \
         and open files"
    );
}

/// Decides where the tasks run. Adds up the intervals instead of reading the clock, so that a suspended process does not look hung.
#[allow(clippy::disallowed_methods, reason = "the seam itself")]
async fn watch(standby: &Weak<Standby>) {
    let (mut passed, mut without_progress) = (RECOVERY_CHECKS, Duration::ZERO);
    let (mut parks, mut interval) = (Vec::new(), CHECK_INTERVAL);
    loop {
        if passed < QUIET_CHECKS {
            tokio::time::sleep(interval).await;
        } else {
            std::thread::sleep(interval);
            tokio::task::yield_now().await;
        }
        let Some(standby) = standby.upgrade() else {
            return;
        };
        let has_tasks = !standby.tasks.is_empty();
        let lags = has_tasks && standby.lags(&mut parks);
        passed = if lags { 0 } else { passed.saturating_add(1) };
        let was_hung = without_progress >= HUNG_AFTER;
        without_progress = match standby.has_progressed.swap(false, Relaxed) || !lags {
            true => Duration::ZERO,
            false => without_progress.saturating_add(interval),
        };
        let is_hung = without_progress >= HUNG_AFTER;
        standby
            .tasks
            .set_active(passed < RECOVERY_CHECKS && !is_hung);
        interval = standby.check_interval();
        if is_hung && !was_hung {
            // A subscriber that panics must not end this thread.
            let _ = catch_unwind(|| {
                tracing::warn!(
                    "the async runtime has been blocked for {HUNG_AFTER:?}, so its nodes stop renewing their leases; move blocking \
                     work to `spawn_blocking`, or look for a deadlock"
                );
            });
        }
    }
}

async fn poll_tasks(mut woken: mpsc::UnboundedReceiver<Arc<SharedTask>>) {
    let mut spent = Duration::ZERO;
    while let Some(task) = woken.recv().await {
        let begun = system_monotonic();
        task.poll_on_standby();
        spent += system_monotonic() - begun;
        if spent >= TIME_SLICE {
            spent = Duration::ZERO;
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn checks_are_as_frequent_as_the_fastest_node_needs() {
        let standby = Standby::of_current_runtime().unwrap();
        let (idle, busy) = (standby.add_node(), standby.add_node());
        *lock(&idle) = TimeoutScale::IDLE;
        assert_eq!(standby.check_interval(), CHECK_INTERVAL);
        drop(busy);
        assert_eq!(standby.check_interval(), CHECK_INTERVAL * 8);
        *lock(&idle) = TimeoutScale::GIVEN;
        assert_eq!(standby.check_interval(), CHECK_INTERVAL);
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "the seam itself")]
    async fn a_timer_that_was_left_on_the_standby_still_fires() {
        let standby = Standby::of_current_runtime().unwrap();
        let (sender, polled) = std::sync::mpsc::channel();
        let sleep = async move {
            let span = CHECK_INTERVAL * QUIET_CHECKS * 2;
            let sleep = on_local_reactor(|| tokio::time::sleep(span));
            sender.send(is_on_standby()).unwrap();
            sleep.await;
        };
        let task = standby.share(Box::pin(sleep), Arc::new(true.into()));
        // Blocks the home runtime, so the standby takes over.
        assert_eq!(polled.recv(), Ok(true));
        let fired = tokio::time::timeout(Duration::from_secs(60), tokio::spawn(task));
        fired.await.unwrap().unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[allow(clippy::disallowed_methods, reason = "the seam itself")]
    async fn a_task_behind_a_blocked_worker_runs_although_the_other_is_parked() {
        let standby = Standby::of_current_runtime().unwrap();
        let blocked = tokio::spawn(async move {
            let (sender, polled) = std::sync::mpsc::channel();
            let report = async move { sender.send(is_on_standby()).unwrap() };
            // Not spawned, so that the other worker cannot steal it. That one passes every probe.
            let _task = standby.share(Box::pin(report), Arc::new(true.into()));
            polled.recv_timeout(Duration::from_secs(60))
        });
        assert_eq!(blocked.await.unwrap(), Ok(true));
    }

    #[tokio::test]
    async fn a_task_keeps_its_subscriber_on_the_standby() {
        let first = tracing::subscriber::set_default(tracing_subscriber::registry());
        let standby = Standby::of_current_runtime().unwrap();
        drop(first);
        let _second = tracing::subscriber::set_default(tracing_subscriber::fmt().finish());
        let (sender, polled) = std::sync::mpsc::channel();
        let report = async move {
            let is_second = |current: &Dispatch| current.is::<tracing_subscriber::FmtSubscriber>();
            sender
                .send(tracing::dispatcher::get_default(is_second))
                .unwrap();
        };
        let _task = standby.share(Box::pin(report), Arc::new(true.into()));
        // Blocks the home runtime, so the standby takes over.
        assert_eq!(polled.recv(), Ok(true));
    }
}
