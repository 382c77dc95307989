//! A request on its way through the [`Limiter`], and how the locks of keys tell it of their waits (rule Q8).

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use funk::transport::BoxFuture;
use http::Response;
use tokio::sync::oneshot;

use super::keys::{Place, Progress};
use super::queue::Class;
use super::report::Cause;
use super::{Limiter, Ticket};
use crate::message::body::Body;
use crate::message::outcome::{Failure, is_grpc};
use crate::owner::application::{Application, Lent};

const OVERLOADED: &str = "the application is overloaded; retry later";
const BUSY_KEY: &str = "this key is overloaded: too many requests wait for its lock; retry later";

tokio::task_local! {
    static CURRENT: Option<Arc<LimitedRequest>>;
}

/// A request behind a limiter. The code that locks its key finds it in a task-local variable.
pub struct LimitedRequest {
    limiter: Arc<Limiter>,
    key: Option<Bytes>,
    /// Its place in the window, until its response begins or it waits for a lock.
    ticket: Mutex<Option<Ticket>>,
    place: OnceLock<Place>,
    has_locked: AtomicBool,
    is_served: AtomicBool,
}

/// The request waits for its key's lock until this is dropped.
pub struct LockWait(Arc<LimitedRequest>);

impl LimitedRequest {
    fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Clone::clone).ok()?
    }

    /// Makes `work` a part of the current request, also in another task.
    pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(Self::current(), work)
    }

    /// Waits in the queue of the `lock`, if there is one, and if the current request has this `key`. It waits there only once. Cancel safe.
    ///
    /// # Errors
    ///
    /// The reason, if the request is shed. `rejected` is called then, and returns the key's name for the log.
    pub async fn await_turn(
        key: &[u8],
        lock: impl FnOnce() -> Option<Bytes>,
        rejected: impl FnOnce() -> String,
    ) -> Result<(), &'static str> {
        if let Some(request) = Self::current()
            && request.key.as_deref() == Some(key)
            && let Some(lock) = lock()
            && !request.passes(lock).await
        {
            request.limiter.report(Cause::BusyKey(rejected()));
            return Err(BUSY_KEY);
        }
        Ok(())
    }

    /// The limiter that the current request has passed.
    pub fn limiter() -> Option<Arc<Limiter>> {
        Some(Self::current()?.limiter.clone())
    }

    /// The current request waits for another one, so its latency says nothing about the application.
    pub fn withdraw() {
        if let Some(request) = Self::current() {
            request.leave_window();
        }
    }

    /// The current request begins to wait for a key's lock.
    pub fn waits() -> Option<LockWait> {
        let request = Self::current()?;
        request.leave_window();
        request.progress(Progress::Waits);
        Some(LockWait(request))
    }

    /// The current request has got a key's lock. To be called before its [`LockWait`] is dropped.
    pub fn locks() {
        if let Some(request) = Self::current().filter(|request| request.place.get().is_some()) {
            request.progress(Progress::Locks);
            request.has_locked.store(true, Relaxed);
        }
    }

    fn ticket(&self) -> MutexGuard<'_, Option<Ticket>> {
        self.ticket.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn leave_window(&self) {
        if let Some(ticket) = self.ticket().take() {
            ticket.withdraw();
        }
    }

    fn progress(&self, progress: Progress) {
        if let Some(place) = self.place.get().filter(|_| !self.has_locked.load(Relaxed)) {
            self.limiter
                .step(|state, now| state.keys.progress(place, progress, now));
        }
    }

    /// Waits in the queue of a lock. `false`: the request is shed.
    async fn passes(&self, lock: Bytes) -> bool {
        let mut verdict = None;
        let waiter = || {
            let (sender, receiver) = oneshot::channel();
            verdict = Some(receiver);
            sender
        };
        self.place.get_or_init(|| {
            self.limiter
                .step(|state, now| state.keys.arrive(lock, now, waiter))
        });
        let Some(verdict) = verdict else { return true };
        self.leave_window();
        verdict.await.is_ok()
    }
}

impl Drop for LimitedRequest {
    fn drop(&mut self) {
        if let Some(place) = self.place.get() {
            let is_served = self.is_served.load(Relaxed);
            self.limiter
                .step(|state, now| state.keys.leave(place, is_served, now));
        }
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        self.0.progress(Progress::Resumes);
    }
}

/// Abandons the ticket when the client leaves, even if a task continues with the request.
struct Awaited(Arc<LimitedRequest>);

impl Drop for Awaited {
    fn drop(&mut self) {
        self.0.ticket().take();
    }
}

/// An application behind a limiter.
pub(super) struct Limited(pub(super) Arc<Limiter>, pub(super) Arc<dyn Application>);

impl Limited {
    fn reject(
        &self,
        request: &Lent<'_>,
        reason: &str,
        cause: fn(String) -> Cause,
    ) -> Response<Body> {
        self.0
            .report(self.1.rejected(request).map_or(Cause::Unknown, cause));
        Failure::NotExecuted(reason.to_owned()).response(is_grpc(&request.head.headers))
    }
}

impl Application for Limited {
    fn answer<'a>(&'a self, request: Lent<'a>) -> BoxFuture<'a, Response<Body>> {
        let Self(limiter, application) = self;
        if application.is_nested(request.head) {
            return application.answer(request);
        }
        Box::pin(async move {
            let Awaited(limited) = &Awaited(Arc::new(LimitedRequest {
                limiter: limiter.clone(),
                key: request.shard.map(|shard| shard.key().clone()),
                ticket: Mutex::default(),
                place: OnceLock::new(),
                has_locked: AtomicBool::new(false),
                is_served: AtomicBool::new(false),
            }));
            let lock = application.lock_of(&request);
            if let Some(lock) = lock
                && !limited.passes(lock).await
            {
                return self.reject(&request, BUSY_KEY, Cause::BusyKey);
            }
            let Some(ticket) = limiter.admit(Class::Request, limited.key.as_ref()).await else {
                return self.reject(&request, OVERLOADED, Cause::FrequentKey);
            };
            *limited.ticket() = Some(ticket);
            let response = CURRENT
                .scope(Some(limited.clone()), application.answer(request))
                .await;
            limited.is_served.store(true, Relaxed);
            if let Some(ticket) = &mut *limited.ticket() {
                ticket.responded();
            }
            response
        })
    }
}
