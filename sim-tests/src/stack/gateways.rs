//! Gateways: non-members that take requests. Invariant I18 says that they follow the cluster as promptly as members do.

use std::sync::Arc;
use std::time::Duration;

use funk::{Cluster, NodeId, NodeState};
use funk_sim::{NodeOptions, SimCluster};
use futures_util::future::join_all;

use super::entities::Workload;
use super::plan::Plan;
use super::service::Operation;
use super::workload::{self, Caller, History, Outcome};
use super::world::{Failure, World};
use crate::invariants::{Verdict, Violation};

/// After the last member, so that members are the seeds of all nodes.
const START: Duration = Duration::from_millis(600);
/// How much later than the members a gateway may learn of a map, beside the time that its messages take.
const MAX_DELAY: Duration = Duration::from_millis(100);
/// The messages that a gateway may need for a map: the simulated TCP opens a connection for each stream.
const MAX_MESSAGES: u32 = 10;

pub(crate) fn names(plan: &Plan) -> impl Iterator<Item = NodeId> + use<> {
    let name = |number| NodeId::new(&format!("g{number}"));
    (1..=plan.gateways).map(move |number| name(number).expect("a letter and digits are a name"))
}

/// Schedules the start of the plan's gateways, each with a load of its own. They have no faults, so they start once.
pub(super) fn start(
    sim: &mut SimCluster,
    plan: &Plan,
    history: &History,
    entities: Option<&Arc<Workload>>,
) {
    for name in names(plan) {
        let (gateway, load) = (name.clone(), plan.load);
        let (history, entities) = (history.clone(), entities.cloned());
        sim.on_start(move |cluster, node| {
            if node.name != gateway {
                return;
            }
            let (caller, history) = (Caller::Node(cluster.clone()), history.clone());
            if let Some(entities) = entities.clone() {
                let calls = entities.call_from_gateway(cluster.clone(), history.clone());
                node.environment.spawn(calls);
            }
            let calls = workload::call_on_and_on(caller.clone(), caller, load, history);
            node.environment.spawn(calls);
        });
        sim.at(START, move |sim| sim.start(&name, NodeOptions::default()));
    }
}

impl World {
    /// Whether each gateway is operational, in the cluster of the leader and with the newest map.
    pub(crate) fn check_gateways_are_current(&self) -> Verdict {
        for name in names(&self.plan) {
            let leader = self.leader().and_then(|at| self.node(at).ok());
            let cluster = leader.and_then(|leader| leader.cluster_id());
            let expected = (NodeState::Operational, cluster, self.map().index());
            let view = |node: Cluster| (node.state(), node.cluster_id(), node.shard_map().index());
            let found = self.sim.handle(&name).map(view);
            if found != Some(expected) {
                let what = format!("the gateway {name} has {found:?}, and not {expected:?}");
                return Err(Violation::new("I18", what));
            }
        }
        Ok(())
    }

    /// Call when a map has just come into force: each gateway must have it, or a later one, at once.
    pub(super) fn expect_gateways_follow(&mut self) -> Result<(), Failure> {
        let index = self.map().index();
        let bound = MAX_DELAY + (self.plan.latency + self.plan.tick) * MAX_MESSAGES;
        for name in names(&self.plan) {
            let has_followed = self.run_until(bound, |world| {
                let gateway = world.sim.handle(&name);
                gateway.is_some_and(|gateway| gateway.shard_map().index() >= index)
            })?;
            self.expect("I18", has_followed, || {
                format!("not within {bound:?}: the gateway {name} learns of map {index}")
            })?;
            self.reach("failovers that a gateway followed");
        }
        Ok(())
    }

    /// Runs a task on the first gateway until it has a result, for at most `timeout`.
    pub(crate) fn ask_gateway<F, T>(
        &mut self,
        timeout: Duration,
        task: impl FnOnce(Cluster) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let name = names(&self.plan).next();
        let name = name.ok_or_else(|| self.not_staged("the plan has no gateway".to_owned()))?;
        self.ask_host(&name, timeout, task)?.ok_or_else(|| {
            let what = format!("not within {timeout:?}: a task on the gateway {name} ends");
            self.failure(Violation::new("I18", what))
        })
    }

    /// The gateway must be ready, and must serve every key.
    pub(crate) fn expect_gateway_serves(&mut self) -> Result<(), Failure> {
        let (keys, history) = (self.plan.load.keys, self.history.clone());
        let deadline = Duration::from_secs(2) * self.plan.distance();
        let (ready, outcomes) = self.ask_gateway(2 * deadline, |gateway| async move {
            let caller = Caller::Node(gateway.clone());
            let get = |key| workload::call(&caller, key, Operation::Get, deadline, &history);
            let outcomes = join_all((0..keys).map(get)).await;
            (gateway.status().ready(), outcomes)
        })?;
        let is_answered = |outcome: &Outcome| matches!(outcome, Outcome::Answered(..));
        self.expect(
            "I18",
            ready.is_ok() && outcomes.iter().all(is_answered),
            || format!("the gateway's readiness is {ready:?}, and its calls end with {outcomes:?}"),
        )
    }

    /// Cuts a member off from the other members for a while. The gateways still reach it, but must not follow it.
    pub(crate) fn cut_off_from_members(&mut self, at: usize) -> Result<(), Failure> {
        // Until the operation ends, the member that is cut off may still see the cluster as settled.
        let bound = self.recovery_bound();
        self.shared.lock().unnoticed_at(bound);
        for other in self.there() {
            let simulation = self.sim.simulation();
            simulation.cut(&self.names[at], &self.names[other]);
        }
        self.await_service_without("I11", at)?;
        if self.plan.gateways > 0 {
            self.expect_gateway_serves()?;
        }
        self.sim.simulation().heal_all();
        Ok(())
    }
}
