//! The steps of a [`Job`].

use std::future::pending;
use std::time::Duration;

use funk::internal::lock;
use funk::time::Time;
use funk_history::trace::{Source, Stage};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::branches::OnDrop;
use super::errors::{Raised, StepTimeout, address_of, cut_off, cut_off_after, reason_to_give_up};
use super::options::{StepOptions, StepTry};
use super::permit::Permit;
use super::turns::Turn;
use super::{Job, Run, Updated};
use crate::api::client::CAUSE;
use crate::api::collections::to_json;
use crate::api::entity::Entity;
use crate::api::kind::{BoxError, EntityState};
use crate::engine::jobs::attempt::AttemptState;
use crate::engine::jobs::position::Effects;
use crate::engine::jobs::tries::Plan;
use crate::format::json;
use crate::format::record::{RecordKey, State};
use crate::format::steps::{StoredError, step_row};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::Transaction;
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::steps::origin::{Caller, Origin};
use crate::shell::transaction::steps::results::Step;
use crate::types::error::{Error, ErrorKind};
use crate::types::retry::{RetryPolicy, shortened};
use crate::types::step_limit::Limit;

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
    /// That of `action`, as a [`StepError`](crate::StepError) with the same text, unless its type is [registered](crate::Kind::step_error).
    /// If the job handles it and continues, later attempts get it without running `action`. If the job returns it, the step runs again.
    /// If the job continues and returns it later, the job fails for good.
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
            .step(name, None, None, |own| {
                action.take().expect("only a policy retries")(own.id)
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
        mut action: impl FnMut(String) -> F,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        F: Future<Output = Result<R, E>>,
    {
        let options = StepOptions::new().policy(policy);
        self.run
            .step(name, None, Some(options), |own| action(own.id))
            .await
    }

    /// A [`step`](Self::step) with a timeout for each try, a function that decides about retries, a [`Limit`], or a migration. The action also gets the number of its try.
    ///
    /// # Errors
    ///
    /// That of the last try, which may be a [`StepTimeout`]. If the step is retried by itself and the job returns that error, the job fails for good.
    ///
    /// ```
    /// use std::time::Duration;
    /// use funk_state::{BoxError, Job, Retry, StepOptions};
    ///
    /// # async fn ship(id: String) -> Result<(), std::io::Error> { Ok(()) }
    /// async fn fulfil(job: Job<()>) -> Result<(), BoxError> {
    ///     let options = StepOptions::new()
    ///         .timeout(Duration::from_secs(30))
    ///         .retry(|_, number| if number < 5 { Retry::Backoff } else { Retry::Stop });
    ///     job.step_with_options("ship", options, |own| ship(own.id)).await
    /// }
    /// # let _ = funk_state::Kind::new("order").job("fulfil", fulfil);
    /// ```
    pub async fn step_with_options<R, E, F>(
        &self,
        name: &str,
        options: StepOptions<'_>,
        action: impl FnMut(StepTry) -> F,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        F: Future<Output = Result<R, E>>,
    {
        self.run.step(name, None, Some(options), action).await
    }

    /// A step that is a transaction on the entity. Its result is committed with its changes, so it takes effect exactly once.
    ///
    /// Unlike that of a plain [`update`](Self::update), its function does not run in a replay, which gets the stored result.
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
        let origin = run.origin(Caller::Update, None);
        if let Some(stored) = run.replayed_step(name).await {
            return Ok(run
                .or_abort(run.decode_result(&stored, None, json::decode_entry))
                .await);
        }
        let _open = run.open_step(name).await?;
        let (mut failure, mut turn) = (None, run.claim(None));
        let (is_nested, mut change) = (origin.caller == Caller::Try, Some(change));
        let updated = loop {
            let (own_error, own_turn, change) = (&mut failure, &mut turn, &mut change);
            let updated = self.transact(Some(name), move |mut entity| async move {
                let mut steps = entity.steps();
                steps
                    .reach_step(&run.attempt, name, origin.caller, is_nested, Effects::NONE)
                    .await?;
                let (step, number) = steps.begin_step(&run.attempt, name, origin, None).await?;
                *own_turn = run.claim(number);
                let try_number = match step {
                    Step::Done(stored) => {
                        return Ok(Some(Update::Stored(run.decode_result(
                            &stored,
                            None,
                            json::decode_entry,
                        )?)));
                    }
                    Step::Failed(error) => return Ok(Some(Update::Failed(error))),
                    Step::Early => return Ok(None),
                    Step::New(_, number) => number,
                    Step::Pending | Step::Lost => 1,
                };
                let change = change.take().expect("only an early step asks again");
                let span = run.span_of_try(name, try_number);
                let result = span.in_scope(|| change(&mut entity));
                span.end(result.as_ref());
                let result = result.map_err(|error| own_error.insert(error).to_string())?;
                let stored = run.encode(name, &result, run.version)?;
                let mut steps = entity.steps();
                *own_turn = run.claim(steps.finish_step(&run.attempt, name, stored).await?);
                Ok(Some(Update::New(result)))
            });
            let Updated(updated) = run.or_abort(updated.await).await;
            match updated.transpose() {
                Some(updated) => break updated,
                None => run.await_other_branches().await,
            }
        };
        if let Some(error) = failure {
            let (_, turn) = run.report(name, &error, None).await;
            turn.wait().await;
            return Err(run.raise_new(name, error));
        }
        let library_error = |error: BoxError| {
            *error
                .downcast::<Error>()
                .expect("the change has not failed")
        };
        let result = match run.or_abort(updated.map_err(library_error)).await {
            Update::New(result) => {
                run.attempt.note_progress(name);
                result
            }
            Update::Stored(result) => result,
            Update::Failed(error) => return Err(run.replay(name, error, turn).await),
        };
        turn.wait().await;
        Ok(result)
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
                .job_row(&attempt.name, &step_row(step))
                .await?
                .as_ref()
                .map(|stored| self.run.decode_result(stored, None, json::decode_plain))
                .transpose()
        };
        let result = read.await.map_err(|error| attempt.excuse(error))?;
        if result.is_some() {
            attempt.note_result_read(step);
        }
        Ok(result)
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
            .begun_id(&self.run.attempt, step)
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

/// Notes that the job has dropped a step before its outcome (rules W6 and W19).
struct Unfinished<'a> {
    run: &'a Run,
    name: &'a str,
    is_limited: bool,
    /// A race stores its winner, so its losers are not noted as cut off.
    is_raced: bool,
    since: Option<Time>,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let Run {
            attempt,
            shell,
            branches,
            ..
        } = self.run;
        let Some(since) = self.since else { return };
        if attempt.is_suspended() || branches.is_aborted() {
            return;
        }
        if self.is_raced {
            if mutated(Mutant::LoserKeepsPlace) {
                return;
            }
            attempt.update(|state| state.drop_loser(self.name));
        } else if !mutated(Mutant::CutOffStepRunsAgain) {
            let error = cut_off(shell.node.environment().now().since(since));
            attempt.update(|state| state.fail_step(self.name, error));
            self.run.remember(self.name, None);
        }
        if self.is_limited {
            attempt.update(|state| state.leave_place(self.name));
        }
    }
}

impl Run {
    /// A step without options needs none of the rules W6 to W10.
    pub(super) async fn step<R, E, F>(
        &self,
        name: &str,
        race: Option<&str>,
        options: Option<StepOptions<'_>>,
        mut action: impl FnMut(StepTry) -> F,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        F: Future<Output = Result<R, E>>,
    {
        let has_options = options.is_some();
        let options = options.unwrap_or_default();
        let origin = Origin {
            child: options.child.as_deref(),
            ..self.origin(Caller::Job, race)
        };
        let decode =
            |stored| self.decode_result(&stored, options.migrate.as_deref(), json::decode_entry);
        if let Some(stored) = self.replayed_step(name).await {
            return Ok(self.or_abort(decode(stored)).await);
        }
        let _open = self.open_step(name).await?;
        let environment = self.shell.node.environment();
        let called_at = environment.now();
        let mut unfinished = Unfinished {
            run: self,
            name,
            is_limited: options.limit.is_some(),
            is_raced: race.is_some(),
            since: Some(called_at),
        };
        loop {
            let (step, turn) = match self.use_permit(name, has_options) {
                Some(id) => (Step::New(id, 1), self.claim(None)),
                None => Box::pin(self.begin(name, origin, options.limit.as_deref())).await,
            };
            unfinished.since = matches!(step, Step::New(..) | Step::Pending).then_some(called_at);
            let (id, number) = match step {
                Step::New(id, number) => (id, number),
                Step::Done(stored) => {
                    turn.wait().await;
                    return Ok(self.or_abort(decode(stored)).await);
                }
                Step::Failed(error) => return Err(self.replay(name, error, turn).await),
                Step::Lost => return pending().await,
                Step::Early => {
                    self.await_other_branches().await;
                    continue;
                }
                Step::Pending => {
                    self.pause(|state| state.step_due_ms(name)).await;
                    continue;
                }
            };
            let trace = self.trace(Source::Step, Some(name));
            let entity = RecordKey::entity(&self.kind, &self.request.key).ok();
            let cause = self.attempt.cause_of_step(entity, &id, Some(name));
            let span = self.span_of_try(name, number);
            let start = || span.in_scope(|| action(StepTry { id, number }));
            let running = CAUSE.sync_scope(cause.clone(), start);
            let running = span.around(CAUSE.scope(cause, running));
            let outcome: Result<R, BoxError> = match options.timeout {
                None => running.await.map_err(Into::into),
                Some(timeout) => match environment.timeout(timeout, running).await {
                    Some(outcome) => outcome.map_err(Into::into),
                    None => Err(StepTimeout { timeout }.into()),
                },
            };
            match outcome.as_ref() {
                Err(error) if error.is::<NotYet>() => span.end_waiting(),
                outcome => span.end(outcome),
            }
            match outcome {
                Ok(result) => {
                    let stored = self.encode(name, &result, self.version);
                    trace.reach(|| Stage::Returned).await;
                    if let Ok(stored) = &stored {
                        trace.note(|| Stage::Writes(String::from_utf8_lossy(&stored.data).into()));
                    }
                    let turn = Box::pin(self.finish(name, stored)).await;
                    trace.reach(|| Stage::Committed).await;
                    unfinished.since = None;
                    turn.wait().await;
                    return Ok(result);
                }
                Err(error) => {
                    trace.note(|| Stage::Failed(error.to_string()));
                    let gives_up = reason_to_give_up(&error).is_some();
                    let plan = (!gives_up).then(|| options.plan(&error, number)).flatten();
                    let (is_retried, turn) = Box::pin(self.report(name, &error, plan)).await;
                    if !is_retried {
                        unfinished.since = None;
                        turn.wait().await;
                        return Err(self.raise_new(name, error));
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
        version: u32,
    ) -> Result<State, Error> {
        to_json(result, version).map_err(|error| self.attempt.cannot_store(Some(name), error))
    }

    async fn begin(
        &self,
        name: &str,
        origin: Origin<'_>,
        limit: Option<&Limit>,
    ) -> (Step<State>, Turn<'_>) {
        let begun = self.ask_to_begin(name, origin, limit).await;
        match limit.filter(|_| matches!(begun.0, Step::Pending)) {
            Some(own) if self.attempt.await_admission(name, own).await => {
                self.ask_to_begin(name, origin, limit).await
            }
            _ => begun,
        }
    }

    async fn ask_to_begin(
        &self,
        name: &str,
        origin: Origin<'_>,
        limit: Option<&Limit>,
    ) -> (Step<State>, Turn<'_>) {
        let (caller, is_nested) = (origin.caller, origin.caller == Caller::Try);
        let mut transaction = self.open().await;
        let mut steps = self.steps(&mut transaction);
        let reached = steps.reach_step(&self.attempt, name, caller, is_nested, Effects::NONE);
        let step = match reached.await {
            Ok(_) => steps.begin_step(&self.attempt, name, origin, limit).await,
            Err(error) => Err(error),
        };
        self.commit_outcome(transaction, step).await
    }

    /// Opens the transaction for the outcome of a step. A loser waits here until its race drops it.
    async fn open_for_outcome(&self, name: &str) -> Transaction {
        let transaction = self.open().await;
        if !self.attempt.is_loser(name) {
            return transaction;
        }
        drop(transaction);
        pending().await
    }

    async fn finish(&self, name: &str, result: Result<State, Error>) -> Turn<'_> {
        let result = self.or_abort(result).await;
        let mut transaction = self.open_for_outcome(name).await;
        let mut steps = self.steps(&mut transaction);
        let finished = async {
            let turn = self.claim(steps.finish_step(&self.attempt, name, result).await?);
            match self.marks_steps {
                true => Ok((None, turn)),
                false => Ok((steps.permit_next(&self.attempt, name).await?, turn)),
            }
        };
        let finished = finished.await;
        let (prefix, turn) = self.commit(transaction, finished).await;
        let since = self.shell.node.environment().now();
        *lock(&self.permit) = prefix.map(|prefix| Permit { prefix, since });
        self.attempt.note_progress(name);
        turn
    }

    /// Tells the owner of an action's error. Returns whether the plan retries the step.
    async fn report(&self, name: &str, error: &BoxError, plan: Option<Plan>) -> (bool, Turn<'_>) {
        let stored = (!error.is::<NotYet>()).then(|| self.error_types.store(error));
        if let (Some(stored), None, false) = (&stored, plan, self.attempt.is_loser(name)) {
            let noted = |state: &mut AttemptState| state.fail_step(name, stored.clone());
            return (false, self.claim(self.attempt.update(noted)));
        }
        let mut transaction = self.open_for_outcome(name).await;
        let is_retried = self
            .steps(&mut transaction)
            .fail_step(&self.attempt, name, stored, plan)
            .await;
        self.commit_outcome(transaction, is_retried).await
    }

    async fn replay(&self, name: &str, mut stored: StoredError, turn: Turn<'_>) -> BoxError {
        if let Some(after) = cut_off_after(&stored) {
            drop(turn);
            let _dropped = OnDrop(|| self.remember(name, None));
            self.shell
                .node
                .environment()
                .sleep(after + CUT_OFF_MARGIN)
                .await;
            stored.data.clear();
        } else {
            // The steps that this error has cut off must first get their own errors, which have no turn.
            self.settle().await;
            turn.wait().await;
        }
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

    /// The job gets what its later attempts will get (rule W6).
    fn raise_new(&self, name: &str, error: BoxError) -> BoxError {
        let types = &self.error_types;
        let copy = types.load(types.store(&error));
        let copy = copy.filter(|_| !mutated(Mutant::FirstErrorDiffers));
        self.raise(name, copy.unwrap_or(error))
    }

    /// Remembers an error, to recognise it if it ends the attempt.
    fn raise(&self, name: &str, error: BoxError) -> BoxError {
        self.remember(name, Some(&error));
        error
    }

    fn remember(&self, name: &str, error: Option<&BoxError>) {
        let own = Raised {
            step: name.to_owned(),
            text: error.map(|error| shortened(&error.to_string())),
            address: error.map_or(0, |error| address_of(&**error)),
        };
        let mut raised = lock(&self.raised);
        raised.retain(|other| other.step != name);
        raised.push(own);
    }
}
