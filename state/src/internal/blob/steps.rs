//! Steps, waits and signals whose values are any bytes.

use std::time::Duration;

use bytes::Bytes;

use super::{
    Attempt, Awaited, Blob, Caller, Effects, InTurn, JobChange, Origin, Outcomes, Plan, Signal,
    Step, StoredError, Verdict, Waited,
};
use crate::api::client::EntityClient;
use crate::format::index::SHARD;
use crate::format::record::{BYTES_VERSION, State};
use crate::format::steps::step_row;
use crate::format::tickets::TicketState;
use crate::format::trace::TraceContext;
use crate::shell::transaction::access::Read;
use crate::shell::transaction::steps::Steps;
use crate::types::error::Error;
use crate::types::items::Items;
use crate::types::retry::JobOutcome;
use crate::types::step_limit::{Limit, LimitNumbers};
use crate::wire::encode;
use crate::wire::limits::LimitCall;

fn stored(data: Bytes) -> State {
    State {
        version: BYTES_VERSION,
        data,
    }
}

/// Tells a read of up to `limit` of these rows from others.
pub fn bounds(items: &Items, limit: usize) -> Bytes {
    encode(&items.bounds(limit))
}

/// A limit whose name and numbers come from a request.
pub fn checked_limit(name: &str, key: Vec<u8>, numbers: LimitNumbers) -> Result<Limit, Error> {
    let name = name.to_owned().into();
    let limit = Limit { name, key, numbers };
    limit.check().map(|()| limit)
}

/// Waits for the end of a job, as [`EntityClient::job_outcome`] does.
pub async fn job_outcome(
    client: &EntityClient,
    kind: &str,
    key: Bytes,
    job: &str,
    timeout: Duration,
) -> Result<JobOutcome<Bytes>, Error> {
    client
        .stored_outcome(kind, key, job, timeout)
        .await?
        .try_map(|result| Ok(result.data))
}

/// Starts a run unless it exists, and waits for its end. Returns the name of its job, and its outcome.
pub async fn run(
    client: &EntityClient,
    request: super::RunRequest,
) -> Result<(String, JobOutcome<Bytes>), Error> {
    client.start_and_await(request).await
}

/// The program may learn the outcome of a step or a wait once the transaction is committed.
impl Blob {
    fn steps(&mut self) -> Steps<'_> {
        self.transaction
            .draft_mut()
            .steps(&self.entity.shell.records)
    }

    /// The result of a step, if it has one.
    pub async fn step_result(&self, job: &Attempt, name: &str) -> Result<Option<Bytes>, Error> {
        let result = self.reader().job_row(&job.name, &step_row(name)).await?;
        if result.is_some() {
            job.note_result_read(name);
        }
        Ok(result.map(|result| result.data))
    }

    /// The attempt's next page of the outcomes of earlier ones.
    pub async fn next_outcomes(&mut self, job: &Attempt) -> Result<Outcomes<Bytes>, Error> {
        let Outcomes { rows, has_more } = self.steps().next_outcomes(job).await?;
        let rows = rows
            .into_iter()
            .map(|(item, value)| (item, value.data))
            .collect();
        Ok(Outcomes { rows, has_more })
    }

    /// The id of a step, if it has begun.
    pub async fn begun_id(&mut self, job: &Attempt, name: &str) -> Result<Option<String>, Error> {
        self.steps().begun_id(job, name).await
    }

    /// Decides about the changes that the beginning of a step would commit. `is_nested` says whether a try calls the step.
    pub async fn reach_step(
        &mut self,
        job: &Attempt,
        name: &str,
        caller: Caller,
        is_nested: bool,
        effects: Effects,
    ) -> Result<Verdict, Error> {
        self.steps()
            .reach_step(job, name, caller, is_nested, effects)
            .await
    }

    /// Decides about the changes that a wait would commit.
    pub async fn reach_wait(
        &mut self,
        job: &Attempt,
        name: &str,
        awaited: &Awaited,
        effects: Effects,
    ) -> Result<Verdict, Error> {
        self.steps().reach_wait(job, name, awaited, effects).await
    }

    /// Decides about the changes of an explicit commit.
    pub async fn reach_commit(
        &mut self,
        job: &Attempt,
        effects: Effects,
    ) -> Result<Verdict, Error> {
        self.steps().reach_commit(job, effects).await
    }

    /// Decides about changes that are committed beside a pending step or wait.
    pub async fn reach_flush(&mut self, job: &Attempt, effects: Effects) -> Result<Verdict, Error> {
        self.steps().reach_flush(job, effects).await
    }

    /// Begins a try of a step, unless it has an outcome or has to wait.
    pub async fn begin_step(
        &mut self,
        job: &Attempt,
        name: &str,
        origin: Origin<'_>,
        limit: Option<&Limit>,
    ) -> Result<InTurn<Step<Bytes>>, Error> {
        let (step, turn) = self.steps().begin_step(job, name, origin, limit).await?;
        let step = match step {
            Step::Done(result) => Step::Done(result.data),
            Step::New(id, number) => Step::New(id, number),
            Step::Failed(error) => Step::Failed(error),
            Step::Pending => Step::Pending,
            Step::Lost => Step::Lost,
            Step::Early => Step::Early,
        };
        Ok((step, turn))
    }

    /// Stores the result of a step, and returns its turn. After the commit, call [`Attempt::note_progress`] or [`Attempt::reopen_step`].
    pub async fn finish_step(
        &mut self,
        job: &Attempt,
        name: &str,
        result: Bytes,
    ) -> Result<Option<u32>, Error> {
        self.steps().finish_step(job, name, stored(result)).await
    }

    /// After the result of `step`: the prefix of the job's ids, if the program may begin the next step by itself.
    pub async fn permit_next(&mut self, job: &Attempt, step: &str) -> Result<Option<Bytes>, Error> {
        let prefix = self.steps().permit_next(job, step).await?;
        Ok(prefix.map(|prefix| prefix.0))
    }

    /// Reports the error of a step's action. Returns whether the plan retries the step.
    pub async fn fail_step(
        &mut self,
        job: &Attempt,
        name: &str,
        error: Option<StoredError>,
        plan: Option<Plan>,
    ) -> Result<InTurn<bool>, Error> {
        self.steps().fail_step(job, name, error, plan).await
    }

    /// Stores what the attempt has noted, such as the errors that the job has handled. Call it once before a commit that is no step or wait.
    ///
    /// `is_own` says whether it is a commit of the job's own code.
    pub async fn store_notes(&mut self, job: &Attempt, is_own: bool) -> Result<(), Error> {
        let acts = is_own && self.is_changed() && job.read(|state| state.reports_seen());
        // A handler of a failure that only releases the lock has not dealt with its job (rule W14).
        if job.failure.is_none() || self.is_changed() {
            self.steps().note_going_on(job).await?;
        }
        self.steps().store_notes(job, None).await?;
        let seen = acts.then_some(u32::MAX);
        self.steps().note_acting(job, seen, None).await
    }

    /// Starts, ensures or cancels a job.
    pub async fn change_job(
        &mut self,
        job: &str,
        change: JobChange,
        trace: TraceContext,
    ) -> Result<(), Error> {
        let mut steps = self.steps();
        steps.writer.change_job(job, change, trace);
        steps.apply_queued().await
    }

    /// Makes this transaction end the job, whose attempt has succeeded.
    pub async fn finish_job(&mut self, job: &Attempt) -> Result<(), Error> {
        if self.is_changed() {
            self.steps().note_handled(job)?;
        }
        self.steps().finish_job(job).await
    }

    /// Call it in place of [`finish_job`](Self::finish_job) if this transaction has ended the job. A run that deletes its entity at its end has succeeded.
    pub async fn finish_ended_job(&mut self, job: &Attempt) -> Result<(), Error> {
        let mut steps = self.steps();
        match steps.writer.changes.edits.deletes_entity && job.failure.is_none() {
            true => steps.store_returned(job).await,
            false => Ok(()),
        }
    }

    /// Has the job kept when the handler of its failure ends.
    pub fn keep_steps(&mut self, job: &Attempt) -> Result<(), Error> {
        self.steps().keep_steps(job)
    }

    /// Lets a kept job run again. Returns whether there was one.
    pub async fn resume_job(&mut self, job: &str) -> Result<bool, Error> {
        self.steps().resume_job(job).await
    }

    /// Decides a wait that lasts until a time since 1970, if it can.
    pub async fn poll_wait(
        &mut self,
        job: &Attempt,
        name: &str,
        awaited: Awaited,
        until: Duration,
        origin: Origin<'_>,
    ) -> Result<InTurn<Waited<Bytes>>, Error> {
        let (mut steps, until_ms) = (self.steps(), crate::later(0, until));
        let polled = steps.poll_wait(job, name, awaited, until_ms, origin);
        let (waited, turn) = polled.await?;
        let waited = match waited {
            Waited::Received(source, value) => Waited::Received(source, value.data),
            Waited::Step(name) => Waited::Step(name),
            Waited::TimedOut => Waited::TimedOut,
            Waited::Pending => Waited::Pending,
            Waited::Early => Waited::Early,
        };
        Ok((waited, turn))
    }

    /// Makes this transaction end the attempt, for its pending wait.
    pub async fn begin_waiting(&mut self, job: &Attempt) -> Result<(), Error> {
        self.steps().begin_waiting(job, None).await
    }

    /// Sets the result of the job.
    pub async fn set_result(&mut self, job: &Attempt, result: Bytes) -> Result<(), Error> {
        self.steps().set_result(job, stored(result)).await
    }

    /// Sends a job a signal or an event. Returns whether it was accepted.
    pub async fn signal(&mut self, job: &str, signal: Signal<Bytes>) -> Result<bool, Error> {
        let signal = Signal {
            source: signal.source,
            value: stored(signal.value),
            if_unread: signal.if_unread,
        };
        self.steps().signal(job, signal).await
    }

    /// Removes and returns some signals that jobs of this name have not consumed, with their names.
    ///
    /// `only_next` is for the handler of the message that hands them back.
    pub async fn take_unread(
        &mut self,
        job: &str,
        only_next: bool,
    ) -> Result<Vec<(String, Bytes)>, Error> {
        let taken = match only_next {
            true => Vec::from_iter(self.steps().take_next_unread(job).await?),
            false => self.steps().take_unread(job).await?,
        };
        Ok(taken
            .into_iter()
            .map(|(name, value)| (name, value.data))
            .collect())
    }

    /// Makes a job fail for good. Returns `false` if it has ended or failed already.
    pub async fn abort_job(&mut self, job: &str, reason: &str) -> Result<bool, Error> {
        self.steps().fail_job(job, reason).await
    }

    /// Lets the time of a job's wait or retry pass, or else the period of its limit's rate. Returns whether it waits, and if a name is given, for that.
    pub async fn skip_wait(&mut self, job: &str, name: Option<&str>) -> Result<bool, Error> {
        if self.steps().skip_wait(job, name).await? {
            return Ok(true);
        }
        let mut tickets = self.transaction.draft().content.head().tickets_of(job);
        let queued = tickets.find(|(step, ticket)| {
            ticket.state == TicketState::Queued && name.is_none_or(|name| name == *step)
        });
        let Some(limit) = queued.map(|(_, ticket)| ticket.limit.clone()) else {
            return Ok(false);
        };
        drop(tickets);
        let node = &self.entity.shell.node;
        let refilled = node.call_limits(SHARD, LimitCall::Refill(limit));
        refilled.await.map(|()| true)
    }
}
