//! Typed calls: messages with typed replies, and state that the library keeps for each shard. [`Replicated`] is typed state that all nodes share.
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

mod ask;
pub(super) mod encoding;
mod moves;
pub(super) mod name;
mod replicated;
mod transfer;

use std::any::{TypeId, type_name};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cluster::Cluster;
use super::service::{AcquireError, OwnedShard, Service, ServiceError, ServiceRequest};
use crate::transport::BoxFuture;
use crate::types::ids::{Epoch, ShardId};
use crate::types::moves::{ExportRequest, Exported, GainedShard, IncomingShard};

use encoding::{Form, decode_checked, encode_checked};
use name::find_by_message_name;

pub use ask::{Ask, AskError};
pub use moves::Arrival;
pub use replicated::{EntryError, Replicated, StateMachine};

/// How many shards are opened or closed concurrently. Requests wait for all shards that move together, and each shard usually
/// waits for a disk or a database.
const MAX_CONCURRENT_SHARDS: usize = 32;

/// The size of a reply's first buffer. It is small because the owner remembers replies, and does not count their spare capacity.
const INITIAL_REPLY_BYTES: usize = 32;

/// The metadata with a message's [`Form`], from a sender that cannot know whether the owner reads a trailer.
const FORM_METADATA: &str = "funk-form";

/// A message to the owner of a key.
///
/// # Encoding
///
/// A message and its reply are encoded with postcard, which writes fields and variants by position, without names. The sender checks
/// each value first. If the receiver would read another one, nothing is sent, and the error names the cause:
///
/// - `flatten`, `tag`, `content`, `untagged`, or a `serde_json::Value`.
/// - A field that `skip_serializing_if` omits, or that has only one of `skip_serializing` and `skip_deserializing`.
/// - A skipped variant, and any variant after one with `skip` or `skip_deserializing`. Put skipped variants last.
/// - `serialize_with`, `deserialize_with`, `into` or `from`, if the two directions use different types.
///
/// Serde's other attributes work. A field with `skip` is not sent, and arrives as its default.
///
/// # Changing a message
///
/// A message and its reply carry a hash of the names, positions and types that the value uses. If the receiver's release would read
/// another variant or field, it refuses the value. So a variant can be added at the end, and a field or variant can be renamed if
/// `#[serde(rename)]` keeps its name. After any other change, give the message a new [name](Self::name), and handle both during the rollout.
pub trait Message: Serialize + DeserializeOwned + Send + 'static {
    /// The type of the owner's response.
    type Reply: Serialize + DeserializeOwned + Send;

    /// Identifies the message type within a service. By default the name of the type, without its module. The modules of generic
    /// arguments count only if two handlers differ in nothing else.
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
/// the state a `tokio::sync::Mutex` and lock it for the whole handler. [`Typed::transfers_locked_state`] can transfer such a state.
/// See also [`Service`](Service#concurrency).
/// Entities (the crate `funk-state`) handle one message at a time for each key, and are durable.
///
/// Up to 32 shards that move together are prepared, opened or closed concurrently.
///
/// # Planned moves
///
/// When a node joins or leaves, the next owner can [`prepare`](Self::prepare) a shard while it is still served, and
/// [`Typed::transfers_state`] sends the state along. [`open_with`](Self::open_with) gets the results.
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
    ///
    /// A node that has lost its lease gets here late: see [`OwnedShard::may_have_moved`].
    fn close(&self, shard: OwnedShard, state: Self::State) -> impl Future<Output = ()> + Send {
        let _ = (shard, state);
        async {}
    }

    /// Whether this node should have shards: see [`Service::ready`].
    fn ready(&self) -> impl Future<Output = bool> + Send {
        async { true }
    }

    /// Whether planned moves to this node wait for [`prepare`](Self::prepare).
    fn prepares(&self) -> bool {
        false
    }

    /// Gets ready for a shard that another node still serves: see [`Service::prepare`]. It may build a state in advance, which
    /// [`open_with`](Self::open_with) has to bring up to date.
    ///
    /// # Errors
    ///
    /// An error is logged, and the shard moves anyway.
    fn prepare(
        &self,
        shard: ShardId,
    ) -> impl Future<Output = Result<Option<Self::State>, AcquireError>> + Send {
        let _ = shard;
        async { Ok(None) }
    }

    /// Takes back what [`prepare`](Self::prepare) has returned, because the shard will not come. Drops it by default.
    fn cancel_prepare(
        &self,
        shard: ShardId,
        prepared: Option<Self::State>,
    ) -> impl Future<Output = ()> + Send {
        let _ = (shard, prepared);
        async {}
    }

    /// Makes the state of a shard from what was prepared or transferred. By default it takes the [current](Arrival::current)
    /// state if there is one, and otherwise calls [`open`](Self::open). Override it to use a state that may be stale.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open).
    fn open_with(
        &self,
        shard: OwnedShard,
        arrival: Arrival<Self::State>,
    ) -> impl Future<Output = Result<Self::State, AcquireError>> + Send {
        async move {
            match arrival.current {
                Some(state) => Ok(state),
                None => self.open(shard).await,
            }
        }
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
    show: fn(bool, &[u8]) -> Option<String>,
}

/// Turns a [`Keeper`] and the messages that it handles into a [`Service`].
pub struct Typed<K: Keeper> {
    keeper: Arc<K>,
    handlers: BTreeMap<&'static str, Handler<K>>,
    /// Each with the epoch for which it was opened: a state left over from an earlier epoch is stale.
    states: RwLock<BTreeMap<ShardId, (Epoch, SharedState<K>)>>,
    /// Set if the state is transferred.
    codec: Option<moves::Codec<K::State>>,
    prepared: Mutex<BTreeMap<ShardId, moves::Prepared<K::State>>>,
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
            codec: None,
            prepared: Mutex::default(),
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
                let (message, has_form) = read_message::<M>(&request)?;
                let reply = keeper.handle(&state, message, &request).await;
                let encoded = encode_checked(&reply, Vec::with_capacity(INITIAL_REPLY_BYTES));
                let mut encoded = encoded.map_err(|error| {
                    ServiceError::from(format!(
                        "the reply to {} cannot be sent: {error}",
                        M::name()
                    ))
                })?;
                if has_form {
                    encoded.extend(Form::of(&reply).trailer());
                }
                Ok(encoded.into())
            })
        };
        let handler = Handler {
            type_id: TypeId::of::<M>(),
            type_name: type_name::<M>(),
            run,
            show: |is_reply, bytes| match is_reply {
                true => encoding::show(&postcard::from_bytes::<M::Reply>(bytes).ok()?),
                false => encoding::show(&postcard::from_bytes::<M>(bytes).ok()?),
            },
        };
        self.handlers.insert(M::name(), handler);
        self
    }

    async fn open(&self, cluster: &Cluster, gained: GainedShard) -> Result<(), AcquireError> {
        let owned = gained.owned;
        // The hook runs again for shards that it has made ready, if others failed.
        if self.state(owned.shard, owned.epoch).is_none() {
            let arrival = self.arrival(cluster, gained).await;
            let state = Arc::new(self.keeper.open_with(owned, arrival).await?);
            self.states().insert(owned.shard, (owned.epoch, state));
            self.prepared().remove(&owned.shard);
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
    fn message_names(&self) -> Vec<&'static str> {
        self.handlers.keys().copied().collect()
    }

    fn show_message(&self, name: &str, is_reply: bool, bytes: &[u8]) -> Option<String> {
        (self.handlers.get(name)?.show)(is_reply, bytes)
    }

    async fn call(&self, request: ServiceRequest) -> HandlerResult {
        let name: &str = postcard::take_from_bytes(&request.body).map_or("", |(name, _)| name);
        let handler = find_by_message_name(&self.handlers, name);
        let handler = handler.ok_or_else(|| {
            ServiceError::from(format!(
                "the owner has no handler for messages called {name:?}"
            ))
        })?;
        let state = self.state(request.guard.shard(), request.guard.epoch());
        let state = state.ok_or("the shard has no state")?;
        (handler.run)(self.keeper.clone(), state, request).await
    }

    async fn acquire(&self, cluster: Cluster, shards: Vec<OwnedShard>) -> Result<(), AcquireError> {
        let shards = shards.into_iter().map(GainedShard::from).collect();
        self.acquire_with(cluster, shards).await
    }

    async fn acquire_with(
        &self,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> Result<(), AcquireError> {
        let cluster = &cluster;
        let open = |gained: GainedShard| async move {
            (gained.owned.shard, self.open(cluster, gained).await)
        };
        for_all(shards.into_iter().map(open)).await
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        stream::iter(shards)
            .for_each_concurrent(MAX_CONCURRENT_SHARDS, |owned| self.close(owned))
            .await;
    }

    async fn ready(&self) -> bool {
        self.keeper.ready().await
    }

    fn prepares(&self) -> bool {
        self.keeper.prepares()
    }

    fn transfers(&self) -> bool {
        self.codec.is_some()
    }

    async fn prepare(&self, _: Cluster, shards: Vec<IncomingShard>) -> Result<(), AcquireError> {
        let prepare = |incoming: IncomingShard| async move {
            (incoming.shard, self.prepare_shard(incoming).await)
        };
        for_all(shards.into_iter().map(prepare)).await
    }

    async fn cancel_prepare(&self, _: Cluster, shards: Vec<ShardId>) {
        stream::iter(shards)
            .for_each_concurrent(MAX_CONCURRENT_SHARDS, |shard| self.cancel_shard(shard))
            .await;
    }

    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        self.export_shard(request).await
    }
}

/// Also returns whether the sender has given the message's form, and so expects that of the reply.
fn read_message<M: Message>(request: &ServiceRequest) -> Result<(M, bool), ServiceError> {
    let body = postcard::take_from_bytes::<&str>(&request.body).map_or(&[][..], |(_, rest)| rest);
    let (bytes, form) = match request.metadata().get(FORM_METADATA) {
        Some(trailer) => (body, Form::split(trailer).1),
        None => Form::split(body),
    };
    let message = decode_checked(bytes, form)
        .map_err(|reason| format!("the owner cannot decode this {}: {reason}", M::name()))?;
    Ok((message, form.is_some()))
}

/// Runs a step for each shard. The error names all that failed, and has the first one's reason.
async fn for_all<F>(steps: impl Iterator<Item = F>) -> Result<(), AcquireError>
where
    F: Future<Output = (ShardId, Result<(), AcquireError>)>,
{
    let mut outcomes = stream::iter(steps).buffer_unordered(MAX_CONCURRENT_SHARDS);
    let mut failed: Option<AcquireError> = None;
    while let Some((shard, outcome)) = outcomes.next().await {
        if let Err(error) = outcome {
            let failed = failed.get_or_insert(AcquireError::from(error.reason));
            failed.shards.push(shard);
        }
    }
    failed.map_or(Ok(()), Err)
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
