//! One request on its owner: it runs its handler in a [`Transaction`], and again after a reset (rules E2, E3, E6).

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use funk::OwnedShard;
use funk::internal::lock;
use funk_history::trace::{Stage, Trace};
use futures_util::FutureExt;

use super::Shell;
use super::node::MAX_HOLD;
use super::records::cycles::Calling;
use super::records::locking::Outcome;
use super::records::receipts::ReceiptLocks;
use super::records::requests::Timed;
use super::transaction::access::ReadObserver;
use super::transaction::draft::Draft;
use super::transaction::{Commit, Receipt, Transaction};
use crate::engine::inbox::Duty;
use crate::engine::{Abort, Access, Due};
use crate::format::record::RecordKey;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Context, Error, ErrorKind};
use crate::types::limits::MAX_CALL_DEPTH;
use crate::wire::Identity;
use crate::wire::causes::Cause;

/// How often a request runs on one owner while commits fail.
const MAX_ATTEMPTS: usize = 4;

tokio::task_local! {
    static CURRENT: Arc<Execution>;
}

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) owned: OwnedShard,
    pub(crate) key: Bytes,
    pub(crate) identity: Identity,
    /// The entities that the request's callers have locked.
    pub(crate) chain: Vec<RecordKey>,
    /// How long the caller may still repeat it.
    pub(crate) time_left: Duration,
    /// The timer that the request fires.
    pub(crate) timer: Option<Due>,
    /// The message that it handles, or the job that makes it.
    pub(crate) duty: Option<Box<Duty>>,
}

impl Request {
    /// A request that no caller repeats.
    pub(super) fn background(
        owned: OwnedShard,
        key: Bytes,
        timer: Option<Due>,
        duty: Option<Duty>,
    ) -> Self {
        Self {
            owned,
            key,
            identity: Identity::None,
            chain: Vec::new(),
            time_left: Duration::ZERO,
            timer,
            duty: duty.map(Box::new),
        }
    }
}

/// What a handler returned.
pub(crate) trait Reply {
    fn is_success(&self) -> bool;
    /// The bytes for the receipt, unless the reply is streamed.
    fn record(&self) -> Option<Bytes>;
    /// Describes a failure in a simulation's timeline.
    fn failure(&self) -> String;
}

/// The encoded reply of a handler. A timer or a durable message has no reply, but a reason if it fails.
pub(crate) enum Returned {
    Success(Bytes),
    Failure(Bytes),
}

impl Returned {
    /// The outcome of a handler that no caller waits for.
    pub(crate) fn without_reply(result: Result<(), impl ToString>) -> Self {
        match result {
            Ok(()) => Self::Success(Bytes::new()),
            Err(reason) => Self::Failure(reason.to_string().into()),
        }
    }
}

impl Reply for Returned {
    fn is_success(&self) -> bool {
        matches!(self, Self::Success(_))
    }

    fn record(&self) -> Option<Bytes> {
        let (Self::Success(reply) | Self::Failure(reply)) = self;
        Some(reply.clone())
    }

    /// The reply to a call is binary, but its texts can be read.
    fn failure(&self) -> String {
        let (Self::Success(reply) | Self::Failure(reply)) = self;
        String::from_utf8_lossy(funk::internal::Form::split(reply).0)
            .replace(char::is_control, " ")
            .trim()
            .to_owned()
    }
}

/// Encodes a handler's state into its draft. Called only if that is to be stored.
pub(crate) type Encode = Box<dyn FnOnce() -> Result<Draft, Error> + Send>;

/// One attempt of a request. The handler's task finds it in a task-local variable.
pub(crate) struct Execution {
    pub(crate) shell: Arc<Shell>,
    pub(crate) request: Request,
    state: Mutex<State>,
    /// Whether the handler has asked another entity.
    has_called: AtomicBool,
    trace: Trace,
    cause: OnceLock<Option<Arc<Cause>>>,
    timed: OnceLock<Option<Timed>>,
}

#[derive(Default)]
struct State {
    is_opened: bool,
    has_returned: bool,
    locks: Option<Locks>,
    /// Whether the handler still has its `Entity`.
    is_lent: bool,
    keeps_changes: bool,
    /// Whether the key is empty as the handler knows it: after its last read, and with its own changes (rule E24).
    is_key_empty: bool,
    /// Whether an error has become its response. Middleware may still replace that by a success.
    has_failed: bool,
    encode: Option<Encode>,
    /// Why the handler did not get its entity. It overrides whatever the handler returns.
    verdict: Option<Result<Bytes, Error>>,
}

struct Locks {
    entity: Transaction,
    idempotency_key: Option<ReceiptLocks>,
}

impl Shell {
    /// Runs a request until its outcome is durable. `start` starts the handler, or returns `None` if it cannot do that again.
    pub(crate) async fn execute<R: Reply, F>(
        self: &Arc<Self>,
        mut request: Request,
        trace: &Trace,
        mut start: impl FnMut() -> Option<F>,
    ) -> Result<Outcome<R>, Error>
    where
        F: Future<Output = Result<R, Error>>,
    {
        let (mut is_in_doubt, mut has_called, mut failure) = (false, false, None);
        for handler in std::iter::from_fn(&mut start).take(MAX_ATTEMPTS) {
            let running = Running(Arc::new(Execution {
                shell: self.clone(),
                request,
                state: Mutex::default(),
                has_called: AtomicBool::new(false),
                trace: trace.clone(),
                cause: OnceLock::new(),
                timed: OnceLock::new(),
            }));
            let handled = AssertUnwindSafe(CURRENT.scope(running.0.clone(), handler))
                .catch_unwind()
                .await
                .unwrap_or_else(|_| Err(Error::new(ErrorKind::Panicked, "the handler panicked")));
            has_called |= running.0.has_called.load(Relaxed);
            match running.finish(handled, is_in_doubt).await {
                Ok(outcome) => {
                    trace.note(|| match &outcome {
                        Outcome::New(reply) if reply.is_success() => {
                            Stage::Ended("ends".to_owned())
                        }
                        Outcome::New(reply) => Stage::Failed(reply.failure()),
                        Outcome::Replayed(_) => {
                            Stage::Ended("gets the reply of an earlier attempt".to_owned())
                        }
                    });
                    return Ok(outcome);
                }
                Err(Abort::Rejected(error)) => {
                    failure = Some(error);
                    break;
                }
                Err(Abort::Reset(reset)) => is_in_doubt |= reset.is_in_doubt,
            }
            request = running.0.request.clone();
        }
        let mut error = failure.unwrap_or_else(|| self.custody.unavailable());
        if is_in_doubt {
            error = error.after_doubt();
        }
        if has_called && !matches!(error.context, Context::Rejected(_)) {
            error.context = Context::AfterCall;
        }
        trace.note(|| Stage::Failed(error.to_string()));
        Err(error)
    }

    /// Rule E19: a task that a job has spawned is not held with its attempt. Without a lease, it may have loaded a successor's state.
    async fn await_lease(&self, owned: OwnedShard) -> Result<(), Error> {
        match self.node.cluster()?.resumable_guard(owned.shard, MAX_HOLD) {
            Some(guard) if !guard.resumed().await => Err(self.custody.unavailable()),
            // The attempts of a closed shard are being ended.
            _ => Ok(()),
        }
    }
}

/// Releases the locks of a cancelled request, even if a task of the handler still has the `Entity`.
struct Running(Arc<Execution>);

impl Drop for Running {
    fn drop(&mut self) {
        self.end();
    }
}

impl Running {
    fn end(&self) -> State {
        let ended = State {
            is_opened: true,
            ..State::default()
        };
        std::mem::replace(&mut *lock(&self.0.state), ended)
    }

    /// Queues what the handler has changed, releases the locks, and waits until the outcome is durable.
    async fn finish<R: Reply>(
        &self,
        handled: Result<R, Error>,
        is_in_doubt: bool,
    ) -> Result<Outcome<R>, Abort> {
        let mut state = self.end();
        let mut handled = match state.verdict.take() {
            Some(Ok(recorded)) => return Ok(Outcome::Replayed(recorded)),
            Some(Err(error)) => Err(error),
            None => handled,
        };
        let Some(mut locks) = state.locks.take() else {
            // The handler has not read the receipts, so its reply says nothing about the earlier attempt.
            if is_in_doubt && handled.is_ok() {
                handled = Err(Error::invalid(
                    "the handler returned before it got its entity",
                ));
            }
            return Ok(Outcome::New(handled?));
        };
        // A read of rows has failed because of a reset.
        if handled.as_ref().is_err_and(Error::is_retryable) {
            locks.entity.held.check()?;
        }
        let is_change = state.encode.is_some() && handled.as_ref().is_ok_and(Reply::is_success);
        let is_message = matches!(self.0.request.duty.as_deref(), Some(Duty::Message(..)));
        // A handler that changes nothing may still have had an effect outside.
        if is_change || is_message || locks.idempotency_key.is_some() {
            self.0.trace.reach(|| Stage::Returned).await;
        }
        let mut commit = Commit::default();
        let handled = handled.and_then(|reply| {
            commit = self.0.effects(state, &mut locks, &reply)?;
            Ok(reply)
        });
        commit.idempotency_key = locks.idempotency_key.map(Arc::new);
        locks
            .entity
            .try_commit(&self.0.shell.records, commit)
            .await?;
        // The commit of a message is only queued by now.
        if is_change && handled.is_ok() && !is_message {
            self.0.trace.reach(|| Stage::Committed).await;
        }
        Ok(Outcome::New(handled?))
    }
}

impl Execution {
    /// The execution of the running handler.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    pub(crate) fn required() -> Result<Arc<Self>, Error> {
        let outside = "this request has no key, or its handler is not behind `Entities::behind`";
        Self::current().ok_or_else(|| Error::invalid(outside))
    }

    /// The execution that a call from this task belongs to.
    ///
    /// A response body is polled once before the commit, in case it is complete. A call in it waits for the next poll, when the
    /// transaction is durable and holds no lock.
    pub(crate) async fn caller() -> Option<Arc<Self>> {
        poll_fn(|context| match Self::current() {
            Some(caller) if lock(&caller.state).has_returned => {
                context.waker().wake_by_ref();
                Poll::Pending
            }
            caller => Poll::Ready(caller),
        })
        .await
    }

    /// The running handler has returned, and its response body is about to be polled.
    #[cfg(feature = "http")]
    pub(crate) fn returned() {
        CURRENT.with(|current| lock(&current.state).has_returned = true);
    }

    /// Whether the running handler has found no entity, and has not created one.
    #[cfg(feature = "http")]
    pub(crate) fn leaves_key_empty() -> bool {
        CURRENT.with(|current| lock(&current.state).is_key_empty)
    }

    /// Notes whether the entity exists, after the handler has read or changed it.
    pub(crate) fn note_existence(&self, exists: bool) {
        lock(&self.state).is_key_empty = !exists;
    }

    /// Locks and loads the request's entity, and passes it to `read`.
    pub(crate) async fn open<T>(
        &self,
        kind: &str,
        read: impl FnOnce(Draft) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if std::mem::replace(&mut lock(&self.state).is_opened, true) {
            return Err(self.fail(Error::invalid(
                "a request gets one entity, once; reach others with `Entity::ask`",
            )));
        }
        let mut locks = match self.lock(kind).await.map_err(|error| self.fail(error))? {
            Outcome::New(locked) => locked,
            Outcome::Replayed(recorded) => {
                lock(&self.state).verdict = Some(Ok(recorded));
                return Err(Error::new(
                    ErrorKind::ReplyLost,
                    "an earlier attempt has taken effect",
                ));
            }
        };
        self.note_existence(locks.entity.draft().content.exists());
        let opened = read(locks.entity.lend()).map_err(|error| self.fail(error));
        let mut state = lock(&self.state);
        (state.locks, state.is_lent) = (Some(locks), opened.is_ok());
        opened
    }

    /// Makes the request fail with this error, whatever its handler returns.
    pub(crate) fn fail(&self, error: Error) -> Error {
        lock(&self.state).verdict.get_or_insert(Err(error.clone()));
        error
    }

    /// Counts the request, once, unless it is background work.
    pub(crate) fn count_for(&self, entity: &RecordKey) {
        let request = &self.request;
        if request.timer.is_none() && request.duty.is_none() {
            let is_nested = !request.chain.is_empty() || request.identity.is_derived();
            let records = &self.shell.records;
            self.timed
                .get_or_init(|| records.count_request(request.owned.shard, entity, is_nested));
        }
    }

    async fn lock(&self, kind: &str) -> Result<Outcome<Locks>, Error> {
        let (key, chain) = (
            RecordKey::entity(kind, &self.request.key)?,
            &self.request.chain,
        );
        self.count_for(&key);
        if chain.is_empty() || mutated(Mutant::CyclesUndetected) {
            return self.take_locks(&key).await;
        }
        Error::check_size("the depth of nested calls", chain.len(), MAX_CALL_DEPTH)?;
        tokio::select! {
            biased;
            cycle = Box::pin(self.shell.records.find_cycle(chain, &key)) => Err(cycle),
            locked = Box::pin(self.take_locks(&key)) => locked,
        }
    }

    async fn take_locks(&self, key: &RecordKey) -> Result<Outcome<Locks>, Error> {
        let Request {
            owned,
            identity,
            timer,
            ..
        } = &self.request;
        let access = if timer.is_some() {
            Access::Lock
        } else {
            Access::LockAfterTimers
        };
        loop {
            let (mut subject, mut idempotency_key) = (identity.subject(), None);
            // First, so that neither its load nor a duplicate holds up other requests for the entity.
            if let Some(record) = identity.own_record(key)? {
                subject = None;
                let records = &self.shell.records;
                match records.lock_receipt(*owned, key, &record, identity).await? {
                    Outcome::New(held) => idempotency_key = Some(held),
                    Outcome::Replayed(recorded) => return Ok(Outcome::Replayed(recorded)),
                }
            }
            #[cfg(feature = "http")]
            if self.request.chain.is_empty() {
                let records = &self.shell.records;
                records
                    .pass_key_queue(owned.shard, key, &self.request.key)
                    .await?;
            }
            let locked = self
                .shell
                .records
                .hold_once(*owned, key, access, subject)
                .await;
            // A due timer cannot fire during an import, and the error would end the job's attempt (rule O7).
            if locked.is_err()
                && matches!(self.request.duty.as_deref(), Some(Duty::Job(_)))
                && Box::pin(self.shell.custody.outlast_import()).await
            {
                continue;
            }
            let mut entity = match locked? {
                Outcome::New(held) => Transaction::under(*owned, held),
                Outcome::Replayed(recorded) => return Ok(Outcome::Replayed(recorded)),
            };
            if matches!(self.request.duty.as_deref(), Some(Duty::Job(_))) {
                Box::pin(self.shell.await_lease(*owned)).await?;
            }
            // A reset in between has ended the first lock (rule E5).
            if idempotency_key.iter().any(|held| held.check().is_err()) {
                continue;
            }
            match entity.load(&self.shell.records, self.request.duty.as_deref()) {
                Ok(()) => {
                    return Ok(Outcome::New(Locks {
                        entity,
                        idempotency_key,
                    }));
                }
                Err(Abort::Rejected(error)) => return Err(error),
                Err(Abort::Reset(_)) => {}
            }
        }
    }

    /// Rule E3: the handler has failed, whatever response follows.
    #[cfg(feature = "http")]
    pub(crate) fn report_failure(&self) {
        lock(&self.state).has_failed = true;
    }

    pub(crate) fn keep_changes(&self) {
        lock(&self.state).keeps_changes = true;
    }

    /// The handler has dropped its `Entity`.
    pub(crate) fn give_back(&self, encode: Option<Encode>) {
        let mut state = lock(&self.state);
        state.is_lent = false;
        state.encode = encode;
    }

    /// Whether the handler has asked for a commit even if it fails.
    pub(crate) fn keeps_changes(&self) -> bool {
        lock(&self.state).keeps_changes
    }

    /// Takes the changes of the `Entity` that the handler has dropped. They are committed only if they are [given back](Self::give_back).
    pub(crate) fn take_draft(&self) -> Result<Option<Draft>, Error> {
        let encode = lock(&self.state).encode.take();
        encode.map(|encode| encode()).transpose()
    }

    /// Rule E3: what a handler that has returned `reply` leaves behind. After an error, that is nothing.
    fn effects(
        &self,
        state: State,
        locks: &mut Locks,
        reply: &impl Reply,
    ) -> Result<Commit<'_>, Error> {
        let request = &self.request;
        let is_success = reply.is_success() && !state.has_failed;
        let mut commit = Commit::default();
        let mut needs_receipt = locks.idempotency_key.is_some() && !request.identity.is_derived();
        if is_success || state.keeps_changes || mutated(Mutant::FailureCommits) {
            if state.is_lent {
                return Err(Error::invalid(
                    "the handler returned while its `Entity` still existed; clone the state for a task or stream",
                ));
            }
            commit.duty = request.duty.as_deref();
            if let Some(encode) = state.encode {
                let mut draft = encode()?;
                if let Some(failed) = request.timer.as_ref().filter(|_| !is_success) {
                    failed.put_back(&mut draft.content);
                }
                self.trace.note(|| Stage::Writes(draft.describe()));
                locks.entity.take_back(draft);
                needs_receipt = true;
            }
        }
        let subject = request.identity.subject().filter(|_| needs_receipt);
        commit.receipt = subject.map(|subject| Receipt {
            subject,
            time_left: request.time_left,
            is_success,
            reply: reply.record(),
        });
        Ok(commit)
    }

    /// From now on the request may have had an effect, even if it fails.
    pub(crate) fn mark_call(&self) {
        self.has_called.store(true, Relaxed);
    }

    /// What the keys of the handler's calls are derived from (rule E28). A task that outlives its handler has nothing.
    pub(crate) async fn cause(&self) -> Result<Option<Arc<Cause>>, Error> {
        let Request {
            owned,
            key,
            identity,
            timer,
            duty,
            ..
        } = &self.request;
        let entity = match &*lock(&self.state) {
            State {
                locks: None,
                is_opened: true,
                ..
            } => return Ok(None),
            State { locks, .. } => locks
                .as_ref()
                .map(|locks| locks.entity.held.hold.key.clone()),
        };
        let is_upgraded = self.shell.gateway.is_upgraded();
        let cause = self.cause.get_or_init(|| match (timer, duty) {
            (Some(due), _) => Some(Cause::of_timer(&entity?, due, is_upgraded)),
            (_, Some(duty)) => Cause::of_duty(duty, is_upgraded),
            _ => Cause::of_request(key, identity, is_upgraded),
        });
        self.shell
            .records
            .await_position(*owned, duty.as_deref())
            .await?;
        Ok(cause.clone())
    }

    /// Prepares a call from the handler to `target`. Waits until what the handler has seen is durable (rule E2), and returns the locks
    /// that the call carries, with a guard that marks it as in flight (rule E8).
    pub(crate) async fn begin_call(
        &self,
        target: Option<RecordKey>,
    ) -> Result<(Vec<RecordKey>, impl Send + use<>), Error> {
        self.mark_call();
        let mut chain = self.request.chain.clone();
        let held = lock(&self.state)
            .locks
            .as_ref()
            .map(|locks| &locks.entity.held)
            .map(|entity| (entity.sync(), entity.shard.clone(), entity.hold.clone()));
        let Some((durable, shard, hold)) = held else {
            return Ok((chain, None));
        };
        chain.push(hold.key.clone());
        let calling = durable
            .await
            .and_then(|()| Calling::new(shard, hold, target));
        Ok((
            chain,
            Some(calling.map_err(|_| self.shell.custody.unavailable())?),
        ))
    }
}

/// The request fails if the store does, so that the client gets the right response.
impl ReadObserver for Execution {
    fn read_failed(&self, error: &Error) {
        self.fail(error.clone());
    }
}
