//! One node is configured with longer leases than the others, and leads for a while.

use std::time::Duration;

use funk::Timing;
use funk_sim::Disk;

use super::Scenario;
use super::stage::{await_election, choice, coarse, cut, form, leader, ms};
use crate::stack::plan::{Cut, Fault, Target};
use crate::stack::{Failure, Outcome, World};

/// Three times as long as those of the others.
const LONG: Duration = ms(1_000);

/// The most up-to-date follower is preferred, so that the first by name may have to wait for its turn.
const MOST_HAND_OVERS: usize = 20;

/// A follower that holds one of the long leases is cut off just before another leader follows, which would grant short
/// ones: that waits for the end of the long one all the same (L4a). Once all those have lapsed the log says so, and later leaders
/// do not wait for them.
pub(super) const SCENARIO: Scenario = Scenario {
    name: "different-timings",
    about: "a leader with longer leases than its successor: the successor waits for them to expire, then uses its own length",
    plan: |seed| coarse(seed, 3 + 2 * (seed % 2) as usize),
    play,
};

fn play(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    // Leadership is handed to the first by name, among equals.
    let long = 0;
    let timing = Timing {
        lease: LONG,
        ..world.plan.timing.clone()
    };
    world.configure(long, timing);
    world.crash(long);
    world.run_for(ms(100))?;
    world.restart(long, Disk::Kept);
    world.await_well(Duration::from_secs(10))?;
    for _ in 0..MOST_HAND_OVERS {
        if !world.leads(long) {
            hand_on(world)?;
            world.await_well(Duration::from_secs(10))?;
        }
    }
    world.require(world.leads(long), || {
        "the node with the long leases does not come to lead".to_owned()
    })?;
    world.run_for(ms(300))?;
    let lost = 1 + choice(world, 1, world.names.len() - 1);
    cut(world, Cut::Isolate(Target::Node(lost)))?;
    // It is not asked to lead any more, and holds its lease for long.
    world.run_for(ms(150))?;
    let next = hand_on(world)?;
    world.require(next != long && next != lost, || {
        format!("n{} leads again", next + 1)
    })?;
    world.await_that(
        Duration::from_secs(5),
        "the others own everything",
        |world| world.owns(lost) == 0,
    )?;
    world.expect("L4", world.serves(lost) == 0, || {
        format!("n{} still serves what others own", lost + 1)
    })?;
    let outlived = |world: &World| {
        let counters = world.node(next).map(|node| node.counters());
        counters.is_ok_and(|counters| counters.contains_key("leases of other lengths outlived"))
    };
    world.await_that(
        Duration::from_secs(5),
        "the log records that the long leases have expired",
        outlived,
    )?;
    world.conclude()
}

/// The leader hands leadership on; who leads then.
fn hand_on(world: &mut World) -> Result<usize, Failure> {
    let (from, term) = (leader(world)?, world.term());
    let struck = world.strike_now(Fault::StepDown);
    world.require(struck, || "no leader was asked to step down".to_owned())?;
    let others: Vec<usize> = (0..world.names.len()).filter(|at| *at != from).collect();
    await_election(world, term, &others)
}
