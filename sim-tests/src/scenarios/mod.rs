//! Situations with a name, each staged on purpose on whole nodes, and proven to have taken place.
//!
//! A scenario drives a [`World`] into the situation it is named for and asserts that it is there (a run in which it
//! did not come about fails, with [`STAGING`](crate::stack::STAGING) in place of an invariant). After that all is repaired, the
//! cluster must recover within the bound of I8, and the history of all calls is judged. Seeds vary who is struck, how, and
//! when to the tick.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::invariants::Violation;
use crate::stack::plan::Transport;
use crate::stack::{Failure, Outcome, Plan, World};

mod ack_lost;
mod all_leave;
mod all_restart;
mod clock_skew;
mod different_timings;
mod drain_under_load;
mod far_apart;
mod flapping_link;
mod gateways;
mod halves_apart;
mod hot_shards;
mod join_and_leave_at_once;
mod lagging_voter;
mod leader_lost_in_hand_over;
mod leader_with_one_follower;
mod many_nodes;
mod minority_restart;
mod non_voters;
mod older_copy;
mod operators_orders;
mod ordinary_operations;
mod partition_asymmetric;
mod partition_bridge;
mod partition_symmetric;
mod paused_follower;
mod paused_leader;
mod resharding_storm;
mod rolling_restart;
mod rolling_upgrade;
mod rollouts;
mod scale;
mod simultaneous_start;
mod slept_machine;
mod slow_drainer;
mod stage;
mod tag_races;
mod two_elections;

/// A situation.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Plain name, as the program takes it.
    pub name: &'static str,
    /// What it shows, in a sentence.
    pub about: &'static str,
    /// The nodes, their timing and their load.
    pub plan: fn(seed: u64) -> Plan,
    /// Stages it in a fresh world of that plan, up to the judgement.
    pub play: fn(&mut World) -> Result<Outcome, Failure>,
}

/// Those that the tests play.
pub const ALL: &[Scenario] = &[
    partition_symmetric::SCENARIO,
    partition_asymmetric::SCENARIO,
    partition_bridge::SCENARIO,
    leader_with_one_follower::SCENARIO,
    leader_lost_in_hand_over::BEFORE_THE_PROPOSAL_COMMITS,
    leader_lost_in_hand_over::BETWEEN_ACKS,
    leader_lost_in_hand_over::BEFORE_THE_COMMIT,
    leader_lost_in_hand_over::AFTER_THE_COMMIT,
    two_elections::SCENARIO,
    ack_lost::SCENARIO,
    slow_drainer::SCENARIO,
    join_and_leave_at_once::SCENARIO,
    drain_under_load::SCENARIO,
    operators_orders::SCENARIO,
    hot_shards::SCENARIO,
    far_apart::FAR,
    far_apart::GIVEN,
    far_apart::SLOWER,
    simultaneous_start::THREE,
    simultaneous_start::FIVE,
    simultaneous_start::NINE,
    simultaneous_start::INTERRUPTED,
    minority_restart::SCENARIO,
    all_restart::SCENARIO,
    older_copy::VOTER,
    older_copy::FOUNDER,
    all_leave::SCENARIO,
    rolling_restart::LEAVING,
    rolling_restart::POWER_CUTS,
    ordinary_operations::LOST_DURING_RESTART,
    ordinary_operations::REPLACED_IN_TURN,
    ordinary_operations::SCALED_DOWN,
    ordinary_operations::OLD_MACHINES,
    ordinary_operations::FOLLOWERS_CUT_APART,
    ordinary_operations::VOTERS_LOST,
    ordinary_operations::LOST_AFTER_REPLACEMENT,
    ordinary_operations::STOPPED_IN_TURN,
    ordinary_operations::RETURN_TO_SOLE_VOTER,
    ordinary_operations::CUT_FROM_LEADER,
    rolling_upgrade::SCENARIO,
    rollouts::SCENARIO,
    different_timings::SCENARIO,
    flapping_link::SCENARIO,
    paused_leader::SCENARIO,
    paused_follower::SCENARIO,
    slept_machine::SHORT,
    slept_machine::LONG,
    clock_skew::AT_THE_BOUND,
    clock_skew::BEYOND_THE_BOUND,
    tag_races::SCENARIO,
    halves_apart::SCENARIO,
    resharding_storm::SCENARIO,
    scale::SCENARIO,
    non_voters::SCENARIO,
    many_nodes::THIRTY,
    many_nodes::BUSY_START,
    lagging_voter::LEADER_LOST,
    lagging_voter::FOLLOWERS_LOST,
    lagging_voter::LONG_LOG,
    lagging_voter::FOLLOWER_STOPS,
    lagging_voter::QUORUM_LOST,
    lagging_voter::HEARTBEATS,
    lagging_voter::GATEWAY,
    gateways::MEMBERS_FAIL,
    gateways::CANNOT_SERVE,
    gateways::OLD_MACHINES,
];

/// Those that take minutes, and are played on request.
pub const LONG: &[Scenario] = &[many_nodes::TWO_HUNDRED];

/// Returns the scenario with this name.
pub fn find(name: &str) -> Option<&'static Scenario> {
    ALL.iter()
        .chain(LONG)
        .find(|scenario| scenario.name == name)
}

impl Scenario {
    /// Plays it in a world of its own.
    pub fn run(&self, seed: u64, transport: Transport) -> Result<Outcome, Box<Failure>> {
        self.play_in(&mut self.world(seed, transport, false))
    }

    /// A fresh world for it, for whoever wants to look into it afterwards.
    pub fn world(&self, seed: u64, transport: Transport, trace: bool) -> World {
        let plan = Plan {
            transport,
            ..(self.plan)(seed)
        };
        World::new(plan, trace)
    }

    /// Plays it in such a world. A panic of a node is a failure like any other.
    pub fn play_in(&self, world: &mut World) -> Result<Outcome, Box<Failure>> {
        match catch_unwind(AssertUnwindSafe(|| (self.play)(world))) {
            Ok(result) => result.map_err(Box::new),
            Err(panic) => {
                let text = crate::panic_text(panic.as_ref());
                Err(Box::new(world.failure(Violation::new("no panic", text))))
            }
        }
    }
}
