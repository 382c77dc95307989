//! [`Entity`], a handler's copy of the state of its key.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use funk::typed::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::client::{Ask, EntityClient};
use crate::api::collections::{Readable, Writable, to_json, to_row};
use crate::api::index::Derivations;
use crate::api::job::VERSION;
use crate::api::job::waits::Named;
use crate::api::kind::EntityState;
use crate::api::repeat::Repeat;
use crate::engine::Due;
use crate::engine::inbox::Duty;
use crate::format::json;
use crate::format::record::State;
use crate::format::steps::Source;
use crate::shell::execution::{Encode, Execution};
use crate::shell::spans::current_trace;
use crate::shell::transaction::access::{Read, Reader, Write, Writer};
use crate::shell::transaction::attempt::Attempt;
use crate::shell::transaction::changes::JobChange;
use crate::shell::transaction::draft::Draft;
use crate::shell::transaction::steps::Steps;
use crate::shell::transaction::steps::signals::Signal;
use crate::types::acceptance::Acceptance;
use crate::types::error::{Error, ErrorKind};
use crate::types::retry::RetryPolicy;

/// The state of the request's key, locked for this request. It dereferences to `T`.
///
/// Changes are committed when the handler returns successfully, and the response waits for that. If the handler fails, panics or is
/// cancelled, nothing changes. The entity must be dropped by the time the handler returns: give a spawned task or a stream a clone of
/// the state instead.
///
/// Only changes through `&mut` count: one through a `Cell` or `Mutex` inside `T` is not stored.
pub struct Entity<T: EntityState> {
    value: T,
    /// The state as it is stored, and all else as the handler has left it.
    draft: Draft,
    is_state_changed: bool,
    is_changed: bool,
    execution: Arc<Execution>,
    /// Set in an update of a job's own code.
    job: Option<Arc<Attempt>>,
}

impl<T: EntityState + fmt::Debug> fmt::Debug for Entity<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Entity")
            .field(self.key())
            .field(&self.value)
            .finish()
    }
}

impl<T: EntityState> Entity<T> {
    /// Locks and loads the entity of the request that the calling task handles. With axum, take an `Entity` as an argument instead.
    ///
    /// # Errors
    ///
    /// If the entity is unavailable, or an earlier attempt of the request has taken effect. Return any error from the handler
    /// then: the client gets the right response in its place. Also if the task handles no request behind
    /// [`Entities`](crate::Entities), or has called this before.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing, but the request cannot call this again.
    pub async fn current() -> Result<Self, Error> {
        let execution = Execution::required()?;
        let schema = execution
            .shell
            .kinds
            .schema::<T>()
            .map_err(|error| execution.fail(error))?;
        let opened = execution.open(&schema.name, |draft| {
            let state = draft.content.state.as_ref();
            let decode = match draft.is_own {
                true => json::decode_own::<T>,
                false => json::decode::<T>,
            };
            let value = state.map(|state| schema.decode_with(draft.key(), state, decode));
            Ok((value.transpose()?.unwrap_or_default(), draft))
        });
        let (value, draft) = opened.await?;
        Ok(Self {
            value,
            draft,
            is_state_changed: false,
            is_changed: false,
            execution,
            job: None,
        })
    }

    /// Rule W23: records what this update of a job reads, or gives it what an earlier attempt has read.
    ///
    /// Returns whether that has replaced the state. The entity must then not be committed.
    pub(super) fn observe(&mut self, job: Arc<Attempt>) -> Result<bool, Error> {
        let state = job.observe_state(self.draft.content.state.as_ref());
        self.job = Some(job);
        if state == self.draft.content.state {
            return Ok(false);
        }
        let (schema, key) = (self.execution.shell.kinds.schema::<T>()?, self.draft.key());
        let value = state.as_ref().map(|state| schema.decode(key, state));
        self.value = value.transpose()?.unwrap_or_default();
        (self.draft.content.state, self.draft.is_own) = (state, false);
        Ok(true)
    }

    /// The entity's key.
    pub fn key(&self) -> &Bytes {
        &self.execution.request.key
    }

    /// The value of this type that the program has [shared](crate::EntitiesBuilder::dependency) with its handlers.
    ///
    /// # Panics
    ///
    /// If there is none.
    #[track_caller]
    pub fn dependency<D: Clone + 'static>(&self) -> D {
        self.execution.shell.kinds.dependency()
    }

    /// Whether the entity has a state: it was changed before or by this handler, and not deleted since.
    pub fn exists(&self) -> bool {
        self.is_state_changed || self.draft.content.state.is_some()
    }

    /// Deletes the state, timers, collections, jobs and expiry, in constant time. The entity then holds the default, and a further change
    /// creates it again. Messages from it and to it are still delivered.
    pub fn delete(&mut self) {
        self.value = T::default();
        self.draft.delete();
        (self.is_state_changed, self.is_changed) = (false, true);
    }

    /// The time that timers follow: the owner's wall clock, unless most nodes disagree with it. In a simulation it is simulated.
    pub fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.execution.shell.node.now_ms())
    }

    /// Sets a timer that calls the kind's [`on_timer`](crate::Kind::on_timer) handler after `delay`. It replaces one of the same name.
    pub fn set_timer(&mut self, name: &str, delay: Duration) {
        self.insert_timer(
            name,
            crate::later(self.execution.shell.node.now_ms(), delay),
        );
    }

    /// Sets a timer for a point in time, as [`set_timer`](Self::set_timer) does. One in the past fires at once.
    pub fn set_timer_at(&mut self, name: &str, time: SystemTime) {
        self.insert_timer(
            name,
            crate::later(0, time.duration_since(UNIX_EPOCH).unwrap_or_default()),
        );
    }

    fn insert_timer(&mut self, name: &str, due_ms: u64) {
        self.writer().set_timer(name, due_ms, &current_trace());
    }

    /// Sets a timer that fires until it is cancelled or replaced. After downtime it fires once, however many times it has missed.
    ///
    /// If the timer already repeats in this way, nothing changes. So every request may call this without postponing it.
    ///
    /// The request fails when its handler returns if a [limit](crate::limits) is exceeded.
    pub fn set_repeating_timer(&mut self, name: &str, repeat: Repeat) {
        self.writer().repeat_timer(name, &repeat.0);
    }

    /// Cancels a timer. Returns whether it was set.
    pub fn cancel_timer(&mut self, name: &str) -> bool {
        let was_set = self.writer().cancel_timer(name);
        self.observed(("cancel", name), was_set)
    }

    /// When a timer is due, if it is set. In its own handler, a repeating timer is already set for its next time.
    pub fn timer(&self, name: &str) -> Option<SystemTime> {
        let due_ms = self.draft.content.timers.get(name).map(|it| it.due_ms);
        UNIX_EPOCH.checked_add(Duration::from_millis(
            self.observed(("timer", name), due_ms)?,
        ))
    }

    /// In the handler of a repeating timer: the time that it fires for, in every attempt. After downtime that is the first one that it missed.
    ///
    /// For a timer that does not repeat, it is the time at which this attempt was due.
    pub fn planned_time(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(
            self.execution.request.timer.as_ref()?.planned_ms(),
        ))
    }

    /// In the handler of a timer or a durable message: one more than the number of times that it has failed. Elsewhere it is 1.
    ///
    /// An attempt that was cut off by a crash or a move does not count, so 1 does not prove that the handler has never run.
    pub fn attempt(&self) -> u32 {
        let request = &self.execution.request;
        let timer = request.timer.as_ref().map(Due::attempt);
        timer
            .or_else(|| request.duty.as_ref()?.message_attempt())
            .unwrap_or(1)
    }

    /// Removes the timer that is firing, or sets it for its next time. Returns whether it was still set.
    pub(crate) fn take_timer(&mut self, due: &Due) -> Result<bool, Error> {
        self.writer().take_timer(due)
    }

    /// Commits the handler's changes, earlier and later ones, even if it then reports a failure. A panic or a cancellation still
    /// discards them.
    ///
    /// A retry with the same idempotency key gets that failure, and does not run. A timer that fails is still retried.
    ///
    /// ```
    /// use axum::http::StatusCode;
    ///
    /// async fn wrong_password(mut failures: funk_state::Entity<u32>) -> StatusCode {
    ///     *failures += 1;
    ///     failures.keep_changes();
    ///     StatusCode::UNAUTHORIZED
    /// }
    /// ```
    pub fn keep_changes(&mut self) {
        self.execution.keep_changes();
    }

    /// Sends a message to another entity. This one stays locked meanwhile.
    ///
    /// The other entity commits by itself. Its change stays if this handler fails afterwards. To change both or neither, use
    /// [`send`](Self::send).
    ///
    /// If this handler runs again for the same request, message or firing of a timer, an equal call that has written gets its first reply,
    /// and has no second effect. That lasts for [ten minutes](crate::EntitiesBuilder::keep_idempotency_keys). A message with a new time or
    /// random number is another call.
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        // The call may be awaited in another task, which does not know the transaction.
        self.execution.mark_call();
        EntityClient::of_shell(&self.execution.shell)
            .ask(key, message)
            .made_by(&self.execution)
    }

    /// Refuses the [durable message](Self::send) that is being handled for good, and returns `reason`. In any other handler it only does the latter.
    ///
    /// The handler's changes are discarded, and the inbox moves on. The message is [kept](EntityClient::rejected_messages), and its
    /// sender is told if it [asks for that](crate::Kind::on_rejected).
    ///
    /// ```
    /// fn reserve(mut left: funk_state::Entity<u32>, count: u32) -> Result<(), String> {
    ///     if count > *left {
    ///         return Err(left.reject_message("not enough".to_owned()));
    ///     }
    ///     *left -= count;
    ///     Ok(())
    /// }
    /// ```
    pub fn reject_message<R: fmt::Display>(&mut self, reason: R) -> R {
        if let Some(Duty::Message(..)) = self.execution.request.duty.as_deref() {
            self.execution
                .fail(Error::rejected(None, reason.to_string()));
        }
        reason
    }

    /// Like [`ask`](Self::ask), with a borrowed key.
    pub fn ask_ref<M: Message>(&self, key: impl AsRef<[u8]>, message: M) -> Ask<M> {
        self.ask(Bytes::copy_from_slice(key.as_ref()), message)
    }
}

/// These take effect with the handler's commit. If one exceeds a [limit](crate::limits), the request fails when its handler returns.
impl<T: EntityState> Entity<T> {
    /// Sends a durable message to the entity with this key, of the kind that [handles](crate::Kind::on) it.
    ///
    /// It takes effect there exactly once, after this entity's earlier messages to the same receiver. Its reply is discarded. If that
    /// is an `Err`, the message is retried, and later ones to that receiver wait, unless it is [rejected](Self::reject_message).
    ///
    /// The request fails with [`Overloaded`](ErrorKind::Overloaded) if [too many](crate::EntitiesBuilder::inbox_limit) wait already.
    pub fn send<M: Message>(&mut self, key: impl AsRef<[u8]>, message: M) {
        self.send_after(Duration::ZERO, key, message);
    }

    /// Sends a message as [`send`](Self::send) does, but it joins the receiver's inbox only after `delay`. It cannot be cancelled.
    pub fn send_after<M: Message>(&mut self, delay: Duration, key: impl AsRef<[u8]>, message: M) {
        self.is_changed = true;
        let shell = &self.execution.shell;
        let (kind, _) = self.draft.key().as_entity().unwrap_or_default();
        let notifies = shell.kinds.on_rejected(kind, M::name()).is_some();
        self.draft.writer(&shell.records).send(
            shell.kinds.address(None, M::name(), notifies),
            key.as_ref(),
            delay,
            &current_trace(),
            || {
                to_row(
                    shell.kinds.handler(M::name())?.schema.versions(),
                    &message,
                    None,
                )
            },
        );
    }

    /// Starts a [`Job`](crate::Job), which the kind's [`on_job`](crate::Kind::on_job) handler runs. It replaces one of the same name.
    ///
    /// If that one has begun a step or a wait, the kind's [handler of failures](crate::Kind::on_job_failed) first compensates for it. The new
    /// job starts when that handler has ended. To skip the handler, call [`cancel_job`](Self::cancel_job) first.
    ///
    /// A job that starts itself anew is not compensated, and keeps the signals and events that it has not consumed.
    ///
    /// If the job is [kept](Self::resume_job), the request fails with [`Invalid`](ErrorKind::Invalid). Resume or cancel it first.
    pub fn start_job(&mut self, name: &str) {
        self.start(name, None);
    }

    /// Starts a job as [`start_job`](Self::start_job) does, with a policy for its retries.
    pub fn start_job_with(&mut self, name: &str, policy: RetryPolicy) {
        self.start(name, Some(policy));
    }

    fn start(&mut self, job: &str, policy: Option<RetryPolicy>) {
        let (kind, _) = self.draft.key().as_entity().unwrap_or_default();
        let change = match self.execution.shell.kinds.compensating.contains(kind) {
            true => JobChange::Supersede(policy),
            false => JobChange::Start(policy),
        };
        self.writer().change_job(job, change, current_trace());
    }

    /// Starts a job unless it is running or [kept](Self::resume_job). If the handler of its failure is running, the job starts when that has ended.
    pub fn ensure_job(&mut self, name: &str) {
        self.writer()
            .change_job(name, JobChange::Ensure(None), current_trace());
    }

    /// Starts a job with a policy for its retries, unless it is running or kept.
    pub fn ensure_job_with(&mut self, name: &str, policy: RetryPolicy) {
        self.writer()
            .change_job(name, JobChange::Ensure(Some(policy)), current_trace());
    }

    /// Cancels a job, which can then commit nothing more, and deletes its steps. Returns whether there was one.
    ///
    /// It also discards the steps of a job that is [kept](Self::resume_job), which does not count as one.
    pub fn cancel_job(&mut self, name: &str) -> bool {
        let had_job = self.has_job(name);
        self.writer().cancel_job(name);
        had_job
    }

    /// Lets a job run again that has failed for good, and whose steps are kept. Returns `false` if there is no such job.
    ///
    /// It repeats no stored step, and all steps keep their ids. A job is kept if a policy has run out and no
    /// [handler of failures](crate::Kind::on_job_failed) does anything for it, or if that handler has called [`keep_steps`](crate::Job::keep_steps).
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn resume_job(&mut self, name: &str) -> Result<bool, Error> {
        let is_resumed = self.steps().resume_job(name).await?;
        Ok(self.observed(("order", name), is_resumed))
    }

    /// Sends one of this entity's jobs a value, which its [`wait_for`](crate::Job::wait_for) with this name returns, now or later.
    ///
    /// The signal is refused, and nothing is sent, if there is no such job, it has failed for good, it has a signal of this name already, or
    /// its wait has timed out. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the value cannot be stored as JSON, a limit is exceeded, or the store is unavailable.
    pub async fn signal_job<V: Serialize + DeserializeOwned>(
        &mut self,
        job: &str,
        name: &str,
        value: &V,
    ) -> Result<Acceptance, Error> {
        let signal = self.signal(Source::Signal(name.to_owned()), value)?;
        let is_accepted = self.steps().signal(job, signal).await?;
        Ok(Acceptance(self.observed(("order", job), is_accepted)))
    }

    /// Adds an event to those that a job of this entity takes in order, with [`next_event`](crate::Job::next_event).
    ///
    /// The event is refused, and nothing is sent, if there is no such job or it has failed for good. Cancel safe.
    ///
    /// # Errors
    ///
    /// As for [`signal_job`](Self::signal_job).
    pub async fn send_event<V: Serialize + DeserializeOwned>(
        &mut self,
        job: &str,
        name: &str,
        value: &V,
    ) -> Result<Acceptance, Error> {
        let event = self.signal(Source::Event(name.to_owned()), value)?;
        self.steps().signal(job, event).await.map(Acceptance)
    }

    fn signal<V: Serialize + DeserializeOwned>(
        &self,
        source: Source,
        value: &V,
    ) -> Result<Signal<State>, Error> {
        let (kind, _) = self.draft.key().as_entity().unwrap_or_default();
        Ok(Signal {
            source,
            value: to_json(value, VERSION)?,
            if_unread: self.execution.shell.kinds.if_unread.get(kind).copied(),
        })
    }

    /// Removes and returns the signals and events that jobs of this name had not consumed when they ended or were replaced.
    ///
    /// A job's own transaction also gets those that wait for it. It returns at most 1,000 or about 4 MiB, so repeat it until it returns none.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn take_unread_signals(&mut self, job: &str) -> Result<Vec<Named>, Error> {
        let taken = self.steps().take_unread(job).await?;
        Ok(self
            .observed(("unread", job), taken)
            .into_iter()
            .map(|(name, value)| Named { name, value })
            .collect())
    }

    /// Cancels a job, and has [`on_job_failed`](crate::Kind::on_job_failed) compensate for it. Returns `false` if it has ended or failed already.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn abort_job(&mut self, job: &str, reason: &str) -> Result<bool, Error> {
        let is_aborted = self.steps().fail_job(job, reason).await?;
        Ok(self.observed(("order", job), is_aborted))
    }

    pub(super) fn steps(&mut self) -> Steps<'_> {
        self.is_changed = true;
        Steps {
            observer: Some(&*self.execution),
            ..self.draft.steps(&self.execution.shell.records)
        }
    }

    /// Whether a job of this name was started, and has neither ended nor been cancelled.
    pub fn has_job(&self, name: &str) -> bool {
        self.observed(("job", name), self.draft.has_job(name))
    }

    /// Has the entity [deleted](Self::delete) after `duration`. It is not served after that. This replaces an earlier expiry.
    ///
    /// Its jobs can delay the deletion. Those that have begun a step or a wait are first [aborted](Self::abort_job). The entity then stays, and
    /// is served, while a handler of a failure runs, a job is kept, or a signal is unread.
    pub fn expire_after(&mut self, duration: Duration) {
        let at = crate::later(self.execution.shell.node.now_ms(), duration);
        self.writer()
            .content
            .edit_head(|head| head.expires_ms = Some(at));
    }

    /// Keeps the entity until it is deleted.
    pub fn cancel_expiry(&mut self) {
        self.writer()
            .content
            .edit_head(|head| head.expires_ms = None);
    }

    /// When the entity expires, if it does.
    pub fn expiry_time(&self) -> Option<SystemTime> {
        let expires_ms = self.observed("expiry", self.draft.content.head().expires_ms);
        UNIX_EPOCH.checked_add(Duration::from_millis(expires_ms?))
    }
}

impl<T: EntityState> Readable for Entity<T> {}

impl<T: EntityState> Read for Entity<T> {
    fn reader(&self) -> Reader<'_> {
        Reader {
            observer: Some(&*self.execution),
            ..self.draft.reader(&self.execution.shell.records)
        }
    }

    fn job(&self) -> Option<&Attempt> {
        self.job.as_deref()
    }
}

impl<T: EntityState> Writable for Entity<T> {}

impl<T: EntityState> Write for Entity<T> {
    fn writer(&mut self) -> Writer<'_> {
        self.is_changed = true;
        self.draft.writer(&self.execution.shell.records)
    }
}

impl<T: EntityState> Deref for Entity<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: EntityState> DerefMut for Entity<T> {
    fn deref_mut(&mut self) -> &mut T {
        (self.is_state_changed, self.is_changed) = (true, true);
        &mut self.value
    }
}

impl<T: EntityState> Drop for Entity<T> {
    fn drop(&mut self) {
        let panicked = || Err(Error::new(ErrorKind::Panicked, "the handler panicked"));
        // Something between here and the transaction may catch the panic and report success.
        if std::thread::panicking() {
            return self.execution.give_back(Some(Box::new(panicked)));
        }
        let encode = self.is_changed.then(|| -> Encode {
            self.execution
                .note_existence(self.is_state_changed || self.draft.content.exists());
            let value = self
                .is_state_changed
                .then(|| std::mem::take(&mut self.value));
            let draft = self.draft.take();
            let schema = self.execution.shell.kinds.schema::<T>().cloned();
            let indexes = self.execution.shell.kinds.derivations::<T>();
            Box::new(move || match value {
                None => Ok(draft),
                Some(value) => {
                    let encoded = catch_unwind(AssertUnwindSafe(|| {
                        encode(&value, draft, schema?.versions(), indexes.as_deref())
                    }));
                    encoded.unwrap_or_else(|_| panicked())
                }
            })
        });
        self.execution.give_back(encode);
    }
}

fn encode<T: EntityState>(
    value: &T,
    mut draft: Draft,
    versions: json::Versions<'_>,
    indexes: Option<&Derivations<T>>,
) -> Result<Draft, Error> {
    let stored = draft.content.state.as_ref();
    let foreign = stored.filter(|stored| !draft.is_own && stored.version == versions.current);
    let encoded =
        json::encode(value, foreign.map(|stored| &*stored.data)).and_then(|(json, is_own)| {
            Ok((versions.store(value, json, stored, json::decode)?, is_own))
        });
    let (state, is_own) = encoded.map_err(|problem| {
        tracing::warn!(
            state = std::any::type_name::<T>(),
            "a state cannot be stored: {problem:#}"
        );
        Error::invalid(format!("the state cannot be stored as JSON: {problem}"))
    })?;
    draft.is_own = is_own;
    let may_skip = |index: &str, version| draft.content.lacks_terms(index, version);
    let derived = indexes
        .map(|indexes| indexes.derive(value, &may_skip))
        .transpose()?;
    draft.content.state = Some(state);
    draft.content.set_derived(derived.unwrap_or_default());
    Ok(draft)
}
