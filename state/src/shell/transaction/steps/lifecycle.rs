//! The changes of a job's name, id and map that need no read (rules W5 and E19).

use std::borrow::Cow;

use super::json;
use crate::format::runs::function_of;
use crate::format::steps::{
    OVERDUE, RETRY, SHARED_MAP, Wait, failure_row, kept_map_of, map_of, result_row,
};
use crate::format::tickets::{Ticket, TicketState};
use crate::format::trace::{TraceContext, job_row};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Writer;
use crate::shell::transaction::changes::JobChange;
use crate::types::error::Error;
use crate::types::ids::JobId;
use crate::types::limits::MAX_JOBS;
use crate::types::retry::RetryPolicy;

impl Writer<'_> {
    /// Starts, ensures or cancels a job. If the effect depends on the job's rows, the change is [queued](super::Steps::apply_queued).
    pub(crate) fn change_job(&mut self, job: &str, change: JobChange, trace: TraceContext) {
        let job = &*self.resolve(job);
        let head = self.content.head();
        let is_known = head.jobs.contains_key(job) || head.kept.contains_key(job);
        if is_known || !self.changes.queued_jobs.is_empty() {
            self.changes
                .queued_jobs
                .push((job.to_owned(), change, trace));
        } else if let JobChange::Start(policy)
        | JobChange::Supersede(policy)
        | JobChange::Ensure(policy) = change
        {
            self.check_room_for_job();
            self.begin_job(job, policy);
            self.note_if_overdue(job);
            self.store_trace(|| job_row(job), &trace);
        }
    }

    pub(crate) fn cancel_job(&mut self, job: &str) {
        self.change_job(job, JobChange::Cancel, TraceContext::default());
    }

    /// In the transaction of a run, the name of its function stands for the run itself, as a job's own name does (rule W34).
    pub(super) fn resolve<'a>(&self, job: &'a str) -> Cow<'a, str> {
        let own = (self.changes.attempt).and_then(|id| self.content.head().job_name(id));
        let own = own.filter(|own| function_of(own) == Some(job));
        own.map_or(job.into(), |own| own.clone().into())
    }

    /// Rule W14: any job may come to be kept, so a new one needs room beside those that are. The head's limits cover an entity without any.
    pub(super) fn check_room_for_job(&mut self) {
        let head = self.content.head();
        if head.kept.is_empty() || mutated(Mutant::KeptJobsUncounted) {
            return;
        }
        let count = head.jobs.len() + head.kept.len() + 1;
        if let Err(error) =
            Error::check_size("the number of running and kept jobs", count, MAX_JOBS)
        {
            let remedy = "; resume or discard those that `funk state jobs --failed` lists";
            let error = error.map_message(|text| text + remedy);
            self.changes.error.get_or_insert(error);
        }
    }

    /// Rule W27: an expiry does not stop a job that is started or resumed after its time.
    pub(super) fn note_if_overdue(&mut self, job: &str) {
        if let Some(at) = self.content.past_expiry_ms(self.records.node.now_ms())
            && !mutated(Mutant::ExpiryStopsLaterJobs)
        {
            self.put(&map_of(job), OVERDUE.as_bytes(), Some(Ok(json(&at))));
        }
    }

    /// Starts a job whose name is free.
    pub(super) fn begin_job(&mut self, job: &str, policy: Option<RetryPolicy>) {
        if !mutated(Mutant::OutcomeOutlivesRestart) {
            self.remove_outcome(job);
        }
        self.renew_job(job, None);
        if let Some(policy) = policy {
            self.put(&map_of(job), RETRY.as_bytes(), Some(Ok(json(&policy))));
        }
    }

    /// Whether this transaction belongs to the current attempt of the job.
    pub(super) fn is_run_by(&self, job: &str) -> bool {
        self.changes
            .attempt
            .is_some_and(|id| self.content.head().jobs.get(job) == Some(&id))
    }

    pub(super) fn remove_shared(&mut self, item: &str) {
        if self.content.head().maps.contains_key(SHARED_MAP) {
            self.put(SHARED_MAP, item.as_bytes(), None);
        }
    }

    pub(super) fn remove_outcome(&mut self, job: &str) {
        self.remove_shared(&result_row(job));
        self.remove_shared(&failure_row(job));
    }

    /// Removes a job with its steps and its wait.
    pub(super) fn remove_job(&mut self, job: &str) {
        if !mutated(Mutant::StepsOutliveJob) {
            self.clear(|head| head.maps.remove(&map_of(job)));
        }
        self.remove_tickets(job);
        self.content.edit_head(|head| {
            head.waits.remove(job);
            head.jobs.remove(job);
        });
    }

    /// Removes the tickets of a job for whose steps the function returns `false` (rule W19).
    pub(super) fn retain_tickets(&mut self, job: &str, keeps: impl Fn(&str, &Ticket) -> bool) {
        if self.content.head().tickets_of(job).next().is_some() {
            self.content.edit_head(|head| {
                let tickets = &mut head.tickets;
                tickets.retain(|(own, step), ticket| own != job || keeps(step, ticket));
            });
        }
    }

    pub(crate) fn remove_tickets(&mut self, job: &str) {
        self.retain_tickets(job, |_, _| false);
    }

    /// Removes the steps of a kept job, if there is one.
    pub(super) fn discard_kept(&mut self, job: &str) {
        self.clear(|head| {
            head.kept.remove(job);
            head.maps.remove(&kept_map_of(job))
        });
    }

    /// Gives a job a new id. That ends its attempt (rule E19), and replaces its record by one that waits, or is due at once.
    pub(crate) fn renew_job(&mut self, job: &str, wait: Option<Wait>) {
        let id = JobId(self.records.node.new_id());
        self.retain_tickets(job, |_, ticket| ticket.state != TicketState::Running);
        self.content.edit_head(|head| {
            head.jobs.insert(job.to_owned(), id);
            match wait {
                Some(wait) => head.waits.insert(job.to_owned(), wait),
                None => head.waits.remove(job),
            }
        });
    }
}
