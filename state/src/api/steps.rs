//! The steps and waits of a [`Job`], and the handlers of a kind's jobs.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use funk::transport::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::collections::{from_json, to_json};
use crate::api::entity::Entity;
use crate::api::job::Job;
use crate::api::kind::{BoxError, EntityState};
use crate::engine::jobs::Failed;
use crate::format::record::{RecordKey, State};
use crate::format::steps::{Wait, step_row};
use crate::shell::Shell;
use crate::shell::execution::Request;
use crate::shell::registry::RunJob;
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::Attempt;
use crate::shell::transaction::steps::{Step, Steps, Waited};
use crate::shell::transaction::{Commit, Transaction};
use crate::types::error::Error;
use crate::types::retry::GiveUp;

/// The version of results and signals. They have no migrations: a step whose type changes gets a new name.
pub(super) const VERSION: u32 = 1;

fn decode<R: DeserializeOwned>(stored: &State) -> Result<R, Error> {
    from_json(
        stored,
        VERSION,
        None::<fn(u32, Value) -> Result<Value, BoxError>>,
    )
}

/// Each step, wait and sleep of a job has a name of its own, by which later attempts find its outcome. Using one twice is an error.
///
/// Beside the errors that they name, all these fail if the store is unavailable or full, if a [limit](crate::limits) is exceeded, or
/// while some node runs a release without steps. Return such errors with `?`.
impl<T: EntityState> Job<T> {
    /// Runs `action` and stores its result, unless an earlier attempt has stored one. Then it returns that.
    ///
    /// An action that fails or is cut off runs again. It gets an id of 32 hexadecimal digits that is the same each time, and belongs to
    /// no other step: pass it to the outside service as an idempotency key. Dropping the future counts as being cut off.
    ///
    /// # Errors
    ///
    /// That of `action`, which is not stored. Also if the result cannot be stored as JSON, or the stored one has another type.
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
        let id = match self.begin(name).await? {
            Step::Done(stored) => return Ok(decode(&stored)?),
            Step::New(id) => id,
        };
        let result = action(id).await.map_err(Into::into)?;
        let stored = to_json(&result, VERSION)?;
        self.finish(name, stored).await?;
        Ok(result)
    }

    /// A step that is a transaction on the entity. Its result is committed with its changes, so it takes effect exactly once.
    ///
    /// A plain [`update`](Self::update) runs again in each attempt, also after each wait.
    ///
    /// # Errors
    ///
    /// Those of [`update`](Self::update) and [`step`](Self::step).
    pub async fn update_once<R>(
        &self,
        name: &str,
        change: impl FnOnce(&mut Entity<T>) -> Result<R, BoxError>,
    ) -> Result<R, BoxError>
    where
        R: Serialize + DeserializeOwned,
    {
        let (attempt, mut is_recorded) = (&*self.attempt, false);
        let recorded = &mut is_recorded;
        let result = self.update(move |mut entity| async move {
            let begun = entity.steps().begin(attempt, name).await;
            if let Step::Done(stored) = begun.map_err(|error| attempt.excuse(error))? {
                return Ok(decode(&stored)?);
            }
            let result = change(&mut entity)?;
            let stored = to_json(&result, VERSION)?;
            entity.steps().finish(attempt, name, stored).await?;
            *recorded = true;
            Ok(result)
        });
        let result = result.await;
        if result.is_err() && is_recorded {
            attempt.unmark(name);
        }
        result
    }

    /// The stored result of a step, if it has one. It runs nothing, so a [failure's handler](crate::Kind::on_job_failed) can find out
    /// what to undo. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the result has another type.
    pub async fn result<R: DeserializeOwned>(&self, step: &str) -> Result<Option<R>, Error> {
        let (shell, owned, entity) = (&*self.shell, self.request.owned, self.entity()?);
        let excuse = |error| self.attempt.excuse(error);
        let content = shell
            .records
            .snapshot(owned, &entity)
            .await
            .map_err(excuse)?;
        let reader = Reader::unlocked(&shell.records, owned, &entity, &content);
        let stored = reader
            .job_row(self.name(), &step_row(step))
            .await
            .map_err(excuse)?;
        stored.as_ref().map(decode).transpose()
    }

    /// Returns the [signal](Entity::signal_job) with this name, or `None` if `timeout` has passed first. Later attempts get the same.
    ///
    /// The timeout counts from the first attempt that gets here. Pass `Duration::MAX` for none.
    ///
    /// If it has to wait, **the job's future is dropped**, with anything that runs beside the wait. The job then holds no task and no
    /// place, and later starts again from its first line.
    ///
    /// # Errors
    ///
    /// If the signal has another type.
    pub async fn wait_for<S: DeserializeOwned>(
        &self,
        name: &str,
        timeout: Duration,
    ) -> Result<Option<S>, Error> {
        let signal = self.wait(name, true, timeout).await?;
        signal.as_ref().map(decode).transpose()
    }

    /// Waits for a time, in the same way as [`wait_for`](Self::wait_for).
    ///
    /// # Errors
    ///
    /// Only those that all steps have.
    pub async fn sleep(&self, name: &str, duration: Duration) -> Result<(), Error> {
        self.wait(name, false, duration).await.map(drop)
    }

    fn entity(&self) -> Result<RecordKey, Error> {
        RecordKey::entity(&self.shell.kinds.schema::<T>()?.name, self.key())
    }

    async fn open(&self) -> Result<Transaction, Error> {
        self.check_unlocked()?;
        let (entity, request) = (self.entity()?, &self.request);
        Transaction::open(
            &self.shell.records,
            request.owned,
            &entity,
            request.duty.as_deref(),
        )
        .await
    }

    fn steps<'a>(&'a self, transaction: &'a mut Transaction) -> Steps<'a> {
        transaction.draft_mut().steps(&self.shell.records)
    }

    async fn commit(&self, transaction: Transaction) -> Result<(), Error> {
        let commit = Commit::for_duty(self.request.duty.as_deref());
        transaction.commit(&self.shell.records, commit).await
    }

    async fn begin(&self, name: &str) -> Result<Step<State>, Error> {
        let begun = async {
            let mut transaction = self.open().await?;
            let step = self
                .steps(&mut transaction)
                .begin(&self.attempt, name)
                .await?;
            self.commit(transaction).await.map(|()| step)
        };
        let begun = Box::pin(begun).await;
        begun.map_err(|error| self.attempt.excuse(error))
    }

    async fn finish(&self, name: &str, result: State) -> Result<(), Error> {
        let finished = async {
            let mut transaction = self.open().await?;
            self.steps(&mut transaction)
                .finish(&self.attempt, name, result)
                .await?;
            let committed = self.commit(transaction).await;
            committed.inspect_err(|_| self.attempt.unmark(name))
        };
        let finished = Box::pin(finished).await;
        finished.map_err(|error| self.attempt.excuse(error))
    }

    async fn wait(
        &self,
        name: &str,
        takes_signal: bool,
        timeout: Duration,
    ) -> Result<Option<State>, Error> {
        let wait = Wait {
            name: name.to_owned(),
            takes_signal,
            until_ms: crate::later(self.shell.node.now_ms(), timeout),
        };
        let waited = async {
            let mut transaction = self.open().await?;
            let waited = self
                .steps(&mut transaction)
                .wait(&self.attempt, wait)
                .await?;
            self.commit(transaction).await.map(|()| waited)
        };
        let waited = Box::pin(waited).await;
        match waited.map_err(|error| self.attempt.excuse(error))? {
            Waited::Signal(value) => Ok(Some(value)),
            Waited::TimedOut => Ok(None),
            // The owner drops the attempt when it sees the commit.
            Waited::Pending => std::future::pending().await,
        }
    }
}

type Handler<T> = Box<dyn Fn(Job<T>) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// The handlers of a kind's jobs.
pub(super) struct Jobs<T> {
    pub(super) named: BTreeMap<String, Handler<T>>,
    pub(super) others: Option<Handler<T>>,
    pub(super) failed: Option<Handler<T>>,
}

impl<T: EntityState> Jobs<T> {
    pub(super) fn new() -> Self {
        Self {
            named: BTreeMap::new(),
            others: None,
            failed: None,
        }
    }

    pub(super) fn erase(self) -> Box<RunJob> {
        Box::new(move |shell, request, attempt| self.start(shell, request, attempt))
    }

    fn start(
        &self,
        shell: Arc<Shell>,
        request: Request,
        attempt: Arc<Attempt>,
    ) -> BoxFuture<'static, Result<(), String>> {
        // Rule W3: a later version of the program may know the job, and how to compensate for it.
        let Some(own) = self.named.get(&attempt.name).or(self.others.as_ref()) else {
            attempt.fails(Failed::Excusably);
            let reason = "its kind has no `on_job` handler, and no `job` of its name";
            return Box::pin(std::future::ready(Err(reason.to_owned())));
        };
        let handler = match attempt.failure {
            Some(_) => self.failed.as_ref(),
            None => Some(own),
        };
        let running = handler.map(|handler| {
            handler(Job {
                shell,
                request,
                attempt: attempt.clone(),
                state: PhantomData,
            })
        });
        Box::pin(async move {
            let error = match running {
                Some(running) => running.await.err(),
                None => None,
            };
            let Some(error) = error else { return Ok(()) };
            let first: &(dyn StdError + 'static) = &*error;
            let mut causes = std::iter::successors(Some(first), |&error| error.source());
            if let Some(cause) = causes.find(|cause| cause.is::<GiveUp>()) {
                attempt.give_up(cause.to_string());
            }
            Err(attempt.given_up().unwrap_or_else(|| error.to_string()))
        })
    }
}
