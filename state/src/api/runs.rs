//! [`JobFunction`]: a job with an argument and a result, and how a client starts and awaits a run of it (rule W34).

use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::defaults::DEFAULT_DEADLINE;
use funk::internal::Backoff;
use funk::transport::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use super::client::{EntityClient, task_cause};
use super::collections::to_json;
use super::job::{VERSION, decode_bytes};
use crate::format::runs::{Request, Run, run_name};
use crate::shell::execution::Execution;
use crate::shell::spans::current_trace;
use crate::types::error::{Error, ErrorKind};
use crate::types::retry::{JobOutcome, RetryPolicy};
use crate::wire::causes::{Cause, DerivedCall, digest};
use crate::wire::runs::{Invocation, StartRun};
use crate::wire::{Call, await_upgrade};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// Names a job that takes an `A` and returns an `R`. Each call of it is a *run*, with a result of its own.
///
/// ```
/// use funk_state::{BoxError, EntityClient, Job, JobFunction, Kind, RunError};
///
/// const COUNT: JobFunction<String, usize> = JobFunction::new("page", "count");
///
/// async fn count(job: Job<()>, text: String) -> Result<usize, BoxError> {
///     job.step("split", async |_| Ok::<_, BoxError>(text.split_whitespace().count())).await
/// }
///
/// let pages = Kind::new("page").function(COUNT, count);
///
/// async fn words(client: &EntityClient, text: String) -> Result<usize, RunError> {
///     client.run(COUNT, "first", &text).await
/// }
/// ```
pub struct JobFunction<A, R> {
    pub(super) kind: &'static str,
    pub(super) name: &'static str,
    types: PhantomData<fn(A) -> R>,
}

impl<A, R> Clone for JobFunction<A, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A, R> Copy for JobFunction<A, R> {}

impl<A, R> fmt::Debug for JobFunction<A, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JobFunction({:?} of {:?})", self.name, self.kind)
    }
}

impl<A, R> JobFunction<A, R> {
    /// The job `name` of the kind `kind`. Register its handler with [`Kind::function`](crate::Kind::function).
    pub const fn new(kind: &'static str, name: &'static str) -> Self {
        let types = PhantomData;
        Self { kind, name, types }
    }
}

impl<A: Serialize + DeserializeOwned, R> JobFunction<A, R> {
    pub(super) fn invocation(self, key: Bytes, argument: &A) -> Result<Invocation, Error> {
        Ok(Invocation {
            kind: self.kind.to_owned(),
            key,
            function: self.name.to_owned(),
            argument: to_json(argument, VERSION)?.data,
            policy: None,
            trace: current_trace(),
        })
    }
}

/// Why a run has given no result.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// It has failed for good, or was cancelled, for this reason.
    #[error("the run has failed: {0}")]
    Failed(String),
    /// The run with this id goes on after the timeout. [`EntityClient::run_result`] waits for it again.
    #[error("the run {0} has not ended yet; wait for it again. `funk state jobs` shows its errors")]
    Running(String),
    /// It was never started, its entity was deleted, or its outcome has [expired](crate::limits::RUN_OUTCOME_RETENTION).
    #[error("there is no such run: it was never started, or was deleted, or has expired")]
    NotFound,
    /// The call has failed, or the result has another type.
    #[error(transparent)]
    Call(#[from] Error),
}

fn result_of<R: DeserializeOwned>(id: String, outcome: JobOutcome<Bytes>) -> Result<R, RunError> {
    match outcome {
        JobOutcome::Succeeded(result) => Ok(decode_bytes(result)?),
        JobOutcome::Failed(reason) => Err(RunError::Failed(reason)),
        JobOutcome::Running => Err(RunError::Running(id)),
        JobOutcome::NoResult => Err(RunError::NotFound),
    }
}

/// A request for a run, in bytes.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct RunRequest {
    /// What runs, and where.
    pub invocation: Invocation,
    /// Names the run, unless a key is derived.
    pub idempotency_key: Option<Bytes>,
    /// What has caused the caller to run.
    pub cause: Option<Arc<Cause>>,
    /// Whether the cause names the run (rule E28).
    pub derives: bool,
    /// For how long to wait for the end. With `None` the outcome is `Running`.
    pub timeout: Option<Duration>,
}

impl EntityClient {
    /// Starts a run of a function, and waits for its result. A [`Client`](funk::Client) needs an operator's certificate.
    ///
    /// In a handler or a step that runs again, it gets the same run, as [`ask`](Self::ask) takes effect once. In a job use [`Job::run`](crate::Job::run).
    ///
    /// # Errors
    ///
    /// See [`RunError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the run may have started, and then goes on.
    pub fn run<A: Serialize + DeserializeOwned, R>(
        &self,
        function: JobFunction<A, R>,
        key: impl Into<Bytes>,
        argument: &A,
    ) -> RunCall<R> {
        RunCall {
            client: self.clone(),
            invocation: function.invocation(key.into(), argument),
            idempotency_key: None,
            timeout: DEFAULT_TIMEOUT,
            handler: Execution::current(),
            cause: task_cause(),
            result: PhantomData,
        }
    }

    /// Waits for the result of the run that [`RunCall::start`] has returned this id for. Cancel safe.
    ///
    /// # Errors
    ///
    /// See [`RunError`].
    pub async fn run_result<A, R: DeserializeOwned>(
        &self,
        function: JobFunction<A, R>,
        key: impl Into<Bytes>,
        id: &str,
        timeout: Duration,
    ) -> Result<R, RunError> {
        let outcome = self.stored_outcome(function.kind, key.into(), id, timeout);
        let outcome = outcome.await?.try_map(|it| Ok::<_, Error>(it.data))?;
        result_of(id.to_owned(), outcome)
    }

    /// Returns the name of the run's job, and its outcome.
    pub(crate) async fn start_and_await(
        &self,
        request: RunRequest,
    ) -> Result<(String, JobOutcome<Bytes>), Error> {
        let (own, environment) = (&request.invocation, self.environment());
        own.check()?;
        let (begun, timeout) = (environment.now(), request.timeout);
        let left =
            || (timeout.unwrap_or(DEFAULT_DEADLINE)).saturating_sub(environment.now().since(begun));
        let message_type = ["funk.run ", &own.function].concat();
        let message = [message_type.as_bytes(), b" ", &own.argument].concat();
        let cause = request.cause.clone().filter(|_| request.derives);
        let mut derived =
            cause.and_then(|it| it.next_call(&own.kind, &own.key, &message_type, &message));
        let named = match &request.idempotency_key {
            Some(key) => digest(&("run", key)),
            None => digest(&(environment.next_seed(), environment.next_seed())),
        };
        let provenance = request.cause.as_ref().and_then(|cause| cause.provenance());
        let mut backoff = Duration::ZERO;
        let job = loop {
            let (id, caller) = derived.as_ref().map_or((named, 0), DerivedCall::run_id);
            let job = run_name(&own.function, &format!("{id:032x}"));
            let run = Run {
                argument: own.argument.clone(),
                policy: own.policy,
                trace: own.trace.encode(),
                request: Some(Request {
                    fingerprint: xxh3_64(&own.argument) ^ caller,
                    call: derived.as_ref().map(DerivedCall::idempotency_key),
                    work: provenance.as_ref().and_then(|it| it.work.clone()),
                }),
                ..Run::default()
            };
            let (kind, name) = (own.kind.clone(), job.clone());
            let body = Call::StartRun(Box::new(StartRun {
                kind,
                job: name,
                run,
            }))
            .encode();
            let start = || funk::Request::key(own.key.clone(), body.clone());
            let error = match self.send(start, DEFAULT_DEADLINE).await {
                Ok(_) => break job,
                Err(error) => await_upgrade(error),
            };
            if let (ErrorKind::KeyReused, Some(derived)) = (error.kind(), &mut derived)
                && Box::pin(derived.change_ordinal(&error.to_string())).await
            {
                continue;
            }
            backoff = BACKOFF.after(backoff);
            if !error.is_retryable() || left() <= backoff {
                return Err(error);
            }
            environment.sleep(environment.jittered(backoff)).await;
        };
        let mut outcome = JobOutcome::Running;
        if timeout.is_some() {
            let stored = self.stored_outcome(&own.kind, own.key.clone(), &job, left());
            // The run exists, so its caller must not take this error for a sign that nothing has happened.
            let stored = stored.await.map_err(Error::after_doubt)?;
            outcome = stored.try_map(|it| Ok::<_, Error>(it.data))?;
        }
        // After a timeout, the next equal call waits for the same run.
        if timeout.is_none() || outcome != JobOutcome::Running {
            derived.into_iter().for_each(DerivedCall::answered);
        }
        Ok((job, outcome))
    }
}

/// A run that starts when it is awaited. Made by [`EntityClient::run`].
#[must_use = "nothing is started until this is awaited"]
pub struct RunCall<R> {
    client: EntityClient,
    invocation: Result<Invocation, Error>,
    idempotency_key: Option<Bytes>,
    timeout: Duration,
    /// Where the call was made. It may be awaited in another task.
    handler: Option<Arc<Execution>>,
    cause: Option<Arc<Cause>>,
    result: PhantomData<fn() -> R>,
}

impl<R> fmt::Debug for RunCall<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let function = self.invocation.as_ref().map(|it| &it.function);
        write!(f, "RunCall({function:?})")
    }
}

impl<R> RunCall<R> {
    /// Sets how long to wait for the result: 20 s by default. The run goes on after that.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Names the run, so that your own retries get the same one, from any client.
    pub fn idempotency_key(mut self, key: impl Into<Bytes>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    /// Sets how the job is retried. By default that has no end.
    pub fn policy(mut self, policy: RetryPolicy) -> Self {
        if let Ok(invocation) = &mut self.invocation {
            invocation.policy = Some(policy);
        }
        self
    }

    /// Starts the run without waiting for its end. Returns its id, which stands for the name of a job wherever one is signalled or cancelled.
    ///
    /// # Errors
    ///
    /// See [`ErrorKind`].
    pub async fn start(self) -> Result<String, Error> {
        Ok(self.send(None).await?.0)
    }

    async fn send(self, timeout: Option<Duration>) -> Result<(String, JobOutcome<Bytes>), Error> {
        let invocation = self.invocation?;
        let cause = match &self.handler {
            Some(handler) => Box::pin(handler.cause()).await?,
            None => None,
        };
        let mut _waiting = None;
        if let Some(caller) = Execution::caller().await {
            let target = invocation.entity()?;
            let (chain, waiting) = Box::pin(caller.begin_call(Some(target.clone()))).await?;
            if chain.contains(&target) {
                return Err(held_by_caller());
            }
            _waiting = Some(waiting);
        }
        let request = RunRequest {
            invocation,
            derives: self.idempotency_key.is_none(),
            idempotency_key: self.idempotency_key,
            cause: cause.or(self.cause),
            timeout,
        };
        self.client.start_and_await(request).await
    }
}

/// The error of a caller that has locked the entity of the run, which would wait for that lock.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub fn held_by_caller() -> Error {
    Error::invalid(
        "a run cannot start while its caller has locked its entity; run it from code that does not take this entity, or use start_job",
    )
}

impl<R: DeserializeOwned + 'static> IntoFuture for RunCall<R> {
    type Output = Result<R, RunError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let timeout = Some(self.timeout);
            let (id, outcome) = self.send(timeout).await?;
            result_of(id, outcome)
        })
    }
}
