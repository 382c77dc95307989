//! [`Scheduler`]: runs the work that no client waits for: timers, messages, jobs and sweeps.

mod jobs;
mod messages;
pub(super) mod running;
mod timer_errors;
mod timers;

use std::sync::Arc;
use std::time::Duration;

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
use crate::types::error::Error;
use running::RunningJobs;
use timer_errors::TimerErrors;

const HANDLER_TIMEOUT: Duration = Duration::from_secs(30);
/// Further jobs are deferred in the store, because each scan must read past all that wait.
const MAX_WAITING_JOBS: usize = 1_024;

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
            running: RunningJobs::default(),
            timer_errors: TimerErrors::default(),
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
