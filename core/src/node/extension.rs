//! Extensions: services that crates such as `funk-http` register on a running node.
//!
//! Hidden: this may change in any release.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::Node;
use crate::api::handle::Cluster;
use crate::api::service::{AcquireError, ErasedService, OwnedShard, ServiceError, ServiceRequest};
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::{BoxFuture, PeerKind, Stream};
use crate::types::moves::GainedShard;

pub use crate::types::register::Register;
pub use crate::types::work::Worked;

/// A service that is registered while its node runs. It serves calls and accepts byte streams, but has no hand-over hooks.
pub trait Extension: Send + Sync + 'static {
    /// Serves a call, like [`Service::call`](crate::Service::call).
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>>;

    /// Accepts a stream that a node has opened with [`Cluster::open_stream`].
    fn stream(self: Arc<Self>, head: Bytes, stream: Stream) -> BoxFuture<'static, ()>;

    /// Whether calls get a resumable guard (rule S6b).
    fn is_resumable(&self) -> bool {
        false
    }
}

/// A node's extensions, by service name.
#[derive(Default)]
pub(crate) struct Extensions(ArcSwap<BTreeMap<String, Arc<dyn Extension>>>);

impl Extensions {
    pub(crate) fn get(&self, name: &str) -> Option<Arc<dyn Extension>> {
        self.0.load().get(name).cloned()
    }

    pub(crate) fn add(&self, name: &str, extension: &Arc<dyn Extension>) -> bool {
        let before = self.0.rcu(|extensions| {
            let mut extensions = BTreeMap::clone(extensions);
            let entry = extensions.entry(name.to_owned());
            entry.or_insert_with(|| extension.clone());
            extensions
        });
        !before.contains_key(name)
    }

    /// Drops all extensions when the node stops. An extension may hold the node, which would be a reference cycle.
    pub(crate) fn clear(&self) {
        self.0.store(Arc::default());
    }
}

/// A weak reference to a node, which does not keep it running.
#[derive(Clone, Debug)]
pub struct Watched(pub(crate) Weak<Node>);

impl Watched {
    /// Returns a handle that does not keep the node running, or `None` if the node has stopped.
    pub fn upgrade(&self) -> Option<Cluster> {
        let node = self.0.upgrade().filter(|node| !node.is_stopped())?;
        Some(Cluster::for_service(&node))
    }
}

/// Adapts an extension to the service interface.
pub(crate) struct AsService(pub(crate) Arc<dyn Extension>);

impl ErasedService for AsService {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        // Rule C9. A client would bypass what the forwarding node checks, such as middleware that authenticates an HTTP request.
        let context = request.cluster.context();
        if context.is_some_and(|context| context.caller.kind == PeerKind::Client)
            && !mutated(Mutant::ClientsCallExtensions)
        {
            return Box::pin(async { Err("only nodes may call this service".into()) });
        }
        self.0.clone().call(request)
    }

    fn acquire(
        self: Arc<Self>,
        _: Cluster,
        _: Vec<GainedShard>,
    ) -> BoxFuture<'static, Result<(), AcquireError>> {
        Box::pin(async { Ok(()) })
    }

    fn release(self: Arc<Self>, _: Cluster, _: Vec<OwnedShard>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn ready(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async { true })
    }

    fn resumes(&self) -> bool {
        self.0.is_resumable()
    }
}
