//! Which host is running. Turmoil does not say, but each host has its own tokio runtime.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use funk::ids::NodeId;
use tokio::runtime::{Handle, Id};

/// The runtime of each host of one simulation.
#[derive(Clone, Default)]
pub(crate) struct Runtimes(Arc<Mutex<BTreeMap<NodeId, Id>>>);

impl Runtimes {
    /// Records that the current runtime is this node's.
    pub(crate) fn register(&self, node: &NodeId) {
        let id = Handle::current().id();
        self.lock().insert(node.clone(), id);
    }

    pub(crate) fn remove(&self, node: &NodeId) {
        self.lock().remove(node);
    }

    /// The node whose code is running, or `None` outside this simulation.
    pub(crate) fn running_node(&self) -> Option<String> {
        let current = Handle::try_current().ok()?.id();
        let runtimes = self.lock();
        let (node, _) = runtimes.iter().find(|(_, id)| **id == current)?;
        Some(node.to_string())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Id>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
