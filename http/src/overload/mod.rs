//! Sheds the requests that an application cannot keep up with. `docs/internals/overload.md` has the rules.
//!
//! [`window`] and [`queue`] are pure state machines. [`Limiter`] gives them a clock, and wakes the work that they admit.

mod queue;
mod report;
#[cfg(test)]
mod tests;
mod window;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use funk::Cluster;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use http::Response;
use tokio::sync::oneshot;

use crate::message::body::Body;
use crate::message::outcome::{Failure, is_grpc};
use crate::owner::application::{Application, Lent};
use queue::{Class, Output, Queue, TICK};
use report::Report;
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
    report: Report,
    is_ticking: bool,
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
        Arc::new(Self {
            state: Mutex::new(State {
                queue: Queue::new(queue_timeout.min(deadline / 4)),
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
        let ticket = self.admit(Class::Background).await;
        ticket.expect("background work is not shed")
    }

    /// `None`: the request is shed.
    async fn admit(self: &Arc<Self>, class: Class) -> Option<Ticket> {
        let ticket = |sent| Ticket {
            limiter: self.clone(),
            sent: Some(sent),
        };
        let queued = self.step(|queue, now| match queue.try_send(now) {
            Some(sent) => Ok(sent),
            None => {
                let (sender, admitted) = oneshot::channel();
                Err((queue.push(class, sender), admitted))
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

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives the queue an input, and carries out its outputs.
    fn step<T>(
        self: &Arc<Self>,
        input: impl FnOnce(&mut Queue<oneshot::Sender<Sent>>, Duration) -> T,
    ) -> T {
        let (now, mut state) = (self.environment.monotonic(), self.state());
        let result = input(&mut state.queue, now);
        let mut probed = None;
        while let Some(output) = state.queue.poll_output(now) {
            match (output, &self.probe) {
                (Output::Send(waiter, sent), _) => drop(waiter.send(sent)),
                (Output::Shed(_waiter), _) => state.report.shed(now),
                (Output::Probe, Some(probe)) => probed = Some(probe()),
                (Output::Probe, None) => state.queue.probed(now),
            }
        }
        let starts_ticking = !state.is_ticking && !state.queue.is_empty();
        state.is_ticking |= starts_ticking;
        drop(state);
        if let Some(probed) = probed {
            let limiter = self.clone();
            self.environment.spawn(async move {
                probed.await;
                limiter.step(Queue::probed);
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
            self.step(|_, _| ());
            let state = &mut *self.state();
            let waiting = state.queue.waiting_requests();
            let is_reported = state.report.update(waiting, self.environment.monotonic());
            state.is_ticking = is_reported || !state.queue.is_empty();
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
            self.limiter.step(|queue, now| queue.responded(sent, now));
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

struct Limited(Arc<Limiter>, Arc<dyn Application>);

impl Application for Limited {
    fn answer<'a>(&'a self, request: Lent<'a>) -> BoxFuture<'a, Response<Body>> {
        if self.1.is_nested(request.head) {
            return self.1.answer(request);
        }
        Box::pin(async move {
            let Some(mut ticket) = self.0.admit(Class::Request).await else {
                let reason = "the application is overloaded; retry later".to_owned();
                return Failure::NotExecuted(reason).response(is_grpc(&request.head.headers));
            };
            let response = self.1.answer(request).await;
            ticket.responded();
            response
        })
    }
}
