//! The rollout swarm: each seed draws a style, an ending, hooks that misbehave, and a fault for some phase of each step.

use std::time::Duration;

use funk_sim::{Disk, Random};

use super::Scenario;
use super::stage::{coarse, form, ms, with_more};
use crate::invariants::i5_fewest_moves::moves;
use crate::stack::plan::{Cut, Fault, Phase, Target, Unsynced};
use crate::stack::travellers::{Hook, PlannedMoves};
use crate::stack::{Failure, Outcome, Plan, World};

/// In a tenth of the seeds nothing goes wrong: then no state may be lost, and a whole rollout must move the minimum.
pub(super) const SCENARIO: Scenario = Scenario {
    name: "rollouts",
    about: "a rollout that completes, is abandoned or is rolled back, with bad hooks and faults in every phase: no stale state",
    plan,
    play,
};

/// Divisible by three and by four.
const SHARDS: u32 = 12;
/// How long a step may take before the rollout continues regardless.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);

fn is_peaceful(seed: u64) -> bool {
    seed.is_multiple_of(10)
}

fn plan(seed: u64) -> Plan {
    let mut random = Random::new(seed ^ 0x7011);
    let mut plan = with_more(coarse(seed, random.pick(&[3, 3, 4])), 1);
    plan.shards = SHARDS;
    plan.load.every = ms(200);
    plan.load.deadline = ms(2_000);
    plan.snapshot_every = random.pick(&[10, 1_000]);
    let trouble = if is_peaceful(seed) { 0.0 } else { 1.0 };
    plan.planned_moves = Some(PlannedMoves {
        prepare_timeout: ms(600),
        rollout_timeout: ms(2_000),
        bad_preparations: trouble * random.pick(&[0.0, 0.2, 0.6]),
        bad_exports: trouble * random.pick(&[0.0, 0.02, 0.1]),
    });
    plan
}

/// When a fault strikes.
#[derive(Clone, Copy)]
enum Moment {
    In(Hook),
    At(fn(Phase) -> bool),
}

/// Each moment, with the names under which its changes of leader and its other faults are counted.
const MOMENTS: [(Moment, &str, &str); 6] = [
    (
        Moment::In(Hook::Bulk),
        "leaders lost during a bulk",
        "faults during a bulk",
    ),
    (
        Moment::In(Hook::Prepare),
        "leaders lost during a preparation",
        "faults during a preparation",
    ),
    (
        Moment::At(|phase| phase == Phase::Proposed),
        "leaders lost before a planned proposal",
        "faults before a planned proposal",
    ),
    (
        Moment::In(Hook::Final),
        "leaders lost during a final transfer",
        "faults during a final transfer",
    ),
    (
        Moment::At(|phase| phase == Phase::Deciding),
        "leaders lost after a final transfer",
        "faults after a final transfer",
    ),
    (
        Moment::At(|phase| phase == Phase::InForce),
        "leaders lost after a planned commit",
        "faults after a planned commit",
    ),
];

/// A fault for the node that is in the hook, another node, or the leader. Also returns whether it is aimed at the leader.
fn fault(random: &mut Random, active: Option<usize>, nodes: usize) -> (Fault, bool) {
    let any = Target::Node(random.below(nodes as u64) as usize);
    let active = active.map_or(Target::Follower(0), Target::Node);
    let target = random.pick(&[active, any, Target::Leader]);
    let span = random.span(ms(50), ms(900));
    let fault = match random.below(8) {
        0 | 1 => Fault::Crash {
            target,
            down: span,
            disk: Disk::Kept,
            unsynced: Unsynced::Torn,
        },
        2 => Fault::Pause { target, span },
        3 => Fault::Cut {
            cut: Cut::Isolate(target),
            span,
        },
        4 => {
            return (
                Fault::Cut {
                    cut: Cut::Link(active, any),
                    span,
                },
                false,
            );
        }
        // Longer than the drain timeout, so that shards come back.
        5 => {
            return (
                Fault::Hold {
                    target,
                    span: span * 2,
                },
                false,
            );
        }
        _ => return (Fault::StepDown, true),
    };
    (fault, target == Target::Leader)
}

struct Rollout {
    random: Random,
    /// The shards that have changed their node so far.
    moved: usize,
}

impl Rollout {
    /// Steps until the condition holds, with at most one fault on the way.
    fn drive(
        &mut self,
        world: &mut World,
        is_done: impl Fn(&World) -> bool,
    ) -> Result<(), Failure> {
        let is_armed = !is_peaceful(world.plan.seed) && self.random.chance(0.6);
        let mut coming = Some(self.random.pick(&MOMENTS)).filter(|_| is_armed);
        if let Some((Moment::In(hook), ..)) = coming {
            world.journeys.take_entered(hook);
        }
        let deadline = world.sim.elapsed() + STEP_TIMEOUT;
        while !is_done(world) && world.sim.elapsed() < deadline {
            let before = world.map();
            world.step()?;
            self.moved += moves(&before, &world.map());
            let Some((moment, of_leaders, of_others)) = coming else {
                continue;
            };
            let (is_now, active) = match moment {
                Moment::At(is_now) => (is_now(world.phase()), None),
                Moment::In(hook) => {
                    let active = world.journeys.take_entered(hook);
                    // Not always at the first shard.
                    (
                        active.is_some() && (hook == Hook::Prepare || self.random.chance(0.5)),
                        active,
                    )
                }
            };
            if is_now {
                coming = None;
                let (fault, is_for_leader) =
                    fault(&mut self.random, active, world.sim.names().count());
                if world.strike_now(fault) {
                    world.reach(if is_for_leader { of_leaders } else { of_others });
                }
            }
        }
        Ok(())
    }

    fn stop(&mut self, world: &mut World, at: usize) -> Result<(), Failure> {
        // A fault of the previous step may have taken it down.
        world.run_until(STEP_TIMEOUT, |world| world.runs(at))?;
        world.leave(at);
        self.drive(world, |world| !world.runs(at))
    }

    fn start(
        &mut self,
        world: &mut World,
        at: usize,
        version: &'static str,
    ) -> Result<(), Failure> {
        world.install_version(at, version);
        let before = world
            .sim
            .handle(&world.names[at])
            .map(|node| node.instance().clone());
        let has_run = world.sim.names().any(|name| *name == world.names[at]);
        match has_run {
            true => world.start_again(at),
            false => world.start(at),
        }
        self.drive(world, |world| {
            let node = world.sim.handle(&world.names[at]);
            let map = world.map();
            let member = map.member(&world.names[at]).map(|member| &member.instance);
            let is_new = node.is_some_and(|node| member == Some(node.instance()));
            is_new && member != before.as_ref() && world.serves(at) == world.owns(at)
        })
    }

    /// Replaces the node at `old`. With a surge, the node at `spare` is started first, and `old` is the next spare.
    fn replace(
        &mut self,
        world: &mut World,
        old: usize,
        spare: Option<usize>,
        version: &'static str,
    ) -> Result<(), Failure> {
        if let Some(spare) = spare {
            self.start(world, spare, version)?;
            return self.stop(world, old);
        }
        self.stop(world, old)?;
        self.start(world, old, version)
    }
}

fn play(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    let mut random = Random::new(world.plan.seed ^ 0x0507);
    let nodes = world.names.len() - 1;
    let (has_surge, ending) = (random.chance(0.5), random.below(3));
    let steps = match ending {
        0 => nodes,
        _ => 1 + random.below(nodes as u64 - 1) as usize,
    };
    let mut rollout = Rollout { random, moved: 0 };
    // With a surge each node is replaced by the one before it, and the first by the last.
    let successor = |at: usize| has_surge.then_some((at + nodes) % (nodes + 1));
    for at in 0..steps {
        rollout.replace(world, at, successor(at), "v2")?;
    }
    for at in (0..steps).rev().filter(|_| ending == 2) {
        let new = successor(at).unwrap_or(at);
        rollout.replace(world, new, has_surge.then_some(at), "v1")?;
    }
    world.reach(
        [
            "rollouts completed",
            "rollouts abandoned",
            "rollouts rolled back",
        ][ending as usize],
    );
    if is_peaceful(world.plan.seed) {
        let missing = world.count("states that were missing");
        world.expect("T3", missing == 0, || format!("{missing} states were lost"))?;
        let (shards, moved) = (SHARDS as usize, rollout.moved);
        let least = shards + if has_surge { 0 } else { 2 * shards / nodes };
        // The trial shard may come from another node than the one that the surge node replaces.
        let most = least + usize::from(has_surge);
        world.expect("T4", ending > 0 || (least..=most).contains(&moved), || {
            format!("{moved} moves where {least} would do")
        })?;
    }
    // A fault may bring back a node that has left, so all that ever ran are expected.
    for at in 0..world.sim.names().count() {
        world.expect_back(at);
    }
    world.conclude()
}
