//! [`Service`], which handles requests for the shards that a node owns.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::guard::ShardGuard;
use super::handle::Cluster;
use crate::transport::BoxFuture;
use crate::types::context::{Caller, Metadata};
use crate::types::ids::{NodeId, ShardId};
use crate::types::moves::{ExportRequest, Exported, GainedShard, IncomingShard};

pub use crate::types::moves::OwnedShard;

/// A request, as the service on the owner of its shard receives it.
#[derive(Debug)]
pub struct ServiceRequest {
    /// Proof that this node owns the shard, with its fencing token. A hand-over of the shard waits until this is
    /// dropped.
    pub guard: ShardGuard,
    /// The key that the request is for; empty if the caller named a shard instead.
    pub key: Bytes,
    /// The body that the caller sent.
    pub body: Bytes,
    /// The node that sent the request. For a client's call, the node that the client contacted.
    pub from: NodeId,
    /// Time until the request's deadline.
    pub time_left: Duration,
    /// A handle for calls and proposals that the service makes itself. It does not keep the node running. Calls made with it
    /// belong to the trace of this one (`traceparent` and `tracestate` in its [metadata](Self::metadata)), unless they name
    /// their own.
    pub cluster: Cluster,
}

impl ServiceRequest {
    /// The authenticated origin of the call, whichever node forwarded it. Use this for authorization.
    pub fn caller(&self) -> Caller {
        let context = self.cluster.context();
        context.map_or_else(
            || Caller::node(&self.from),
            |context| context.caller.clone(),
        )
    }

    /// The metadata that the caller attached with [`Request::metadata`](crate::Request::metadata).
    pub fn metadata(&self) -> &Metadata {
        let context = self.cluster.context();
        context.map_or(Metadata::NONE, |context| &context.metadata)
    }
}

/// What `?` turns into a [`ServiceError`] or an [`AcquireError`]: a text, or an error of a call, a proposal or a `FencedDir`.
///
/// For any other error, write `.map_err(|error| error.to_string())?`.
///
/// ```
/// use funk::{AcquireError, FencedDir, OwnedShard};
///
/// async fn load(dir: &FencedDir, owned: OwnedShard) -> Result<String, AcquireError> {
///     let bytes = dir.read("notes", owned.epoch).await?.unwrap_or_default();
///     Ok(String::from_utf8(bytes).map_err(|error| error.to_string())?)
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a text, so it cannot become the error of a service",
    label = "convert it first: `.map_err(|error| error.to_string())?`"
)]
pub trait Reason: Into<String> {}

#[diagnostic::do_not_recommend]
impl<T: Into<String>> Reason for T {}

/// An error of the service's own. Its bytes reach the caller as
/// [`CallError::Service`](crate::CallError::Service).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServiceError(pub Bytes);

impl<T: Reason> From<T> for ServiceError {
    fn from(text: T) -> Self {
        Self(Bytes::from(text.into()))
    }
}

/// Why an [`acquire`](Service::acquire) hook could not make its shards ready.
///
/// After an error none of the shards that the hook was given is served. If the error names the shards that failed, the
/// hook runs again at once for the others, and they are served when it returns `Ok`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireError {
    /// The shards that failed. Empty means all that the hook was given.
    pub shards: Vec<ShardId>,
    /// The reason, for the log and for callers that wait for one of the shards.
    pub reason: String,
}

impl fmt::Display for AcquireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for AcquireError {}

impl<T: Reason> From<T> for AcquireError {
    fn from(reason: T) -> Self {
        Self {
            shards: Vec::new(),
            reason: reason.into(),
        }
    }
}

/// An application's service: it handles the requests for the shards that its node owns.
///
/// Only [`call`](Self::call) is required; implement the methods as `async fn`. A cluster can have several services, each
/// with its own name. All methods may themselves [`call`](Cluster::call) and [`propose`](Cluster::propose).
///
/// # Concurrency
///
/// **Requests run concurrently on the owner, even those for the same key.** The cluster guarantees one owner for a shard, not
/// one request at a time, and it does not order calls that are in flight together. So:
///
/// - Protect state as in any multi-threaded server. Two requests that each read a value, change it and write it back lose an
///   update unless they hold a lock from the read to the write. Across an `.await`, that takes an async mutex.
/// - A local lock is enough, because no other node serves the shard.
/// - Or keep the state in entities (the crate `funk-state`), which lock and store each key for you.
/// - The fencing token does not help here: all requests on one owner have the same token.
/// - A request can be [cancelled](Self::call) at any `.await`, so keep the state consistent at each of them.
///
/// # Planned moves
///
/// When a node joins or leaves, the next owner of a shard can get ready while the present one still serves it:
///
/// | On the next owner | On the present owner | The shard is |
/// | --- | --- | --- |
/// | | [`export`](Self::export) of the bulk | served |
/// | [`prepare`](Self::prepare) | | served |
/// | | final [`export`](Self::export), then [`release`](Self::release) | paused |
/// | [`acquire_with`](Self::acquire_with) | | paused |
///
/// Switch that on with [`prepares`](Self::prepares), and the exports with [`transfers`](Self::transfers). Any step before the last may
/// be skipped, and after a crash all are. [`Typed`](crate::typed::Typed) implements these hooks for a [`Keeper`](crate::typed::Keeper).
///
/// # Example
///
/// A counter for each key. The counters are in memory only, so they restart from zero when their shard moves. A real service
/// would load them in `acquire`, and store each change before it responds: `release` does not run after a crash.
///
/// ```
/// use std::collections::BTreeMap;
/// use std::sync::Mutex;
///
/// use bytes::Bytes;
/// use funk::{AcquireError, Cluster, OwnedShard, Service, ServiceError, ServiceRequest, ShardId};
///
/// struct Counters(Mutex<BTreeMap<ShardId, BTreeMap<Bytes, u64>>>);
///
/// impl Service for Counters {
///     async fn acquire(&self, _: Cluster, shards: Vec<OwnedShard>) -> Result<(), AcquireError> {
///         let empty = shards.iter().map(|owned| (owned.shard, BTreeMap::new()));
///         self.0.lock().unwrap().extend(empty);
///         Ok(())
///     }
///
///     async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
///         // The lock makes the increment atomic among concurrent requests.
///         let mut shards = self.0.lock().unwrap();
///         let counters = shards.get_mut(&request.guard.shard()).ok_or("shard not acquired")?;
///         let count = counters.entry(request.key).or_default();
///         *count += 1;
///         Ok(count.to_string().into())
///     }
///
///     async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
///         for owned in shards {
///             self.0.lock().unwrap().remove(&owned.shard);
///         }
///     }
/// }
///
/// let builder = Cluster::builder("counters", "n1").service(Counters(Mutex::default()));
/// ```
pub trait Service: Send + Sync + 'static {
    /// Handles one request. Runs on the owner of the shard, only while that node is the owner, and
    /// [concurrently](Service#concurrency) with other requests.
    ///
    /// A process that is suspended in the middle of a write can still finish that write late. Storage that other owners
    /// write to as well must therefore check the fencing token ([`ShardGuard::epoch`]) and reject lower ones. A read can be
    /// outdated for the same reason: read first, then respond only if [`ShardGuard::is_valid`], and otherwise return an error.
    ///
    /// # Errors
    ///
    /// The caller receives an error as [`CallError::Service`](crate::CallError::Service). A panic is caught, and the caller
    /// gets [`Ambiguous`](crate::CallError::Ambiguous).
    ///
    /// # Cancel safety
    ///
    /// The future must tolerate being dropped. That happens at the request's deadline, when the lease expires, and when the
    /// request delays a hand-over for most of [`drain_timeout`](crate::Timing::drain_timeout). The caller then gets
    /// `Ambiguous`, unless the request is [idempotent](crate::Request::idempotent) and can be sent to the new owner in time.
    fn call(
        &self,
        request: ServiceRequest,
    ) -> impl Future<Output = Result<Bytes, ServiceError>> + Send;

    /// Makes shards ready before this node serves them, for example by loading their state. Does nothing by default.
    ///
    /// If it returns `Ok`, all of the shards are served; otherwise none is. After an error that names some of them
    /// ([`AcquireError`]) it runs again at once for the others, so it may be called for a shard that it has already
    /// made ready.
    ///
    /// # Errors
    ///
    /// The shards that an error names stay unserved and are retried with backoff; after a few failures the leader places them
    /// elsewhere. The same applies to all of them after any other error, a panic, or a call that takes longer than
    /// [`acquire_timeout`](crate::Timing::acquire_timeout).
    fn acquire(
        &self,
        cluster: Cluster,
        shards: Vec<OwnedShard>,
    ) -> impl Future<Output = Result<(), AcquireError>> + Send {
        let _ = (cluster, shards);
        async { Ok(()) }
    }

    /// Releases shards after their last request has ended, for example by saving their state. Does nothing by default.
    ///
    /// No guard on the shards is in use any more. No other node serves them before this returns, unless this node becomes
    /// unreachable and its lease expires first. [`OwnedShard::may_have_moved`] tells whether that has happened. It does not run after a crash or [`Cluster::stop`].
    fn release(
        &self,
        cluster: Cluster,
        shards: Vec<OwnedShard>,
    ) -> impl Future<Output = ()> + Send {
        let _ = (cluster, shards);
        async {}
    }

    /// Whether this node should have shards. Check here what the service depends on: a database, a disk, a queue that
    /// is not full.
    ///
    /// Always `true` by default. Polled a few times a second; taking more than a second counts as `false`. A node that
    /// has not been ready for [`unready_after`](crate::Timing::unready_after) loses its shards, and gets shards again
    /// once it is ready. If no other node is ready, the shards stay where they are.
    fn ready(&self) -> impl Future<Output = bool> + Send {
        async { true }
    }

    /// Whether [planned moves](Service#planned-moves) to this node wait for [`prepare`](Self::prepare). Read once, when the node starts.
    fn prepares(&self) -> bool {
        false
    }

    /// Whether the state of shards moves with them, through [`export`](Self::export). Implies [`prepares`](Self::prepares). Read once,
    /// when the node starts.
    fn transfers(&self) -> bool {
        false
    }

    /// Gets ready for shards that another node still serves, for example by filling a cache. Does nothing by default.
    ///
    /// This node does not own them: it must not write on their behalf, and what it reads may be stale by the time it does. Each shard
    /// is later passed to [`acquire_with`](Self::acquire_with) or to [`cancel_prepare`](Self::cancel_prepare), also after an error.
    ///
    /// # Errors
    ///
    /// An error or a panic is logged, and the shards move anyway.
    ///
    /// # Cancel safety
    ///
    /// The future is dropped if the move is called off, or goes ahead after [`prepare_timeout`](crate::Builder::prepare_timeout).
    fn prepare(
        &self,
        cluster: Cluster,
        shards: Vec<IncomingShard>,
    ) -> impl Future<Output = Result<(), AcquireError>> + Send {
        let _ = (cluster, shards);
        async { Ok(()) }
    }

    /// Discards what [`prepare`](Self::prepare) has made for shards that will not come after all. Does nothing by default.
    ///
    /// # Cancel safety
    ///
    /// The future is dropped after [`acquire_timeout`](crate::Timing::acquire_timeout), or if the node gains one of the shards.
    fn cancel_prepare(
        &self,
        cluster: Cluster,
        shards: Vec<ShardId>,
    ) -> impl Future<Output = ()> + Send {
        let _ = (cluster, shards);
        async {}
    }

    /// Returns a shard's state for its next owner, or `None` to send nothing. Called only if the service [`transfers`](Self::transfers).
    ///
    /// It must leave the state as it is: the move may be called off, and the export repeated. The next owner may run another
    /// version of the program, so choose a format that both can read.
    ///
    /// # Errors
    ///
    /// An error or a panic is logged, and the shard moves without its state.
    ///
    /// # Cancel safety
    ///
    /// The future is dropped if it would delay the hand-over for too long.
    fn export(
        &self,
        request: ExportRequest,
    ) -> impl Future<Output = Result<Option<Exported>, ServiceError>> + Send {
        let _ = request;
        async { Ok(None) }
    }

    /// [`acquire`](Self::acquire) for a service that [`transfers`](Self::transfers) state. The library calls only this hook, which by
    /// default ignores the state and calls `acquire`.
    ///
    /// If the hook runs again after an error, it gets the same state. Do not apply that twice for one epoch.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire).
    fn acquire_with(
        &self,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> impl Future<Output = Result<(), AcquireError>> + Send {
        self.acquire(cluster, shards.iter().map(|gained| gained.owned).collect())
    }

    /// Whether calls get a resumable guard (rule S6b). Only for services of the library, which pass no guard on.
    #[doc(hidden)]
    fn is_resumable(&self) -> bool {
        false
    }

    /// The names of its typed messages, for the reports of simulations.
    #[doc(hidden)]
    fn message_names(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Shows the typed message with this name, or its reply, for the reports of simulations.
    #[doc(hidden)]
    fn show_message(&self, name: &str, is_reply: bool, bytes: &[u8]) -> Option<String> {
        let _ = (name, is_reply, bytes);
        None
    }
}

/// [`Service`] as a trait object.
pub(crate) trait ErasedService: Send + Sync {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>>;
    fn acquire(
        self: Arc<Self>,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> BoxFuture<'static, Result<(), AcquireError>>;
    fn release(
        self: Arc<Self>,
        cluster: Cluster,
        shards: Vec<OwnedShard>,
    ) -> BoxFuture<'static, ()>;
    fn ready(self: Arc<Self>) -> BoxFuture<'static, bool>;
    fn resumes(&self) -> bool;
    fn messages(&self) -> Vec<&'static str> {
        Vec::new()
    }
    fn show(&self, _name: &str, _is_reply: bool, _bytes: &[u8]) -> Option<String> {
        None
    }
}

impl<S: Service> ErasedService for S {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        Box::pin(async move { Service::call(&*self, request).await })
    }

    fn acquire(
        self: Arc<Self>,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> BoxFuture<'static, Result<(), AcquireError>> {
        Box::pin(async move { Service::acquire_with(&*self, cluster, shards).await })
    }

    fn release(
        self: Arc<Self>,
        cluster: Cluster,
        shards: Vec<OwnedShard>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move { Service::release(&*self, cluster, shards).await })
    }

    fn ready(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async move { Service::ready(&*self).await })
    }

    fn resumes(&self) -> bool {
        self.is_resumable()
    }

    fn messages(&self) -> Vec<&'static str> {
        self.message_names()
    }

    fn show(&self, name: &str, is_reply: bool, bytes: &[u8]) -> Option<String> {
        self.show_message(name, is_reply, bytes)
    }
}

/// The hooks of a [`Service`] for planned moves, as a trait object.
pub(crate) trait MoveHooks: Send + Sync {
    fn prepare(
        &self,
        cluster: Cluster,
        shards: Vec<IncomingShard>,
    ) -> BoxFuture<'_, Result<(), AcquireError>>;
    fn cancel_prepare(&self, cluster: Cluster, shards: Vec<ShardId>) -> BoxFuture<'_, ()>;
    fn export(
        &self,
        request: ExportRequest,
    ) -> BoxFuture<'_, Result<Option<Exported>, ServiceError>>;
}

/// The hooks are called inside the futures, so that catching a future's panics catches all.
impl<S: Service> MoveHooks for S {
    fn prepare(
        &self,
        cluster: Cluster,
        shards: Vec<IncomingShard>,
    ) -> BoxFuture<'_, Result<(), AcquireError>> {
        Box::pin(async move { Service::prepare(self, cluster, shards).await })
    }

    fn cancel_prepare(&self, cluster: Cluster, shards: Vec<ShardId>) -> BoxFuture<'_, ()> {
        Box::pin(async move { Service::cancel_prepare(self, cluster, shards).await })
    }

    fn export(
        &self,
        request: ExportRequest,
    ) -> BoxFuture<'_, Result<Option<Exported>, ServiceError>> {
        Box::pin(async move { Service::export(self, request).await })
    }
}
