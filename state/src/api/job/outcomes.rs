//! The result of a job, and waiting for it (rule W10).

use std::time::Duration;

use bytes::Bytes;
use funk::Request;
use funk::defaults::DEFAULT_DEADLINE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::options::StepOptions;
use super::steps::NotYet;
use super::{Job, VERSION, decode};
use crate::api::client::EntityClient;
use crate::api::collections::to_json;
use crate::api::kind::{BoxError, EntityState};
use crate::format::record::State;
use crate::shell::service::publishing::NEWS_TIMEOUT;
use crate::shell::transaction::steps::origin::ChildCall;
use crate::types::error::{Error, ErrorKind};
use crate::types::retry::{GiveUp, JobOutcome, RetryPolicy};
use crate::wire::{Call, SERVICE};

const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a try of `wait_for_job` waits for a job that it finds running (rule W36).
const POLL_DURATION: Duration = Duration::from_secs(1);
/// The longest backoff between two such tries.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(30);

impl EntityClient {
    /// Waits until a job has ended, for at most `timeout`. A [`Client`](funk::Client) needs an operator's certificate. Cancel safe.
    ///
    /// It sees only what is committed, and the job needs its entity's lock. So call it after the handler that starts the job has
    /// returned, and from one that does not take that [`Entity`](crate::Entity).
    ///
    /// # Errors
    ///
    /// If the entity is still unavailable at the timeout, or the result has another type.
    pub async fn job_outcome<R: DeserializeOwned>(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        job: &str,
        timeout: Duration,
    ) -> Result<JobOutcome<R>, Error> {
        self.stored_outcome(kind, key.into(), job, timeout)
            .await?
            .try_map(|result| decode(&result))
    }

    pub(crate) async fn stored_outcome(
        &self,
        kind: &str,
        key: Bytes,
        job: &str,
        timeout: Duration,
    ) -> Result<JobOutcome<State>, Error> {
        let environment = self.environment();
        let begun = environment.now();
        let left = || timeout.saturating_sub(environment.now().since(begun));
        loop {
            let call = Call::JobOutcome {
                kind: kind.to_owned(),
                job: job.to_owned(),
                wait: left(),
            };
            let request = Request::key(key.clone(), call.encode())
                .service(SERVICE)
                .idempotent();
            let outcome = match self
                .attempt(request.deadline(NEWS_TIMEOUT + DEFAULT_DEADLINE))
                .await
            {
                Ok(response) => postcard::from_bytes(&response)
                    .map_err(|_| Error::invalid("the owner's response cannot be read")),
                Err(error) if error.may_be_executed() => {
                    Err(Error::new(ErrorKind::Unavailable, error.to_string()))
                }
                Err(error) => Err(error),
            };
            let may_change = outcome
                .as_ref()
                .map_or_else(Error::is_retryable, |outcome| {
                    *outcome == JobOutcome::Running
                });
            if !may_change || left().is_zero() {
                return outcome;
            }
            environment.sleep(RETRY_DELAY.min(left())).await;
        }
    }
}

impl<T: EntityState> Job<T> {
    /// Sets what those who [wait](EntityClient::job_outcome) for the job get once it has ended. It stays until the job is started again.
    ///
    /// # Errors
    ///
    /// Inside [`update`](Self::update).
    pub async fn set_result<R: Serialize + DeserializeOwned>(
        &self,
        result: &R,
    ) -> Result<(), Error> {
        let run = &*self.run;
        run.check_unlocked()?;
        let result =
            to_json(result, VERSION).map_err(|error| run.attempt.cannot_store(None, error));
        let result = run.or_abort(result).await;
        let mut transaction = run.open().await;
        let stored = run
            .steps(&mut transaction)
            .set_result(&run.attempt, result)
            .await;
        run.commit(transaction, stored).await;
        Ok(())
    }

    /// A step that returns the outcome of another job, of any entity. Several can run at once.
    ///
    /// This job holds no task meanwhile, and the end of the other wakes it. If the other has failed and this job then returns an error,
    /// its next attempt asks again.
    ///
    /// # Errors
    ///
    /// Inside [`update`](Self::update).
    pub async fn wait_for_job<R: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        kind: &str,
        key: impl Into<Bytes>,
        job: &str,
    ) -> Result<JobOutcome<R>, BoxError> {
        let client = &EntityClient::of_shell(&self.run.shell);
        let key = &key.into();
        let ask = |_| async move {
            match client
                .job_outcome(kind, key.clone(), job, POLL_DURATION)
                .await?
            {
                JobOutcome::Running => Err(BoxError::from(NotYet)),
                // A result would be stored for good. An error is stored only if the job goes on (rule W36).
                JobOutcome::Failed(reason) => Err(GiveUp::new(reason).into()),
                outcome => Ok(outcome),
            }
        };
        let policy = RetryPolicy::default().max_backoff(MAX_POLL_INTERVAL);
        let mut options = StepOptions::new().policy(policy);
        options.child = Some(Box::new(ChildCall::watching(kind, key.clone(), job)));
        match self.run.step(name, None, Some(options), ask).await {
            Err(error) if error.is::<GiveUp>() => Ok(JobOutcome::Failed(error.to_string())),
            outcome => outcome,
        }
    }
}
