//! Nodes in different regions, with slow disks, whose times adapt themselves.

use std::time::Duration;

use funk::Timing;

use super::Scenario;
use super::stage::{Loss, await_answers_for_all, choice, coarse, leader, lose, ms};
use crate::stack::plan::Fault;
use crate::stack::{Failure, Outcome, Plan, World};

/// How long the slowest of these clusters may take for anything.
const PATIENCE: Duration = Duration::from_secs(90);
/// From one node to another; twice as long there and back.
const DISTANCES: [Duration; 4] = [ms(10), ms(50), ms(100), ms(200)];

/// With the times for one data centre such a cluster would elect leaders for ever.
pub(super) const FAR: Scenario = Scenario {
    name: "far-apart",
    about: "nodes up to 400 ms apart, fsyncs of up to 100 ms: a cluster forms, and survives its leader",
    plan: |seed| Plan {
        latency: DISTANCES[seed as usize % DISTANCES.len()],
        ..adaptive(seed)
    },
    play: survive,
};

/// Times that were given for several regions hold there, too.
pub(super) const GIVEN: Scenario = Scenario {
    name: "wan-at-300-ms",
    about: "the timing preset for several regions, with round trips of 300 ms",
    plan: |seed| {
        let plan = adaptive(seed);
        let timing = Timing {
            drain_timeout: plan.timing.drain_timeout,
            acquire_timeout: plan.timing.acquire_timeout,
            ..Timing::wan()
        };
        Plan {
            latency: ms(150),
            timing,
            ..plan
        }
    },
    play: survive,
};

/// The network becomes slow under a cluster that has been quick, and quick again.
pub(super) const SLOWER: Scenario = Scenario {
    name: "slower-network",
    about: "round trips become a hundred times longer under a running cluster: calls continue",
    plan: adaptive,
    play: follow,
};

fn adaptive(seed: u64) -> Plan {
    let mut plan = coarse(seed, 3 + 2 * (seed % 2) as usize);
    plan.timing = Timing {
        adaptive: true,
        ..plan.timing
    };
    let fsync = [ms(0), ms(20), ms(100)][seed as usize / 4 % 3];
    plan.nodes.iter_mut().for_each(|node| node.fsync = fsync);
    plan.load.deadline = Duration::from_secs(20);
    plan
}

fn survive(world: &mut World) -> Result<Outcome, Failure> {
    world.form()?;
    world.await_well(PATIENCE)?;
    let lost = leader(world)?;
    lose(world, lost, Loss::Power)?;
    let since = world.sim.elapsed();
    await_answers_for_all(world, PATIENCE, since)?;
    world.conclude()
}

fn follow(world: &mut World) -> Result<Outcome, Failure> {
    world.form()?;
    world.await_well(PATIENCE)?;
    let latency = DISTANCES[1 + choice(world, 0, DISTANCES.len() - 1)];
    let span = Duration::from_secs(100);
    let struck = world.strike_now(Fault::Slow { latency, span });
    world.require(struck, || "the network is as it was".to_owned())?;
    // Elections may be needed until all have found out; then it must stay as it is.
    world.run_for(Duration::from_secs(50))?;
    let (term, since) = (world.term(), world.sim.elapsed());
    await_answers_for_all(world, PATIENCE, since)?;
    world.run_for(Duration::from_secs(20))?;
    world.expect("L7", world.term() == term, || {
        format!(
            "leaders are still lost: term {term} became {}",
            world.term()
        )
    })?;
    world.conclude()
}
