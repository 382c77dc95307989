//! Starts and ends runs, which are jobs with an argument and a result (rule W34).

use std::time::Duration;

use serde::de::DeserializeOwned;

use super::{Steps, text};
use crate::format::head::StoredMessage;
use crate::format::record::{RecordKey, State};
use crate::format::runs::{
    Message, Parent, QUEUED, RUN_MESSAGE, Run, RunOutcome, function_of, run_row,
};
use crate::format::steps::{SHARED_MAP, failure_row, result_row};
use crate::format::trace::TraceContext;
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::{Error, ErrorKind};
use crate::types::items::Items;
use crate::types::limits::{MAX_JOBS, MAX_RUNS, RUN_OUTCOME_RETENTION};
use crate::wire::causes::refusal;
use crate::wire::encode;

/// Each generation of children has so many places more than the one before, so that ancestors never take all of them.
pub(super) const PLACES_PER_DEPTH: usize = 4;
pub(super) const CANCELLED: &str = "it was cancelled";

pub(super) fn decode<T: DeserializeOwned>(row: &State) -> Result<T, Error> {
    postcard::from_bytes(&row.data)
        .map_err(|_| Error::new(ErrorKind::Unreadable, "a row of a run is corrupt"))
}

impl Reader<'_> {
    pub(super) async fn shared<T: DeserializeOwned>(&self, item: &str) -> Result<Option<T>, Error> {
        let row = self.one_row(SHARED_MAP, item).await?;
        row.as_ref().map(decode).transpose()
    }

    /// `None` unless the job is a run.
    pub(crate) async fn run(&self, job: &str) -> Result<Option<Run>, Error> {
        match function_of(job) {
            Some(_) => self.shared(&run_row(job)).await,
            None => Ok(None),
        }
    }
}

impl Steps<'_> {
    pub(super) fn send(
        &mut self,
        receiver: RecordKey,
        message: &Message,
        delay: Duration,
    ) -> Result<(), Error> {
        let message = StoredMessage {
            name: RUN_MESSAGE.to_owned(),
            body: text(encode(message)),
        };
        self.writer.send_stored(receiver, &message, delay)
    }

    pub(super) fn send_to_self(&mut self, message: &Message, delay: Duration) -> Result<(), Error> {
        self.send(self.writer.key.clone(), message, delay)
    }

    pub(super) fn put_run(&mut self, job: &str, run: &Run) -> Result<(), Error> {
        self.put_shared(run_row(job), Some(text(encode(run))))
    }

    /// Whether a run with so many ancestors may begin before another run of the entity ends.
    pub(super) fn has_room_for_run(&self, depth: u8) -> bool {
        let head = self.writer.content.head();
        let names = head.jobs.keys().chain(head.kept.keys());
        let runs = names.filter(|job| function_of(job).is_some()).count();
        let depth = usize::from(depth) * usize::from(!mutated(Mutant::ParentsTakeAllPlaces));
        runs < MAX_RUNS + PLACES_PER_DEPTH * depth
    }

    pub(super) fn has_room_for_job(&self) -> bool {
        let head = self.writer.content.head();
        head.jobs.len() + head.kept.len() < MAX_JOBS
    }

    pub(super) fn begin_run(&mut self, job: &str, run: &Run) -> Result<(), Error> {
        self.writer.begin_job(job, run.policy);
        self.writer.note_if_overdue(job);
        self.put_run(job, run)
    }

    /// Starts a run without a parent, unless the same request has started it before.
    pub(crate) async fn start_run(&mut self, job: &str, mut run: Run) -> Result<(), Error> {
        if let Some(earlier) = self.view().run(job).await?
            && !mutated(Mutant::RetriedRunStartsAgain)
        {
            let identity = |run: &Run| run.request.clone().map(|it| (it.fingerprint, it.call));
            return match earlier.request.as_ref().and_then(|it| it.call.as_ref()) {
                _ if identity(&earlier) == identity(&run) => Ok(()),
                Some(call) => Err(refusal(call)),
                None => Err(Error::new(
                    ErrorKind::KeyReused,
                    "the idempotency key belongs to a run with another argument; use a new key",
                )),
            };
        }
        if !self.has_room_for_run(0) || !self.has_room_for_job() {
            return Err(Error::new(
                ErrorKind::Overloaded,
                format!(
                    "an entity has at most {MAX_RUNS} runs and {MAX_JOBS} jobs at once; retry later, or use more keys. `funk state jobs` lists them"
                ),
            ));
        }
        run.token = self.writer.records.node.new_id();
        run.seed = run.token;
        run.trace = self.writer.encode_trace(&TraceContext::decode(&run.trace));
        self.begin_run(job, &run)
    }

    pub(super) fn send_end(
        &mut self,
        parent: Parent,
        token: u64,
        outcome: RunOutcome,
    ) -> Result<(), Error> {
        let entity = parent.entity.clone();
        let ended = Message::Ended {
            parent,
            token,
            outcome,
        };
        self.send(entity, &ended, Duration::ZERO)
    }

    /// Stores what the handler has returned. A run that has set no result gets `null`.
    pub(crate) async fn store_returned(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let (job, row) = (&attempt.name, result_row(&attempt.name));
        match attempt.returned.get() {
            Some(result) => self.keep_outcome(job, &row, result.clone()).await,
            None if attempt.run.is_none() => Ok(()),
            None if self.view().one_row(SHARED_MAP, &row).await?.is_some() => Ok(()),
            None => self.put_shared(row, Some(text("null"))),
        }
    }

    /// Call it once a job has ended for good.
    pub(super) async fn end_run(&mut self, job: &str) -> Result<(), Error> {
        if function_of(job).is_none() {
            return Ok(());
        }
        let run = self.view().run(job).await?.unwrap_or_default();
        let outcome = self.outcome_of_run(job, CANCELLED).await?;
        self.report(job, run, outcome)?;
        self.admit_queued().await
    }

    pub(super) async fn outcome_of_run(
        &self,
        job: &str,
        otherwise: &str,
    ) -> Result<RunOutcome, Error> {
        let view = self.view();
        if let Some(reason) = view.one_row(SHARED_MAP, &failure_row(job)).await? {
            return Ok(Err(String::from_utf8_lossy(&reason.data).into_owned()));
        }
        Ok(match view.one_row(SHARED_MAP, &result_row(job)).await? {
            Some(result) => Ok(result.data),
            None if mutated(Mutant::CancelledRunSucceeds) => Ok("null".into()),
            None => Err(otherwise.to_owned()),
        })
    }

    /// Sends the outcome to the parent, or else keeps it for those who ask.
    pub(super) fn report(
        &mut self,
        job: &str,
        mut run: Run,
        outcome: RunOutcome,
    ) -> Result<(), Error> {
        let token = run.token;
        if let Some(parent) = run.parent {
            self.writer.remove_shared(&run_row(job));
            self.writer.remove_outcome(job);
            return self.send_end(parent, token, outcome);
        }
        if let Err(reason) = outcome {
            self.put_shared(failure_row(job), Some(text(reason)))?;
        }
        (run.argument, run.trace) = Default::default();
        self.put_run(job, &run)?;
        let (job, work) = (job.to_owned(), run.request.and_then(|it| it.work));
        self.send_to_self(&Message::Forget { job, token, work }, RUN_OUTCOME_RETENTION)
    }

    /// The deepest child has the most places. So if it has no room, no other has.
    async fn admit_queued(&mut self) -> Result<(), Error> {
        let queued = Items::prefix(QUEUED);
        let Some((item, row)) = self.view().items(SHARED_MAP, &queued, 1).await?.pop() else {
            return Ok(());
        };
        let job = String::from_utf8_lossy(&State::of_row(&row)?.data).into_owned();
        let mut run = self.view().run(&job).await?.unwrap_or_default();
        if !self.has_room_for_run(run.depth) {
            return Ok(());
        }
        run.queued_ms = None;
        self.put_shared(item, None)?;
        self.begin_run(&job, &run)
    }
}
