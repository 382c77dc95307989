//! [`Service`], which answers requests for the shards that a node owns.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::cluster::Cluster;
use super::guard::ShardGuard;
use crate::transport::BoxFuture;
use crate::types::context::{Caller, Metadata};
use crate::types::ids::{Epoch, NodeId, ShardId};

/// A shard together with the fencing token under which this node owns it, or owned it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OwnedShard {
    /// The shard.
    pub shard: ShardId,
    /// The fencing token.
    pub epoch: Epoch,
}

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
    /// The node that sent the request. For the call of a client, the node that the client asked.
    pub from: NodeId,
    /// How much longer the caller waits for the answer.
    pub time_left: Duration,
    /// A handle for calls and proposals that the service makes itself. It does not keep the node running. Calls made with it
    /// belong to the trace of this one (`traceparent` and `tracestate` in its [metadata](Self::metadata)), unless they name
    /// their own.
    pub cluster: Cluster,
}

impl ServiceRequest {
    /// Who made the call, wherever it came in: decide by this who may do what.
    ///
    /// Nodes of the first release do not say it. What they pass on for a client looks like a call of their own.
    pub fn caller(&self) -> Caller {
        let context = self.cluster.context();
        context.map_or_else(
            || Caller::node(&self.from),
            |context| context.caller.clone(),
        )
    }

    /// What the caller has sent along, see [`Request::metadata`](crate::Request::metadata).
    pub fn metadata(&self) -> &Metadata {
        let context = self.cluster.context();
        context.map_or(Metadata::NONE, |context| &context.metadata)
    }
}

/// An error of the service's own. Its bytes reach the caller as
/// [`CallError::Service`](crate::call::CallError::Service).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServiceError(pub Bytes);

impl<T: Into<String>> From<T> for ServiceError {
    fn from(text: T) -> Self {
        Self(Bytes::from(text.into()))
    }
}

/// Why an [`acquire`](Service::acquire) hook could not make its shards ready.
///
/// After an error none of the shards that the hook was given is served. If the error names the shards that are to
/// blame, the hook runs again at once for the others, and they are served when it returns `Ok`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireError {
    /// The shards that are to blame. Empty means all that the hook was given.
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

impl<T: Into<String>> From<T> for AcquireError {
    fn from(reason: T) -> Self {
        Self {
            shards: Vec::new(),
            reason: reason.into(),
        }
    }
}

/// An application's service: it answers the requests for the shards that its node owns.
///
/// Only [`call`](Self::call) is required; implement the methods as `async fn`. A cluster can have several services,
/// told apart by name. All methods may themselves [`call`](Cluster::call) and [`propose`](Cluster::propose).
pub trait Service: Send + Sync + 'static {
    /// Answers one request. Runs on the owner of the shard, and only while that node is the owner.
    ///
    /// The future is dropped when the lease lapses, or when it holds up a hand-over for most of
    /// [`drain_timeout`](crate::Timing::drain_timeout). The caller then gets
    /// [`Ambiguous`](crate::call::CallError::Ambiguous), unless the request is [idempotent](crate::Request::idempotent)
    /// and can be sent to the new owner. A panic is caught and is `Ambiguous` as well.
    ///
    /// A process that is paused in the middle of a write can still finish that write late. Storage that other owners
    /// write to as well must therefore check the fencing token ([`ShardGuard::epoch`]) and refuse lower ones.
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
    /// The shards that an error names stay unserved and are tried again at growing intervals; after a few failures the
    /// leader places them elsewhere. The same goes for all of them after any other error, a panic, or a run that takes
    /// longer than [`acquire_timeout`](crate::Timing::acquire_timeout).
    fn acquire(
        &self,
        cluster: Cluster,
        shards: Vec<OwnedShard>,
    ) -> impl Future<Output = Result<(), AcquireError>> + Send {
        let _ = (cluster, shards);
        async { Ok(()) }
    }

    /// Puts shards down after their last request has ended, for example by saving their state. Does nothing by default.
    ///
    /// No guard on the shards is in use any more. No other node serves them before this returns, unless this node falls
    /// silent: then its lease runs out first.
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
    /// Always `true` by default. Asked a few times a second; no answer within a second counts as `false`. A node that
    /// has not been ready for [`unready_after`](crate::Timing::unready_after) loses its shards, and gets shards again
    /// once it is ready. If no other node is ready, the shards stay where they are.
    fn ready(&self) -> impl Future<Output = bool> + Send {
        async { true }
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
        shards: Vec<OwnedShard>,
    ) -> BoxFuture<'static, Result<(), AcquireError>>;
    fn release(
        self: Arc<Self>,
        cluster: Cluster,
        shards: Vec<OwnedShard>,
    ) -> BoxFuture<'static, ()>;
    fn ready(self: Arc<Self>) -> BoxFuture<'static, bool>;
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
        shards: Vec<OwnedShard>,
    ) -> BoxFuture<'static, Result<(), AcquireError>> {
        Box::pin(async move { Service::acquire(&*self, cluster, shards).await })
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
}
