//! Finds the phase of a job, and carries out what the [table of states](crate::engine::jobs::lifecycle) decides (rules W4, W5, W14 and W27).

use super::{Steps, json, text};
use crate::engine::jobs::lifecycle::{Action, Order, Phase};
use crate::format::steps::{
    EXHAUSTED, EXPIRED_REASON, FAILURE, KEEP, Mailbox, OVERDUE, REPLACED_REASON, SHARED_MAP,
    Source, Successor, failure_row, mailbox_row, result_row, successor_row,
};
use crate::format::trace::{TraceContext, job_row};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::attempt::Attempt;
use crate::shell::transaction::changes::JobChange;
use crate::types::error::Error;
use crate::types::retry::{RetryPolicy, shortened};

impl Steps<'_> {
    pub(crate) async fn phase(&self, job: &str) -> Result<Phase, Error> {
        if self.id_of(job).is_none() {
            let is_kept = self.writer.content.head().kept.contains_key(job);
            return Ok(if is_kept { Phase::Kept } else { Phase::Absent });
        }
        let has_failed = self.get(job, FAILURE).await?.is_some();
        self.phase_of_present(job, has_failed).await
    }

    async fn phase_of_present(&self, job: &str, has_failed: bool) -> Result<Phase, Error> {
        Ok(match has_failed {
            true => Phase::Compensating {
                has_successor: self.successor(job).await?.is_some(),
            },
            false => Phase::Running,
        })
    }

    /// Carries out the changes that the transaction has [queued](crate::shell::transaction::access::Writer::change_job).
    ///
    /// Whatever looks at jobs calls this first. After an error, or if the future is dropped, the transaction cannot commit.
    pub(crate) async fn apply_queued(&mut self) -> Result<(), Error> {
        let queued = std::mem::take(&mut self.writer.changes.queued_jobs);
        let was_interrupted = self.writer.changes.is_applying_jobs;
        self.writer.changes.is_applying_jobs |= !queued.is_empty();
        for (job, change, trace) in queued {
            if let Err(error) = Box::pin(self.apply_change(&job, change, &trace)).await {
                return Err(self.writer.changes.error.get_or_insert(error).clone());
            }
        }
        self.writer.changes.is_applying_jobs = was_interrupted;
        Ok(())
    }

    async fn apply_change(
        &mut self,
        job: &str,
        change: JobChange,
        trace: &TraceContext,
    ) -> Result<(), Error> {
        let is_own = self.writer.is_run_by(job);
        let phase = self.phase(job).await?;
        let (order, policy) = match change {
            JobChange::Cancel if is_own => return self.end_own(job, phase, true).await,
            JobChange::Cancel => (Order::Cancel, None),
            JobChange::Ensure(_) if is_own => return Ok(()),
            JobChange::Ensure(policy) => (Order::Ensure, policy),
            JobChange::Start(policy) | JobChange::Supersede(policy) if is_own => {
                (Order::OwnStart, policy)
            }
            JobChange::Start(policy) => (Order::Start { compensates: false }, policy),
            JobChange::Supersede(policy) => {
                let compensates = phase == Phase::Running && self.has_stored(job).await?;
                (Order::Start { compensates }, policy)
            }
        };
        if (phase, phase.on(order)) == (Phase::Absent, Action::Replace) {
            self.writer.check_room_for_job();
        }
        if (phase, order) == (Phase::Running, Order::Ensure) {
            self.writer.changes.ensured.insert(job.to_owned(), policy);
        }
        let action = phase.on(order);
        if action.starts_or_queues() {
            self.writer.store_trace(|| job_row(job), trace);
        }
        self.carry_out(job, action, policy).await
    }

    /// Whether the code of a job has stored anything. Otherwise the handler of its failure could find nothing to undo.
    async fn has_stored(&self, job: &str) -> Result<bool, Error> {
        let rows = self.count_rows(job) as u64;
        Ok(self.view().version(job, rows).await?.is_some())
    }

    /// Rule W27: stops the jobs that were running when the time of the entity's expiry came.
    pub(crate) async fn stop_overdue_jobs(&mut self) -> Result<(), Error> {
        let content = &self.writer.content;
        let Some(expires_ms) = content.past_expiry_ms(self.writer.records.node.now_ms()) else {
            return Ok(());
        };
        for job in Vec::from_iter(content.head().jobs.keys().cloned()) {
            if self.phase(&job).await? != Phase::Running
                || self.view().job_json(&job, OVERDUE).await? == Some(expires_ms)
            {
                continue;
            }
            match self.has_stored(&job).await? {
                true => self.compensate(&job, EXPIRED_REASON).await?,
                false => self.carry_out(&job, Action::End, None).await?,
            }
        }
        Ok(())
    }

    /// The job's current attempt has succeeded.
    pub(crate) async fn finish_job(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let (job, has_failed) = (&attempt.name, attempt.failure.is_some());
        let phase = self.phase_of_present(job, has_failed).await?;
        if !has_failed {
            self.store_returned(attempt).await?;
        }
        self.end_own(job, phase, false).await
    }

    async fn end_own(&mut self, job: &str, phase: Phase, is_cancelled: bool) -> Result<(), Error> {
        let is_running = phase == Phase::Running;
        let keeps_steps = !is_running
            && (self.get(job, KEEP).await?.is_some()
                || !is_cancelled && self.is_left_unhandled(job).await?);
        let mut mailbox = self.view().mailbox(job).await?.unwrap_or_default();
        let restart = mailbox.restart.take();
        let restart = restart.filter(|_| is_running).unwrap_or_default();
        let mut has_late_event = false;
        for (name, number) in restart.events {
            let item = mailbox.item(job, &Source::Event(name), number);
            has_late_event |= self.view().one_row(SHARED_MAP, &item).await?.is_some();
        }
        let order = Order::OwnEnd {
            keeps_steps,
            has_late_event,
        };
        self.carry_out(job, phase.on(order), restart.policy).await
    }

    /// `policy` is that of the job that the action starts or queues.
    async fn carry_out(
        &mut self,
        job: &str,
        action: Action,
        policy: Option<RetryPolicy>,
    ) -> Result<(), Error> {
        match action {
            Action::Nothing => {}
            Action::Refuse => {
                return Err(Error::invalid(format!(
                    "the job {job:?} has failed for good and is kept; resume it with resume_job, or discard its steps with cancel_job before you start it"
                )));
            }
            Action::End => {
                self.end_job(job).await?;
                self.writer.forget_trace(|| job_row(job));
                self.note_end_for_watchers(job)?;
                Box::pin(self.end_run(job)).await?;
            }
            Action::Replace => {
                self.end_job(job).await?;
                self.writer.begin_job(job, policy);
                self.writer.note_if_overdue(job);
            }
            Action::Supersede => {
                self.compensate(job, REPLACED_REASON).await?;
                let mailbox = None;
                self.put_successor(job, &Successor { policy, mailbox })?;
            }
            Action::Continue if mutated(Mutant::ContinuedJobLosesSignals) => {
                self.end_job(job).await?;
                self.writer.begin_job(job, policy);
            }
            Action::Continue => {
                let mailbox = self.view().mailbox(job).await?;
                if let Some(mailbox) = mailbox.filter(|mailbox| mailbox.restart.is_some()) {
                    let restart = None;
                    self.put_mailbox(job, &Mailbox { restart, ..mailbox })?;
                }
                Box::pin(self.abort_children(job, true)).await?;
                self.writer.remove_job(job);
                self.writer.begin_job(job, policy);
            }
            Action::QueueSuccessor => {
                self.drop_successor(job).await?;
                let mailbox = None;
                self.put_successor(job, &Successor { policy, mailbox })?;
            }
            Action::DropSuccessor => _ = self.drop_successor(job).await?,
            Action::StartSuccessor => {
                let successor = self.successor(job).await?.expect("the phase has one");
                self.put_shared(successor_row(job), None)?;
                self.end_job(job).await?;
                self.writer.begin_job(job, successor.policy);
                self.writer.note_if_overdue(job);
                if let Some(mailbox) = &successor.mailbox {
                    self.put_mailbox(job, mailbox)?;
                }
            }
            Action::Keep => {
                if self.drop_successor(job).await? {
                    let node = self.writer.records.node.name();
                    tracing::warn!(%node, entity = %self.writer.key, job, "a queued start is dropped, because its job has failed for good and is kept");
                }
                self.keep_job(job).await?;
                self.note_end_for_watchers(job)?;
                Box::pin(self.abort_if_kept(job)).await?;
            }
            Action::Resume => self.restore_job(job).await?,
            Action::Compensate => unreachable!("`fail_job` has the reason"),
        }
        self.writer.changes.check()
    }

    /// Removes a job or its kept steps (rule W5), and its successor. Their unread signals are left to the program.
    async fn end_job(&mut self, job: &str) -> Result<(), Error> {
        if let Some(mailbox) = self.view().mailbox(job).await? {
            self.put_shared(mailbox_row(job), None)?;
            self.release_mailbox(job, &mailbox)?;
        }
        // A job that is cancelled has not succeeded, whatever it has set so far. An attempt's own end has dealt with a successor.
        if !self.writer.is_run_by(job) && self.id_of(job).is_some() {
            self.writer.remove_shared(&result_row(job));
            self.drop_successor(job).await?;
        }
        Box::pin(self.abort_children(job, true)).await?;
        self.writer.remove_job(job);
        self.writer.discard_kept(job);
        Ok(())
    }

    /// Returns whether there was one.
    async fn drop_successor(&mut self, job: &str) -> Result<bool, Error> {
        let Some(successor) = self.successor(job).await? else {
            return Ok(false);
        };
        self.put_shared(successor_row(job), None)?;
        if let Some(mailbox) = &successor.mailbox {
            self.release_mailbox(job, mailbox)?;
        }
        Ok(true)
    }

    /// Rule W4: from now on the job's attempts go to the handler of its failure. Returns `false` if it has ended or failed already.
    pub(crate) async fn fail_job(&mut self, job: &str, reason: &str) -> Result<bool, Error> {
        self.writer.records.gateway.check_rows()?;
        self.apply_queued().await?;
        let job = &*self.writer.resolve(job);
        let action = self.phase(job).await?.on(Order::Abort);
        if action != Action::Compensate {
            return self.carry_out(job, action, None).await.map(|()| false);
        }
        self.compensate(job, reason).await.map(|()| true)
    }

    async fn compensate(&mut self, job: &str, reason: &str) -> Result<(), Error> {
        // The SDKs take an empty reason for none.
        let reason = text(shortened(if reason.is_empty() {
            "no reason was given"
        } else {
            reason
        }));
        self.keep_outcome(job, &failure_row(job), reason.clone())
            .await?;
        self.put(job, FAILURE, reason)?;
        Box::pin(self.abort_children(job, false)).await?;
        self.writer.remove_tickets(job);
        self.writer.renew_job(job, None);
        if mutated(Mutant::FailureUnreported) {
            self.end_job(job).await?;
        }
        Ok(())
    }

    /// Notes that the job has just failed because a policy has run out, in this step if it had one.
    pub(crate) fn note_exhausted(&mut self, job: &str, step: Option<&str>) -> Result<(), Error> {
        match self.id_of(job) {
            Some(_) => self.put(job, EXHAUSTED, json(&step)),
            None => Ok(()),
        }
    }

    /// Hands the abort of a kept child to the handler of its failure. If that keeps the child again, its parent must not wait for it.
    pub(super) async fn abort_if_kept(&mut self, job: &str) -> Result<(), Error> {
        let Some(kept) = self.writer.content.head().kept.get(job).cloned() else {
            return Ok(());
        };
        let mut run = self.view().run(job).await?.unwrap_or_default();
        let (Some(reason), Some(parent)) = (run.aborted.take(), run.parent.take()) else {
            return Ok(());
        };
        if kept.reason != reason && !mutated(Mutant::KeptChildIgnoresAbort) {
            self.resume_job(job).await?;
            return self.fail_job(job, &reason).await.map(drop);
        }
        self.put_run(job, &run)?;
        self.send_end(parent, run.token, Err(reason))
    }

    /// Returns whether the job was kept, and now runs again.
    pub(crate) async fn resume_job(&mut self, job: &str) -> Result<bool, Error> {
        self.apply_queued().await?;
        let action = self.phase(job).await?.on(Order::Resume);
        self.carry_out(job, action, None).await?;
        Ok(action == Action::Resume)
    }
}
