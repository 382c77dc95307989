//! What operators do to a healthy cluster. They wait for it to report itself settled, and then it must survive a loss (I11).

use std::time::Duration;

use funk::Cluster;
use funk::internal::lock;
use funk::runtime::Environment;
use funk_sim::Random;
use serde::{Deserialize, Serialize};

use super::catching_up::Meanwhile;
use super::plan::{NodePlan, Plan};
use super::record::Shared;
use super::world::{Failure, World};
use crate::invariants::Violation;

/// How often each node's status is probed.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// How long nodes may take to start relaying after a link is cut, and how long all calls must then succeed.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);

/// An operator's action. Numbers select among the nodes that qualify at that time; without any, the action is skipped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// A node restarts gracefully with its data, and another one is lost while it is down.
    Restart {
        /// The node that restarts.
        node: usize,
        /// The one that is lost.
        lost: usize,
    },
    /// A machine is lost for good, and replaced under a new name.
    Replace {
        /// The lost one.
        node: usize,
        /// How much later the new one starts.
        after: Duration,
    },
    /// A node joins.
    ScaleOut,
    /// A node leaves for good.
    ScaleIn {
        /// Which.
        node: usize,
    },
    /// A new cluster is recovered from one data directory; then the other machines return with their old ones.
    Recover,
    /// The link between two followers is cut for a while.
    CutLink {
        /// One end.
        node: usize,
        /// The other.
        other: usize,
    },
    /// A voter misses many writes, and catches up over a slow link while the cluster needs it.
    CatchUp {
        /// The voter.
        node: usize,
        /// What happens to the others.
        meanwhile: Meanwhile,
    },
    /// A member is cut off from the other members, but not from the gateways.
    CutOff {
        /// Which.
        node: usize,
    },
}

impl Plan {
    /// Sets the operations, and adds the spare machines that they need.
    pub fn set_operations(&mut self, operations: Vec<Operation>) {
        let spare = NodePlan {
            starts_at: NodePlan::ON_REQUEST,
            ..NodePlan::exact()
        };
        let adds = |op: &&Operation| matches!(op, Operation::Replace { .. } | Operation::ScaleOut);
        self.nodes
            .extend(operations.iter().filter(adds).map(|_| spare));
        self.operations = operations;
    }

    /// How long a node may take to notice a failure. Adaptive times may have been stretched by an earlier fault.
    pub(super) fn detection(&self) -> Duration {
        Duration::from_secs(if self.timing.adaptive { 10 } else { 2 })
    }
}

/// Runs on each node, and checks every report that the cluster is settled against the truth.
pub(super) async fn probe_settled(
    cluster: Cluster,
    at: usize,
    shared: Shared,
    detection: Duration,
) {
    let environment = Environment::current();
    loop {
        environment.sleep(PROBE_INTERVAL).await;
        let mut status = cluster.status();
        // Hooks fail at random here, and nobody rolls back (rule M22).
        status.conditions.retain(|found| found.name != "rollout");
        if status.settled().is_ok() {
            let mut record = shared.lock();
            record.check_settled(&status, detection);
            let now = record.now;
            if let Some(run) = &mut record.nodes[at].run {
                run.settled_at = Some(now);
            }
        }
    }
}

/// Removes the node that `number` selects.
fn take(nodes: &mut Vec<usize>, number: usize) -> usize {
    nodes.remove(number % nodes.len())
}

impl World {
    /// Performs an operation on a cluster that has recovered from all faults, and waits until it is well again.
    pub fn operate(&mut self, operation: Operation) -> Result<(), Failure> {
        self.note(&format!("an operator: {operation:?}"));
        lock(&self.installed)
            .iter_mut()
            .for_each(|node| node.only_joins = true);
        let mut capable = self.capable();
        let tolerates_loss = capable.len() >= 3;
        if tolerates_loss {
            self.await_settled(capable[0])?;
        }
        // The first node stays, so that a seed is left.
        let mut removable = capable.get(1..).unwrap_or_default().to_vec();
        let done = match (operation, self.spare()) {
            (Operation::Restart { node, lost }, _) if tolerates_loss => {
                let (node, lost) = (take(&mut capable, node), take(&mut capable, lost));
                self.restart_during_loss(node, lost)?;
                "machines lost during a restart"
            }
            (Operation::Replace { node, after }, Some(spare)) if tolerates_loss => {
                self.lose(take(&mut removable, node));
                self.run_for(after)?;
                self.start(spare);
                self.expect_tolerance(spare)?;
                "machines replaced"
            }
            (Operation::ScaleOut, Some(spare)) => {
                self.start(spare);
                self.expect_tolerance(spare)?;
                "nodes added"
            }
            (Operation::ScaleIn { node }, _) if !removable.is_empty() => {
                self.stop_gracefully(take(&mut removable, node))?;
                self.expect_tolerance(capable[0])?;
                "nodes removed"
            }
            (Operation::Recover, _) if capable.len() > 1 => {
                self.recover_and_revive(&capable)?;
                "old machines back after a recovery"
            }
            (Operation::CutLink { node, other }, _) if self.there().len() >= 3 => {
                self.cut_link(node, other)?;
                "links between followers cut"
            }
            (Operation::CatchUp { node, meanwhile }, _) if tolerates_loss => {
                self.catch_up_from_log(node, meanwhile)?;
                "voters that caught up over a slow link"
            }
            (Operation::CutOff { node }, _) if tolerates_loss => {
                self.cut_off_from_members(take(&mut capable, node))?;
                "members that only a gateway reached"
            }
            _ => return Ok(()),
        };
        self.shared.lock().tally.add(done);
        self.await_well(self.recovery_bound())
    }

    /// The nodes that are there and may vote.
    pub(super) fn capable(&self) -> Vec<usize> {
        let mut there = self.there();
        there.retain(|&at| self.plan.nodes[at].votes);
        there
    }

    /// A machine that was never started.
    fn spare(&self) -> Option<usize> {
        let mut absent = self.absent.iter().copied();
        absent.find(|&at| self.sim.disk(&self.names[at]).is_none())
    }

    pub(super) fn lose(&mut self, at: usize) {
        self.absent.insert(at);
        self.crash(at);
    }

    fn stop_gracefully(&mut self, at: usize) -> Result<(), Failure> {
        self.leave(at);
        let name = self.names[at].clone();
        self.await_rule("M5", &format!("{name} leaves"), |world| !world.runs(at))
    }

    fn restart_during_loss(&mut self, node: usize, lost: usize) -> Result<(), Failure> {
        self.stop_gracefully(node)?;
        // Long enough for a leader to take its vote away.
        self.run_for(Duration::from_millis(1_500))?;
        self.lose(lost);
        self.start_again(node);
        self.await_service_without("M5", lost)?;
        self.start_again(lost);
        Ok(())
    }

    /// Crashes a node at the first moment at which `probed` reports the cluster settled.
    fn expect_tolerance(&mut self, probed: usize) -> Result<(), Failure> {
        let mut capable = self.capable();
        if capable.len() < 3 {
            return Ok(());
        }
        // Until it has seen all nodes, it may take the cluster for a smaller one.
        self.await_rule("I8", "all nodes are in the map", |world| {
            let map = world.map();
            capable
                .iter()
                .all(|&at| map.member(&world.names[at]).is_some())
        })?;
        self.await_settled(probed)?;
        let number = Random::new(self.plan.seed ^ self.maps() as u64).below(12);
        let victim = take(&mut capable, number as usize);
        self.lose(victim);
        self.await_service_without("I11", victim)?;
        self.shared
            .lock()
            .tally
            .add("settled clusters that lost a node");
        self.start_again(victim);
        Ok(())
    }

    fn cut_link(&mut self, node: usize, other: usize) -> Result<(), Failure> {
        let mut followers = self.there();
        followers.retain(|&at| !self.leads(at));
        let ends = [take(&mut followers, node), take(&mut followers, other)];
        let [one, other] = ends.map(|at| self.names[at].clone());
        let (period, before) = (
            RELAY_TIMEOUT * self.plan.distance(),
            (self.term(), self.maps()),
        );
        self.shared.lock().unnoticed_at(period * 2);
        self.sim.simulation().cut_one_way(&one, &other);
        self.sim.simulation().cut_one_way(&other, &one);
        // Only a call starts the search for a relay, and takes half a second for it. Runs with entities may make none in time.
        for shard in (0..self.plan.shards).filter(|_| self.plan.entities.is_some()) {
            for end in [&one, &other] {
                let probe = funk::Request::shard(funk::ShardId(shard), "")
                    .service("none")
                    .deadline(period);
                self.sim.spawn(
                    end,
                    |cluster| async move { drop(cluster.call(probe).await) },
                );
            }
        }
        self.run_for(period)?;
        let from = self.sim.elapsed();
        self.run_for(period)?;
        let failed = self.history.unanswered_since(from);
        // A leader at either end cannot reach the other one, and moves its shards.
        let is_stable = before == (self.term(), self.maps());
        self.expect("C8", failed.is_empty() || !is_stable, || {
            format!(
                "{} calls failed while {one} and {other} were cut apart, first {:?}",
                failed.len(),
                failed[0]
            )
        })?;
        self.sim.simulation().heal_all();
        Ok(())
    }

    /// Waits until the node reports the cluster settled anew.
    pub(crate) fn await_settled(&mut self, at: usize) -> Result<(), Failure> {
        let since = self.sim.elapsed();
        let what = format!("{} reports the cluster settled", self.names[at]);
        self.await_rule("M17", &what, |world| {
            let record = world.shared.lock();
            let run = record.nodes[at].run.as_ref();
            run.is_some_and(|run| run.settled_at > Some(since))
        })
    }

    pub(crate) fn await_service_without(
        &mut self,
        rule: &'static str,
        lost: usize,
    ) -> Result<(), Failure> {
        let what = format!("all shards are served without {}", self.names[lost]);
        self.await_rule(rule, &what, |world| world.is_served_without(&[lost]))?;
        self.expect_gateways_follow()
    }

    /// Whether the newest map has none of these nodes, and all its shards are served.
    pub(crate) fn is_served_without(&self, lost: &[usize]) -> bool {
        let map = self.map();
        let others = (0..self.names.len()).filter(|at| !lost.contains(at));
        lost.iter().all(|&at| map.member(&self.names[at]).is_none())
            && others.map(|at| self.serves(at)).sum::<usize>() == map.shards() as usize
    }

    /// Steps until the condition holds. If it does not within the bound of I8, `rule` is broken.
    pub(super) fn await_rule(
        &mut self,
        rule: &'static str,
        what: &str,
        condition: impl FnMut(&Self) -> bool,
    ) -> Result<(), Failure> {
        let bound = self.recovery_bound();
        match self.run_until(bound, condition)? {
            true => Ok(()),
            false => Err(self.failure(Violation::new(
                rule,
                format!("not within {bound:?}: {what}"),
            ))),
        }
    }
}
