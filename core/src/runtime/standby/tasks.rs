//! The hand-over of tasks between their home runtime and the standby thread.
//!
//! Wherever a task is, and whenever it moves: one thread polls it at a time, a poll follows each wake-up, and the home runtime
//! learns of its completion. `loom_tests` checks this file, so it must synchronise only through [`sync`](super::sync).

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;

use super::Scope;
use super::sync::{AtomicBool, AtomicU8, AtomicU64, Mutex, OnceLock, Sender, lock};
use crate::testing::mutants::{Mutant, mutated};

/// The tasks that one runtime shares with its standby.
pub(super) struct TaskSet {
    tasks: Mutex<BTreeMap<u64, Arc<SharedTask>>>,
    next_id: AtomicU64,
    /// The tasks for which the standby must call [`SharedTask::poll_on_standby`].
    queue: Sender<Arc<SharedTask>>,
    is_active: AtomicBool,
}

impl TaskSet {
    pub(super) fn new(queue: Sender<Arc<SharedTask>>) -> Arc<Self> {
        Arc::new(Self {
            tasks: Mutex::default(),
            next_id: AtomicU64::new(0),
            queue,
            is_active: AtomicBool::new(false),
        })
    }

    pub(super) fn share(
        self: &Arc<Self>,
        future: BoxFuture<'static, ()>,
        is_essential: Arc<AtomicBool>,
        scope: Scope,
    ) -> HomeTask {
        let id = self.next_id.fetch_add(1, Relaxed);
        let task = Arc::new(SharedTask {
            set: self.clone(),
            future: Mutex::new(Some(future)),
            is_essential,
            scope,
            home_waker: OnceLock::new(),
            wait: AtomicU8::new(WOKEN),
            is_queued: AtomicBool::new(false),
            is_done: AtomicBool::new(false),
        });
        lock(&self.tasks).insert(id, task.clone());
        task.wake_by_ref();
        let waker = Waker::from(task.clone());
        HomeTask { id, task, waker }
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.tasks).is_empty()
    }

    /// Whether the standby has taken over.
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(SeqCst)
    }

    /// Takes over, or hands back. Each task is polled once in its new place, which moves its timers and sockets there.
    pub(super) fn set_active(&self, is_active: bool) {
        if self.is_active.swap(is_active, SeqCst) != is_active
            && !mutated(Mutant::StandbyTakesOverSilently)
        {
            let tasks: Vec<_> = lock(&self.tasks).values().cloned().collect();
            let essential = tasks.iter().filter(|task| task.is_essential.load(Relaxed));
            essential.for_each(Wake::wake_by_ref);
        }
    }

    /// Returns whether an essential task has been waiting since the last check. An active standby takes such tasks.
    pub(super) fn check(&self) -> bool {
        let mut is_task_late = false;
        for task in lock(&self.tasks).values() {
            // No other worker can steal the task that a busy one is to run next.
            if task.is_essential.load(Relaxed) && task.is_late() {
                is_task_late = true;
                if task.belongs_to_standby() {
                    task.enqueue();
                }
            }
        }
        is_task_late
    }
}

/// Values of [`SharedTask::wait`].
const IDLE: u8 = 0;
const WOKEN: u8 = 1;
const SEEN_BY_CHECK: u8 = 2;

/// A future that either thread may poll. It is its own waker, because futures may keep a waker from an earlier poll.
pub(super) struct SharedTask {
    set: Arc<TaskSet>,
    /// `None`: completed or aborted.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    is_essential: Arc<AtomicBool>,
    scope: Scope,
    /// Unset until the first poll at home, which needs no wake-up.
    home_waker: OnceLock<Waker>,
    /// How long it has been waiting for a poll.
    wait: AtomicU8,
    /// Whether it is in the standby's queue, which therefore holds each task at most once.
    is_queued: AtomicBool,
    is_done: AtomicBool,
}

impl SharedTask {
    fn belongs_to_standby(&self) -> bool {
        self.set.is_active() && self.is_essential.load(Relaxed)
    }

    /// Whether it was already waiting at the last check.
    fn is_late(&self) -> bool {
        let seen = (self.wait).compare_exchange(WOKEN, SEEN_BY_CHECK, Relaxed, Relaxed);
        seen == Err(SEEN_BY_CHECK) && !self.is_done.load(Relaxed)
    }

    fn enqueue(self: &Arc<Self>) {
        if !self.is_queued.swap(true, SeqCst) {
            // The thread outlives all tasks, or never takes over.
            let _ = self.set.queue.send(self.clone());
        }
    }

    fn wake_at_home(&self) {
        if let Some(waker) = self.home_waker.get() {
            waker.wake_by_ref();
        }
    }

    fn poll(&self, waker: &Waker) -> Poll<()> {
        let mut slot = lock(&self.future);
        self.wait.store(IDLE, Relaxed);
        if let Some(future) = slot.as_mut() {
            std::task::ready!(future.as_mut().poll(&mut Context::from_waker(waker)));
        }
        *slot = None;
        self.is_done.store(true, Relaxed);
        Poll::Ready(())
    }

    pub(super) fn poll_on_standby(self: &Arc<Self>) {
        // A thread that found the task queued has sent nothing. Only this read makes its writes visible, such as `home_waker`.
        let order = match mutated(Mutant::StandbyDequeuesUnordered) {
            true => Relaxed,
            false => SeqCst,
        };
        self.is_queued.swap(false, order);
        let goes_home = match self.belongs_to_standby() {
            true => self
                .scope
                .run(|| self.poll(&self.clone().into()).is_ready()),
            false => !mutated(Mutant::StandbyDropsWakeUp),
        };
        if goes_home {
            self.wake_at_home();
        }
    }
}

impl Wake for SharedTask {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.wait.load(Relaxed) == IDLE {
            self.wait.store(WOKEN, Relaxed);
        }
        match self.belongs_to_standby() {
            true => self.enqueue(),
            false => self.wake_at_home(),
        }
    }
}

/// The side of a shared future that the home runtime polls. Dropping it drops the future, so tasks end by an abort and with their
/// runtime, as all others do.
pub(in crate::runtime) struct HomeTask {
    id: u64,
    task: Arc<SharedTask>,
    waker: Waker,
}

impl Future for HomeTask {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let task = &self.task;
        // The waker of a tokio task never changes.
        task.home_waker.get_or_init(|| cx.waker().clone());
        if task.belongs_to_standby() && !task.is_done.load(Relaxed) {
            task.enqueue();
            return Poll::Pending;
        }
        task.poll(&self.waker)
    }
}

impl Drop for HomeTask {
    fn drop(&mut self) {
        lock(&self.task.set.tasks).remove(&self.id);
        let future = lock(&self.task.future).take();
        drop(future);
    }
}
