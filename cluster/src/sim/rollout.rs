//! [`Rollout`]: restarts one node after the other with the new program, and perhaps with the old one again.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use funk::NodeId;
use funk_sim::runner::{Trial, note_fault, note_release};
use funk_sim::{Disk, End, Random, SimCluster};

/// Both programs serve side by side for a while, also in a test without faults.
const MIN_SPAN: Duration = Duration::from_secs(3);

/// What becomes of a rollout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Deployment {
    Kept,
    RolledBack,
}

#[derive(Default)]
pub(super) struct Rollout {
    /// The restarts to come, each with its earliest time. A node's second one rolls it back.
    waiting: VecDeque<(Duration, NodeId)>,
    /// The nodes whose next starts get the new program.
    upgraded: BTreeSet<NodeId>,
    has_asked_to_leave: bool,
}

impl Rollout {
    pub(super) fn plan(&mut self, trial: &Trial, deployment: Deployment, sim: &SimCluster) {
        let mut random = Random::new(trial.seed ^ 0x0110);
        let mut nodes = Vec::from_iter(sim.names().chain(trial.faults.joining()).cloned());
        let (begin, count) = (sim.elapsed(), nodes.len() as u32);
        let slot = trial.fault_duration.max(MIN_SPAN) / count;
        for turn in 0..count {
            let node = nodes.remove(random.below(nodes.len() as u64) as usize);
            self.waiting
                .push_back((begin + slot * turn + random.span(slot / 4, slot), node));
        }
        if deployment == Deployment::RolledBack {
            let upgraded = random.between(1, count.into()) as u32;
            self.waiting.truncate(upgraded as usize);
            let again = self.waiting.iter();
            let again = again.map(|(at, node)| (*at + slot * upgraded, node.clone()));
            self.waiting.extend(Vec::from_iter(again));
        }
    }

    /// Drops the restarts of nodes that have not joined before the faults have ended.
    pub(super) fn forget_absent(&mut self, sim: &SimCluster) {
        let exists = |node: &NodeId| sim.names().any(|name| name == node);
        self.waiting.retain(|(_, node)| exists(node));
    }

    pub(super) fn is_complete(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Notes that a node starts, and returns whether it gets the new program.
    pub(super) fn start(&mut self, node: &NodeId) -> bool {
        let is_next = |(_, next): &mut (Duration, NodeId)| next == node;
        if self.has_asked_to_leave && self.waiting.pop_front_if(is_next).is_some() {
            self.has_asked_to_leave = false;
        }
        let is_new = self.upgraded.contains(node);
        note_release(node.as_str(), is_new);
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
            if self.upgraded.remove(node) {
                note_fault(format_args!(
                    "ROLLBACK {node} restarts with the old program"
                ));
            } else {
                note_fault(format_args!("ROLLOUT {node} restarts with the new program"));
                self.upgraded.insert(node.clone());
            }
            self.has_asked_to_leave = true;
        }
    }
}
