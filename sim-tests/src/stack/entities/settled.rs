//! I13: a cluster that keeps reporting itself settled commits a change to every shard, also after the loss of any one node.

use std::time::Duration;

use funk::Role;
use funk_sim::Random;

use super::probes::Probe;
use crate::stack::world::{Failure, World};

/// Nodes are probed every 100 ms, so an older report means that a later one was negative.
const MAX_REPORT_AGE: Duration = Duration::from_millis(150);

impl World {
    /// Requires nothing unless some node reports the cluster as settled for all of `detection`. No fault may begin meanwhile.
    pub(super) fn check_settled_commits(&mut self, detection: Duration) -> Result<(), Failure> {
        let mut witnesses = self.there();
        self.run_until(detection, |world| {
            let record = world.shared.lock();
            witnesses.retain(|&at| {
                let reported = record.nodes[at].run.as_ref().and_then(|run| run.settled_at);
                reported.is_some_and(|reported| record.now <= reported + MAX_REPORT_AGE)
            });
            witnesses.is_empty()
        })?;
        let Some(&witness) = witnesses.first() else {
            return Ok(());
        };
        let (changed, shards) = (
            self.probe_shards(Probe::Add)?.len(),
            self.plan.shards as usize,
        );
        self.expect("I13", changed == shards, || {
            format!(
                "{} reports the cluster settled, but {changed} of {shards} shards accept a change",
                self.names[witness]
            )
        })?;
        let voters = self.ask(witness, detection, |cluster| async move {
            let members = cluster.status().members.into_iter();
            members
                .filter(|member| matches!(member.role, Role::Leader | Role::Follower))
                .count()
        })?;
        if voters < Some(3) {
            return Ok(());
        }
        let victim = Random::new(self.plan.seed ^ 0x112).pick(&self.there());
        self.lose(victim);
        self.reach("settled clusters with entities that lost a node");
        self.await_changes_for("I13")
    }
}
