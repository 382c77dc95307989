//! [`Rollout`]: restarts one node after the other with the new program.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use funk::NodeId;
use funk_sim::runner::note_fault;
use funk_sim::{Disk, End, Random, SimCluster};

/// Both programs serve side by side for a while, also in a test without faults.
const MIN_SPAN: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Rollout {
    /// The nodes that have not started the new program yet, each with its earliest time.
    waiting: VecDeque<(Duration, NodeId)>,
    /// The nodes whose next starts get the new program.
    upgraded: BTreeSet<NodeId>,
    has_asked_to_leave: bool,
}

impl Rollout {
    pub(super) fn plan(&mut self, seed: u64, nodes: &[NodeId], begin: Duration, span: Duration) {
        let (mut random, mut nodes) = (Random::new(seed ^ 0x0110), nodes.to_vec());
        let slot = span.max(MIN_SPAN) / nodes.len() as u32;
        for turn in 0..nodes.len() as u32 {
            let node = nodes.remove(random.below(nodes.len() as u64) as usize);
            self.waiting
                .push_back((begin + slot * turn + random.span(slot / 4, slot), node));
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Notes that a node starts, and returns whether it gets the new program.
    pub(super) fn start(&mut self, node: &NodeId) -> bool {
        let is_new = self.upgraded.contains(node);
        if is_new
            && self
                .waiting
                .pop_front_if(|(_, next)| next == node)
                .is_some()
        {
            self.has_asked_to_leave = false;
        }
        is_new
    }

    /// Call this between steps.
    pub(super) fn advance(&mut self, sim: &mut SimCluster) {
        let Some((_, node)) = self.waiting.front().filter(|(at, _)| *at <= sim.elapsed()) else {
            return;
        };
        if self.has_asked_to_leave {
            if sim.end(node) == Some(End::Left) {
                sim.restart(node, Disk::Kept);
            }
        } else if sim.is_operational() && sim.spawn(node, async |node| node.leave().await) {
            note_fault(format_args!("ROLLOUT {node} restarts with the new program"));
            self.upgraded.insert(node.clone());
            self.has_asked_to_leave = true;
        }
    }
}
