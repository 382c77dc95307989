//! Random schedules of the engine simulator: I1 to I5, I7 and I8, at every step.
//!
//! `FUNK_SEEDS=A..B` runs other seeds. `FUNK_SEED_BASE=N` begins elsewhere, for sweeps that go on from night to night.

use funk_sim::runner::{Sweep, parse_seeds};
use funk_sim_tests::pinned::{PINNED, Pin, PinError, Simulator};
use funk_sim_tests::sweep::sweep;

/// The same on every machine, however slow. `.ci/full seeds` runs the first 1,000, and others.
const SCHEDULES: u64 = 400;
/// So many schedules reach every situation often enough.
const ENOUGH: u64 = 300;
/// Situations that must have been reached, each more than a hundred times.
const REACHED: [&str; 9] = [
    "leader changes",
    "hand-overs interrupted before the proposal commits",
    "hand-overs interrupted before the first ack",
    "hand-overs interrupted between acks",
    "hand-overs interrupted between the last ack and the commit",
    "hand-overs interrupted after the commit",
    "leases lapsed while serving",
    "excused nodes",
    "maps superseded",
];

#[test]
fn pinned_seeds_hold() {
    let of_engines = |pin: &&Pin| pin.simulator == Simulator::Engines;
    let mut count = 0;
    for pin in PINNED.iter().filter(of_engines) {
        if let Err(failure) = pin.run() {
            panic!("{pin} failed {failure}\nit was pinned because: {}", pin.why);
        }
        count += 1;
    }
    assert!(count > 0);
}

#[test]
fn a_pinned_seed_fails_if_it_does_not_reach_its_situation() {
    let reaches = "a situation that nothing counts";
    let pin = Pin {
        simulator: Simulator::Engines,
        seed: 1,
        reaches,
        why: "",
    };
    assert_eq!(pin.run(), Err(PinError::NotReached(reaches)));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn random_schedules_hold() {
    let asked = std::env::var("FUNK_SEEDS")
        .ok()
        .map(|text| parse_seeds(&text).expect("FUNK_SEEDS"));
    let base =
        std::env::var("FUNK_SEED_BASE").map_or(0, |text| text.parse().expect("FUNK_SEED_BASE=N"));
    let seeds = asked.unwrap_or(base..base + SCHEDULES);
    println!("base seed {}", seeds.start);
    let report = sweep(&Sweep::new(seeds).threads(2).stop_at_failure(true));
    println!("{report}");
    assert!(report.failures.is_empty(), "{}", report.failures[0]);
    if report.held >= ENOUGH {
        for name in REACHED {
            assert!(report.tally.count(name) > 100, "reached too rarely: {name}");
        }
    }
}

/// Nodes of different capacities, shards of different weights, changes in steps: a sample of schedules.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn uneven_schedules_hold() {
    let text = std::env::var("FUNK_UNEVEN_SEEDS").unwrap_or_else(|_| "0..120".to_owned());
    let seeds = parse_seeds(&text).expect("FUNK_UNEVEN_SEEDS");
    let (mut asked, mut proposed) = (0, 0);
    for seed in seeds.clone() {
        match funk_sim_tests::engine_world::run_uneven(seed, false) {
            Ok(outcome) => {
                asked += outcome.tally.count("weights asked for");
                proposed += outcome.tally.count("maps proposed");
            }
            Err(failure) => panic!("uneven: {failure}"),
        }
    }
    println!("{proposed} maps, weights asked for {asked} times");
    let schedules = seeds.end - seeds.start;
    assert!(asked > schedules / 4 && proposed > schedules * 5);
}

#[test]
fn a_seed_means_the_same_schedule_every_time() {
    let run = |seed| {
        funk_sim_tests::engine_world::run(seed, false)
            .map(|outcome| (outcome.events, outcome.tally))
    };
    for seed in 5..8 {
        let (first, second) = (run(seed), run(seed));
        assert_eq!(first.ok(), second.ok(), "seed {seed}");
    }
}
