//! Steps, waits and signals whose values are any bytes.

use std::time::Duration;

use bytes::Bytes;

use super::{Attempt, Blob, Step, Waited};
use crate::format::record::{BYTES_VERSION, State};
use crate::format::steps::{Wait, step_row};
use crate::shell::transaction::access::Read;
use crate::shell::transaction::steps::Steps;
use crate::types::error::Error;

fn stored(data: Bytes) -> State {
    State {
        version: BYTES_VERSION,
        data,
    }
}

impl Blob {
    fn steps(&mut self) -> Steps<'_> {
        self.transaction
            .draft_mut()
            .steps(&self.entity.shell.records)
    }

    /// The result of a step, if it has one.
    pub async fn step_result(&self, job: &Attempt, name: &str) -> Result<Option<Bytes>, Error> {
        let result = self.reader().job_row(&job.name, &step_row(name)).await;
        let result = result.map_err(|error| job.excuse(error))?;
        Ok(result.map(|result| result.data))
    }

    /// Begins a step. The program may learn the outcome once the transaction is committed.
    pub async fn begin_step(&mut self, job: &Attempt, name: &str) -> Result<Step<Bytes>, Error> {
        let begun = self.steps().begin(job, name).await;
        Ok(match begun.map_err(|error| job.excuse(error))? {
            Step::Done(result) => Step::Done(result.data),
            Step::New(id) => Step::New(id),
        })
    }

    /// Stores the result of a step. If the commit fails, call [`Attempt::unmark`].
    pub async fn finish_step(
        &mut self,
        job: &Attempt,
        name: &str,
        result: Bytes,
    ) -> Result<(), Error> {
        let finished = self.steps().finish(job, name, stored(result)).await;
        finished.map_err(|error| job.excuse(error))
    }

    /// Waits until a time since 1970, or for a signal before it. The program may learn an outcome once the transaction is committed.
    pub async fn wait(
        &mut self,
        job: &Attempt,
        name: String,
        takes_signal: bool,
        until: Duration,
    ) -> Result<Waited<Bytes>, Error> {
        let wait = Wait {
            name,
            takes_signal,
            until_ms: crate::later(0, until),
        };
        let waited = self.steps().wait(job, wait).await;
        Ok(match waited.map_err(|error| job.excuse(error))? {
            Waited::Signal(value) => Waited::Signal(value.data),
            Waited::TimedOut => Waited::TimedOut,
            Waited::Pending => Waited::Pending,
        })
    }

    /// Sends a job a signal. Returns whether it was accepted.
    pub async fn signal(&mut self, job: &str, name: &str, value: Bytes) -> Result<bool, Error> {
        self.steps().signal(job, name, stored(value)).await
    }
}
