//! Entities whose state is any bytes, in transactions that the caller ends: what `funk proxy --state` is built on.
//!
//! Hidden: it may change in any release.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use funk::mutants::{Mutant, mutated};
use funk::transport::BoxFuture;
use funk::{Cluster, OwnedShard, ShardGuard, ShardId};
use funk_http::internal::identity::Buffered;
use funk_http::{Body, Shard};
use http::Response;
use http::request::Parts;
use xxhash_rust::xxh3::xxh3_128;

use crate::api::collections::{Readable, Writable};
use crate::api::entities::{Entities, EntitiesBuilder};
use crate::engine::inbox::Duty;
use crate::engine::{Access, Due, Write};
use crate::format::record::{
    ARE_KEYS_SECRET, BYTES_VERSION, Content, PROXY_KIND, RecordKey, State, Subject, Timer,
    shown_key,
};
pub use crate::http::fingerprint::await_fingerprint;
use crate::http::fingerprint::idempotency_key;
pub use crate::http::following::Begun;
use crate::http::following::grant;
pub use crate::http::read_ahead::{Upload, Uploads};
use crate::http::replay::{Caller, record, replay};
pub use crate::http::{is_success, respond, statuses};
use crate::shell::access::{self, Reader, Write as _, Writer};
use crate::shell::changes::Changes;
pub use crate::shell::cycles::Calling;
use crate::shell::locking::{Held, Outcome};
pub use crate::shell::registry::{Background, Pace};
use crate::shell::registry::{Handle, Handled, Handler, Registered, Schema};
use crate::shell::transaction::Transaction;
use crate::shell::{MAX_HOLD, Shell};
use crate::types::error::Context;
use crate::types::error::{Error, ErrorKind};
pub use crate::types::kind_name::KindName;
use crate::wire::Identity;

/// The name of the default kind. Part of the stored format.
pub const KIND: &str = PROXY_KIND;

/// A request or response body: `Err` if it is streamed.
pub type Gathered = Result<Buffered, Body>;

/// Gets the timer's name. It locks the entity and commits before it returns `Ok`, or the timer stays.
pub type OnTimer =
    dyn Fn(Admission, String) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// Gets a durable message. Its first commit consumes it, so it calls [`Admission::finish`] before it returns `Ok`, or the message stays.
pub type OnMessage =
    dyn Fn(Admission, Bytes) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// The name of the messages of [`KIND`]. Part of the stored format.
const MESSAGE: &str = "funk.bytes";

struct Inbox(Arc<OnMessage>);

impl Handle for Inbox {
    fn call<'a>(&'a self, _: &'a [u8]) -> BoxFuture<'a, Result<Result<Bytes, Bytes>, Error>> {
        Box::pin(async { Err(Error::invalid("only entities can send this message")) })
    }

    fn deliver<'a>(
        &'a self,
        _: &'a Schema,
        message: State,
    ) -> BoxFuture<'a, Result<Result<Bytes, Bytes>, Error>> {
        Box::pin(async move {
            let transaction = Transaction::required()?;
            let entity = BlobRef::of(&transaction, kind_of(&transaction.request));
            let Admitted::New(mut admission) = entity.admit(None, true).await? else {
                unreachable!("there is no idempotency key");
            };
            admission.duty = transaction.request.duty.clone();
            Ok(self.0(admission, message.data)
                .await
                .map(|()| Bytes::new())
                .map_err(Bytes::from))
        })
    }
}

/// Makes the logs and errors of this process show a hash in place of a key, whatever its kind.
pub fn redact_keys() {
    ARE_KEYS_SECRET.store(true, Relaxed);
}

/// The kind of the entity whose message or job a request handles.
fn kind_of(request: &crate::shell::transaction::Request) -> KindName {
    let Some(Duty::Message(hold, ..) | Duty::Job(hold)) = request.duty.as_deref() else {
        unreachable!("messages and jobs have a duty");
    };
    let kind = || hold.key.as_part()?.0.as_entity()?.0.parse().ok();
    kind().expect("the registry has checked the kind")
}

/// The time since 1970 that timers follow. The node must have started.
pub fn now(entities: &Entities) -> Duration {
    Duration::from_millis(entities.0.now_ms())
}

/// A guard for work without a deadline, if the shard is open. It is held while the lease is out (rule S6b).
pub fn resumable_guard(cluster: &Cluster, shard: ShardId) -> Option<ShardGuard> {
    cluster.resumable_guard(shard, MAX_HOLD)
}

impl EntitiesBuilder {
    /// Lets entities of the kind [`KIND`] send each other messages.
    #[doc(hidden)]
    pub fn blob_inbox(mut self, on_message: Arc<OnMessage>) -> Self {
        let handler = Handler {
            kind: KIND.to_owned(),
            can_be_sent: true,
            schema: Schema::new(MESSAGE),
            handle: Box::new(Inbox(on_message)),
        };
        self.kinds.handlers.insert(MESSAGE, handler);
        self
    }

    /// Runs the jobs of the kind [`KIND`]. The handler gets a job's name, and is dropped when the attempt ends.
    #[doc(hidden)]
    pub fn blob_jobs(mut self, on_job: Arc<OnTimer>) -> Self {
        let run = move |shell, request: crate::shell::transaction::Request, name| {
            let entity = BlobRef {
                shell,
                kind: kind_of(&request),
                owned: request.owned,
                key: request.key,
            };
            on_job(
                Admission {
                    duty: request.duty,
                    ..entity.into()
                },
                name,
            )
        };
        self.kinds.jobs.insert(KIND.to_owned(), Box::new(run));
        self
    }

    /// Makes timers, messages and jobs wait until the program has room for them.
    #[doc(hidden)]
    pub fn pace(mut self, pace: Box<Pace>) -> Self {
        self.kinds.pace = Some(pace);
        self
    }

    /// Adds the kind [`KIND`], whose handlers also serve every other [`KindName`].
    #[doc(hidden)]
    pub fn blobs(mut self, on_timer: Arc<OnTimer>) -> Self {
        let fire = move |kind: &str, due: Due| -> Handled {
            let on_timer = on_timer.clone();
            let kind = kind.parse().expect("the registry has checked the kind");
            Box::pin(async move {
                let timer = Transaction::current().expect("timers fire in a transaction");
                let entity = BlobRef::of(&timer, kind);
                let name = due.name.clone();
                let handled = on_timer(
                    Admission {
                        timer: Some(due),
                        ..entity.into()
                    },
                    name,
                )
                .await;
                Ok(handled.map(|()| Bytes::new()).map_err(Bytes::from))
            })
        };
        self.kinds.is_proxy = true;
        self.kinds.register(Registered {
            name: KIND.to_owned(),
            fire: Box::new(fire),
            check: Box::new(check),
        });
        self
    }
}

fn check(key: &RecordKey, content: &Content) -> Result<(), Error> {
    match &content.state {
        Some(state) if state.version != BYTES_VERSION => Err(Error::new(
            ErrorKind::Unreadable,
            format!("{key} holds bytes, not JSON; import it as `text` or `base64`"),
        )),
        _ => Ok(()),
    }
}

/// A request's `Idempotency-Key`, with the request's fingerprint and its caller.
pub struct IdempotencyKey {
    identity: Identity,
    caller: Caller,
}

impl IdempotencyKey {
    /// `None` if the request has no such header, or a safe method. Call [`await_fingerprint`] first if there is an `upload`.
    pub fn of(
        entities: &Entities,
        parts: &Parts,
        body: &Gathered,
        upload: Option<&Upload>,
    ) -> Option<Self> {
        let identity = idempotency_key(parts, body, upload)?;
        let caller = Caller::new(&entities.1.credentials, &parts.headers).of(&identity);
        Some(Self { identity, caller })
    }

    /// The response as the receipt stores it, bound to the caller. `None` if it is streamed.
    pub fn record(&self, response: &Response<Gathered>) -> Option<Bytes> {
        record(response, Some(&self.caller))
    }
}

/// Names an entity under one epoch of its shard. It holds neither a lock nor a guard.
#[derive(Clone)]
pub struct BlobRef {
    shell: Arc<Shell>,
    owned: OwnedShard,
    kind: KindName,
    key: Bytes,
}

/// The result of [`BlobRef::admit`].
pub enum Admitted {
    /// The request may go to the program.
    New(Admission),
    /// The recorded response for the idempotency key.
    Replayed(Response<Body>),
}

impl BlobRef {
    /// The entity of a request's key.
    pub fn new(entities: &Entities, shard: &Shard) -> Self {
        Self {
            shell: entities.0.clone(),
            owned: OwnedShard {
                shard: shard.shard(),
                epoch: shard.epoch(),
            },
            kind: KindName::default(),
            key: shard.key().clone(),
        }
    }

    /// The entity of a key outside any request. The guard must be that of the key's shard.
    pub fn guarded(entities: &Entities, guard: &ShardGuard, key: Bytes) -> Self {
        Self {
            shell: entities.0.clone(),
            owned: OwnedShard {
                shard: guard.shard(),
                epoch: guard.epoch(),
            },
            kind: KindName::default(),
            key,
        }
    }

    /// The entity of another kind with this key.
    pub fn with_kind(self, kind: KindName) -> Self {
        Self { kind, ..self }
    }

    /// The entity's kind.
    pub fn kind(&self) -> &KindName {
        &self.kind
    }

    fn record_key(&self) -> Result<RecordKey, Error> {
        RecordKey::entity(self.kind.as_str(), &self.key)
    }

    fn of(transaction: &Transaction, kind: KindName) -> Self {
        Self {
            kind,
            shell: transaction.shell.clone(),
            owned: transaction.request.owned,
            key: transaction.request.key.clone(),
        }
    }

    /// Reads the last durable content, without the lock (rule E16). The caller holds a guard.
    pub async fn snapshot(&self) -> Result<BlobSnapshot, Error> {
        let key = self.record_key()?;
        let content = self.shell.snapshot(self.owned, &key).await?;
        check(&key, &content)?;
        Ok(BlobSnapshot {
            entity: self.clone(),
            key,
            content,
        })
    }

    /// Completes if this entity's lock is that of a caller, or waits for it (rule E8).
    pub async fn find_cycle(&self, kind: &KindName, key: &[u8]) -> Error {
        match (RecordKey::entity(kind.as_str(), key), self.record_key()) {
            (Ok(caller), Ok(target)) => self.shell.find_cycle(&[caller], &target).await,
            _ => std::future::pending().await,
        }
    }

    /// Call it before the program gets a request (rule E24).
    pub fn begin(&self) -> Begun {
        Begun::now(&self.shell, self.owned)
    }

    /// Completes a [stamped](Begun::stamp) response after its commit. Returns any other as it is.
    pub async fn grant(&self, response: Response<Body>, is_replay: bool) -> Response<Body> {
        grant(&self.shell, self.owned, &self.key, response, is_replay).await
    }

    /// Fails while no change can be committed because of an operator: the store is suspended, being restored, or not the cluster's.
    pub fn check_writable(&self) -> Result<(), Error> {
        self.shell.check_writable()
    }

    /// The entity's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The key for logs: a hash of it after [`redact_keys`].
    pub fn redacted_key(&self) -> String {
        shown_key(&self.key)
    }

    /// The key's shard.
    pub fn shard(&self) -> ShardId {
        self.owned.shard
    }

    /// A new resumable guard, if the shard is still open under the same epoch.
    pub fn guard(&self) -> Option<ShardGuard> {
        let guard = resumable_guard(&self.shell.cluster().ok()?, self.owned.shard)?;
        (guard.epoch() == self.owned.epoch).then_some(guard)
    }

    /// Waits until a request may go to the program: until its duplicates have ended (rule E6) and, if the program `has_timers`, those
    /// that are due (rule E10). Both may need the worker that the request would occupy. The caller holds a guard.
    pub async fn admit(
        self,
        idempotency_key: Option<&IdempotencyKey>,
        has_timers: bool,
    ) -> Result<Admitted, Error> {
        let (key, mut receipt, mut arrival) = (self.record_key(), None, None);
        if let Some(IdempotencyKey { identity, caller }) = idempotency_key
            && let Some(record) = identity.own_record(&key.clone()?)?
        {
            match self
                .shell
                .hold_once(self.owned, &record, Access::Lock, identity.subject())
                .await?
            {
                Outcome::New(held) => receipt = Some(held).zip(identity.subject()),
                Outcome::Replayed(recorded) => {
                    return replay(&recorded, Some(caller)).map(Admitted::Replayed);
                }
            }
        }
        if has_timers && let Ok(key) = key {
            let at_ms = self.shell.now_ms();
            let held = match &self.shell.log {
                // Rule V2: a store that has never opened has no timers.
                Some(log) if log.awaits_members() => Ok(None),
                _ => self
                    .shell
                    .hold(self.owned, &key, Access::AfterTimers)
                    .await
                    .map(Some),
            };
            let generation = match held {
                Ok(held) => held.map(|held| held.hold.generation),
                // The request may not need the store at all.
                Err(error)
                    if error.kind() == ErrorKind::Unavailable
                        && error.context != Context::Moving =>
                {
                    None
                }
                Err(error) => return Err(error),
            };
            arrival = Some(Arrival { at_ms, generation });
        }
        Ok(Admitted::New(Admission {
            receipt,
            arrival,
            ..self.into()
        }))
    }
}

#[derive(Clone, Copy)]
struct Arrival {
    at_ms: u64,
    /// The shard's generation in which the request has waited for its timers, if it has.
    generation: Option<u64>,
}

/// A request or timer that is in the program. Its transactions lock the entity one after another. It holds no lock in between.
pub struct Admission {
    /// Its entity.
    pub entity: BlobRef,
    /// The lock of its idempotency key, until it [finishes](Self::finish).
    receipt: Option<(Held, Subject)>,
    arrival: Option<Arrival>,
    timer: Option<Due>,
    duty: Option<Box<Duty>>,
}

impl From<BlobRef> for Admission {
    fn from(entity: BlobRef) -> Self {
        Self {
            entity,
            receipt: None,
            arrival: None,
            timer: None,
            duty: None,
        }
    }
}

impl Admission {
    /// Whether its response is still to be recorded for an idempotency key.
    pub fn has_idempotency_key(&self) -> bool {
        self.receipt.is_some()
    }

    /// Locks and loads the entity. `None`: the timer was cancelled or moved on its way to the program, or the message is consumed.
    /// If it `is_early`, the content may not be durable yet, and the caller must await [`Blob::pending`]. Cancel safe.
    pub async fn lock(&mut self, is_early: bool) -> Result<Option<Blob>, Error> {
        let (shell, key) = (&self.entity.shell, self.entity.record_key()?);
        let (held, view) = loop {
            let held = shell.hold(self.entity.owned, &key, Access::Lock).await?;
            held.delay_expiry();
            // What another process reads has left the node, so it must be durable (rule E2).
            if let Ok(view) = held.read(shell)
                && (is_early || held.sync().await.is_ok())
            {
                break (held, view?);
            }
        };
        let (stored, is_pending) = (view.content, is_early && !view.is_durable);
        check(&key, &stored)?;
        // The store has failed since the request arrived. It cannot wait for a timer now, since it has a worker.
        if let Some(Arrival { at_ms, generation }) = self.arrival
            && generation != Some(held.hold.generation)
            && stored.timers.values().any(|timer| timer.precedes(at_ms))
        {
            return Err(shell.unavailable());
        }
        self.arrival = None;
        let mut content = stored.clone();
        let is_current = self
            .timer
            .as_ref()
            .is_none_or(|due| due.take_from(&mut content))
            && self.duty.as_ref().is_none_or(|duty| held.allows(duty));
        Ok(is_current.then_some(Blob {
            entity: self.entity.clone(),
            changes: Changes::default(),
            held,
            stored,
            content,
            is_pending,
        }))
    }

    /// Commits a transaction before the response, and waits until it is durable.
    pub async fn commit(&self, blob: Blob) -> Result<(), Error> {
        self.write(Some(blob), false, None).await
    }

    /// Commits the last transaction, if there is one, with the [recorded](IdempotencyKey::record) response. Duplicates then proceed.
    pub async fn finish(
        &mut self,
        blob: Option<Blob>,
        is_success: bool,
        response: Option<Bytes>,
    ) -> Result<(), Error> {
        let blob = match blob {
            None if is_success && self.duty.is_some() => Box::pin(self.lock(false)).await?,
            blob => blob,
        };
        let result = self.write(blob, is_success, response).await;
        self.receipt = None;
        result
    }

    /// Unlike a handler, the program runs again after a failed commit only for an idempotency key (rule E6a).
    async fn write(
        &self,
        blob: Option<Blob>,
        is_success: bool,
        response: Option<Bytes>,
    ) -> Result<(), Error> {
        let (shell, receipt) = (&self.entity.shell, self.receipt.as_ref());
        let duty = self.duty.as_deref();
        let changed = blob.filter(|blob| {
            blob.content != blob.stored || !blob.changes.is_empty() || duty.is_some()
        });
        let (mut entity, mut content, mut edits) = (None, None, Default::default());
        if let Some(mut blob) = changed {
            blob.check_expiry()?;
            if blob.stored.head.is_some() || blob.content.head.is_some() || !blob.changes.is_empty()
            {
                edits = Box::pin(blob.changes.settle(
                    shell,
                    self.entity.owned,
                    &blob.held.hold,
                    &mut blob.content,
                    duty,
                ))
                .await?;
            }
            (entity, content) = (Some(blob.held), Some(blob.content));
        }
        let Some(seen) = entity.as_ref().or(receipt.map(|(held, _)| held)) else {
            return Ok(());
        };
        let write = Write {
            edits,
            duty,
            content: content.map(|content| (&seen.hold, content, false)),
            receipt: receipt.map(|(held, subject)| {
                shell.receipt(held, *subject, Duration::ZERO, is_success, response)
            }),
        };
        let committed = shell.commit(seen, write);
        // The commit of a message does not wait by itself, but the program learns of its outcome.
        let consumed = duty.map(|_| seen.sync_shard());
        drop(entity);
        committed
            .await
            .map_err(|reset| shell.after_reset(reset))??;
        match consumed {
            Some(consumed) => consumed
                .await
                .map_err(|_| shell.unavailable().after_doubt()),
            None => Ok(()),
        }
    }
}

/// A locked entity, with changes that are not committed. Dropping it discards them and releases the lock.
pub struct Blob {
    entity: BlobRef,
    changes: Changes,
    held: Held,
    stored: Content,
    content: Content,
    /// Whether `stored` was not durable when it was read.
    is_pending: bool,
}

impl Blob {
    /// Waits until what was loaded is durable, also after the lock is released. `None` if there is nothing to wait for.
    pub fn pending(&self) -> Option<BoxFuture<'static, Result<(), Error>>> {
        if !self.is_pending || mutated(Mutant::ReadsUncommitted) {
            return None;
        }
        let (durable, shell) = (self.held.sync(), self.entity.shell.clone());
        Some(Box::pin(async move {
            durable.await.map_err(|_| shell.unavailable())
        }))
    }

    /// Fails if the entity has expired under this lock, and a snapshot has seen that (rule E15a).
    pub fn check_expiry(&self) -> Result<(), Error> {
        if !self.held.has_expired() {
            return Ok(());
        }
        let message = "the key's state expired during the transaction, and the changes were discarded; run it again";
        Err(Error::new(ErrorKind::Cancelled, message).discarded())
    }

    /// The value, with this transaction's changes.
    pub fn value(&self) -> Option<Bytes> {
        self.content.state.as_ref().map(|state| state.data.clone())
    }

    /// The entity's kind.
    pub fn kind(&self) -> &KindName {
        &self.entity.kind
    }

    /// Whether a map may have rows.
    pub fn has_map(&self, name: &str) -> bool {
        self.content.head().maps.contains_key(name)
    }

    /// Shows, until the result is dropped, that the holder of this lock waits for another entity (rule E8).
    pub fn begin_call(&self, kind: &KindName, key: &[u8]) -> Result<Calling, Error> {
        let target = RecordKey::entity(kind.as_str(), key).ok();
        let calling = self.held.begin_call(target);
        calling.map_err(|_| self.entity.shell.unavailable())
    }

    /// A hash of [`value`](Self::value), to detect a change without keeping a copy.
    pub fn value_hash(&self) -> Option<u128> {
        Some(xxh3_128(&self.content.state.as_ref()?.data))
    }

    /// Replaces the value. After an error the transaction cannot be committed.
    pub fn put(&mut self, value: Vec<u8>) -> Result<(), Error> {
        self.content.state = Some(State {
            version: BYTES_VERSION,
            // Without the spare capacity, which the memory budget would not see.
            data: value.into_boxed_slice().into(),
        });
        self.content.check_limits()
    }

    /// Deletes the value, timers, collections and expiry.
    pub fn delete(&mut self) {
        self.content = Content::default();
        self.changes.discard_rows();
    }

    /// Sends a durable message to another entity.
    pub fn send(&mut self, kind: &KindName, key: &[u8], data: Bytes, delay: Duration) {
        self.writer()
            .send(Some(kind.as_str()), key, MESSAGE, delay, |_| {
                Ok(State {
                    version: BYTES_VERSION,
                    data,
                })
            });
    }

    /// Starts a job, in place of one with that name.
    pub fn start_job(&mut self, name: &str) {
        let id = self.entity.shell.new_id();
        self.content
            .edit_head(|head| head.jobs.insert(name.to_owned(), id));
    }

    /// Whether a job of this name has neither ended nor been cancelled.
    pub fn has_job(&self, name: &str) -> bool {
        self.content.head().jobs.contains_key(name)
    }

    /// Cancels a job, if there is one.
    pub fn cancel_job(&mut self, name: &str) {
        self.content.edit_head(|head| head.jobs.remove(name));
    }

    /// Cancels a job, unless this transaction has started it anew.
    pub fn end_job(&mut self, name: &str) {
        if self.content.head().jobs.get(name) == self.stored.head().jobs.get(name) {
            self.cancel_job(name);
        }
    }

    /// When the entity expires, as the time since 1970.
    pub fn expiry(&self) -> Option<Duration> {
        self.content.head().expires_ms.map(Duration::from_millis)
    }

    /// Sets or removes the [`expiry`](Self::expiry).
    pub fn set_expiry(&mut self, at: Option<Duration>) {
        self.content
            .edit_head(|head| head.expires_ms = at.map(|at| crate::later(0, at)));
    }

    /// Fails if a change of a collection, a message or the expiry has made the transaction impossible to commit.
    pub fn check(&self) -> Result<(), Error> {
        self.entity.shell.check_rows()?;
        self.changes
            .check()
            .and_then(|()| self.content.check_limits())
    }

    /// When a timer is due, as the time since 1970.
    pub fn timer(&self, name: &str) -> Option<Duration> {
        Some(Duration::from_millis(self.content.timers.get(name)?.due_ms))
    }

    /// Sets a timer for a time since 1970. After an error the transaction cannot be committed.
    pub fn set_timer(&mut self, name: &str, due: Duration) -> Result<(), Error> {
        let timer = Timer {
            due_ms: crate::later(0, due),
            failures: 0,
        };
        self.content.timers.insert(name.to_owned(), timer);
        self.content.check_limits()
    }

    /// Cancels a timer, if it is set.
    pub fn cancel_timer(&mut self, name: &str) {
        self.content.timers.remove(name);
    }
}

impl Readable for Blob {}

impl access::Read for Blob {
    fn reader(&self) -> Reader<'_> {
        let (BlobRef { shell, owned, .. }, lock) = (&self.entity, &self.held.hold);
        Reader {
            locked: Some((lock, &self.changes)),
            ..Reader::unlocked(shell, *owned, &lock.key, &self.content)
        }
    }
}

impl Writable for Blob {}

impl access::Write for Blob {
    fn writer(&mut self) -> Writer<'_> {
        Writer {
            shell: &self.entity.shell,
            key: &self.held.hold.key,
            content: &mut self.content,
            changes: &mut self.changes,
        }
    }
}

/// The result of [`BlobRef::snapshot`].
pub struct BlobSnapshot {
    entity: BlobRef,
    key: RecordKey,
    content: Content,
}

impl BlobSnapshot {
    /// The value.
    pub fn value(&self) -> Option<Bytes> {
        self.content.state.as_ref().map(|state| state.data.clone())
    }
}

impl Readable for BlobSnapshot {}

impl access::Read for BlobSnapshot {
    fn reader(&self) -> Reader<'_> {
        Reader::unlocked(
            &self.entity.shell,
            self.entity.owned,
            &self.key,
            &self.content,
        )
    }
}
