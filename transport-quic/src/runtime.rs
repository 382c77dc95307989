//! Quinn's tasks and timers in the node's environment, and a way to end all of them at once.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use funk::internal::lock;
use funk::runtime::Environment;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime};
use tokio::task::AbortHandle;

use crate::connection::batching::Writes;

/// A timer that is postponed by less than this keeps its sleep. Quinn postpones it for every packet.
const BRIEF_POSTPONEMENT: Duration = Duration::from_millis(100);

/// The tasks of one transport. Cheap to clone; clones are the same set.
#[derive(Clone)]
pub(crate) struct Tasks {
    environment: Environment,
    live: Arc<Mutex<Live>>,
    pub(crate) writes: Writes,
}

#[derive(Default)]
struct Live {
    next: u64,
    stopped: bool,
    /// In the order of their birth, so that they end in an order that repeats. `None`: being started.
    handles: BTreeMap<u64, Option<AbortHandle>>,
}

/// Strikes a task off the list when it ends, however it ends.
struct Entry {
    live: Arc<Mutex<Live>>,
    number: u64,
}

impl Drop for Entry {
    fn drop(&mut self) {
        lock(&self.live).handles.remove(&self.number);
    }
}

impl Tasks {
    pub(crate) fn new(environment: Environment) -> Self {
        Self {
            environment,
            live: Arc::default(),
            writes: Writes::default(),
        }
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Starts a task, or drops it if the transport has been stopped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_in(&self.environment.or_current_candidate(), task);
    }

    /// Starts the task that answers an inbound connection. Unlike the transport's other tasks, it and its children are not essential
    /// to the node until it calls [`promote`](Self::promote).
    pub(crate) fn spawn_inbound(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_in(&self.environment.candidate(), task);
    }

    /// The connection of the running task leads to a node, and so carries heartbeats.
    pub(crate) fn promote(&self) {
        self.environment.or_current_candidate().promote();
    }

    fn spawn_in(&self, environment: &Environment, task: impl Future<Output = ()> + Send + 'static) {
        let number = {
            let mut live = lock(&self.live);
            if live.stopped {
                return;
            }
            let number = live.next;
            live.next += 1;
            live.handles.insert(number, None);
            number
        };
        let entry = Entry {
            live: self.live.clone(),
            number,
        };
        // Not under the lock: a runtime that is shutting down drops the task, and with it the entry, here and now.
        let handle = environment.spawn(async move {
            let _entry = entry;
            task.await;
        });
        let mut live = lock(&self.live);
        if live.stopped {
            drop(live);
            handle.abort();
        } else if let Some(slot) = live.handles.get_mut(&number) {
            *slot = Some(handle.abort_handle());
        }
    }

    /// Ends all tasks and lets no further ones start.
    pub(crate) fn stop(&self) {
        let handles = {
            let mut live = lock(&self.live);
            live.stopped = true;
            std::mem::take(&mut live.handles)
        };
        handles
            .into_values()
            .flatten()
            .for_each(|handle| handle.abort());
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks").finish_non_exhaustive()
    }
}

impl Runtime for Tasks {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let span = at.saturating_duration_since(self.environment.instant());
        Box::pin(Timer {
            environment: self.environment.clone(),
            sleep: Box::pin(funk::internal::Timer::new(self.environment.sleep(span))),
            wakes_at: Some(at),
            due: at,
        })
    }

    fn spawn(&self, driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
        Tasks::spawn(self, self.writes.gathered(driver, self.environment.clone()));
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.environment.instant()
    }
}

struct Timer {
    environment: Environment,
    sleep: Pin<Box<funk::internal::Timer>>,
    /// When `sleep` ends. Never after `due`. `None` once it has ended.
    wakes_at: Option<Instant>,
    due: Instant,
}

impl Timer {
    fn sleep_until_due(&mut self) {
        let span = self
            .due
            .saturating_duration_since(self.environment.instant());
        self.sleep.as_mut().reset(&self.environment, span);
        self.wakes_at = Some(self.due);
    }
}

impl fmt::Debug for Timer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Timer")
    }
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.due = at;
        let is_brief = |wakes_at| (wakes_at..wakes_at + BRIEF_POSTPONEMENT).contains(&at);
        if !self.wakes_at.is_some_and(is_brief) {
            self.sleep_until_due();
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(Future::poll(self.sleep.as_mut(), cx));
            if self.wakes_at.take().is_none_or(|ended| ended == self.due) {
                return Poll::Ready(());
            }
            self.sleep_until_due();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn timers_follow_the_clock_of_the_node() {
        let environment = Environment::simulated(1, 2.0, Duration::ZERO);
        let tasks = Tasks::new(environment.clone());
        // Brought forward, postponed briefly, and postponed for long.
        for millis in [20, 150, 400] {
            let (start, span) = (environment.monotonic(), Duration::from_millis(millis));
            let mut timer = tasks.new_timer(tasks.now() + Duration::from_millis(100));
            timer.as_mut().reset(tasks.now() + span);
            std::future::poll_fn(|cx| timer.as_mut().poll(cx)).await;
            let waited = environment.monotonic() - start;
            assert!(
                (span..span + Duration::from_millis(10)).contains(&waited),
                "{waited:?}"
            );
        }
    }

    /// Quinn sets it again if the node's clock is a little behind, and would spin if it fired at once.
    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn a_timer_that_has_fired_waits_if_it_is_set_to_the_same_time_again() {
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        let tasks = Tasks::new(environment.clone());
        let due = tasks.now() + Duration::from_millis(100);
        let mut timer = tasks.new_timer(due);
        std::future::poll_fn(|cx| timer.as_mut().poll(cx)).await;
        environment.slept(Duration::from_millis(50));
        timer.as_mut().reset(due);
        std::future::poll_fn(|cx| timer.as_mut().poll(cx)).await;
        assert!(tasks.now() >= due);
    }

    #[test]
    fn tasks_can_be_started_while_the_runtime_shuts_down() {
        struct Last(Tasks);
        impl Drop for Last {
            fn drop(&mut self) {
                self.0.spawn(async {});
            }
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let tasks = Tasks::new(Environment::system());
        let last = Last(tasks.clone());
        runtime.block_on(async {
            tasks.spawn(async move {
                let _last = last;
                std::future::pending::<()>().await;
            });
        });
        drop(runtime);
        assert!(lock(&tasks.live).handles.is_empty());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn stopping_ends_all_tasks_and_ended_tasks_are_forgotten() {
        let tasks = Tasks::new(Environment::current());
        let (ended, mut all_ended) = tokio::sync::mpsc::channel::<()>(1);
        tasks.spawn(async {});
        tokio::task::yield_now().await;
        assert_eq!(lock(&tasks.live).handles.len(), 0);
        for _ in 0..3 {
            let ended = ended.clone();
            tasks.spawn(async move {
                let _ended = ended;
                std::future::pending::<()>().await;
            });
        }
        assert_eq!(lock(&tasks.live).handles.len(), 3);
        tasks.stop();
        let late = ended.clone();
        tasks.spawn(async move {
            let _late = late;
            std::future::pending::<()>().await;
        });
        drop(ended);
        assert_eq!(all_ended.recv().await, None, "every task was dropped");
    }
}
