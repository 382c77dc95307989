//! One request on its owner: it locks its entity, runs its handler, queues the change and waits for the commit (rules E2, E3, E6).

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::OwnedShard;
use funk::mutants::{Mutant, mutated};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};

use super::Engine;
use super::locking::Locked;
use super::shard::{Closed, Shard};
use crate::error::{Error, ErrorKind};
use crate::limits::{MAX_CALL_DEPTH, MAX_DEADLINE, MAX_IDEMPOTENCY_KEY_BYTES, MAX_REPLY_BYTES};
use crate::lock;
use crate::record::{
    CallId, Content, Fingerprint, Receipt, RecordKey, SMALL_REPLIES_BYTES, Subject,
};

/// How far the wall clocks of two nodes may differ before a receipt expires too early.
const CLOCK_MARGIN: Duration = Duration::from_secs(30);
/// How often a request runs on one owner while commits fail.
const MAX_ATTEMPTS: usize = 4;

tokio::task_local! {
    static CURRENT: Arc<Transaction>;
}

/// By what a repeat of a request is recognised.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Identity {
    /// Running it again does no harm.
    None,
    Call(CallId),
    IdempotencyKey(Bytes, Fingerprint),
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
}

/// What a handler returned.
pub(crate) trait Reply {
    fn is_success(&self) -> bool;
    /// The bytes for the receipt, unless the reply is streamed.
    fn record(&self) -> Option<Bytes>;
}

/// An encoded reply, which is `Err` if the handler reported failure.
impl Reply for Result<Bytes, Bytes> {
    fn is_success(&self) -> bool {
        self.is_ok()
    }

    fn record(&self) -> Option<Bytes> {
        self.clone().ok()
    }
}

pub(crate) enum Outcome<R> {
    Handled(R),
    /// The recorded reply of an earlier attempt.
    Replayed(Bytes),
}

/// An entity's new content, and whether its state has only fields that this program knows. Computed only if the handler succeeds.
pub(crate) type Draft = Box<dyn FnOnce() -> Result<(Content, bool), Error> + Send>;

/// One attempt of a request. The handler's task finds it in a task-local variable.
pub(crate) struct Transaction {
    pub(crate) engine: Arc<Engine>,
    pub(crate) request: Request,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_opened: bool,
    held: Option<Held>,
    /// Whether the handler still has its `Entity`.
    is_lent: bool,
    draft: Option<Draft>,
    /// Why the handler did not get its entity. It overrides whatever the handler returns.
    verdict: Option<Result<Bytes, Error>>,
}

struct Held {
    shard: Arc<Shard>,
    entity: Locked,
    idempotency_key: Option<Locked>,
}

impl Held {
    fn batch(&self) -> u64 {
        self.entity
            .batch()
            .max(self.idempotency_key.as_ref().map_or(0, Locked::batch))
    }
}

/// Releases the locks of a cancelled request, even if a task of the handler still has the `Entity`.
pub(crate) struct Running(pub(crate) Arc<Transaction>);

impl Running {
    fn end(&self) -> State {
        std::mem::replace(
            &mut *lock(&self.0.state),
            State {
                is_opened: true,
                ..State::default()
            },
        )
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.end();
    }
}

impl Engine {
    /// Runs a request until its outcome is durable. `start` starts the handler, or returns `None` if it cannot do that again.
    pub(crate) async fn execute<R: Reply, F>(
        self: &Arc<Self>,
        mut request: Request,
        mut start: impl FnMut() -> Option<F>,
    ) -> Result<Outcome<R>, Error>
    where
        F: Future<Output = Result<R, Error>>,
    {
        let mut is_in_doubt = false;
        let mut result = None;
        for handler in std::iter::from_fn(&mut start).take(MAX_ATTEMPTS) {
            let running = self.begin(request);
            match running.attempt(handler, is_in_doubt).await {
                Ok(outcome) => {
                    result = Some(outcome);
                    break;
                }
                Err(closed) => is_in_doubt |= closed.is_in_doubt,
            }
            request = running.0.request.clone();
        }
        let result = result.unwrap_or_else(|| Err(self.unavailable()));
        result.map_err(|error| {
            if is_in_doubt {
                error.after_doubt()
            } else {
                error
            }
        })
    }

    pub(crate) fn begin(self: &Arc<Self>, request: Request) -> Running {
        Running(Arc::new(Transaction {
            engine: self.clone(),
            request,
            state: Mutex::default(),
        }))
    }
}

impl Running {
    async fn attempt<R: Reply>(
        &self,
        handler: impl Future<Output = Result<R, Error>>,
        is_in_doubt: bool,
    ) -> Result<Result<Outcome<R>, Error>, Closed> {
        let handled = AssertUnwindSafe(CURRENT.scope(self.0.clone(), handler))
            .catch_unwind()
            .await
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::Panicked, "the handler panicked")));
        self.finish(handled, is_in_doubt).await
    }

    /// Queues the changes of a successful handler, releases the locks, and waits until the outcome is durable.
    pub(crate) async fn finish<R: Reply>(
        &self,
        handled: Result<R, Error>,
        is_in_doubt: bool,
    ) -> Result<Result<Outcome<R>, Error>, Closed> {
        let State {
            held,
            is_lent,
            draft,
            verdict,
            ..
        } = self.end();
        let mut result = match verdict {
            Some(verdict) => verdict.map(Outcome::Replayed),
            None => handled.map(Outcome::Handled),
        };
        let Some(mut held) = held else {
            // The handler has not read the receipts, so its reply says nothing about the earlier attempt.
            let unread = || Error::invalid("the handler returned before it got its entity");
            return Ok(
                result.and_then(|outcome| (!is_in_doubt).then_some(outcome).ok_or_else(unread))
            );
        };
        let (mut batch, mut has_written) = (held.batch(), false);
        if let Ok(Outcome::Handled(reply)) = &result
            && (reply.is_success() || mutated(Mutant::FailureCommits))
        {
            match self.0.apply(&mut held, is_lent, draft, reply) {
                Ok(None) => {}
                Ok(Some(written)) => (batch, has_written) = (written?, true),
                Err(error) => result = Err(error),
            }
        }
        let shard = held.shard.clone();
        drop(held);
        if mutated(if has_written {
            Mutant::RespondsBeforeCommit
        } else {
            Mutant::ReadsUncommitted
        }) {
            return Ok(result);
        }
        // A replay may have waited for the batch of its own first attempt.
        let has_effect = has_written || matches!(result, Ok(Outcome::Replayed(_)));
        let durable = shard.wait_for(batch).await;
        durable.map_err(|closed| Closed {
            is_in_doubt: has_effect && (closed.is_in_doubt || !has_written),
        })?;
        Ok(result)
    }
}

impl Transaction {
    /// The transaction of the running handler.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Locks and loads the request's entity, and passes its content to `read`, with whether this program wrote it.
    pub(crate) async fn open<T>(
        &self,
        kind: &str,
        read: impl FnOnce(&RecordKey, &Content, bool) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if std::mem::replace(&mut lock(&self.state).is_opened, true) {
            return Err(self.fail(Error::invalid(
                "a request gets one entity, once; reach others with `Entity::ask`",
            )));
        }
        let held = self.hold(kind).await.map_err(|error| self.fail(error))?;
        let opened = self.recorded_reply(&held).and_then(|reply| match reply {
            Some(reply) => Ok(Err(reply)),
            None => read(
                &held.entity.slot.key,
                &held.entity.record()?.content,
                held.entity.cached.is_own,
            )
            .map(Ok),
        });
        let mut state = lock(&self.state);
        state.held = Some(held);
        let (verdict, error) = match opened {
            Ok(Ok(entity)) => {
                state.is_lent = true;
                return Ok(entity);
            }
            Ok(Err(reply)) => (
                Ok(reply),
                Error::new(ErrorKind::ReplyLost, "an earlier attempt succeeded"),
            ),
            Err(error) => (Err(error.clone()), error),
        };
        state.verdict = Some(verdict);
        Err(error)
    }

    /// Makes the request fail with this error, whatever its handler returns.
    pub(crate) fn fail(&self, error: Error) -> Error {
        lock(&self.state).verdict.get_or_insert(Err(error.clone()));
        error
    }

    async fn hold(&self, kind: &str) -> Result<Held, Error> {
        let request = &self.request;
        let key = RecordKey::entity(kind, &request.key)?;
        if request.chain.is_empty() || mutated(Mutant::CyclesUndetected) {
            return self.take_locks(&key).await;
        }
        Error::check_size(
            "the depth of nested calls",
            request.chain.len(),
            MAX_CALL_DEPTH,
        )?;
        tokio::select! {
            biased;
            cycle = Box::pin(self.engine.find_cycle(&request.chain, &key)) => Err(cycle),
            held = Box::pin(self.take_locks(&key)) => held,
        }
    }

    async fn take_locks(&self, key: &RecordKey) -> Result<Held, Error> {
        let (engine, request) = (&self.engine, &self.request);
        let deadline = engine.store_deadline();
        loop {
            let shard = engine.claimed_shard(request.owned, deadline).await?;
            // First, so that its load does not hold up other requests for the entity.
            let idempotency_key = match &request.identity {
                Identity::IdempotencyKey(name, _) => {
                    Error::check_size(
                        "the idempotency key's length in bytes",
                        name.len(),
                        MAX_IDEMPOTENCY_KEY_BYTES,
                    )?;
                    Some(
                        engine
                            .lock(&shard, &key.with_idempotency_key(name), deadline)
                            .await?,
                    )
                }
                _ => None,
            };
            let entity = engine.lock(&shard, key, deadline).await?;
            // The shard may have been claimed anew meanwhile, with other locks (rule E5).
            if !shard.is_closed() {
                return Ok(Held {
                    shard,
                    entity,
                    idempotency_key,
                });
            }
        }
    }

    fn subject(&self) -> Option<Subject> {
        match self.request.identity {
            Identity::None => None,
            Identity::Call(call) => Some(Subject::Call(call)),
            Identity::IdempotencyKey(_, fingerprint) => Some(Subject::Request(fingerprint)),
        }
    }

    fn recorded_reply(&self, held: &Held) -> Result<Option<Bytes>, Error> {
        let Some(subject) = self.subject().filter(|_| !mutated(Mutant::ReceiptsIgnored)) else {
            return Ok(None);
        };
        let record = held
            .idempotency_key
            .as_ref()
            .unwrap_or(&held.entity)
            .record()?;
        record.reply_for(&subject, self.engine.now_ms())
    }

    /// The handler has dropped its `Entity`.
    pub(crate) fn give_back(&self, draft: Option<Draft>) {
        let mut state = lock(&self.state);
        (state.is_lent, state.draft) = (false, draft);
    }

    /// Queues what a successful handler changed, with its receipt. Returns `None` if there is nothing to store.
    fn apply(
        &self,
        held: &mut Held,
        is_lent: bool,
        draft: Option<Draft>,
        reply: &impl Reply,
    ) -> Result<Option<Result<u64, Closed>>, Error> {
        if is_lent {
            return Err(Error::invalid(
                "the handler returned while its `Entity` still existed; clone the state for a task or stream",
            ));
        }
        let old = &held.entity.cached.record.content;
        let new = draft
            .map(|draft| draft())
            .transpose()?
            .filter(|(new, _)| new != old);
        // Without a receipt, a late duplicate of a request that changed nothing could change something.
        if new.is_none() && held.idempotency_key.is_none() {
            return Ok(None);
        }
        let content = new.as_ref().map_or(old, |(new, _)| new);
        content.check_limits()?;
        let growth = content.bytes().cmp(&old.bytes());
        if (growth.is_gt() || growth.is_eq() && held.idempotency_key.is_some())
            && self.engine.store.is_full()
        {
            return Err(Error::full());
        }
        if held.shard.is_backlogged() || self.engine.memory.is_exhausted() {
            return Err(Error::new(
                ErrorKind::Overloaded,
                "the store cannot keep up with the changes; retry later",
            ));
        }
        let now_ms = self.engine.now_ms();
        if let Some(subject) = self.subject() {
            let mut keep = self.request.time_left.min(MAX_DEADLINE) + CLOCK_MARGIN;
            if held.idempotency_key.is_some() {
                keep = keep.max(self.engine.settings.keep_idempotency_keys);
            }
            let fits = |bytes| {
                bytes <= SMALL_REPLIES_BYTES
                    || bytes <= MAX_REPLY_BYTES && !self.engine.store.is_full()
            };
            let reply = reply.record().filter(|reply| fits(reply.len()));
            let receipt = Receipt {
                subject,
                expires_ms: crate::later(now_ms, keep),
                reply,
            };
            let locked = held.idempotency_key.as_mut().unwrap_or(&mut held.entity);
            locked.cached.record.add_receipt(receipt, now_ms)?;
        }
        let mut records = Vec::from_iter(&held.idempotency_key);
        if let Some((content, is_own)) = new {
            let cached = &mut *held.entity.cached;
            (cached.record.content, cached.is_own) = (content, is_own);
            cached.record.drop_expired_receipts(now_ms);
            records.push(&held.entity);
        }
        let changes = records.iter().map(|locked| locked.change()).collect();
        Ok(Some(self.engine.write(&held.shard, &records, changes)))
    }

    /// Prepares a call from the handler to `target`. Waits until what the handler has seen is durable (rule E2), and returns the locks
    /// that the call carries, with a guard that marks it as in flight (rule E8).
    pub(crate) async fn begin_call(
        &self,
        target: Option<RecordKey>,
    ) -> Result<(Vec<RecordKey>, impl Send + use<>), Error> {
        let mut chain = self.request.chain.clone();
        let held = lock(&self.state)
            .held
            .as_ref()
            .map(|held| (held.shard.clone(), held.entity.slot.clone(), held.batch()));
        let Some((shard, slot, batch)) = held else {
            return Ok((chain, None));
        };
        if shard.wait_for(batch).await.is_err() || shard.is_closed() {
            return Err(self.engine.unavailable());
        }
        chain.push(slot.key.clone());
        Ok((
            chain,
            target.map(|target| super::cycles::Waiting::new(slot, target)),
        ))
    }
}
