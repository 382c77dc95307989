//! Sheds the requests that an application cannot keep up with. `docs/internals/overload.md` has the rules.
//!
//! [`window`], [`queue`] and [`keys`] are pure state machines. [`Limiter`] gives them a clock, and wakes the work that they admit.

mod keys;
mod lanes;
mod queue;
mod report;
mod request;
#[cfg(test)]
mod tests;
mod window;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use funk::Cluster;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use tokio::sync::oneshot;

use crate::owner::application::Application;
use keys::{Keys, Verdict};
use queue::{Class, Output, Queue, TICK};
use report::{Cause, Report};
use request::Limited;
pub use request::{LimitedRequest, LockWait};
use window::Sent;

/// The default of [`ShardLayer::queue_timeout`](crate::ShardLayer::queue_timeout): 2 s.
pub const DEFAULT_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// Completes when the application's server has a free worker, as far as that can be seen from outside.
pub type Probe = Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// Decides when work may reach one application.
pub struct Limiter {
    state: Mutex<State>,
    probe: Option<Probe>,
    environment: Environment,
}

struct State {
    /// Dropping a sender sheds its request.
    queue: Queue<oneshot::Sender<Sent>>,
    keys: Keys<oneshot::Sender<()>>,
    report: Report,
    is_ticking: bool,
}

impl State {
    fn probed(&mut self, now: Duration) {
        self.queue.probed(now);
    }

    fn needs_ticks(&self) -> bool {
        !self.queue.is_empty() || self.keys.waiting() > 0 || self.report.is_overloaded()
    }
}

/// Work that was admitted. Dropping it before [`responded`](Self::responded) means that its client has left.
pub struct Ticket {
    limiter: Arc<Limiter>,
    sent: Option<Sent>,
}

/// Takes its work out of the queue when it is dropped.
struct Waiting<'a>(&'a Limiter, u64);

impl Limiter {
    /// A request is shed after `queue_timeout`, or after a quarter of its `deadline` if that is less.
    pub fn new(
        cluster: &Cluster,
        queue_timeout: Duration,
        deadline: Duration,
        probe: Option<Probe>,
    ) -> Arc<Self> {
        let timeout = queue_timeout.min(deadline / 4);
        Arc::new(Self {
            state: Mutex::new(State {
                queue: Queue::new(timeout),
                keys: Keys::new(timeout),
                report: Report::new(cluster),
                is_ticking: false,
            }),
            probe,
            environment: cluster.environment().clone(),
        })
    }

    /// Puts an application behind a limiter, if there is one.
    pub fn around(
        limiter: Option<Arc<Self>>,
        application: Arc<dyn Application>,
    ) -> Arc<dyn Application> {
        match limiter {
            Some(limiter) => Arc::new(Limited(limiter, application)),
            None => application,
        }
    }

    /// Waits until a timer, a message or a job may start. Cancel safe.
    pub async fn admit_background(self: &Arc<Self>) -> Ticket {
        let ticket = self.admit(Class::Background, None).await;
        ticket.expect("background work is not shed")
    }

    /// Whether requests wait, or the application seems to queue.
    pub fn is_congested(&self) -> bool {
        let now = self.environment.monotonic();
        self.state().queue.is_congested(now)
    }

    /// Like [`admit_background`](Self::admit_background), for work that may not use the queue of the requests (rule Q10). Cancel safe.
    pub async fn await_room(self: &Arc<Self>) {
        self.admit_background().await.withdraw();
    }

    /// `None`: the request is shed.
    async fn admit(self: &Arc<Self>, class: Class, key: Option<&Bytes>) -> Option<Ticket> {
        let ticket = |sent| Ticket {
            limiter: self.clone(),
            sent: Some(sent),
        };
        let queued = self.step(|state, now| match state.queue.try_send(now) {
            Some(sent) => Ok(sent),
            None => {
                let (sender, admitted) = oneshot::channel();
                Err((state.queue.push(class, key.cloned(), sender), admitted))
            }
        });
        match queued {
            Ok(sent) => Some(ticket(sent)),
            Err((id, admitted)) => {
                let _waiting = Waiting(self, id);
                admitted.await.ok().map(ticket)
            }
        }
    }

    /// Counts a request that was shed.
    fn report(self: &Arc<Self>, cause: Cause) {
        self.step(|state, now| state.report.shed(cause, now));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Gives the queues an input, and carries out their outputs.
    fn step<T>(self: &Arc<Self>, input: impl FnOnce(&mut State, Duration) -> T) -> T {
        let (now, mut state) = (self.environment.monotonic(), self.state());
        let result = input(&mut state, now);
        while let Some(verdict) = state.keys.poll_output() {
            match verdict {
                Verdict::Pass(waiter) => _ = waiter.send(()),
                Verdict::Shed(waiter) => drop(waiter),
            }
        }
        let mut probed = None;
        while let Some(output) = state.queue.poll_output(now) {
            match (output, &self.probe) {
                (Output::Send(waiter, sent), _) => drop(waiter.send(sent)),
                (Output::Shed(waiter), _) => drop(waiter),
                (Output::Probe, Some(probe)) => probed = Some(probe()),
                (Output::Probe, None) => state.queue.probed(now),
            }
        }
        let starts_ticking = !state.is_ticking && state.needs_ticks();
        state.is_ticking |= starts_ticking;
        drop(state);
        if let Some(probed) = probed {
            let limiter = self.clone();
            self.environment.spawn(async move {
                probed.await;
                limiter.step(State::probed);
            });
        }
        if starts_ticking {
            self.environment.spawn(self.clone().tick());
        }
        result
    }

    /// Runs while work waits, and until the report of an overload has ended.
    async fn tick(self: Arc<Self>) {
        loop {
            self.environment.sleep(TICK).await;
            self.step(|state, now| state.keys.tick(now));
            let state = &mut *self.state();
            let waiting = state.queue.waiting_requests() + state.keys.waiting();
            state.report.update(waiting, self.environment.monotonic());
            state.is_ticking = state.needs_ticks();
            if !state.is_ticking {
                return;
            }
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.state().queue.cancel(self.1);
    }
}

impl Ticket {
    /// The response has begun, or the background work has ended.
    pub fn responded(&mut self) {
        if let Some(sent) = self.sent.take() {
            self.limiter
                .step(|state, now| state.queue.responded(sent, now));
        }
    }

    fn withdraw(mut self) {
        if let Some(sent) = self.sent.take() {
            self.limiter.step(|state, _| state.queue.withdraw(sent));
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(sent) = self.sent {
            let now = self.limiter.environment.monotonic();
            self.limiter.state().queue.abandoned(sent, now);
        }
    }
}
