//! [`Job`]: one attempt of long work for an entity.

mod branches;
pub(crate) mod children;
pub(crate) mod errors;
pub(super) mod handlers;
pub(crate) mod options;
mod outcomes;
mod permit;
mod replay;
mod steps;
mod turns;
pub(crate) mod unread;
pub(crate) mod waits;

use std::fmt;
use std::marker::PhantomData;
use std::panic::Location;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::lock;
use funk::typed::Message;
use funk_history::trace::{Handler, Source, Trace};
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use crate::api::client::{Ask, CAUSE, EntityClient};
use crate::api::collections::from_json;
use crate::api::entity::Entity;
use crate::api::kind::{BoxError, EntityState};
use crate::api::snapshot::Snapshot;
use crate::engine::jobs::position::{Effects, Verdict};
use crate::format::json::{self, Decode, Migrate, Versions};
use crate::format::record::{RecordKey, State};
use crate::format::runs::plain_name;
use crate::shell::Shell;
use crate::shell::execution::{Execution, Reply, Request};
use crate::shell::records::locking::Outcome;
use crate::shell::spans::{Work, WorkSpan};
use crate::shell::transaction::attempt::Attempt;
use crate::shell::transaction::steps::Steps;
use crate::shell::transaction::steps::origin::{Caller, InTurn, Origin};
use crate::shell::transaction::{Commit, Transaction};
use crate::types::error::Error;
use branches::Branches;
use errors::{ErrorTypes, Raised};

/// The version of signals, and of the results of jobs. The result of a step has the version of its job.
pub(super) const VERSION: u32 = 1;
/// How soon an early step or wait asks again (rule W31).
const EARLY_INTERVAL: Duration = Duration::from_millis(100);

fn decode<R: DeserializeOwned>(stored: &State) -> Result<R, Error> {
    from_json::<R, _>(stored, Versions::only(VERSION), json::decode_plain)
}

/// Reads the argument or the result of a run.
pub(super) fn decode_bytes<R: DeserializeOwned>(data: Bytes) -> Result<R, Error> {
    let version = VERSION;
    decode(&State { version, data })
}

/// Whether the running code belongs to the action of a step.
pub(super) fn is_in_step() -> bool {
    CAUSE.try_with(|_| ()).is_ok()
}

/// One attempt of a job that [`Entity::start_job`] has started. It holds no lock, and may run for any time.
///
/// Its future is dropped when the job is cancelled, its shard moves, its node has no lease for 5 s, or the store stays down. From then on it
/// can commit nothing. During a shorter expiry of the lease it is not polled.
///
/// Unless it was cancelled, a new attempt starts from the beginning, so read the saved progress first, or use [steps](Self::step).
///
/// ```
/// use funk_state::{BoxError, Job};
///
/// # async fn render(page: u32) {}
/// async fn render_book(job: Job<u32>) -> Result<(), BoxError> {
///     for page in job.snapshot().await?.into_inner()..300 {
///         render(page).await;
///         job.update(async move |mut done| {
///             *done = page + 1;
///             Ok(())
///         })
///         .await?;
///     }
///     Ok(())
/// }
/// # let _ = funk_state::Kind::new("book").on_job(render_book);
/// ```
pub struct Job<T> {
    run: Arc<Run>,
    state: PhantomData<fn() -> T>,
}

/// A [`Job`] without the type of its state.
struct Run {
    shell: Arc<Shell>,
    request: Request,
    attempt: Arc<Attempt>,
    kind: String,
    branches: Branches,
    replay: Mutex<replay::Replay>,
    turns: Mutex<turns::Turns>,
    error_types: Arc<ErrorTypes>,
    /// The version of the job's code.
    version: u32,
    marks_steps: bool,
    permit: Mutex<Option<permit::Permit>>,
    /// Each step that has failed, with the text of its last error, oldest first. One that was cut off has no text.
    raised: Mutex<Vec<Raised>>,
}

impl<T> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Job({:?} of {:?})",
            self.run.attempt.name, self.run.request.key
        )
    }
}

/// Lets an `async move` closure handle jobs. Each attempt gets a clone of what it has captured, as an axum handler does.
///
/// ```
/// use funk_state::{Kind, cloned};
///
/// let address = "https://bank.example".to_owned();
/// let orders = Kind::<u64>::new("order").job("charge", cloned(async move |job| {
///     println!("{} calls {address}", job.name());
///     Ok(())
/// }));
/// ```
pub fn cloned<T, F>(handler: impl FnOnce(Job<T>) -> F + Clone) -> impl Fn(Job<T>) -> F
where
    F: Future<Output = Result<(), BoxError>>,
{
    move |job| handler.clone()(job)
}

struct Updated<R>(Result<R, BoxError>);

impl<R> Reply for Updated<R> {
    fn is_success(&self) -> bool {
        self.0.is_ok()
    }

    fn record(&self) -> Option<Bytes> {
        None
    }

    fn failure(&self) -> String {
        self.0
            .as_ref()
            .err()
            .map(ToString::to_string)
            .unwrap_or_default()
    }
}

impl<T: EntityState> Job<T> {
    /// The name under which it was started. That of a [run](crate::JobFunction) is the name of its function.
    pub fn name(&self) -> &str {
        plain_name(&self.run.attempt.name)
    }

    /// The id by which others signal or cancel this job, if it is a [run](crate::JobFunction).
    pub fn run_id(&self) -> Option<&str> {
        let attempt = &self.run.attempt;
        attempt.run.as_ref().map(|_| &*attempt.name)
    }

    /// The number of this attempt, from 1. It rises with each failure or crash, but not with a move. After a wait or a new result of a step it counts anew.
    pub fn attempt(&self) -> u32 {
        self.run.attempt.number
    }

    /// The [version](crate::Kind::job_version) of the code under which the job began.
    pub fn version(&self) -> u32 {
        self.run.attempt.version.unwrap_or(self.run.version)
    }

    /// Its entity's key.
    pub fn key(&self) -> &Bytes {
        &self.run.request.key
    }

    /// The value of this type that the program has [shared](crate::EntitiesBuilder::dependency) with its handlers.
    ///
    /// # Panics
    ///
    /// If there is none.
    #[track_caller]
    pub fn dependency<D: Clone + 'static>(&self) -> D {
        self.run.shell.kinds.dependency()
    }

    /// The argument of a [run](crate::JobFunction), for the [handler of its failure](crate::Kind::on_job_failed). Any other job has `null`.
    ///
    /// # Errors
    ///
    /// If it has another type.
    pub fn argument<A: DeserializeOwned>(&self) -> Result<A, Error> {
        decode_bytes(self.run.attempt.argument().unwrap_or("null".into()))
    }

    /// Reads the entity without its lock. Cancel safe.
    ///
    /// Outside a step, a later attempt gets the same as this one, once the job has gone on to a step or a wait. So it takes the same path.
    /// A job without steps and waits always gets the present entity, with all that earlier attempts have committed.
    ///
    /// # Errors
    ///
    /// If the entity is unavailable or unreadable.
    pub async fn snapshot(&self) -> Result<Snapshot<T>, Error> {
        let (run, attempt) = (&self.run, &self.run.attempt);
        let snapshot = Snapshot::of(&run.shell, &run.request, Some(attempt.clone())).await;
        let mut snapshot = snapshot.map_err(|error| attempt.excuse(error))?;
        snapshot.observer = Some(attempt.clone());
        if !is_in_step() {
            attempt.note_read();
            // The next step must commit this read before it runs.
            lock(&run.permit).take();
        }
        Ok(snapshot)
    }

    /// Sends a message to any entity, also its own. No lock is held meanwhile.
    ///
    /// It takes effect once, as [`Entity::ask`] does, also outside a [step](Self::step). So each attempt must send the same message.
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        let ask = EntityClient::of_shell(&self.run.shell).ask(key, message);
        if is_in_step() {
            return ask;
        }
        ask.or_caused_by(self.run.attempt.cause_of_own_call())
    }

    /// Like [`ask`](Self::ask), with a borrowed key.
    pub fn ask_ref<M: Message>(&self, key: impl AsRef<[u8]>, message: M) -> Ask<M> {
        self.ask(Bytes::copy_from_slice(key.as_ref()), message)
    }

    /// Runs a transaction on the entity, and waits until it is durable. If the future is dropped, it may still be committed.
    ///
    /// Outside a step it takes effect once: a later attempt runs `change` on the entity as this one has found it, and discards its changes.
    /// The exception is a job that has read the entity, and has had no step or wait. It may continue from saved progress, so it commits.
    ///
    /// To end the job in the same commit as its result, call [`Entity::cancel_job`] in the last one.
    ///
    /// # Errors
    ///
    /// That of `change`, whose changes are then discarded, or an [`Error`]: [`Cancelled`](crate::ErrorKind::Cancelled) if this attempt
    /// has ended. A step, a wait or another update inside `change` fails with [`Invalid`](crate::ErrorKind::Invalid).
    #[track_caller]
    pub fn update<R, F>(
        &self,
        change: impl FnOnce(Entity<T>) -> F,
    ) -> impl Future<Output = Result<R, BoxError>>
    where
        F: Future<Output = Result<R, BoxError>>,
    {
        self.update_at(Location::caller(), change)
    }

    async fn update_at<R, F>(
        &self,
        location: &'static Location<'static>,
        change: impl FnOnce(Entity<T>) -> F,
    ) -> Result<R, BoxError>
    where
        F: Future<Output = Result<R, BoxError>>,
    {
        let (run, attempt) = (&*self.run, &*self.run.attempt);
        run.check_unlocked()?;
        let _open = run.branches.open();
        let is_own = !is_in_step();
        let seen = is_own.then(|| lock(&run.turns).seen());
        let updated = self.transact(None, |mut entity: Entity<T>| async move {
            entity.steps().note_going_on(attempt).await?;
            if attempt.read(|state| state.has_unstored()) {
                entity.steps().store_notes(attempt, None).await?;
            }
            if attempt.read(|state| !state.errors.is_empty()) {
                entity.steps().note_acting(attempt, seen, None).await?;
            }
            if !is_own {
                return change(entity).await;
            }
            let is_old = entity.observe(run.attempt.clone())?;
            let result = change(entity).await;
            if result.is_ok() || Execution::required()?.keeps_changes() {
                run.discard_if_replayed(location, is_old).await?;
            }
            result
        });
        let updated = updated.await;
        run.or_abort(attempt.check_running()).await;
        // A job that gets a value from its entity may continue from saved progress.
        if is_own && size_of::<R>() > 0 {
            attempt.note_read();
        }
        updated.map_err(|error| attempt.excuse(error))?.0
    }

    async fn transact<R, F>(
        &self,
        step: Option<&str>,
        change: impl FnOnce(Entity<T>) -> F,
    ) -> Result<Updated<R>, Error>
    where
        F: Future<Output = Result<R, BoxError>>,
    {
        // This commit may cancel or replace the job.
        lock(&self.run.permit).take();
        let trace = self.run.trace(Source::Update, step);
        let mut handler = Some(async { Ok(Updated(change(Entity::current().await?).await)) });
        match self
            .run
            .shell
            .execute(self.run.request.clone(), &trace, move || handler.take())
            .await?
        {
            Outcome::New(updated) => Ok(updated),
            Outcome::Replayed(_) => unreachable!("the request has no identity"),
        }
    }

    /// In the [handler of a failure](crate::Kind::on_job_failed): keeps the job's steps when the handler ends, so that it can be [resumed](Entity::resume_job).
    ///
    /// Use it if the handler only notifies someone. A job must not be resumed after its steps have been undone.
    ///
    /// # Errors
    ///
    /// Inside [`update`](Self::update). Outside that handler it ends the attempt.
    pub async fn keep_steps(&self) -> Result<(), Error> {
        self.run.check_unlocked()?;
        self.run.keep_steps().await;
        Ok(())
    }

    /// Why the job has failed for good, if it has.
    pub(super) fn failure(&self) -> Option<String> {
        self.run.attempt.failure.clone()
    }
}

impl Run {
    fn trace(&self, source: Source, step: Option<&str>) -> Trace {
        Trace::begin(|| {
            let job = &self.attempt.name;
            let name = step.map_or_else(|| job.clone(), |step| format!("{job}/{step}"));
            Handler::new(source, &self.kind, name).on(&self.request.key, self.attempt.number)
        })
    }

    /// The span of a try that runs. A replayed step has none.
    fn span_of_try(&self, step: &str, number: u32) -> WorkSpan {
        let (job, entity) = (&self.attempt.name, (&*self.kind, &*self.request.key));
        let work = Work::Step { job, step, number };
        WorkSpan::new(&self.shell.node, work, entity, self.attempt.number)
    }

    /// Rule W23: discards the changes of the running update if an earlier attempt has committed them.
    ///
    /// `is_old` says whether it has got an earlier state than the present one.
    async fn discard_if_replayed(
        &self,
        location: &Location<'_>,
        is_old: bool,
    ) -> Result<(), Error> {
        let execution = Execution::required()?;
        let Some(mut draft) = execution.take_draft()? else {
            return Ok(());
        };
        let effects = Effects {
            changes: 1,
            writes: 1,
            fingerprint: xxh3_64(location.to_string().as_bytes()),
        };
        let mut steps = draft.steps(&self.shell.records);
        if steps.reach_commit(&self.attempt, effects).await? == Verdict::Commit {
            if is_old {
                let reason = "a new update has got the entity as an earlier attempt has read it; in parallel branches and in new code, use update_once";
                return Err(self.attempt.halt(reason.to_owned()));
            }
            execution.give_back(Some(Box::new(|| Ok(draft))));
        }
        Ok(())
    }

    /// Ends the attempt after an error. A job that caught it would continue as if a step had failed, or a wait were over.
    async fn or_abort<R>(&self, result: Result<R, Error>) -> R {
        let error = match result {
            Ok(value) => return value,
            Err(error) => self.attempt.excuse(error),
        };
        self.branches.abort(error.to_string()).await
    }

    /// Rule W31: lets the other branches run before an early step or wait asks again.
    async fn await_other_branches(&self) {
        self.shell.node.environment().sleep(EARLY_INTERVAL).await;
    }

    async fn open(&self) -> Transaction {
        lock(&self.permit).take();
        let opened = Box::pin(async {
            let entity = RecordKey::entity(&self.kind, &self.request.key)?;
            Transaction::open(
                &self.shell.records,
                self.request.owned,
                &entity,
                self.request.duty.as_deref(),
            )
            .await
        });
        self.or_abort(opened.await).await
    }

    fn steps<'a>(&'a self, transaction: &'a mut Transaction) -> Steps<'a> {
        transaction.draft_mut().steps(&self.shell.records)
    }

    /// Commits a transaction if its operation has succeeded, and returns the result of that.
    async fn commit<R>(&self, transaction: Transaction, result: Result<R, Error>) -> R {
        let committed = Box::pin(async move {
            let result = result?;
            let commit = Commit::for_duty(self.request.duty.as_deref());
            transaction
                .commit(&self.shell.records, commit)
                .await
                .map(|()| result)
        });
        self.or_abort(committed.await).await
    }

    /// Like [`commit`](Self::commit), for an operation that yields an outcome.
    async fn commit_outcome<R>(
        &self,
        transaction: Transaction,
        result: Result<InTurn<R>, Error>,
    ) -> (R, turns::Turn<'_>) {
        let result = result.map(|(outcome, turn)| (outcome, self.claim(turn)));
        self.commit(transaction, result).await
    }

    /// Describes the running code to the owner. `caller` applies unless that code belongs to a try.
    fn origin<'a>(&self, caller: Caller, race: Option<&'a str>) -> Origin<'a> {
        Origin {
            caller: if is_in_step() { Caller::Try } else { caller },
            race,
            seen: Some(lock(&self.turns).seen()),
            child: None,
        }
    }

    async fn keep_steps(&self) {
        let _open = self.branches.open();
        let mut transaction = self.open().await;
        let kept = self.steps(&mut transaction).keep_steps(&self.attempt);
        self.commit(transaction, kept).await;
    }

    /// Reads the result of a step. One of a later version of the job is unreadable.
    fn decode_result<R>(
        &self,
        stored: &State,
        migrate: Option<&Migrate<'_>>,
        decode: Decode<R>,
    ) -> Result<R, Error> {
        let version = match migrate {
            Some(_) => self.version,
            None => self.version.min(stored.version),
        };
        let versions = Versions {
            migrate,
            ..Versions::only(version)
        };
        from_json::<R, _>(stored, versions, decode)
    }

    /// Inside [`Job::update`], whatever needs the entity's lock would wait for itself.
    fn check_unlocked(&self) -> Result<(), Error> {
        match Execution::current().is_some_and(|outer| outer.request.key == self.request.key) {
            false => Ok(()),
            true => Err(Error::invalid(
                "a step, a wait or an update cannot run inside `Job::update`, which has locked the entity; move it outside, or use `Job::update_once`",
            )),
        }
    }
}
