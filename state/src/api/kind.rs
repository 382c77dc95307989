//! [`Kind`]: a type of state with its name, version and handlers.

use std::any::{Any, TypeId, type_name};
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use funk::typed::Message;
use funk_history::trace::{self, Source};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::collections::{Log, from_json};
use crate::api::entity::Entity;
use crate::api::index::{Derivations, Index};
use crate::api::job::Job;
use crate::api::job::handlers::Jobs;
use crate::api::job::unread::{self, UnreadSignal};
use crate::api::repeat::Repeat;
use crate::api::runs::JobFunction;
use crate::api::snapshot::Snapshot;
use crate::api::typed::{Argument, Typed};
use crate::format::json;
use crate::format::record::{BYTES_VERSION, Content, RecordKey, State};
use crate::format::steps::IfUnread;
use crate::shell::execution::Returned;
use crate::shell::registry::{
    Fire, Handled, Handler, OnRejected, OnUnread, Registered, Registry, Schedule, Schema,
};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_KIND_BYTES;
use crate::types::term::ToTerm;

/// An error of any type.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The state of an entity: any type that serde can write as JSON and read back. A new entity starts from the default.
pub trait EntityState: Default + Serialize + DeserializeOwned + Send + 'static {}

impl<T: Default + Serialize + DeserializeOwned + Send + 'static> EntityState for T {}

/// A durable message that its receiver has refused, as [`Kind::on_rejected`] gets it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rejected<M> {
    /// What was sent.
    pub message: M,
    /// The receiver's key.
    pub key: Bytes,
    /// What the receiver has passed to [`Entity::reject_message`], up to 1 KiB.
    pub reason: String,
}

/// A kind of entity: the type of its state, the name under which that is stored, and its handlers for messages and timers.
///
/// HTTP handlers need no registration: they take an [`Entity`] of a registered type.
#[must_use]
pub struct Kind<T> {
    schema: Schema,
    indexes: Derivations<T>,
    handlers: Vec<(&'static str, Handler)>,
    rejections: BTreeMap<&'static str, Box<OnRejected>>,
    fire: Option<Box<Fire>>,
    jobs: Jobs<T>,
    unread: Option<Box<OnUnread>>,
    schedules: Vec<Schedule>,
    published: Vec<String>,
    state: PhantomData<fn() -> T>,
}

impl<T> fmt::Debug for Kind<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Kind({:?}, version {})",
            self.schema.name, self.schema.version
        )
    }
}

impl<T: EntityState> Kind<T> {
    /// Creates a kind of version 1. The name is stored with each entity, so it must never change.
    ///
    /// # Panics
    ///
    /// If the name is empty or longer than [`MAX_KIND_BYTES`].
    pub fn new(name: &str) -> Self {
        assert!(
            (1..=MAX_KIND_BYTES).contains(&name.len()),
            "the name of a kind has 1 to {MAX_KIND_BYTES} bytes: {name:?}"
        );
        Self {
            schema: Schema::new(name),
            indexes: Derivations::new(),
            jobs: Jobs::new(),
            unread: None,
            schedules: Vec::new(),
            published: Vec::new(),
            handlers: Vec::new(),
            rejections: BTreeMap::new(),
            fire: None,
            state: PhantomData,
        }
    }

    /// Sets the version of the state's type. `migrate` gets the version and JSON of an older state, and returns the current JSON.
    ///
    /// Added fields need no new version. Inside an option, a variant or a collection they need `#[serde(default)]`.
    ///
    /// A number that a `Value` would round appears as `{"$json": "DIGITS"}`, and is stored with those digits wherever `migrate` puts it.
    ///
    /// An older release cannot read what this one stores. To be able to roll back, add [`revert`](Self::revert) for one release.
    ///
    /// # Panics
    ///
    /// If `version` is 0.
    pub fn version(
        mut self,
        version: u32,
        migrate: impl Fn(u32, Value) -> Result<Value, BoxError> + Send + Sync + 'static,
    ) -> Self {
        assert!(version != BYTES_VERSION, "versions start at 1");
        self.schema.version = version;
        self.schema.migrate = Some(Box::new(migrate));
        self
    }

    /// Stores states in the version before the [current](Self::version) one, so that the previous release can still read them. `revert`
    /// gets the current JSON, and returns that version's. Remove it in the next release, which can then be rolled back to this one.
    ///
    /// A write fails if the migration does not restore the state from that JSON. A state that is stored in the current version stays in it.
    ///
    /// ```
    /// use serde_json::json;
    ///
    /// #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// struct Account { cents: u64 }
    ///
    /// let accounts = funk_state::Kind::<Account>::new("account")
    ///     .version(2, |_, old| Ok(json!({"cents": old["balance"]})))
    ///     .revert(|new| Ok(json!({"balance": new["cents"]})));
    /// assert_eq!(accounts.check_sample(1, r#"{"balance":500}"#)?.cents, 500);
    /// # Ok::<(), funk_state::Error>(())
    /// ```
    ///
    /// # Panics
    ///
    /// Unless it follows a version of at least 2.
    pub fn revert(
        mut self,
        revert: impl Fn(Value) -> Result<Value, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.schema.set_revert(Box::new(revert));
        self
    }

    /// For your tests: reads a stored state as a node would, checks that it can be stored again, and returns it.
    ///
    /// Keep samples from each release, such as `version` and `state` from lines of `funk state export`.
    ///
    /// # Errors
    ///
    /// If a node could not read or store it. Also if it has the current version and a field that the type does not read. Unlike a node's errors, these may quote the sample.
    ///
    /// ```
    /// #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// struct Cart { items: Vec<String>, coupon: Option<String> }
    ///
    /// let carts = funk_state::Kind::<Cart>::new("cart");
    /// assert_eq!(carts.check_sample(1, r#"{"items":["tea"]}"#)?.items, ["tea"]);
    /// assert!(carts.check_sample(1, r#"{"items":[],"voucher":"X1"}"#).is_err());
    /// # Ok::<(), funk_state::Error>(())
    /// ```
    pub fn check_sample(&self, version: u32, json: &str) -> Result<T, Error> {
        let checked = self
            .schema
            .read(version, json.as_bytes(), json::decode::<T>)
            .and_then(|state| {
                if version == self.schema.version {
                    json::check_all_known::<T>(json.as_bytes())?;
                }
                let (encoded, _) = json::encode(&state, None)?;
                let stored = State {
                    version,
                    data: Bytes::new(),
                };
                let versions = self.schema.versions();
                versions.store(&state, encoded, Some(&stored), json::decode)?;
                Ok(state)
            });
        checked.map_err(|problem| Error::new(ErrorKind::Unreadable, format!("{problem:#}")))
    }

    /// Decodes an entity's value from the [feed](crate::feed), and migrates it if it has an older version.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unreadable`] if it has a newer version, or is not of this type.
    pub fn read(&self, value: &crate::types::feed::Value) -> Result<T, Error> {
        let state = self.schema.read(value.version, &value.data, json::decode);
        state.map_err(|problem| Error::new(ErrorKind::Unreadable, problem.to_string()))
    }

    /// Handles a type of message, which an [`EntityClient`](crate::EntityClient), [`Entity::ask`] or [`Entity::send`] sends.
    ///
    /// If the reply is a `Result`, an `Err` discards the handler's changes. So does a reply that would not arrive as it is:
    /// [`Message`] lists the attributes of serde that cause this.
    pub fn on<M: Message, F>(
        self,
        handler: impl Fn(Entity<T>, M) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = M::Reply> + Send + 'static,
    {
        self.handle(handler)
    }

    /// Handles a type of message that only reads. It gets a [`Snapshot`], so it does not wait for the entity's lock. It cannot be
    /// [sent](Entity::send) durably.
    pub fn on_read<M: Message, F>(
        self,
        handler: impl Fn(Snapshot<T>, M) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = M::Reply> + Send + 'static,
    {
        self.handle(handler)
    }

    /// Tells an entity of this kind when a message of this type that it has [sent](Entity::send) is [rejected](Entity::reject_message).
    ///
    /// The notice is a durable message itself: it takes effect once, and is retried after an error.
    ///
    /// # Panics
    ///
    /// If the kind has such a handler for this type already.
    pub fn on_rejected<M: Message, F>(
        mut self,
        handler: impl Fn(Entity<T>, Rejected<M>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let start: Box<OnRejected> = Box::new(move |schema, notice| {
            let handler = handler.clone();
            Box::pin(async move {
                let rejected = Rejected {
                    message: from_json::<M, _>(
                        &notice.message.body,
                        schema.versions(),
                        json::decode_entry,
                    )?,
                    key: notice.receiver.routing_key().unwrap_or_default(),
                    reason: notice.reason,
                };
                let entity = Entity::current().await?;
                Ok(Returned::without_reply(handler(entity, rejected).await))
            })
        });
        let is_new = self.rejections.insert(M::name(), start).is_none();
        assert!(is_new, "two handlers take the rejections of {}", M::name());
        self
    }

    /// Sets the version with which a message is [sent](Entity::send), as [`version`](Self::version) does for the state. A stored message of
    /// an older version is migrated. One of a newer version waits until its owner has been upgraded.
    ///
    /// # Panics
    ///
    /// If `version` is 0, or the message has no handler yet.
    pub fn message_version<M: Message>(
        mut self,
        version: u32,
        migrate: impl Fn(u32, Value) -> Result<Value, BoxError> + Send + Sync + 'static,
    ) -> Self {
        assert!(version != BYTES_VERSION, "versions start at 1");
        let schema = self.message_schema::<M>();
        schema.version = version;
        schema.migrate = Some(Box::new(migrate));
        self
    }

    /// Sends a durable message in the previous version, as [`revert`](Self::revert) stores the state.
    ///
    /// # Panics
    ///
    /// Unless it follows a [`message_version`](Self::message_version) of at least 2.
    pub fn message_revert<M: Message>(
        mut self,
        revert: impl Fn(Value) -> Result<Value, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.message_schema::<M>().set_revert(Box::new(revert));
        self
    }

    fn message_schema<M: Message>(&mut self) -> &mut Schema {
        let mut handlers = self.handlers.iter_mut();
        let found = handlers.find(|(name, _)| *name == M::name());
        let (_, handler) = found.expect("`message_version` follows the `on` of its message");
        &mut handler.schema
    }

    /// Declares an index. `terms` returns those of a state: none, one or several, as an array, an `Option` or a `Vec`. They are committed
    /// with each change of the state, and the entities that exist already get theirs in the background.
    ///
    /// `terms` must depend on the state alone. Raise the index's [version](Index::version) when you change it.
    ///
    /// # Panics
    ///
    /// If the index names another kind, its name is taken, or there are more than [`MAX_INDEXES`](crate::limits::MAX_INDEXES).
    pub fn index<I: IntoIterator<Item: ToTerm>>(
        mut self,
        index: Index,
        terms: impl Fn(&T) -> I + Send + Sync + 'static,
    ) -> Self {
        assert!(
            index.kind == self.schema.name,
            "{index:?} is no index of {self:?}"
        );
        self.indexes.add(index, terms);
        self
    }

    /// Lets any [`Client`](funk::Client) of the cluster [follow](crate::EntityClient::subscribe) this log of any entity. Nodes always may.
    pub fn publish<E>(mut self, log: &Log<E>) -> Self {
        self.published.push(log.name.to_string());
        self
    }

    /// Runs the [jobs](Entity::start_job) of this kind that have no [handler of their own](Self::job). A job ends when the handler returns
    /// `Ok`. After an error or a panic it starts again, as its [`RetryPolicy`](crate::RetryPolicy) says.
    pub fn on_job<F>(mut self, handler: impl Fn(Job<T>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.jobs.others = Some(Box::new(move |job| Box::pin(handler(job))));
        self
    }

    /// Runs the jobs with this name, as [`on_job`](Self::on_job) runs the others.
    ///
    /// # Panics
    ///
    /// If the name has a handler already.
    pub fn job<F>(
        mut self,
        name: &str,
        handler: impl Fn(Job<T>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let named = &mut self.jobs.named;
        let old = named.insert(name.to_owned(), Box::new(move |job| Box::pin(handler(job))));
        assert!(old.is_none(), "two handlers run the job {name:?}");
        self
    }

    /// Runs a job that takes an argument, and whose return value is its result. See [`JobFunction`].
    ///
    /// # Panics
    ///
    /// If the function belongs to another kind, or its name has a handler already.
    pub fn function<A, R, F>(
        self,
        function: JobFunction<A, R>,
        handler: impl Fn(Job<T>, A) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: DeserializeOwned,
        R: Serialize + DeserializeOwned,
        F: Future<Output = Result<R, BoxError>> + Send + 'static,
    {
        let kind = &self.schema.name;
        assert!(
            function.kind == *kind,
            "{function:?} is no function of the kind {kind:?}"
        );
        self.job(function.name, super::job::handlers::of_function(handler))
    }

    /// Continues a job that has failed for good: by [`GiveUp`](crate::GiveUp), in its last attempt, or by [`Entity::abort_job`]. The handler gets the reason.
    ///
    /// It can find out which steps have [begun](Job::begun), read their [results](Job::result), and take further steps to compensate. It is retried without end, and
    /// the job ends when it returns `Ok`. Without this handler, a job whose policy has run out is [kept](Entity::resume_job), and any other just ends.
    pub fn on_job_failed<F>(
        mut self,
        handler: impl Fn(Job<T>, String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.jobs.failed = Some(Box::new(move |job| {
            let reason = job.failure().unwrap_or_default();
            Box::pin(handler(job, reason))
        }));
        self
    }

    /// Gets each signal and event that a job has accepted, and has ended without reading. Refund a late payment here, for example.
    ///
    /// The handler is a transaction, which also removes the signal. It runs as that of a durable message does: once, and again after an error.
    /// It gets only the signals that were sent while the kind had such a handler. For others, use [`Entity::take_unread_signals`].
    pub fn on_unread<F>(
        mut self,
        handler: impl Fn(Entity<T>, UnreadSignal) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.unread = Some(unread::erase(handler));
        self
    }

    /// Makes a simulation test fail if a job of this kind leaves a signal unread, and the kind has no [`on_unread`](Self::on_unread).
    ///
    /// In any kind, such a signal raises the condition `signals-unread`.
    pub fn strict_jobs(mut self) -> Self {
        self.jobs.is_strict = true;
        self
    }

    /// Lets the plain steps of the jobs with this name run without the commit that marks their beginning. A step then costs one commit, and not two.
    ///
    /// In return, [`Job::begun`] reports every step as begun. Use it for jobs of many short steps that have nothing to undo.
    /// A kind without a [handler of failures](Self::on_job_failed) has no marks anyway.
    pub fn without_marks(mut self, job: &str) -> Self {
        self.jobs.unmarked.insert(job.to_owned());
        self
    }

    /// Sets the version of the code of the jobs with this name, which is 1 by default. Raise it when a change needs to tell old jobs from new ones.
    ///
    /// [`Job::version`] is the one under which a job began, and [`StepOptions::migrate`](crate::StepOptions::migrate) converts older results.
    /// A program leaves a job alone that a later version has begun or continued.
    ///
    /// # Panics
    ///
    /// If the version is 0.
    pub fn job_version(mut self, name: &str, version: u32) -> Self {
        assert!(version != BYTES_VERSION, "versions start at 1");
        self.jobs.versions.insert(name.to_owned(), version);
        self
    }

    /// Lets jobs handle a step's error of this type by downcasting it, also in later attempts. The name is stored with each such error.
    ///
    /// `io::Error`, [`Error`] and [`GiveUp`](crate::GiveUp) need no registration. Other types come back as a [`StepError`](crate::StepError).
    ///
    /// # Panics
    ///
    /// If the name is taken.
    pub fn step_error<E>(mut self, name: &'static str) -> Self
    where
        E: std::error::Error + Serialize + DeserializeOwned + Send + Sync + 'static,
    {
        self.jobs.error_types.add::<E>(name);
        self
    }

    /// Sets a [repeating timer](Entity::set_repeating_timer) of one entity whenever a node starts, as soon as the cluster serves.
    ///
    /// The timer stays until it is cancelled, also if a later program no longer has this call.
    ///
    /// # Panics
    ///
    /// If the key, the name or the interval exceeds a [limit](crate::limits).
    pub fn schedule(mut self, key: impl Into<bytes::Bytes>, timer: &str, repeat: Repeat) -> Self {
        let key = key.into();
        let mut content = Content::default();
        let checked = RecordKey::checked(&self.schema.name, &key)
            .and(content.repeat_timer(timer, &repeat.0, 0))
            .and(content.check_limits());
        checked.unwrap_or_else(|error| panic!("the timer {timer:?} cannot be scheduled: {error}"));
        self.schedules.push(Schedule {
            kind: self.schema.name.clone(),
            key,
            timer: timer.to_owned(),
            rule: repeat.0,
        });
        self
    }

    /// Its handlers, so that a simulation can report those that never ran.
    fn declared(&self) -> Vec<trace::Handler> {
        let messages = self
            .handlers
            .iter()
            .map(|(name, _)| (Source::Message, *name));
        let jobs = self
            .jobs
            .named
            .keys()
            .map(|name| (Source::Job, name.as_str()));
        let general = [
            self.fire.is_some().then_some((Source::Timer, "")),
            self.jobs.others.is_some().then_some((Source::Job, "")),
            self.jobs
                .failed
                .is_some()
                .then_some((Source::FailedJob, "")),
        ];
        let all = messages.chain(jobs).chain(general.into_iter().flatten());
        all.map(|(source, name)| trace::Handler::new(source, &self.schema.name, name))
            .collect()
    }

    fn handle<A: Argument, M: Message, F>(
        mut self,
        handler: impl Fn(A, M) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = M::Reply> + Send + 'static,
    {
        let handle = Typed::<_, A, M>::new(handler);
        let kind = self.schema.name.clone();
        self.handlers.push((
            M::name(),
            Handler {
                kind,
                can_be_sent: A::IS_LOCKED,
                schema: Schema::new(M::name()),
                handle: Box::new(handle),
            },
        ));
        self
    }

    /// Handles the [timers](Entity::set_timer) of this kind. The handler gets the timer's name, and may take 30 seconds.
    ///
    /// A timer that is due runs before later requests for its entity. After an error its changes are discarded, requests pass, and it
    /// fires again with backoff.
    pub fn on_timer<F>(
        mut self,
        handler: impl Fn(Entity<T>, String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        self.fire = Some(Box::new(move |_, due| {
            let handler = handler.clone();
            Box::pin(async move {
                let mut entity = Entity::<T>::current().await?;
                if !entity.take_timer(&due)? {
                    return Ok(Returned::Success(Bytes::new()));
                }
                Ok(Returned::without_reply(handler(entity, due.name).await))
            })
        }));
        self
    }
}

impl Registry {
    pub(crate) fn add<T: EntityState + Any>(&mut self, kind: Kind<T>) {
        trace::declare(|| kind.declared());
        let (name, schema) = (kind.schema.name.clone(), Arc::new(kind.schema));
        let is_new = self
            .schemas
            .insert(TypeId::of::<T>(), schema.clone())
            .is_none();
        assert!(
            is_new,
            "{} is the state of two kinds; wrap it in a new type for each",
            type_name::<T>()
        );
        self.add_indexes(&schema, kind.indexes);
        for (message, handler) in kind.handlers {
            let is_new = self.handlers.insert(message, handler).is_none();
            assert!(
                is_new,
                "two handlers take a message called {message:?}; give one type another `Message::name`"
            );
        }
        let if_unread = match &kind.unread {
            Some(_) => Some(IfUnread::HandBack),
            None => kind.jobs.is_strict.then_some(IfUnread::Report),
        };
        self.if_unread
            .extend(if_unread.map(|wish| (name.clone(), wish)));
        if kind.jobs.failed.is_some() {
            self.compensating.insert(name.clone());
        }
        self.unread
            .insert(name.clone(), kind.unread.unwrap_or_else(unread::ignore));
        self.jobs
            .insert(name.clone(), kind.jobs.erase(name.clone()));
        self.rejections.insert(name.clone(), kind.rejections);
        self.schedules.extend(kind.schedules);
        self.published
            .extend(kind.published.into_iter().map(|log| (name.clone(), log)));
        let unhandled = |_: &str, _| -> Handled {
            Box::pin(async {
                Ok(Returned::Failure(
                    "its kind has no `on_timer` handler".into(),
                ))
            })
        };
        let check = move |key: &RecordKey, content: &Content| {
            content
                .state
                .iter()
                .try_for_each(|state| schema.decode::<T>(key, state).map(drop))
        };
        self.register(Registered {
            name,
            fire: kind.fire.unwrap_or(Box::new(unhandled)),
            check: Box::new(check),
        });
    }

    pub(crate) fn schema<T: 'static>(&self) -> Result<&Arc<Schema>, Error> {
        let missing = || {
            Error::invalid(format!(
                "{} is not registered; add it with `App::kind` or `EntitiesBuilder::kind`",
                type_name::<T>()
            ))
        };
        self.schemas.get(&TypeId::of::<T>()).ok_or_else(missing)
    }
}
