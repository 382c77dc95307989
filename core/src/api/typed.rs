//! Typed calls: messages with typed replies, and state that the library keeps for each shard.
//!
//! ```
//! use funk::typed::{Handle, Keeper, Message, Typed};
//! use funk::{AcquireError, OwnedShard, ServiceRequest};
//! use serde::{Deserialize, Serialize};
//! use std::sync::atomic::{AtomicI64, Ordering};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Add(i64);
//!
//! impl Message for Add {
//!     type Reply = i64;
//! }
//!
//! struct Counters;
//!
//! impl Keeper for Counters {
//!     type State = AtomicI64;
//!
//!     async fn open(&self, _: OwnedShard) -> Result<AtomicI64, AcquireError> {
//!         Ok(AtomicI64::new(0))
//!     }
//! }
//!
//! impl Handle<Add> for Counters {
//!     async fn handle(&self, sum: &AtomicI64, Add(n): Add, _: &ServiceRequest) -> i64 {
//!         sum.fetch_add(n, Ordering::Relaxed) + n
//!     }
//! }
//!
//! # async fn ask(cluster: funk::Cluster) -> Result<(), funk::typed::AskError> {
//! // `Cluster::builder(..).service(Typed::new(Counters).handles::<Add>())`, and then on any node:
//! let sum: i64 = cluster.ask("apples", Add(3)).await?;
//! # let _ = Typed::new(Counters).handles::<Add>();
//! # Ok(())
//! # }
//! ```
//!
//! Errors of your own are typed, too: let the reply be a `Result`.

use std::any::{TypeId, type_name};
use std::collections::BTreeMap;
use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::Client;
use super::cluster::Cluster;
use super::service::{AcquireError, OwnedShard, Service, ServiceError, ServiceRequest};
use crate::transport::BoxFuture;
use crate::types::call::{CallError, Request};
use crate::types::ids::{Epoch, ShardId};
use crate::wire::decode;

/// How many shards are opened or closed concurrently. Requests wait for all shards that move together, and each shard usually
/// waits for a disk or a database.
const MAX_CONCURRENT_SHARDS: usize = 32;

/// A message to the owner of a key.
///
/// It and its reply are encoded with postcard, which is not self-describing. When you change a message's fields, give it a new
/// [name](Self::name), or old and new nodes decode it differently during an upgrade.
pub trait Message: Serialize + DeserializeOwned + Send + 'static {
    /// The type of the owner's response.
    type Reply: Serialize + DeserializeOwned + Send;

    /// Identifies the message type within a service. By default the name of the type, without its module.
    ///
    /// Override it if two types, such as `cart::Add` and `stock::Add`, would have the same name.
    fn name() -> &'static str {
        let name = type_name::<Self>();
        let module_ends = name.split('<').next().and_then(|name| name.rfind("::"));
        module_ends.map_or(name, |at| &name[at + 2..])
    }
}

/// A service with a state for each of its shards. For a stateless service, [`State`](Self::State) is `()`.
///
/// # Concurrency
///
/// **Messages are handled concurrently, even those for the same key.** A keeper is not an actor: it has no mailbox, and
/// [`Handle::handle`] gets a shared reference to the state, which all keys of the shard share. So use atomics or put a lock in
/// the state, and hold the lock from a read to the write that depends on it. To handle one message at a time in each shard, make
/// the state a `tokio::sync::Mutex` and lock it for the whole handler. See also [`Service`](Service#concurrency).
/// Entities (the crate `funk-state`) handle one message at a time for each key, and are durable.
///
/// Up to 32 shards that move together are opened or closed concurrently.
#[doc(alias("actor", "entity"))]
pub trait Keeper: Send + Sync + 'static {
    /// The state of one shard.
    type State: Send + Sync + 'static;

    /// Loads the state of a shard before this node serves it.
    ///
    /// # Errors
    ///
    /// After an error the shard is not served, and is retried: see [`Service::acquire`].
    fn open(
        &self,
        shard: OwnedShard,
    ) -> impl Future<Output = Result<Self::State, AcquireError>> + Send;

    /// Takes the state back after the last message to the shard, before another node serves it. Drops it by default.
    fn close(&self, shard: OwnedShard, state: Self::State) -> impl Future<Output = ()> + Send {
        let _ = (shard, state);
        async {}
    }

    /// Whether this node should have shards: see [`Service::ready`].
    fn ready(&self) -> impl Future<Output = bool> + Send {
        async { true }
    }
}

/// Handles messages of one type.
pub trait Handle<M: Message>: Keeper {
    /// Handles a message on the owner of its shard, [concurrently](Keeper#concurrency) with other messages. `state` is the
    /// shard's state. `request` has the key, the guard and a cluster handle; its body is the encoded message.
    ///
    /// # Cancel safety
    ///
    /// The future must tolerate being dropped, as that of [`Service::call`] must.
    fn handle(
        &self,
        state: &Self::State,
        message: M,
        request: &ServiceRequest,
    ) -> impl Future<Output = M::Reply> + Send;
}

type HandlerFn<K> = fn(Arc<K>, SharedState<K>, ServiceRequest) -> BoxFuture<'static, HandlerResult>;
type HandlerResult = Result<Bytes, ServiceError>;
type SharedState<K> = Arc<<K as Keeper>::State>;

/// The message type behind a name, and its handler.
struct Handler<K: Keeper> {
    type_id: TypeId,
    type_name: &'static str,
    run: HandlerFn<K>,
}

/// Turns a [`Keeper`] and the messages that it handles into a [`Service`].
pub struct Typed<K: Keeper> {
    keeper: Arc<K>,
    handlers: BTreeMap<&'static str, Handler<K>>,
    /// Each with the epoch for which it was opened: a state left over from an earlier epoch is stale.
    states: RwLock<BTreeMap<ShardId, (Epoch, SharedState<K>)>>,
}

impl<K: Keeper> fmt::Debug for Typed<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.handlers.keys().collect();
        write!(f, "Typed({} of {names:?})", type_name::<K>())
    }
}

impl<K: Keeper> Typed<K> {
    /// Creates a service that handles nothing yet.
    pub fn new(keeper: K) -> Self {
        Self {
            keeper: Arc::new(keeper),
            handlers: BTreeMap::new(),
            states: RwLock::default(),
        }
    }

    /// Registers a message type.
    ///
    /// # Panics
    ///
    /// If another type of the same [name](Message::name) was added: the messages of one would be read as the other.
    pub fn handles<M: Message>(mut self) -> Self
    where
        K: Handle<M>,
    {
        if let Some(other) = self.handlers.get(M::name()) {
            assert!(
                other.type_id == TypeId::of::<M>(),
                "the messages {} and {} are both called {:?}: give one of them another name, with \
                 `fn name() -> &'static str` in its `impl Message`",
                other.type_name,
                type_name::<M>(),
                M::name(),
            );
        }
        let run: HandlerFn<K> = |keeper, state, request| {
            Box::pin(async move {
                let message: Option<(&str, M)> = decode(&request.body);
                let (_, message) = message.ok_or_else(|| {
                    ServiceError::from(format!("the owner cannot decode this {}", M::name()))
                })?;
                let reply = keeper.handle(&state, message, &request).await;
                encoded(&reply).map_err(|error| {
                    ServiceError::from(format!(
                        "the reply to {} cannot be sent: {error}",
                        M::name()
                    ))
                })
            })
        };
        let handler = Handler {
            type_id: TypeId::of::<M>(),
            type_name: type_name::<M>(),
            run,
        };
        self.handlers.insert(M::name(), handler);
        self
    }

    async fn open(&self, owned: OwnedShard) -> Result<(), AcquireError> {
        // The hook runs again for shards that it has made ready, if others failed.
        if self.state(owned.shard, owned.epoch).is_none() {
            let state = Arc::new(self.keeper.open(owned).await?);
            self.states().insert(owned.shard, (owned.epoch, state));
        }
        Ok(())
    }

    async fn close(&self, owned: OwnedShard) {
        let state = self.states().remove(&owned.shard);
        // No request uses the shard any more.
        if let Some((_, state)) = state
            && let Some(state) = Arc::into_inner(state)
        {
            self.keeper.close(owned, state).await;
        }
    }

    fn state(&self, shard: ShardId, epoch: Epoch) -> Option<SharedState<K>> {
        let states = self.states.read().unwrap_or_else(PoisonError::into_inner);
        let (of, state) = states.get(&shard)?;
        (*of == epoch).then(|| state.clone())
    }

    fn states(&self) -> RwLockWriteGuard<'_, BTreeMap<ShardId, (Epoch, SharedState<K>)>> {
        self.states.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Keeper> Service for Typed<K> {
    async fn call(&self, request: ServiceRequest) -> HandlerResult {
        let name: &str = postcard::take_from_bytes(&request.body).map_or("", |(name, _)| name);
        let handler = self.handlers.get(name);
        let handler = handler.ok_or_else(|| {
            ServiceError::from(format!(
                "the owner has no handler for messages called {name:?}"
            ))
        })?;
        let state = self.state(request.guard.shard(), request.guard.epoch());
        let state = state.ok_or("the shard has no state")?;
        (handler.run)(self.keeper.clone(), state, request).await
    }

    async fn acquire(&self, _: Cluster, shards: Vec<OwnedShard>) -> Result<(), AcquireError> {
        let mut opened = stream::iter(shards)
            .map(|owned| async move { (owned.shard, self.open(owned).await) })
            .buffer_unordered(MAX_CONCURRENT_SHARDS);
        let mut failed: Option<AcquireError> = None;
        while let Some((shard, outcome)) = opened.next().await {
            if let Err(error) = outcome {
                let failed = failed.get_or_insert(AcquireError::from(error.reason));
                failed.shards.push(shard);
            }
        }
        failed.map_or(Ok(()), Err)
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        stream::iter(shards)
            .for_each_concurrent(MAX_CONCURRENT_SHARDS, |owned| self.close(owned))
            .await;
    }

    async fn ready(&self) -> bool {
        self.keeper.ready().await
    }
}

/// Why a message has no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The call failed.
    #[error(transparent)]
    Call(CallError),
    /// The message failed to serialize. Nothing was sent.
    #[error("the message cannot be sent: {0}")]
    Unsendable(String),
    /// The owner does not know this message type, or encodes it differently. Check that all nodes run the same program.
    #[error("the owner and this program disagree on the message type: {0}")]
    NotUnderstood(String),
}

impl AskError {
    /// Whether the message may have been handled: see [`CallError::may_be_executed`].
    pub fn may_be_executed(&self) -> bool {
        match self {
            Self::Call(error) => error.may_be_executed(),
            Self::Unsendable(_) => false,
            Self::NotUnderstood(_) => true,
        }
    }

    /// Whether the message was certainly not handled, and may succeed later: see [`CallError::is_retryable`].
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Call(error) if error.is_retryable())
    }

    /// The same as [`is_retryable`](Self::is_retryable): see [`CallError::is_not_executed`].
    pub fn is_not_executed(&self) -> bool {
        self.is_retryable()
    }
}

/// A user's `Serialize` implementation may fail.
fn encoded(content: &impl Serialize) -> postcard::Result<Bytes> {
    postcard::to_stdvec(content).map(Bytes::from)
}

enum Sender {
    Cluster(Cluster),
    Client(Client),
}

/// A message that is sent when this is awaited. Created by [`Cluster::ask`] and [`Client::ask`].
///
/// # Errors
///
/// Awaiting it fails with an [`AskError`]; [`AskError::may_be_executed`] tells whether the message may have been handled.
///
/// # Cancel safety
///
/// Not cancel safe, like [`Cluster::call`]: if the future is dropped, the message may still be handled until its deadline.
#[must_use = "nothing is sent before this is awaited"]
pub struct Ask<M> {
    sender: Sender,
    request: Request,
    /// Why it cannot be sent.
    unsendable: Option<String>,
    message: PhantomData<fn(M)>,
}

impl<M> fmt::Debug for Ask<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ask({:?})", self.request)
    }
}

impl<M: Message> Ask<M> {
    fn new(sender: Sender, key: Bytes, message: &M) -> Self {
        let (body, unsendable) = match encoded(&(M::name(), message)) {
            Ok(body) => (body, None),
            Err(error) => (Bytes::new(), Some(error.to_string())),
        };
        Self {
            sender,
            request: Request::key(key, body),
            unsendable,
            message: PhantomData,
        }
    }

    /// Sets which service is called: see [`Request::service`].
    pub fn service(mut self, name: &str) -> Self {
        self.request = self.request.service(name);
        self
    }

    /// Sets how long to wait for the reply: see [`Request::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.request = self.request.deadline(deadline);
        self
    }

    /// Declares that handling the message twice does no harm: see [`Request::idempotent`].
    pub fn idempotent(mut self) -> Self {
        self.request = self.request.idempotent();
        self
    }

    /// Attaches a name and a value: see [`Request::metadata`].
    pub fn metadata(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.request = self.request.metadata(name, value);
        self
    }
}

impl<M: Message> IntoFuture for Ask<M> {
    type Output = Result<M::Reply, AskError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if let Some(reason) = self.unsendable {
                return Err(AskError::Unsendable(reason));
            }
            let request = self.request;
            let answer = match self.sender {
                Sender::Cluster(cluster) => cluster.call(request).await,
                Sender::Client(client) => client.call(request).await,
            };
            let answer = answer.map_err(|error| match error {
                CallError::Service(reason) => {
                    AskError::NotUnderstood(String::from_utf8_lossy(&reason).into_owned())
                }
                error => AskError::Call(error),
            })?;
            decode(&answer.body).ok_or_else(|| {
                AskError::NotUnderstood(format!("the reply to {} cannot be read", M::name()))
            })
        })
    }
}

impl Cluster {
    /// Sends a typed message to the owner of a key. See [`typed`](crate::typed), and [`Ask`] for errors and cancel safety.
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        Ask::new(Sender::Cluster(self.clone()), key.into(), &message)
    }
}

impl Client {
    /// Sends a typed message to the owner of a key. See [`typed`](crate::typed), and [`Ask`] for errors and cancel safety.
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        Ask::new(Sender::Client(self.clone()), key.into(), &message)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Add(i64);

    impl Message for Add {
        type Reply = i64;
    }

    #[derive(Serialize, Deserialize)]
    struct Wrapped<T>(T);

    impl Message for Wrapped<Vec<Add>> {
        type Reply = ();
    }

    #[test]
    fn a_message_is_named_like_its_type() {
        assert_eq!(Add::name(), "Add");
        assert!(Wrapped::<Vec<Add>>::name().starts_with("Wrapped<"));
    }

    mod stock {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub(crate) struct Add(u64);

        impl super::Message for Add {
            type Reply = i64;
        }
    }

    #[derive(Serialize, Deserialize)]
    struct Renamed(i64);

    impl Message for Renamed {
        type Reply = i64;

        fn name() -> &'static str {
            "stock.Add"
        }
    }

    struct Shop;

    impl Keeper for Shop {
        type State = ();

        async fn open(&self, _: OwnedShard) -> Result<(), AcquireError> {
            Ok(())
        }
    }

    impl<M: Message<Reply = i64>> Handle<M> for Shop {
        async fn handle(&self, (): &(), _: M, _: &ServiceRequest) -> i64 {
            0
        }
    }

    #[test]
    #[should_panic(expected = "tests::stock::Add are both called \"Add\"")]
    fn two_types_of_one_name_are_refused() {
        Typed::new(Shop).handles::<Add>().handles::<stock::Add>();
    }

    #[test]
    fn one_type_may_be_added_twice() {
        let shop = Typed::new(Shop).handles::<Add>().handles::<Renamed>();
        let names: Vec<_> = shop.handles::<Add>().handlers.into_keys().collect();
        assert_eq!(names, ["Add", "stock.Add"]);
    }
}
