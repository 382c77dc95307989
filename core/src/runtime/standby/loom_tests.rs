//! Loom tests of the hand-over of a task, which simulations do not exercise. They compile `tasks.rs` with loom's types.
//!
//! In each test a few threads race. Afterwards the task is polled only where it was woken, so a lost wake-up leaves it incomplete.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::task::{Context, Poll, Wake, Waker};

use loom::cell::Cell;
use loom::thread::{self, JoinHandle};

#[allow(clippy::duplicate_mod, reason = "the same code on other primitives")]
#[path = "tasks.rs"]
mod tasks;

use sync::{AtomicBool, Mutex, Sender, lock};
use tasks::{HomeTask, SharedTask, TaskSet};

mod sync {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::Ordering::{Acquire, Release};

    pub(super) use loom::sync::Mutex;
    pub(super) use loom::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};

    pub(super) fn lock<T>(mutex: &Mutex<T>) -> loom::sync::MutexGuard<'_, T> {
        mutex.lock().unwrap()
    }

    pub(super) struct Sender<T>(pub(super) Arc<Mutex<Vec<T>>>);

    impl<T> Sender<T> {
        pub(super) fn send(&self, value: T) -> Result<(), Infallible> {
            lock(&self.0).push(value);
            Ok(())
        }
    }

    /// Loom has none. The flag has the orderings of the standard library's, so a reader may miss the value.
    pub(super) struct OnceLock<T>(std::sync::OnceLock<T>, AtomicBool);

    impl<T> OnceLock<T> {
        pub(super) fn new() -> Self {
            Self(std::sync::OnceLock::new(), AtomicBool::new(false))
        }

        pub(super) fn get(&self) -> Option<&T> {
            self.1.load(Acquire).then(|| self.0.get().unwrap())
        }

        pub(super) fn get_or_init(&self, create: impl FnOnce() -> T) {
            if self.0.set(create()).is_ok() {
                self.1.store(true, Release);
            }
        }
    }
}

/// Loom's preemption bound. Its documentation finds two or three enough for most bugs.
const PREEMPTIONS: usize = 2;

struct Scope;

impl Scope {
    fn run<T>(&self, poll: impl FnOnce() -> T) -> T {
        poll()
    }
}

/// What the task waits for, like a channel.
#[derive(Default)]
struct Event {
    has_fired: bool,
    waker: Option<Waker>,
}

/// Whether the home runtime will poll the task.
struct Scheduled(AtomicBool);

impl Wake for Scheduled {
    fn wake(self: Arc<Self>) {
        self.0.swap(true, AcqRel);
    }
}

/// One task with its two schedulers.
struct World {
    set: Arc<TaskSet>,
    queue: Arc<Mutex<Vec<Arc<SharedTask>>>>,
    scheduled: Arc<Scheduled>,
    event: Arc<Mutex<Event>>,
    is_essential: Arc<AtomicBool>,
    /// `None` once it is joined or aborted.
    task: Mutex<Option<HomeTask>>,
}

impl World {
    fn spawn_task(&self) {
        // Loom reports polls that are not ordered as a race on this cell.
        let (event, is_complete) = (self.event.clone(), Cell::new(false));
        let future = poll_fn(move |cx| {
            assert!(!is_complete.replace(false), "polled after its completion");
            let mut event = lock(&event);
            if event.has_fired {
                is_complete.set(true);
                return Poll::Ready(());
            }
            event.waker = Some(cx.waker().clone());
            Poll::Pending
        });
        let task = self
            .set
            .share(Box::pin(future), self.is_essential.clone(), Scope);
        *lock(&self.task) = Some(task);
    }

    fn is_future_dropped(&self) -> bool {
        Arc::strong_count(&self.event) == 1
    }

    fn fire(&self) {
        let mut event = lock(&self.event);
        event.has_fired = true;
        let waker = event.waker.take();
        drop(event);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// One turn of the home runtime. Returns whether it had work.
    fn run_home(&self) -> bool {
        let is_scheduled = self.scheduled.0.swap(false, AcqRel);
        if is_scheduled {
            let waker = Waker::from(self.scheduled.clone());
            let mut cx = Context::from_waker(&waker);
            lock(&self.task).take_if(|task| Pin::new(task).poll(&mut cx).is_ready());
        }
        is_scheduled
    }

    /// One turn of the standby. Returns whether it had work.
    fn run_standby(&self) -> bool {
        let queued = std::mem::take(&mut *lock(&self.queue));
        assert!(queued.len() <= 1, "queued twice");
        queued.iter().for_each(SharedTask::poll_on_standby);
        !queued.is_empty()
    }

    fn thread<T: 'static>(self: &Arc<Self>, run: fn(&Self) -> T) -> JoinHandle<T> {
        let world = self.clone();
        thread::spawn(move || run(&world))
    }
}

/// Runs `race` in every order. It must return true, and the task must be gone once both schedulers are idle.
fn in_every_order(race: fn(&Arc<World>) -> bool) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(PREEMPTIONS);
    model.check(move || {
        let queue = Arc::default();
        let world = Arc::new(World {
            set: TaskSet::new(Sender(Arc::clone(&queue))),
            queue,
            scheduled: Arc::new(Scheduled(AtomicBool::new(true))),
            event: Arc::default(),
            is_essential: Arc::new(AtomicBool::new(true)),
            task: Mutex::default(),
        });
        let holds = race(&world);
        while world.run_standby() || world.run_home() {}
        let is_gone = world.set.is_empty() && world.is_future_dropped();
        // Before the assertions, because loom cannot run this destructor during a panic.
        drop(world);
        assert!(holds, "the test's condition does not hold");
        assert!(is_gone, "a wake-up was lost");
    });
}

#[test]
fn the_standby_takes_over_from_a_blocked_runtime() {
    in_every_order(|world| {
        let home = world.thread(|world| {
            world.spawn_task();
            world.run_home();
        });
        let event = world.thread(World::fire);
        world.set.set_active(true);
        world.run_standby();
        home.join().unwrap();
        event.join().unwrap();
        world.run_standby();
        world.is_future_dropped()
    });
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn no_wake_up_is_lost_while_a_task_moves_there_and_back() {
    in_every_order(|world| {
        world.spawn_task();
        let (home, event) = (world.thread(World::run_home), world.thread(World::fire));
        for is_active in [true, false] {
            world.set.set_active(is_active);
            world.run_standby();
        }
        home.join().unwrap();
        event.join().unwrap();
        true
    });
}

#[test]
fn a_task_that_completes_during_its_first_poll_at_home_is_joined() {
    in_every_order(|world| {
        world.set.set_active(true);
        world.fire();
        world.spawn_task();
        let standby = world.thread(World::run_standby);
        world.run_home();
        standby.join().unwrap();
        true
    });
}

#[test]
fn a_task_that_becomes_essential_leaves_a_blocked_runtime_within_two_checks() {
    in_every_order(|world| {
        world.is_essential.store(false, Relaxed);
        world.set.set_active(true);
        world.spawn_task();
        let (home, event) = (world.thread(World::run_home), world.thread(World::fire));
        world.is_essential.store(true, Relaxed);
        home.join().unwrap();
        event.join().unwrap();
        world.set.check();
        world.set.check();
        world.run_standby();
        world.is_future_dropped()
    });
}

#[test]
fn an_abort_drops_the_future_before_it_returns() {
    in_every_order(|world| {
        world.set.set_active(true);
        world.spawn_task();
        let (standby, event) = (world.thread(World::run_standby), world.thread(World::fire));
        *lock(&world.task) = None;
        let is_dropped = world.is_future_dropped();
        standby.join().unwrap();
        event.join().unwrap();
        is_dropped
    });
}
