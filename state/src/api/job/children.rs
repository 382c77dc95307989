//! The children of a [`Job`] (rule W35).

use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use funk::transport::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::options::StepOptions;
use super::{Job, Run, decode_bytes};
use crate::api::kind::{BoxError, EntityState};
use crate::api::runs::JobFunction;
use crate::shell::transaction::steps::origin::ChildCall;
use crate::types::error::Error;
use crate::types::retry::{GiveUp, RetryPolicy};

impl<T: EntityState> Job<T> {
    /// A step that runs a function of any entity as a *child*, and returns its result. Several can run at once, and the job holds no task meanwhile.
    ///
    /// The child starts once. If this job ends, is cancelled or fails for good first, the child is aborted, so that it compensates.
    ///
    /// # Errors
    ///
    /// A [`GiveUp`] if the child has failed for good, was cancelled, or has timed out. If the job returns it, the job fails for good too.
    ///
    /// ```
    /// use funk_state::{BoxError, Job, JobFunction};
    /// use futures_util::future::try_join_all;
    ///
    /// const COUNT: JobFunction<String, usize> = JobFunction::new("page", "count");
    ///
    /// async fn count_book(job: Job<()>, pages: Vec<String>) -> Result<usize, BoxError> {
    ///     let children = pages.iter().enumerate().map(|(number, text)| {
    ///         job.run(format!("page-{number}"), COUNT, number.to_string(), text).into_future()
    ///     });
    ///     Ok(try_join_all(children).await?.into_iter().sum())
    /// }
    /// ```
    pub fn run<A: Serialize + DeserializeOwned, R>(
        &self,
        step: impl Into<String>,
        function: JobFunction<A, R>,
        key: impl Into<Bytes>,
        argument: &A,
    ) -> ChildRun<'_, R> {
        let call = function.invocation(key.into(), argument);
        ChildRun {
            parent: &self.run,
            step: step.into(),
            call: call.map(|invocation| ChildCall {
                invocation,
                timeout: None,
                is_detached: false,
                only_watches: false,
            }),
            result: PhantomData,
        }
    }
}

/// A child that starts when it is awaited. Made by [`Job::run`].
#[must_use = "nothing is started until this is awaited"]
pub struct ChildRun<'a, R> {
    parent: &'a Run,
    step: String,
    call: Result<ChildCall, Error>,
    result: PhantomData<fn() -> R>,
}

impl<R> fmt::Debug for ChildRun<'_, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChildRun({:?})", self.step)
    }
}

impl<R> ChildRun<'_, R> {
    fn with(mut self, change: impl FnOnce(&mut ChildCall)) -> Self {
        _ = self.call.as_mut().map(change);
        self
    }

    /// Aborts the child if it takes longer. The step ends once the child has compensated.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with(|call| call.timeout = Some(timeout))
    }

    /// Lets the child go on after its parent has ended or failed.
    pub fn detached(self) -> Self {
        self.with(|call| call.is_detached = true)
    }

    /// Sets how the child is retried. By default that has no end. A child that is kept keeps its parent waiting.
    pub fn policy(self, policy: RetryPolicy) -> Self {
        self.with(|call| call.invocation.policy = Some(policy))
    }
}

impl<R: Serialize + DeserializeOwned> ChildRun<'_, R> {
    pub(super) fn step(&self) -> &str {
        &self.step
    }

    pub(super) async fn outcome(self, race: Option<&str>) -> Result<R, BoxError> {
        let (parent, step) = (self.parent, self.step);
        let mut options = StepOptions::new();
        options.child = Some(Box::new(self.call.map_err(GiveUp::new)?));
        let take_outcome = |_| {
            let outcome = parent.attempt.child_outcome(&step);
            let failure = |reason| GiveUp::new(format!("the child {step:?} has failed: {reason}"));
            std::future::ready(
                match outcome.expect("a try begins once the child has ended") {
                    Ok(result) => decode_bytes::<R>(result).map_err(BoxError::from),
                    Err(reason) => Err(failure(reason).into()),
                },
            )
        };
        parent.step(&step, race, Some(options), take_outcome).await
    }
}

impl<'a, R: Serialize + DeserializeOwned + Send + 'a> IntoFuture for ChildRun<'a, R> {
    type Output = Result<R, BoxError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.outcome(None))
    }
}
