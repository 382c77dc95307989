//! What crates that build on this library, such as `funk-http`, need of a node that runs already.
//!
//! Hidden: it may change in any release.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::Node;
use crate::api::cluster::Cluster;
use crate::api::service::{AcquireError, ErasedService, OwnedShard, ServiceError, ServiceRequest};
use crate::transport::{BoxFuture, Stream};

pub use crate::types::work::Worked;

/// A service that is registered while its node runs. It answers calls and takes byte streams, and has nothing to do with
/// shards on their way in or out.
pub trait Extension: Send + Sync + 'static {
    /// Answers a call, like [`Service::call`](crate::Service::call).
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>>;

    /// Takes a stream that another node has opened with [`Cluster::open_stream`].
    fn stream(self: Arc<Self>, head: Bytes, stream: Stream) -> BoxFuture<'static, ()>;
}

/// The extensions of one node, by the name of the service that each is called as.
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

    /// The node has stopped. What an extension holds may hold the node.
    pub(crate) fn clear(&self) {
        self.0.store(Arc::default());
    }
}

/// A node that ends when nobody but this knows it.
#[derive(Clone, Debug)]
pub struct Watched(pub(crate) Weak<Node>);

impl Watched {
    /// A handle that does not keep the node running; `None`: it has ended.
    pub fn upgrade(&self) -> Option<Cluster> {
        let node = self.0.upgrade().filter(|node| !node.is_stopped())?;
        Some(Cluster::for_service(&node))
    }
}

/// An extension as the service that calls find.
pub(crate) struct AsService(pub(crate) Arc<dyn Extension>);

impl ErasedService for AsService {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        self.0.clone().call(request)
    }

    fn acquire(
        self: Arc<Self>,
        _: Cluster,
        _: Vec<OwnedShard>,
    ) -> BoxFuture<'static, Result<(), AcquireError>> {
        Box::pin(async { Ok(()) })
    }

    fn release(self: Arc<Self>, _: Cluster, _: Vec<OwnedShard>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn ready(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async { true })
    }
}
