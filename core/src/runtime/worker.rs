//! Dedicated threads for blocking work, so that it never queues behind the application's jobs.

use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use super::{CURRENT, Environment};

type Job = Box<dyn FnOnce() + Send>;

/// A thread that runs jobs in order. When this is dropped, the thread finishes the queued jobs and exits.
///
/// A simulation has no threads: a job runs inline, or after a simulated delay.
pub(crate) struct Worker(Kind);

enum Kind {
    Inline,
    Thread(mpsc::Sender<Job>),
    Delayed(Delayed),
}

/// A simulated thread that may be busy.
struct Delayed {
    environment: Environment,
    queued: Arc<AtomicUsize>,
    backlog: OnceLock<UnboundedSender<(Option<Duration>, Job)>>,
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Worker")
    }
}

impl Worker {
    /// Runs jobs inline, for work that is too small to justify a thread.
    pub(crate) fn inline() -> Self {
        Self(Kind::Inline)
    }

    /// Starts the thread inside the caller's runtime, if any, so that jobs can spawn tasks on it.
    pub(super) fn new(environment: &Environment, name: &str) -> io::Result<Self> {
        if environment.is_simulated() {
            return Ok(Self::inline());
        }
        let (jobs, due) = mpsc::channel::<Job>();
        let (group, what) = (environment.1.clone(), format!("thread {name}"));
        thread(environment, name, move || {
            for job in due {
                // A waiting caller sees that the job failed, but some jobs have no waiter.
                if let (Err(panic), Some(group)) = (catch_unwind(AssertUnwindSafe(job)), &group) {
                    group.supervisor.panicked(&what, &*panic);
                }
            }
        })?;
        Ok(Self(Kind::Thread(jobs)))
    }

    /// Like [`new`](Self::new), but in a simulation each job takes the time set by [`Environment::pace_state`].
    pub(super) fn paced(environment: &Environment, name: &str) -> io::Result<Self> {
        if !environment.is_simulated() {
            return Self::new(environment, name);
        }
        Ok(Self(Kind::Delayed(Delayed {
            environment: environment.clone(),
            queued: Arc::default(),
            backlog: OnceLock::new(),
        })))
    }

    /// Queues a job, which runs even if the returned future is dropped. The future yields `None` if the job panicked.
    pub(crate) fn run<F, T>(&self, job: F) -> impl Future<Output = Option<T>> + Send + use<F, T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let (sender, done) = oneshot::channel();
        let job = move || drop(sender.send(job()));
        match &self.0 {
            Kind::Inline => job(),
            // Cannot fail: the thread runs until the sender is dropped.
            Kind::Thread(jobs) => drop(jobs.send(Box::new(job))),
            Kind::Delayed(paced) => paced.run(Box::new(job)),
        }
        async { done.await.ok() }
    }

    /// Runs `begin`, which must not block, on the calling thread, and queues the job that it returns. No job may be queued. A simulated
    /// thread runs both, so that it can be slow with any work.
    pub(crate) fn begin_inline<F>(&self, begin: impl FnOnce() -> Option<F> + Send + 'static)
    where
        F: FnOnce() + Send + 'static,
    {
        match &self.0 {
            Kind::Thread(_) => drop(begin().map(|rest| self.run(rest))),
            _ => drop(self.run(|| begin().map(|rest| rest()))),
        }
    }
}

impl Delayed {
    fn run(&self, job: Job) {
        let is_idle = self.queued.load(Ordering::Relaxed) == 0;
        let delay = is_idle.then(|| self.environment.pace());
        if delay == Some(Duration::ZERO) {
            return job();
        }
        self.queued.fetch_add(1, Ordering::Relaxed);
        let backlog = self.backlog.get_or_init(|| {
            let (backlog, mut due) = unbounded_channel::<(Option<Duration>, Job)>();
            let (environment, queued) = (self.environment.clone(), self.queued.clone());
            self.environment.spawn(async move {
                while let Some((delay, job)) = due.recv().await {
                    // A job that was queued gets its delay only now, because the application may be fast again.
                    let delay = delay.unwrap_or_else(|| environment.pace());
                    if !delay.is_zero() {
                        environment.sleep(delay).await;
                    }
                    job();
                    queued.fetch_sub(1, Ordering::Relaxed);
                }
            });
            backlog
        });
        // The task runs until the sender is dropped or the node stops.
        let _ = backlog.send((delay, job));
    }
}

/// Starts a thread in the environment, and in the runtime of the caller, if there is one.
#[allow(clippy::disallowed_methods, reason = "the seam itself")]
pub(super) fn thread(
    environment: &Environment,
    name: &str,
    body: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let (environment, runtime) = (environment.ordinary(), Handle::try_current().ok());
    let named = std::thread::Builder::new().name(name.to_owned());
    let spawned = named.spawn(move || {
        let _entered = runtime.as_ref().map(Handle::enter);
        CURRENT.sync_scope(environment, body);
    });
    spawned.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn jobs_run_in_their_order_and_a_panic_ends_none_but_its_own() {
        for environment in [
            Environment::system(),
            Environment::simulated(1, 1.0, Duration::ZERO),
        ] {
            let worker = environment.worker("test").unwrap();
            let (sender, order) = mpsc::channel();
            let mut last = None;
            for n in 0..10 {
                let sender = sender.clone();
                last = Some(worker.run(move || sender.send(n).map(|()| n)));
            }
            assert_eq!(last.unwrap().await, Some(Ok(9)));
            assert_eq!(order.try_iter().collect::<Vec<_>>(), Vec::from_iter(0..10));
            if !environment.is_simulated() {
                let panics = worker.run(|| panic!("a job's own fault"));
                assert_eq!(panics.await, None::<()>);
            }
            let in_runtime = worker.run(|| Handle::try_current().is_ok());
            assert_eq!(in_runtime.await, Some(true), "a job may spawn tasks");
        }
    }
}
