//! Restarts, replaced machines, scaling and recovery: the cluster keeps the fault tolerance that its size promises.

use std::time::Duration;

use funk::{NodeStatus, Role};

use super::Scenario;
use super::stage::{choice, coarse, cut, followers, form, leader, ms};
use crate::stack::operations::Operation;
use crate::stack::plan::{Cut, Target};
use crate::stack::{Failure, Outcome, Plan, World};

/// Longer than a node waits before it reports what it waits for.
const DIAGNOSIS: Duration = Duration::from_secs(10);
/// The non-voter of [`LOST_AFTER_REPLACEMENT`].
const OBSERVER: usize = 4;

const REPLACE: Operation = Operation::Replace {
    node: 0,
    after: ms(500),
};

pub(super) const LOST_DURING_RESTART: Scenario = Scenario {
    name: "machine-lost-during-restart",
    about: "one of three restarts gracefully and another is lost meanwhile: the two serve",
    plan: |seed| {
        let (node, lost) = (seed as usize, seed as usize / 3);
        with(seed, 3, &[Operation::Restart { node, lost }])
    },
    play: operate,
};

pub(super) const REPLACED_IN_TURN: Scenario = Scenario {
    name: "machines-replaced-in-turn",
    about: "machines die and are replaced under new names: each settled cluster survives another loss",
    plan: |seed| with(seed, 3, &[REPLACE; 2]),
    play: |world| {
        // The vote moves at once, not after the timeout of rule M2.
        form(world)?;
        let from = world.sim.elapsed();
        world.operate(REPLACE)?;
        let took = world.sim.elapsed() - from;
        world.expect("M3", took < world.plan.timing.replace_after, || {
            format!("the replacement took {took:?}")
        })?;
        world.conclude()
    },
};

pub(super) const SCALED_DOWN: Scenario = Scenario {
    name: "scale-five-to-one",
    about: "nodes leave for good without any command: three survive a loss, and the last one serves",
    plan: |seed| {
        let node = seed as usize;
        with(seed, 5, &[Operation::ScaleIn { node }; 4])
    },
    play: operate,
};

pub(super) const OLD_MACHINES: Scenario = Scenario {
    name: "old-machines-come-back",
    about: "after a recovery the lost machines boot again: they stop, and the new nodes of their names stay",
    plan: |seed| with(seed, 3, &[Operation::Recover]),
    play: operate,
};

pub(super) const FOLLOWERS_CUT_APART: Scenario = Scenario {
    name: "two-followers-cannot-talk",
    about: "the link between two followers is cut: their calls are relayed",
    plan: |seed| {
        let mut plan = with(seed, 3, &[Operation::CutLink { node: 0, other: 0 }]);
        // Only a call that times out while the link is still cut counts as failed.
        plan.load.deadline = ms(1_000);
        plan
    },
    play: operate,
};

pub(super) const VOTERS_LOST: Scenario = Scenario {
    name: "voters-lost-in-turn",
    about: "three of five voters are lost in turn: status and probes report the margin that is left",
    plan: |seed| coarse(seed, 5),
    play: lose_voters,
};

pub(super) const LOST_AFTER_REPLACEMENT: Scenario = Scenario {
    name: "leader-lost-after-replacement",
    about: "a dead voter is replaced, and the leader dies as soon as a non-voter reports the cluster settled: another is elected",
    plan: |seed| {
        let mut plan = coarse(seed, OBSERVER + 1);
        (plan.voters, plan.bootstrap_expect) = (3, 3);
        plan.timing.replace_after = ms(4_000);
        plan.nodes[OBSERVER].votes = false;
        // The observer gets the new configuration long before the others have stored it.
        for node in &mut plan.nodes[..OBSERVER] {
            node.fsync = ms(30);
        }
        plan
    },
    play: lose_leader_after_replacement,
};

pub(super) const STOPPED_IN_TURN: Scenario = Scenario {
    name: "stopped-in-turn",
    about: "all nodes are stopped slowly; at the next start the others name the one that was stopped last",
    plan: |seed| coarse(seed, 3),
    play: stop_in_turn,
};

pub(super) const RETURN_TO_SOLE_VOTER: Scenario = Scenario {
    name: "return-to-sole-voter",
    about: "two of three nodes leave and one returns: the third keeps its lease",
    plan: |seed| {
        let mut plan = coarse(seed, 3);
        // So few entries that even an empty log is not far behind.
        plan.load.every = ms(2_000);
        plan
    },
    play: return_to_sole_voter,
};

pub(super) const CUT_FROM_LEADER: Scenario = Scenario {
    name: "follower-cannot-reach-leader",
    about: "the link between the leader and one follower is cut: the follower names the leader",
    plan: |seed| coarse(seed, 3),
    play: cut_from_leader,
};

fn with(seed: u64, nodes: usize, operations: &[Operation]) -> Plan {
    let mut plan = coarse(seed, nodes);
    plan.set_operations(operations.to_vec());
    plan
}

fn operate(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    world.conclude()
}

fn status(world: &mut World, at: usize) -> Result<NodeStatus, Failure> {
    let status = world.ask(at, ms(100), |cluster| async move { cluster.status() })?;
    status.ok_or_else(|| world.not_staged(format!("node {at} does not run")))
}

fn lose_voters(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    let (noticed, replaced) = (ms(3_000), world.plan.timing.replace_after);
    // Whether one more is lost, how long that has lasted, and how many can then fail.
    for (loses, wait, tolerance) in [
        (false, ms(0), 2),
        (true, noticed, 1),
        (true, noticed, 0),
        (false, replaced, 1),
        (true, noticed, 0),
        (false, replaced, 0),
    ] {
        if loses {
            world.crash(followers(world)[0]);
        }
        world.run_for(wait)?;
        for at in (0..5).filter(|&at| world.runs(at)).collect::<Vec<_>>() {
            let status = status(world, at)?;
            let is_right = status.fault_tolerance == Some(tolerance)
                && status.settled().is_ok() == (tolerance > 0);
            world.expect("M17", is_right && status.ready().is_ok(), || {
                let (found, settled) = (status.fault_tolerance, status.settled());
                format!(
                    "{tolerance} can fail, but {} reports {found:?} and {settled:?}",
                    status.node
                )
            })?;
        }
    }
    world.conclude()
}

fn lose_leader_after_replacement(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    for at in followers(world) {
        if status(world, at)?.role == Role::Follower {
            world.crash(at);
            break;
        }
    }
    world.run_for(ms(3_000))?;
    let tolerance = status(world, OBSERVER)?.fault_tolerance;
    world.require(tolerance == Some(0), || "no voter is missing".to_owned())?;
    let settled = world.ask(OBSERVER, DIAGNOSIS, |cluster| async move {
        while cluster.status().settled().is_err() {
            cluster.environment().sleep(ms(1)).await;
        }
    })?;
    world.expect("M17", settled.is_some(), || "it never settles".to_owned())?;
    let lost = leader(world)?;
    let risk = status(world, lost)?.quorum_risk;
    world.expect("M17", risk.is_none(), || {
        format!("a non-voter reports the cluster settled, but the leader knows: {risk:?}")
    })?;
    world.crash(lost);
    world.await_service_without("I11", lost)?;
    world.conclude()
}

fn stop_in_turn(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    let first = choice(world, 1, 3);
    let order = [0, 1, 2].map(|turn| (first + turn) % 3);
    for at in order {
        world.leave(at);
        world.await_that(ms(5_000), "it has left", |world| !world.runs(at))?;
        world.run_for(ms(1_500))?;
    }
    let [first, second, last] = order;
    world.start_again(first);
    world.start_again(second);
    world.run_for(DIAGNOSIS)?;
    for at in [first, second] {
        let why = status(world, at)?.waits_for.unwrap_or_default();
        let names = |at: usize| why.contains(world.names[at].as_str());
        world.expect("M5", names(last) && !names(first) && !names(second), || {
            format!(
                "{} is needed, but {} reports: {why}",
                world.names[last], world.names[at]
            )
        })?;
    }
    world.start_again(last);
    world.conclude()
}

fn return_to_sole_voter(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    let (stays, others) = (leader(world)?, followers(world));
    for &at in &others {
        world.leave(at);
        world.await_that(ms(5_000), "it has left", |world| !world.runs(at))?;
    }
    world.await_that(ms(5_000), "one votes", |world| world.voters() == 1)?;
    let expiries = |world: &mut World| {
        status(world, stays).map(|status| status.counters.get("leases expired").copied())
    };
    let before = expiries(world)?;
    // Its log names the other node, so its check of rule P6 lasts until the timeout.
    world.start_again(others[0]);
    world.await_that(ms(10_000), "it votes and serves", |world| {
        world.voters() == 2 && world.serves(others[0]) > 0
    })?;
    let after = expiries(world)?;
    world.expect("M3", after == before, || {
        format!("the lease of {} expired", world.names[stays])
    })?;
    world.start_again(others[1]);
    world.conclude()
}

fn cut_from_leader(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    let ends = [leader(world)?, followers(world)[choice(world, 1, 2)]];
    cut(
        world,
        Cut::Link(Target::Node(ends[0]), Target::Node(ends[1])),
    )?;
    world.run_for(DIAGNOSIS)?;
    let leader = leader(world)?;
    world.require(leader == ends[0], || "the leader has changed".to_owned())?;
    let why = status(world, ends[1])?.ready().err().unwrap_or_default();
    let expected = format!("cannot reach {} directly", world.names[leader]);
    world.expect("diagnosis", why.contains(&expected), || {
        format!("it reports: {why}")
    })?;
    let status = status(world, leader)?;
    world.expect("M17", status.fault_tolerance == Some(0), || {
        format!(
            "the leader reports a fault tolerance of {:?}",
            status.fault_tolerance
        )
    })?;
    world.conclude()
}
