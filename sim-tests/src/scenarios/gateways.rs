//! A gateway serves through the faults of members, and says when it cannot.

use std::time::Duration;

use super::Scenario;
use super::stage::{coarse, form, ms};
use crate::stack::operations::Operation;
use crate::stack::{Failure, Outcome, Plan, World, gateways};

/// Longer than a node waits before it diagnoses why it is not operational.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a gateway may take to notice that it cannot serve.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const MEMBERS_FAIL: Scenario = Scenario {
    name: "gateway-through-failures",
    about: "each member in turn crashes, and is then cut off from the others: a gateway follows at once",
    plan: with_gateway,
    play: fail_in_turn,
};

pub(super) const CANNOT_SERVE: Scenario = Scenario {
    name: "gateway-not-ready",
    about: "a gateway is cut off, and then the majority is lost: it is not ready, and gives no advice for members",
    plan: with_gateway,
    play: lose_cluster,
};

pub(super) const OLD_MACHINES: Scenario = Scenario {
    name: "gateway-through-recovery",
    about: "the cluster is recovered from one disk, and the old machines return: a gateway follows the new cluster",
    plan: |seed| {
        let mut plan = with_gateway(seed);
        plan.set_operations(vec![Operation::Recover]);
        plan
    },
    play: |world| {
        form(world)?;
        world.conclude()
    },
};

fn with_gateway(seed: u64) -> Plan {
    Plan {
        gateways: 1,
        ..coarse(seed, 3)
    }
}

fn fail_in_turn(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    for at in 0..world.names.len() {
        // Gossip does not suspect a member that only the gateway cannot reach.
        let unreachable = world.names[(at + 1) % world.names.len()].clone();
        for gateway in gateways::names(&world.plan) {
            world.sim.simulation().cut(&gateway, &unreachable);
        }
        world.crash(at);
        world.await_service_without("I11", at)?;
        world.sim.simulation().heal_all();
        world.expect_gateway_serves()?;
        world.start_again(at);
        world.await_well(Duration::from_secs(10))?;
        world.cut_off_from_members(at)?;
        world.await_well(Duration::from_secs(20))?;
    }
    world.conclude()
}

fn lose_cluster(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    for gateway in gateways::names(&world.plan) {
        world.sim.simulation().isolate(&gateway);
    }
    expect_not_ready(world, DETECTION_TIMEOUT, "no member responds")?;
    world.sim.simulation().heal_all();
    world.await_well(Duration::from_secs(10))?;
    world.expect_gateway_serves()?;
    world.crash(0);
    world.crash(1);
    expect_not_ready(world, DETECTION_TIMEOUT, "no leader")?;
    expect_not_ready(world, DIAGNOSIS_TIMEOUT, "no leader")?;
    world.conclude()
}

pub(super) fn expect_not_ready(
    world: &mut World,
    after: Duration,
    cause: &str,
) -> Result<(), Failure> {
    world.run_for(after)?;
    let ready = world.ask_gateway(ms(100), |gateway| async move { gateway.status().ready() })?;
    let is_explained = |reason: &String| reason.contains(cause) && !reason.contains("admit");
    world.expect("I18", ready.as_ref().is_err_and(is_explained), || {
        format!("the gateway should say \"{cause}\", but its readiness is {ready:?}")
    })
}
