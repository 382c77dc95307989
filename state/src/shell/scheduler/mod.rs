//! [`Scheduler`]: runs the work that no client waits for: timers, messages, jobs and sweeps.

mod driver;
mod jobs;
mod messages;
mod receipts;
pub(super) mod running;
mod runs;
mod timer_errors;
mod timers;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk_history::trace::Trace;
use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit};

use super::Shell;
use super::custody::Custody;
use super::execution::{Request, Returned};
use super::gateway::Gateway;
use super::node::Node;
use super::records::Records;
use super::records::locking::Outcome;
use super::registry::{Background, Registry};
use super::shards::Shards;
use super::spans::WorkSpan;
use super::transaction::stored::MAX_FURTHER_PAGES;
use super::transaction::traces::RunningTrace;
use crate::engine::schedule::Class;
use crate::types::error::Error;
use running::RunningJobs;
use timer_errors::TimerErrors;

const HANDLER_TIMEOUT: Duration = Duration::from_secs(30);
/// Further jobs are deferred in the store, because each scan must read past all that wait.
const MAX_WAITING_JOBS: usize = 1_024;
/// How long the messages of one inbox may keep a thread. Their handlers may never await anything.
const TIME_SLICE: Duration = Duration::from_micros(500);

type Turns = [Mutex<()>; Class::ALL.len()];

pub(crate) struct Scheduler {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    custody: Arc<Custody>,
    records: Arc<Records>,
    kinds: Arc<Registry>,
    shell: Arc<Shell>,
    /// Permits for the jobs that run.
    jobs: Semaphore,
    /// Permits for the jobs that run or wait for that.
    due_jobs: Semaphore,
    /// Permits for the pages of outcomes that attempts hold (rule W11).
    further_pages: Arc<Semaphore>,
    /// Held by the one step of each [`Background`] and [`Class`] that waits for a worker. So the classes take turns there (rule E39).
    worker_turns: [Turns; 2],
    /// The same for the permits of `jobs`.
    job_turns: Turns,
    /// The time from which the next message yields to other tasks.
    slice_ends: AtomicU64,
    pub(super) running: RunningJobs,
    pub(super) timer_errors: TimerErrors,
}

impl Scheduler {
    pub(super) fn new(shell: &Arc<Shell>) -> Self {
        let settings = &shell.node.settings;
        Self {
            node: shell.node.clone(),
            gateway: shell.gateway.clone(),
            shards: shell.shards.clone(),
            custody: shell.custody.clone(),
            records: shell.records.clone(),
            kinds: shell.kinds.clone(),
            shell: shell.clone(),
            jobs: Semaphore::new(settings.job_concurrency),
            due_jobs: Semaphore::new(settings.job_concurrency + MAX_WAITING_JOBS),
            worker_turns: Default::default(),
            job_turns: Turns::default(),
            slice_ends: AtomicU64::new(0),
            further_pages: Arc::new(Semaphore::new(MAX_FURTHER_PAGES)),
            running: RunningJobs::default(),
            timer_errors: TimerErrors::default(),
        }
    }

    /// Waits until this class is next at a queue. `None`, here and below: the step has waited for too long, and is to end (rule E39).
    async fn await_turn<'a>(&self, turns: &'a Turns, class: Class) -> Option<MutexGuard<'a, ()>> {
        let turn = turns[class as usize].lock();
        match class.queue_timeout() {
            Some(timeout) => self.node.environment().timeout(timeout, turn).await,
            None => Some(turn.await),
        }
    }

    /// Waits until the application can spare a worker (rules Q6 and Q10). The result is to be kept while the work runs.
    async fn await_worker(&self, work: Background, class: Class) -> Option<Box<dyn Send>> {
        let turn = self.await_turn(&self.worker_turns[work as usize], class);
        if let Some(pace) = &self.kinds.pace {
            let _turn = turn.await?;
            return Some(pace(work).await);
        }
        #[cfg(feature = "http")]
        if let Some(limiter) = self.node.traffic.limiter.get()
            && limiter.is_congested()
            && !crate::mutants::mutated(crate::mutants::Mutant::BurstHidesQueue)
        {
            let _turn = turn.await?;
            limiter.await_room().await;
        }
        Some(Box::new(()))
    }

    /// Waits until fewer jobs run than `job_concurrency` allows.
    async fn await_job_permit(&self, class: Class) -> Option<SemaphorePermit<'_>> {
        if let Ok(permit) = self.jobs.try_acquire() {
            return Some(permit);
        }
        let _turn = self.await_turn(&self.job_turns, class).await?;
        self.jobs.acquire().await.ok()
    }

    /// Lets other tasks run, if messages have had this thread for a while.
    async fn end_slice(&self) {
        let now = || self.node.environment().now();
        if now().0 >= self.slice_ends.load(Relaxed) {
            tokio::task::yield_now().await;
            self.slice_ends.store((now() + TIME_SLICE).0, Relaxed);
        }
    }

    /// One attempt: after a reset the timer or message is found again, under a new hold.
    async fn run_once(
        &self,
        request: Request,
        trace: &Trace,
        (span, running): (WorkSpan, RunningTrace),
        handler: impl Future<Output = Result<Returned, Error>>,
    ) -> Result<(), Error> {
        let mut handler = Some(handler);
        let fired = self.shell.execute(request, trace, move || handler.take());
        let fired = span.around(running.scope(fired));
        let fired = self.node.environment().timeout(HANDLER_TIMEOUT, fired);
        let result = match fired.await {
            None => Err(Error::invalid("the handler timed out")),
            Some(Ok(Outcome::New(Returned::Failure(reason)))) => {
                Err(Error::invalid(String::from_utf8_lossy(&reason)))
            }
            Some(outcome) => outcome.map(drop),
        };
        span.end(result.as_ref());
        result
    }
}
