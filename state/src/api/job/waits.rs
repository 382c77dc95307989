//! The waits, sleeps and races of a [`Job`].

use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use funk::transport::BoxFuture;
use futures_util::future::{maybe_done, select_all};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use super::branches::OnDrop;
use super::options::{StepOptions, StepTry};
use super::turns::Turn;
use super::{Job, Run, VERSION, decode};
use crate::api::kind::{BoxError, EntityState};
use crate::engine::jobs::attempt::AttemptState;
use crate::engine::jobs::position::Effects;
use crate::format::record::State;
use crate::format::steps::Source;
use crate::shell::transaction::steps::origin::{Caller, Origin};
use crate::shell::transaction::steps::waits::{Awaited, Waited};
use crate::types::error::{Error, ErrorKind};

/// A value with its name: the winner of a [`Race`], or an [unread signal](crate::Entity::take_unread_signals).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Named {
    /// The name of the signal, event or step.
    pub name: String,
    pub(in crate::api) value: State,
}

impl Named {
    /// Decodes the value.
    ///
    /// # Errors
    ///
    /// If it has another type. A job that returns this error uses up no attempt.
    pub fn value<V: DeserializeOwned>(&self) -> Result<V, Error> {
        decode(&self.value)
    }
}

/// Branches of a job can wait at the same time, each under a name of its own. For the first of several, use a [`race`](Self::race).
///
/// If a wait has no outcome and no step runs, **the job's future is dropped**. The job then holds no task and no place, and later starts
/// again from its first line. A timeout counts from the first attempt that gets there. Pass `Duration::MAX` for none.
impl<T: EntityState> Job<T> {
    /// Returns the [signal](crate::Entity::signal_job) with this name, or `None` if `timeout` has passed first. Later attempts get the same.
    ///
    /// # Errors
    ///
    /// Inside [`update`](Self::update).
    pub async fn wait_for<S: DeserializeOwned>(
        &self,
        name: &str,
        timeout: Duration,
    ) -> Result<Option<S>, Error> {
        self.run.receive(name, Awaited::Signal, timeout).await
    }

    /// Returns the next [event](crate::Entity::send_event) with this name, or `None` if `timeout` has passed first. Call it in a loop.
    ///
    /// # Errors
    ///
    /// Inside [`update`](Self::update).
    pub async fn next_event<S: DeserializeOwned>(
        &self,
        name: &str,
        timeout: Duration,
    ) -> Result<Option<S>, Error> {
        self.run.receive(name, Awaited::Event, timeout).await
    }

    /// Waits for a time.
    ///
    /// # Errors
    ///
    /// Inside [`update`](Self::update).
    pub async fn sleep(&self, name: &str, duration: Duration) -> Result<(), Error> {
        self.run
            .receive::<()>(name, Awaited::Time, duration)
            .await
            .map(drop)
    }

    /// Waits for the first of several signals, events and steps, or for a time. Later attempts get the same winner.
    ///
    /// ```
    /// # use funk_state::{BoxError, Job};
    /// # const DAY: std::time::Duration = std::time::Duration::from_secs(86_400);
    /// async fn is_approved(job: &Job<()>) -> Result<bool, BoxError> {
    ///     let winner = job.race("decision").signal("approve").signal("reject").timeout(DAY).await?;
    ///     Ok(winner.is_some_and(|winner| winner.name == "approve"))
    /// }
    /// ```
    pub fn race(&self, name: &str) -> Race<'_> {
        Race {
            run: &self.run,
            name: name.to_owned(),
            sources: Vec::new(),
            steps: Vec::new(),
            timeout: Duration::MAX,
        }
    }
}

/// Yields its winner when it is awaited, or `None` after its timeout. Made by [`Job::race`].
///
/// A step that fails first makes it fail. Steps that lose are cut off, and signals and events that lose stay for a later wait.
#[must_use = "nothing happens until this is awaited"]
pub struct Race<'a> {
    run: &'a Run,
    name: String,
    sources: Vec<Source>,
    steps: Vec<(String, BoxFuture<'a, Result<State, BoxError>>)>,
    timeout: Duration,
}

impl fmt::Debug for Race<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Race({:?} of {:?})", self.name, self.sources)
    }
}

impl<'a> Race<'a> {
    /// Adds a signal. One that the job has received before wins at once.
    pub fn signal(mut self, name: &str) -> Self {
        self.sources.push(Source::Signal(name.to_owned()));
        self
    }

    /// Adds the next event with this name.
    pub fn event(mut self, name: &str) -> Self {
        self.sources.push(Source::Event(name.to_owned()));
        self
    }

    /// Adds a [step](Job::step).
    pub fn step<R, E, F>(self, name: &str, action: impl FnOnce(String) -> F + Send + 'a) -> Self
    where
        R: Serialize + DeserializeOwned + Send + 'a,
        E: Into<BoxError> + 'a,
        F: Future<Output = Result<R, E>> + Send + 'a,
    {
        let mut action = Some(action);
        self.add_step(name, None, move |own| {
            action.take().expect("only a policy retries")(own.id)
        })
    }

    /// Adds a [step with options](Job::step_with_options). If it is retried by itself, only the error of its last try fails the race.
    pub fn step_with_options<R, E, F>(
        self,
        name: &str,
        options: StepOptions<'a>,
        action: impl FnMut(StepTry) -> F + Send + 'a,
    ) -> Self
    where
        R: Serialize + DeserializeOwned + Send + 'a,
        E: Into<BoxError> + 'a,
        F: Future<Output = Result<R, E>> + Send + 'a,
    {
        self.add_step(name, Some(options), action)
    }

    /// Adds a [child](Job::run). If it loses, it is aborted, unless it is detached.
    pub fn child<R: Serialize + DeserializeOwned + Send + 'a>(
        self,
        child: super::children::ChildRun<'a, R>,
    ) -> Self {
        let (name, race) = (child.step().to_owned(), self.name.clone());
        self.add(&name, async move { child.outcome(Some(&race)).await })
    }

    fn add_step<R, E, F>(
        self,
        name: &str,
        options: Option<StepOptions<'a>>,
        action: impl FnMut(StepTry) -> F + Send + 'a,
    ) -> Self
    where
        R: Serialize + DeserializeOwned + Send + 'a,
        E: Into<BoxError> + 'a,
        F: Future<Output = Result<R, E>> + Send + 'a,
    {
        let (run, own, race) = (self.run, name.to_owned(), self.name.clone());
        self.add(name, async move {
            run.step(&own, Some(&race), options, action).await
        })
    }

    fn add<R: Serialize + DeserializeOwned>(
        mut self,
        name: &str,
        step: impl Future<Output = Result<R, BoxError>> + Send + 'a,
    ) -> Self {
        let (run, own) = (self.run, name.to_owned());
        let step = async move { Ok(run.encode(&own, &step.await?, VERSION)?) };
        self.sources.push(Source::Step(name.to_owned()));
        self.steps.push((name.to_owned(), Box::pin(step)));
        self
    }

    /// Adds a time. Of several, the earliest counts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = self.timeout.min(timeout);
        self
    }

    async fn decide(self) -> Result<Option<Named>, BoxError> {
        let run = self.run;
        let mut steps = Vec::new();
        for (name, step) in self.steps {
            steps.push((name, maybe_done(step)));
        }
        let has_ended = Notify::new();
        // All steps are polled until the race is decided, because one of them may hold the entity's lock.
        let beside = async {
            let mut running = Vec::new();
            for (_, step) in &mut steps {
                running.push(step);
            }
            while !running.is_empty() {
                (_, _, running) = select_all(running).await;
                has_ended.notify_one();
            }
        };
        let awaited = Awaited::Race(self.sources);
        let (waited, turn) = run
            .wait(
                &self.name,
                awaited,
                self.timeout,
                Box::pin(beside),
                &has_ended,
            )
            .await?;
        steps.retain(|(step, _)| matches!(&waited, Waited::Step(winner) if winner == step));
        let name = match waited {
            Waited::Received(source, value) => {
                turn.wait().await;
                let name = source.name().to_owned();
                return Ok(Some(Named { name, value }));
            }
            Waited::Step(name) => name,
            Waited::TimedOut | Waited::Pending | Waited::Early => {
                turn.wait().await;
                return Ok(None);
            }
        };
        let unknown = || {
            Error::new(
                ErrorKind::Unreadable,
                format!(
                    "the step {name:?} has won the race {:?}, which no longer has it",
                    self.name
                ),
            )
        };
        let (name, mut winner) = run.or_abort(steps.pop().ok_or_else(unknown)).await;
        (&mut winner).await;
        turn.wait().await;
        let value = std::pin::Pin::new(&mut winner)
            .take_output()
            .expect("it has ended")?;
        Ok(Some(Named { name, value }))
    }
}

impl<'a> IntoFuture for Race<'a> {
    type Output = Result<Option<Named>, BoxError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.decide())
    }
}

impl Run {
    async fn receive<S: DeserializeOwned>(
        &self,
        name: &str,
        awaited: Awaited,
        timeout: Duration,
    ) -> Result<Option<S>, Error> {
        let (waited, turn) = self
            .wait(name, awaited, timeout, Box::pin(async {}), &Notify::new())
            .await?;
        turn.wait().await;
        let Waited::Received(_, value) = waited else {
            return Ok(None);
        };
        // No value is held across an await, so that it need not be `Send`.
        let error = match decode(&value) {
            Ok(value) => return Ok(Some(value)),
            Err(error) => self.attempt.excuse(error),
        };
        self.branches.abort(error.to_string()).await
    }

    /// Returns when a pending step or wait should ask again.
    pub(super) async fn pause(&self, due_ms: impl Fn(&AttemptState) -> u64) {
        let due = self.attempt.until_due(due_ms);
        self.branches.pause(due).await;
    }

    /// Returns the outcome of a wait.
    ///
    /// While the wait is pending, the future `beside` runs. Notifying `is_due` polls the wait again.
    async fn wait(
        &self,
        name: &str,
        awaited: Awaited,
        timeout: Duration,
        beside: BoxFuture<'_, ()>,
        is_due: &Notify,
    ) -> Result<(Waited<State>, Turn<'_>), Error> {
        self.check_unlocked()?;
        let origin = self.origin(Caller::Job, None);
        let opened = self
            .branches
            .open_wait(name)
            .ok_or_else(|| self.attempt.second_wait(name));
        let _open = self.or_abort(opened).await;
        if let Some(waited) = Box::pin(self.replayed_wait(name, &awaited)).await {
            return Ok(waited);
        }
        let _pending = OnDrop(|| self.attempt.abandon_wait(Some(name)));
        let until_ms = crate::later(self.shell.node.now_ms(), timeout);
        let mut waited = Box::pin(self.poll(name, &awaited, until_ms, origin)).await;
        while matches!(waited.0, Waited::Early) {
            self.await_other_branches().await;
            waited = Box::pin(self.poll(name, &awaited, until_ms, origin)).await;
        }
        let decided = async {
            while matches!(waited.0, Waited::Pending) {
                tokio::select! {
                    biased;
                    () = is_due.notified() => {}
                    () = self.pause(|state| state.wait_due_ms(name)) => {}
                }
                waited = Box::pin(self.poll(name, &awaited, until_ms, origin)).await;
            }
            waited
        };
        tokio::select! {
            biased;
            waited = decided => Ok(waited),
            never = async { beside.await; std::future::pending().await } => never,
        }
    }

    async fn poll(
        &self,
        name: &str,
        awaited: &Awaited,
        until_ms: u64,
        origin: Origin<'_>,
    ) -> (Waited<State>, Turn<'_>) {
        let mut transaction = self.open().await;
        let (attempt, mut steps) = (&*self.attempt, self.steps(&mut transaction));
        let reached = steps.reach_wait(attempt, name, awaited, Effects::NONE);
        let waited = match reached.await {
            Ok(_) => {
                steps
                    .poll_wait(attempt, name, awaited.clone(), until_ms, origin)
                    .await
            }
            Err(error) => Err(error),
        };
        self.commit_outcome(transaction, waited).await
    }
}
