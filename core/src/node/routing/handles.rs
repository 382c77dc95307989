//! References from guards to their node, one for each thread. With a single reference count, all threads would write to one cache
//! line for every request.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;

use super::ServingTable;
use crate::node::Node;

/// More threads than this share handles.
const HANDLES: usize = 64;

thread_local! {
    static THREAD: usize = {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed) % HANDLES
    };
}

#[repr(align(128))]
struct Shared {
    node: Arc<Node>,
    table: Arc<ServingTable>,
}

/// Keeps a node and its serving table alive.
#[derive(Clone)]
pub(crate) struct Handle(Arc<Shared>);

impl Handle {
    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.0.node
    }
}

impl Deref for Handle {
    type Target = ServingTable;

    fn deref(&self) -> &ServingTable {
        &self.0.table
    }
}

/// The handles of a node. Empty until it has a serving table, and after it has stopped.
#[derive(Default)]
pub(crate) struct Handles(ArcSwap<Vec<Handle>>);

/// Breaks the reference cycle between a node and its handles when it is dropped.
pub(crate) struct Installed(Arc<Node>);

impl Drop for Installed {
    fn drop(&mut self) {
        self.0.handles.0.store(Arc::default());
    }
}

impl Handles {
    /// Creates the handles for the node's table.
    pub(crate) fn install(node: &Arc<Node>) -> Installed {
        let shared = || Shared {
            node: node.clone(),
            table: node.table.load_full(),
        };
        let handles = (0..HANDLES).map(|_| Handle(Arc::new(shared())));
        node.handles.0.store(Arc::new(handles.collect()));
        Installed(node.clone())
    }

    #[inline]
    pub(crate) fn with<T>(&self, work: impl FnOnce(&Handle) -> Option<T>) -> Option<T> {
        work(self.0.load().get(THREAD.with(|thread| *thread))?)
    }

    /// Whether a guard exists.
    pub(crate) fn is_any_held(&self) -> bool {
        self.0
            .load()
            .iter()
            .any(|handle| Arc::strong_count(&handle.0) > 1)
    }
}
