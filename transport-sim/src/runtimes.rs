//! Which host is running. Turmoil does not say, but each host has its own tokio runtime.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use funk::NodeId;
use funk::internal::lock;
use funk::runtime::Environment;
use tokio::runtime::{Handle, Id};

/// The runtime of each host of one simulation.
#[derive(Clone, Default)]
pub(crate) struct Runtimes(Arc<Mutex<BTreeMap<NodeId, (Id, Environment)>>>);

impl Runtimes {
    /// Records that the current runtime is this node's.
    pub(crate) fn register(&self, node: &NodeId, environment: &Environment) {
        let id = Handle::current().id();
        self.lock().insert(node.clone(), (id, environment.clone()));
    }

    pub(crate) fn remove(&self, node: &NodeId) {
        self.lock().remove(node);
    }

    /// The node whose code is running, or `None` outside this simulation.
    pub(crate) fn running_node(&self) -> Option<String> {
        self.find_running(|node, _| node.to_string())
    }

    /// The environment of that node. A task of `tokio::spawn` has another one.
    pub(crate) fn running_environment(&self) -> Option<Environment> {
        self.find_running(|_, environment| environment.clone())
    }

    fn find_running<T>(&self, take: impl FnOnce(&NodeId, &Environment) -> T) -> Option<T> {
        let current = Handle::try_current().ok()?.id();
        let runtimes = self.lock();
        let (node, (_, environment)) = runtimes.iter().find(|(_, (id, _))| *id == current)?;
        Some(take(node, environment))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Id, Environment)>> {
        lock(&self.0)
    }
}
