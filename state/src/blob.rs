//! Entities whose state is any bytes, in transactions that the caller ends: what `funk proxy --state` is built on.
//!
//! Hidden: it may change in any release.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::transport::BoxFuture;
use funk::{OwnedShard, ShardGuard, ShardId};
use funk_http::identity::Buffered;
use funk_http::{Body, Shard};
use http::Response;
use http::request::Parts;
use xxhash_rust::xxh3::xxh3_128;

use crate::engine::Engine;
use crate::engine::transaction::{Draft, Identity, Outcome, Reply, Request, Running, Transaction};
pub use crate::http::{is_success, statuses};
use crate::kind::{Handled, Registered};
pub use crate::read_ahead::{Upload, Uploads};
use crate::record::{BYTES_VERSION, Content, PROXY_KIND, RecordKey, State, Timer, redact};
use crate::replay::{Caller, record, replay};
use crate::{Entities, EntitiesBuilder, Error, ErrorKind};

/// The name of the kind. Part of the stored format.
pub const KIND: &str = PROXY_KIND;

/// A request or response body: `Err` if it is streamed.
pub type Gathered = Result<Buffered, Body>;

/// Gets the locked entity and the timer's name. It calls [`Blob::commit`] before it returns `Ok`.
pub type OnTimer = dyn Fn(Blob, String) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

impl EntitiesBuilder {
    /// Adds the kind [`KIND`].
    #[doc(hidden)]
    pub fn blobs(mut self, on_timer: Arc<OnTimer>) -> Self {
        let fire = move |name: String, timer: Timer, keeps_timer: bool| -> Handled {
            let on_timer = on_timer.clone();
            Box::pin(async move {
                let transaction = Transaction::current().expect("timers fire in a transaction");
                let mut blob = Blob::open(transaction).await?;
                if blob.content.timers.get(&name) != Some(&timer) {
                    return blob.commit(None).await.map(|()| Ok(Bytes::new()));
                }
                if !keeps_timer {
                    blob.cancel_timer(&name);
                }
                let handled = on_timer(blob, name).await;
                Ok(handled.map(|()| Bytes::new()).map_err(Bytes::from))
            })
        };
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
    /// `None` if the request has no such header, or a safe method.
    pub fn of(entities: &Entities, parts: &Parts, body: &Gathered) -> Option<Self> {
        Some(Self {
            identity: crate::http::idempotency_key(parts, body)?,
            caller: Caller::new(&entities.1.credentials, &parts.headers),
        })
    }

    /// The response as the receipt stores it, bound to the caller. `None` if it is streamed.
    pub fn record(&self, response: &Response<Gathered>) -> Option<Bytes> {
        record(response, Some(&self.caller))
    }
}

/// Names an entity under one epoch of its shard. It holds neither a lock nor a guard.
#[derive(Clone)]
pub struct BlobRef {
    engine: Arc<Engine>,
    owned: OwnedShard,
    key: Bytes,
}

/// The result of [`BlobRef::lock`].
pub enum Opened {
    /// The transaction has begun.
    Locked(Blob),
    /// The recorded response for the idempotency key.
    Replayed(Response<Body>),
}

impl BlobRef {
    /// The entity of a request's key.
    pub fn new(entities: &Entities, shard: &Shard) -> Self {
        Self {
            engine: entities.0.clone(),
            owned: OwnedShard {
                shard: shard.shard(),
                epoch: shard.epoch(),
            },
            key: shard.key().clone(),
        }
    }

    /// The entity's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// A hash of the key, for logs.
    pub fn redacted_key(&self) -> String {
        redact(&self.key)
    }

    /// The key's shard.
    pub fn shard(&self) -> ShardId {
        self.owned.shard
    }

    /// A new guard, if this node still serves the shard under the same epoch.
    pub fn guard(&self) -> Option<ShardGuard> {
        let guard = self.engine.cluster().ok()?.guard(self.owned.shard)?;
        (guard.epoch() == self.owned.epoch).then_some(guard)
    }

    /// Locks and loads the entity. The caller holds a guard.
    pub async fn lock(&self, idempotency_key: Option<&IdempotencyKey>) -> Result<Opened, Error> {
        let running = self.engine.begin(Request {
            owned: self.owned,
            key: self.key.clone(),
            identity: idempotency_key.map_or(Identity::None, |key| key.identity.clone()),
            chain: Vec::new(),
            time_left: Duration::ZERO,
        });
        match Blob::open(running.0.clone()).await {
            Ok(mut blob) => {
                blob.running = Some(running);
                Ok(Opened::Locked(blob))
            }
            Err(error) => match finish(&running, Err(error)).await? {
                Outcome::Replayed(recorded) => {
                    replay(&recorded, idempotency_key.map(|key| &key.caller)).map(Opened::Replayed)
                }
                Outcome::Handled(_) => unreachable!("the attempt has failed"),
            },
        }
    }
}

/// A locked entity, with changes that are not committed. Dropping it discards them and releases the lock.
pub struct Blob {
    stored: Content,
    content: Content,
    transaction: Arc<Transaction>,
    /// `None` for a timer, whose transaction the engine ends.
    running: Option<Running>,
}

impl Blob {
    async fn open(transaction: Arc<Transaction>) -> Result<Self, Error> {
        let read =
            |key: &RecordKey, content: &Content, _| check(key, content).map(|()| content.clone());
        let stored = transaction.open(KIND, read).await?;
        // What another process reads has left the node, so it must be durable (rule E2).
        transaction.begin_call(None).await?;
        Ok(Self {
            content: stored.clone(),
            stored,
            transaction,
            running: None,
        })
    }

    /// The entity that is locked.
    pub fn reference(&self) -> BlobRef {
        BlobRef {
            engine: self.transaction.engine.clone(),
            owned: self.transaction.request.owned,
            key: self.transaction.request.key.clone(),
        }
    }

    /// The value, with this transaction's changes.
    pub fn value(&self) -> Option<Bytes> {
        self.content.state.as_ref().map(|state| state.data.clone())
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

    /// Deletes the value and all timers.
    pub fn delete(&mut self) {
        self.content = Content::default();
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

    /// Discards the changes, and keeps the lock.
    pub fn reset(&mut self) {
        self.content = self.stored.clone();
    }

    /// Whether a commit will record an idempotency key.
    pub fn has_idempotency_key(&self) -> bool {
        matches!(
            self.transaction.request.identity,
            Identity::IdempotencyKey(..)
        )
    }

    /// Releases the lock, and waits until the changes are durable. `response` is [recorded](IdempotencyKey::record) for the idempotency key.
    pub async fn commit(self, response: Option<Bytes>) -> Result<(), Error> {
        let content = self.content;
        let draft: Draft = Box::new(move || Ok((content, false)));
        self.transaction.give_back(Some(draft));
        match &self.running {
            Some(running) => finish(running, Ok(Success(response))).await.map(drop),
            None => Ok(()),
        }
    }
}

struct Success(Option<Bytes>);

impl Reply for Success {
    fn is_success(&self) -> bool {
        true
    }

    fn record(&self) -> Option<Bytes> {
        self.0.clone()
    }
}

/// Unlike a handler, the program is not run again after a failed commit (rule E5): its other effects are unknown.
async fn finish(
    running: &Running,
    handled: Result<Success, Error>,
) -> Result<Outcome<Success>, Error> {
    let finished = running.finish(handled, false).await;
    finished.unwrap_or_else(|closed| {
        let error = running.0.engine.unavailable();
        Err(match closed.is_in_doubt {
            true => error.after_doubt(),
            false => error,
        })
    })
}
