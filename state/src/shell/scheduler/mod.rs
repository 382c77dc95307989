//! [`Scheduler`]: runs the work that no client waits for: timers, messages, jobs and sweeps.

mod jobs;
mod messages;
pub(super) mod running;
mod timer_errors;
mod timers;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk::time::Time;
use funk_history::trace::Trace;
use tokio::sync::Semaphore;

use super::Shell;
use super::custody::Custody;
use super::execution::{Request, Returned};
use super::gateway::Gateway;
use super::node::Node;
use super::records::Records;
use super::records::locking::Outcome;
use super::registry::Registry;
use super::shards::Shards;
use super::transaction::stored::MAX_FURTHER_PAGES;
use crate::lock;
use crate::types::error::Error;
use running::RunningJobs;
use timer_errors::TimerErrors;

const HANDLER_TIMEOUT: Duration = Duration::from_secs(30);
/// Further jobs are deferred in the store, because each scan must read past all that wait.
const MAX_WAITING_JOBS: usize = 1_024;
/// How long the messages of one inbox may keep a thread. Their handlers may never await anything.
const TIME_SLICE: Duration = Duration::from_micros(500);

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
            slice_ends: AtomicU64::new(0),
            further_pages: Arc::new(Semaphore::new(MAX_FURTHER_PAGES)),
            running: RunningJobs::default(),
            timer_errors: TimerErrors::default(),
        }
    }

    /// Rule E32: waits only during a burst that is held back.
    async fn await_tick(&self) {
        let environment = self.node.environment();
        let tick = lock(&self.node.traffic.pace).next_tick(environment.now());
        if let Some(tick) = tick {
            environment.sleep_until(tick).await;
        }
    }

    /// Rule E32: one step handles many messages, so each is charged too. `resumed` is when the inbox last passed a tick.
    async fn pace_message(&self, resumed: &mut Time) {
        self.node.traffic.credit.fetch_sub(1, Relaxed);
        let now = || self.node.environment().now();
        if now() >= *resumed + TIME_SLICE {
            self.await_tick().await;
            *resumed = now();
        }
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
        handler: impl Future<Output = Result<Returned, Error>>,
    ) -> Result<(), Error> {
        let mut handler = Some(handler);
        let fired = self.shell.execute(request, trace, move || handler.take());
        let fired = self
            .node
            .environment()
            .timeout(HANDLER_TIMEOUT, fired)
            .await;
        match fired.ok_or_else(|| Error::invalid("the handler timed out"))?? {
            Outcome::New(Returned::Failure(reason)) => {
                Err(Error::invalid(String::from_utf8_lossy(&reason)))
            }
            _ => Ok(()),
        }
    }
}
