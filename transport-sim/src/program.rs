//! [`Program`]: what each start of a simulated node runs.

use std::cell::RefCell;
use std::collections::BTreeMap;

use funk::internal::Simulated;
use funk::{Builder, Cluster, NodeId, ReplicatedState, Storage};

use crate::random::Random;
use crate::runner::recording;
use crate::simulation::SimNode;

/// Name of the cluster that all nodes belong to.
pub(crate) const CLUSTER: &str = "simulated";

type Describe = Box<dyn Fn(Builder, &SimNode) -> Builder>;
type StartHook = Box<dyn Fn(&Cluster, &SimNode)>;

pub(crate) struct Program {
    describe: Describe,
    pub(crate) start_hooks: RefCell<Vec<StartHook>>,
    /// The latest start of each node.
    starts: RefCell<BTreeMap<NodeId, (SimNode, Simulated)>>,
}

impl Program {
    pub(crate) fn new(describe: impl Fn(Builder, &SimNode) -> Builder + 'static) -> Self {
        Self {
            describe: Box::new(describe),
            start_hooks: RefCell::default(),
            starts: RefCell::default(),
        }
    }

    /// Completes the builder of a node that starts, and gives it the simulated `disk`.
    pub(crate) fn describe(
        &self,
        builder: Builder,
        node: &SimNode,
        disk: Storage,
    ) -> (Builder, Simulated) {
        let mut builder = (self.describe)(builder, node);
        let simulated = builder.simulate(disk, snapshot_interval());
        let (name, start) = (node.name.clone(), (node.clone(), simulated));
        recording::with(|run| {
            run.tasks
                .note_start(name.as_str(), simulated.has_start_hooks)
        });
        self.starts.borrow_mut().insert(name, start);
        (builder, simulated)
    }

    pub(crate) fn is_in_memory(&self, node: &NodeId) -> bool {
        let starts = self.starts.borrow();
        starts.get(node).is_some_and(|(_, it)| it.is_in_memory)
    }

    pub(crate) fn has_service(&self) -> bool {
        self.starts.borrow().values().any(|(_, it)| it.is_traced)
    }

    /// A replicated state that belongs to no node.
    pub(crate) fn new_copy(&self) -> Option<Box<dyn ReplicatedState>> {
        self.starts.borrow().values().find_map(|(node, _)| {
            let builder = Cluster::builder(CLUSTER, node.name.as_str());
            (self.describe)(builder, node).into_state()
        })
    }
}

/// Under a `Runner`, three seeds in four take a snapshot every few entries. No run writes enough entries for the default.
fn snapshot_interval() -> Option<u64> {
    let seed = recording::with(|run| run.is_one_of_many.then_some(run.seed))??;
    (seed % 4 != 3).then(|| Random::new(seed ^ 0x54a9).between(4, 16))
}
