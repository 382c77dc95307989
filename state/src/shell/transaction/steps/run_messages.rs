//! Carries out the messages that owners send for runs and children (rules W34 to W36).

use std::time::Duration;

use super::children::DueChild;
use super::runs::{CANCELLED, PLACES_PER_DEPTH};
use super::{Steps, text};
use crate::engine::jobs::lifecycle::Phase;
use crate::format::runs::{Message, Run, queued_row, run_row, watcher_row};
use crate::types::error::Error;
use crate::types::limits::{MAX_JOBS, MAX_RUNS, RUN_OUTCOME_RETENTION};

const MISSING: &str = "it no longer exists, because its entity was deleted or restored";

impl Steps<'_> {
    /// Carries out a message of another owner, or of this one.
    pub(crate) async fn receive(&mut self, message: Message) -> Result<Option<DueChild>, Error> {
        match message {
            Message::Ended {
                parent,
                token,
                outcome,
            } => return self.take_end(parent, token, outcome).await,
            Message::Start {
                job,
                run,
                timeout_ms,
            } => self.start_child(&job, *run, timeout_ms).await?,
            Message::Abort { job, token, reason } => self.abort_child(&job, token, reason).await?,
            Message::Check { job, token, parent } => {
                let run = self.view().run(&job).await?;
                if run.is_none_or(|run| run.token != token)
                    && !self.is_watching(&job, token).await?
                {
                    self.send_end(parent, token, Err(MISSING.to_owned()))?;
                }
            }
            Message::Watch { job, token, parent } => self.add_watcher(&job, token, parent)?,
            Message::WakeWatchers { job } => self.wake_watchers(&job).await?,
            Message::Sweep(sweep) => self.sweep(sweep).await?,
            Message::Forget {
                job,
                token,
                work: None,
            } => self.forget_run(&job, token).await?,
            forget @ Message::Forget { .. } => self.send_to_self(&forget, RUN_OUTCOME_RETENTION)?,
        }
        Ok(None)
    }

    /// Starts or queues a child. One that exists gets the new address: it was kept after an abort, or its parent was restored.
    async fn start_child(
        &mut self,
        job: &str,
        mut run: Run,
        timeout_ms: Option<u64>,
    ) -> Result<(), Error> {
        if let Some(timeout) = timeout_ms.map(Duration::from_millis) {
            let abort = Message::Abort {
                job: job.to_owned(),
                token: run.token,
                reason: format!("it has timed out after {timeout:?}"),
            };
            self.send_to_self(&abort, timeout)?;
        }
        if let Some(earlier) = self.view().run(job).await? {
            run.queued_ms = earlier.queued_ms;
            if run.queued_ms.is_some() || self.phase(job).await? != Phase::Absent {
                return self.put_run(job, &run);
            }
            // It has left its parent, and an operator has retried or discarded it since.
            let outcome = self.outcome_of_run(job, CANCELLED).await?;
            return self.report(job, run, outcome);
        }
        let may_get_room = MAX_RUNS + PLACES_PER_DEPTH * usize::from(run.depth) <= MAX_JOBS;
        if may_get_room && !self.has_room_for_run(run.depth) {
            let now_ms = self.writer.records.node.now_ms();
            run.queued_ms = Some(now_ms);
            let row = queued_row(job, run.depth, now_ms);
            self.put_shared(row, Some(text(job.to_owned())))?;
            return self.put_run(job, &run);
        }
        if self.has_room_for_job() {
            return self.begin_run(job, &run);
        }
        let reason = format!("its entity has {MAX_JOBS} jobs already; use more keys");
        self.report(job, run, Err(reason))
    }

    /// Makes a child fail for good, so that it compensates.
    async fn abort_child(&mut self, job: &str, token: u64, reason: String) -> Result<(), Error> {
        let run = self.view().run(job).await?;
        let Some(mut run) = run.filter(|run| run.token == token && run.parent.is_some()) else {
            // The token may be that of a watcher, which does not abort the job.
            return self
                .release_watchers(&watcher_row(job, token))
                .await
                .map(drop);
        };
        if let Some(since_ms) = run.queued_ms {
            self.put_shared(queued_row(job, run.depth, since_ms), None)?;
            return self.report(job, run, Err(reason));
        }
        self.fail_job(job, &reason).await?;
        run.aborted = Some(reason);
        self.put_run(job, &run)?;
        self.abort_if_kept(job).await
    }

    async fn forget_run(&mut self, job: &str, token: u64) -> Result<(), Error> {
        let run = self.view().run(job).await?;
        if run.is_some_and(|run| run.token == token) && self.phase(job).await? == Phase::Absent {
            self.writer.remove_shared(&run_row(job));
            self.writer.remove_outcome(job);
        }
        Ok(())
    }
}
