//! The steps of a [`Job`].

use std::time::Duration;

use funk::time::Time;
use funk_history::trace::{Source, Stage};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::branches::{OnDrop, SETTLING_TIME};
use super::errors::{cut_off, cut_off_after, reason_to_give_up};
use super::{Job, Run, Updated, VERSION, decode};
use crate::api::client::STEP;
use crate::api::collections::to_json;
use crate::api::entity::Entity;
use crate::api::kind::{BoxError, EntityState};
use crate::format::record::{RecordKey, State};
use crate::format::steps::{StoredError, step_row};
use crate::lock;
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::steps::results::Step;
use crate::types::error::{Error, ErrorKind};
use crate::types::retry::{RetryPolicy, shortened};
use crate::wire::causes::Cause;

/// For how much longer than at first a step waits to be cut off again.
const CUT_OFF_MARGIN: Duration = Duration::from_secs(10);

/// Each step, wait and sleep of a job has a name of its own, by which later attempts find its outcome.
///
/// They return only the errors of your own actions, and that of a call inside [`update`](Self::update). Any other problem ends the attempt,
/// and drops the job's future: an unavailable store, an exceeded [limit](crate::limits), a name that is used twice, or a stored value of
/// another type. A result that cannot be stored makes the job fail for good.
impl<T: EntityState> Job<T> {
    /// Runs `action` and stores its result, unless an earlier attempt has stored one. Then it returns that.
    ///
    /// An action that fails or is cut off runs again. It gets an id of 32 hexadecimal digits that is the same each time, and belongs to
    /// no other step: pass it to the outside service as an idempotency key.
    ///
    /// If the job drops the future and continues, as after a timeout, later attempts do not run the action, and wait to be dropped again.
    ///
    /// # Errors
    ///
    /// That of `action`. If the job handles it and continues, later attempts get it without running `action`: as a [`StepError`](crate::StepError)
    /// with the same text, unless its type is [registered](crate::Kind::step_error). If the job returns it, the step runs again.
    ///
    /// ```
    /// use std::time::Duration;
    /// use funk_state::{BoxError, Job, Kind};
    ///
    /// # async fn reserve(id: String) -> Result<u64, BoxError> { Ok(1) }
    /// # async fn ship(id: String, payment: &str) -> Result<(), BoxError> { Ok(()) }
    /// # async fn release(id: String, hold: u64) -> Result<(), BoxError> { Ok(()) }
    /// async fn fulfil(job: Job<()>) -> Result<(), BoxError> {
    ///     let hold = job.step("reserve", async |id| reserve(id).await).await?;
    ///     match job.wait_for::<String>("payment", Duration::from_secs(3_600)).await? {
    ///         Some(paid) => job.step("ship", async |id| ship(id, &paid).await).await,
    ///         None => job.step("release", async |id| release(id, hold).await).await,
    ///     }
    /// }
    /// let orders = Kind::new("order").job("fulfil", fulfil);
    /// ```
    pub async fn step<R, E, F>(
        &self,
        name: &str,
        action: impl FnOnce(String) -> F,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        F: Future<Output = Result<R, E>>,
    {
        let mut action = Some(action);
        self.run
            .step(name, None, |id| {
                action.take().expect("only a policy retries")(id)
            })
            .await
    }

    /// A [`step`](Self::step) that is retried by its own policy. During the backoff the job holds no task, unless other steps run.
    ///
    /// # Errors
    ///
    /// That of the last attempt, or a [`GiveUp`](crate::GiveUp). If the job returns either, it fails for good.
    pub async fn step_with<R, E, F>(
        &self,
        name: &str,
        policy: RetryPolicy,
        action: impl FnMut(String) -> F,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        F: Future<Output = Result<R, E>>,
    {
        self.run.step(name, Some(policy), action).await
    }

    /// A step that is a transaction on the entity. Its result is committed with its changes, so it takes effect exactly once.
    ///
    /// A plain [`update`](Self::update) runs again in each attempt, also after each wait.
    ///
    /// # Errors
    ///
    /// That of `change`, as for a [`step`](Self::step). Its changes are then discarded.
    pub async fn update_once<R>(
        &self,
        name: &str,
        change: impl FnOnce(&mut Entity<T>) -> Result<R, BoxError>,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
    {
        let run = &*self.run;
        if let Some(stored) = run.replayed_step(name).await {
            return Ok(run.or_abort(decode(&stored)).await);
        }
        let _open = run.open_step(name).await?;
        let mut failure = None;
        let own_error = &mut failure;
        let updated = self.transact(Some(name), move |mut entity| async move {
            match entity.steps().begin_or_replay(&run.attempt, name).await? {
                Step::Done(stored) => return Ok(Update::Stored(decode(&stored)?)),
                Step::Failed(error) => return Ok(Update::Failed(error)),
                Step::New(_) | Step::Pending => {}
            }
            let result =
                change(&mut entity).map_err(|error| own_error.insert(error).to_string())?;
            let stored = run.encode(name, &result)?;
            entity
                .steps()
                .finish_step(&run.attempt, name, stored)
                .await?;
            Ok(Update::New(result))
        });
        let Updated(updated) = run.or_abort(updated.await).await;
        if let Some(error) = failure {
            run.report(name, &error, None).await;
            return Err(run.raise(name, error));
        }
        let library_error = |error: BoxError| {
            *error
                .downcast::<Error>()
                .expect("the change has not failed")
        };
        match run.or_abort(updated.map_err(library_error)).await {
            Update::New(result) => {
                run.attempt.note_progress();
                Ok(result)
            }
            Update::Stored(result) => Ok(result),
            Update::Failed(error) => Err(run.replay(name, error).await),
        }
    }

    /// The stored result of a step, if it has one. It runs nothing. To find out what to undo, use [`begun`](Self::begun). Cancel safe.
    ///
    /// # Errors
    ///
    /// If the store is unavailable, or the result has another type.
    pub async fn result<R: DeserializeOwned>(&self, step: &str) -> Result<Option<R>, Error> {
        let Run {
            shell,
            request,
            attempt,
            kind,
            ..
        } = &*self.run;
        let read = async {
            let entity = RecordKey::entity(kind, &request.key)?;
            let content = shell.records.snapshot(request.owned, &entity).await?;
            let reader = Reader::unlocked(&shell.records, request.owned, &entity, &content);
            reader
                .job_row(self.name(), &step_row(step))
                .await?
                .as_ref()
                .map(decode)
                .transpose()
        };
        read.await.map_err(|error| attempt.excuse(error))
    }

    /// The id of a step whose action may have run, whether it has a [`result`](Self::result) or not. `None` if it has never begun.
    ///
    /// A step that has failed or was cut off may have taken effect. So a [failure's handler](crate::Kind::on_job_failed) undoes it by this id.
    ///
    /// # Errors
    ///
    /// Inside [`update`](Self::update).
    pub async fn begun(&self, step: &str) -> Result<Option<String>, Error> {
        self.run.check_unlocked()?;
        let mut transaction = self.run.open().await;
        let id = self
            .run
            .steps(&mut transaction)
            .begun_id(self.name(), step)
            .await;
        Ok(self.run.commit(transaction, id).await)
    }
}

/// The outcome of the transaction of [`Job::update_once`].
enum Update<R> {
    New(R),
    Stored(R),
    Failed(StoredError),
}

/// With this error an action asks to run again, although nothing has failed.
#[derive(Debug, thiserror::Error)]
#[error("not yet")]
pub(super) struct NotYet;

/// Notes that the job has dropped a step before its outcome (rule W6).
struct Unfinished<'a> {
    run: &'a Run,
    name: &'a str,
    since: Option<Time>,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let Run {
            attempt,
            shell,
            racing,
            ..
        } = self.run;
        if let Some(since) = self.since
            && attempt.has_workflows
            && !attempt.is_suspended()
            && !lock(racing).iter().any(|step| step == self.name)
            && !mutated(Mutant::CutOffStepRunsAgain)
        {
            let failed = lock(&attempt.notes).step.clone();
            attempt.note_error(
                self.name,
                cut_off(shell.node.environment().now().since(since)),
            );
            lock(&attempt.notes).step = failed;
            self.run.remember(self.name, None);
        }
    }
}

impl Run {
    pub(super) async fn step<R, E, F>(
        &self,
        name: &str,
        policy: Option<RetryPolicy>,
        mut action: impl FnMut(String) -> F,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        F: Future<Output = Result<R, E>>,
    {
        if let Some(stored) = self.replayed_step(name).await {
            return Ok(self.or_abort(decode(&stored)).await);
        }
        let _open = self.open_step(name).await?;
        if policy.is_some() {
            self.or_abort(self.shell.gateway.check_workflows()).await;
        }
        let called_at = self.shell.node.environment().now();
        let mut unfinished = Unfinished {
            run: self,
            name,
            since: Some(called_at),
        };
        loop {
            let step = Box::pin(self.begin(name)).await;
            unfinished.since = matches!(step, Step::New(_) | Step::Pending).then_some(called_at);
            let id = match step {
                Step::New(id) => id,
                Step::Done(stored) => return Ok(self.or_abort(decode(&stored)).await),
                Step::Failed(error) => return Err(self.replay(name, error).await),
                Step::Pending => {
                    self.branches.pause().await;
                    continue;
                }
            };
            let trace = self.trace(Source::Step, Some(name));
            let cause = Cause::of_step(&id);
            let running = STEP.sync_scope(cause.clone(), || action(id));
            let outcome = STEP.scope(cause, running).await.map_err(Into::into);
            match outcome {
                Ok(result) => {
                    let stored = self.encode(name, &result);
                    trace.reach(|| Stage::Returned).await;
                    if let Ok(stored) = &stored {
                        trace.note(|| Stage::Writes(String::from_utf8_lossy(&stored.data).into()));
                    }
                    Box::pin(self.finish(name, stored)).await;
                    trace.reach(|| Stage::Committed).await;
                    unfinished.since = None;
                    return Ok(result);
                }
                Err(error) => {
                    trace.note(|| Stage::Failed(error.to_string()));
                    if !Box::pin(self.report(name, &error, policy)).await {
                        unfinished.since = None;
                        return Err(self.raise(name, error));
                    }
                }
            }
        }
    }

    async fn open_step<'a>(&'a self, name: &'a str) -> Result<impl Send + Sync, Error> {
        self.check_unlocked()?;
        let twice = || {
            Error::invalid(format!(
                "the job runs the step {name:?} twice at once; give each its own name"
            ))
        };
        Ok(self
            .or_abort(self.branches.open_step(name).ok_or_else(twice))
            .await)
    }

    pub(super) fn encode<R: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        result: &R,
    ) -> Result<State, Error> {
        to_json(result, VERSION).map_err(|error| self.attempt.cannot_store(name, error))
    }

    async fn begin(&self, name: &str) -> Step<State> {
        let mut transaction = self.open().await;
        let step = self
            .steps(&mut transaction)
            .begin_or_replay(&self.attempt, name)
            .await;
        self.commit(transaction, step).await
    }

    async fn finish(&self, name: &str, result: Result<State, Error>) {
        let result = self.or_abort(result).await;
        let mut transaction = self.open().await;
        let finished = self
            .steps(&mut transaction)
            .finish_step(&self.attempt, name, result)
            .await;
        self.commit(transaction, finished).await;
        self.attempt.note_progress();
    }

    /// Tells the owner of an action's error. Returns whether the policy retries the step.
    async fn report(&self, name: &str, error: &BoxError, policy: Option<RetryPolicy>) -> bool {
        if !self.shell.gateway.has_workflows() {
            return false;
        }
        let stored = (!error.is::<NotYet>()).then(|| self.error_types.store(error));
        let policy = policy.filter(|_| reason_to_give_up(error).is_none());
        // One at a time, so that the job can drop a second step that fails before its error is noted.
        let _turn = self.reporting.lock().await;
        if let (Some(stored), None) = (&stored, policy) {
            self.attempt.note_error(name, stored.clone());
            return false;
        }
        let mut transaction = self.open().await;
        let is_retried = self
            .steps(&mut transaction)
            .fail_step(&self.attempt, name, stored, policy)
            .await;
        self.commit(transaction, is_retried).await
    }

    async fn replay(&self, name: &str, mut stored: StoredError) -> BoxError {
        if let Some(after) = cut_off_after(&stored) {
            let _dropped = OnDrop(|| self.remember(name, None));
            self.shell
                .node
                .environment()
                .sleep(after + CUT_OFF_MARGIN)
                .await;
            stored.data.clear();
        }
        // The other branches replay their steps first, because this error may cut them off.
        self.commit(self.open().await, Ok(())).await;
        self.shell.node.environment().sleep(SETTLING_TIME).await;
        let unreadable = || {
            Error::new(
                ErrorKind::Unreadable,
                format!(
                    "the stored error of the step {name:?} cannot be read; keep its type registered with `Kind::step_error`"
                ),
            )
        };
        let error = self
            .or_abort(self.error_types.load(stored).ok_or_else(unreadable))
            .await;
        self.raise(name, error)
    }

    /// Remembers an error, to recognise it if it ends the attempt.
    fn raise(&self, name: &str, error: BoxError) -> BoxError {
        self.remember(name, Some(shortened(&error.to_string())));
        error
    }

    fn remember(&self, name: &str, text: Option<String>) {
        let mut raised = lock(&self.raised);
        raised.retain(|(step, _)| step != name);
        raised.push((name.to_owned(), text));
    }
}
