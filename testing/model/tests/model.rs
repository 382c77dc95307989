//! The models hold, they can fail, and the engine follows the model of leases. `--nocapture` shows the numbers of states.

use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;

use funk_model::leases::trace;
use funk_model::{Report, fences, leases};
use funk_sim::runner::Sweep;
use funk_sim_engine::tally::Tally;

fn assert_all_hold(reports: impl Iterator<Item = Report>) {
    for report in reports {
        assert!(report.counterexample.is_none(), "{report}");
        println!("{report}");
    }
}

#[test]
#[ignore = "it visits a million states: .ci/run models"]
fn the_rules_hold_within_the_small_bounds() {
    assert_all_hold(
        leases::bounds::SMALL
            .iter()
            .map(|bounds| bounds.search(None)),
    );
    assert_all_hold(fences::SMALL.iter().map(|bounds| bounds.search(None)));
}

#[test]
#[ignore = "it takes minutes: .ci/full large-models"]
fn long_the_rules_hold_within_the_large_bounds() {
    assert_all_hold(
        leases::bounds::LARGE
            .iter()
            .map(|bounds| bounds.search(None)),
    );
    assert_all_hold(fences::LARGE.iter().map(|bounds| bounds.search(None)));
}

#[test]
#[ignore = "it visits a million states: .ci/run models"]
fn each_deliberate_fault_gives_a_counterexample() {
    let check = |name: &str, report: Report, is_proved: bool| {
        let bounds = report.bounds;
        assert!(
            is_proved,
            "add {bounds} to `SMALL`, or the counterexample for {name} may not be due to it"
        );
        let found = report.counterexample;
        let found = found.unwrap_or_else(|| panic!("{name} does not show within {bounds}"));
        println!(
            "{name}: {} steps within {bounds} break {}",
            found.steps.len(),
            found.property
        );
    };
    for fault in leases::Fault::ALL {
        let report = fault.search();
        let is_proved = leases::bounds::SMALL
            .iter()
            .any(|bounds| bounds.name == report.bounds);
        check(fault.name(), report, is_proved);
    }
    for fault in fences::Fault::ALL {
        let report = fault.search();
        let is_proved = fences::SMALL
            .iter()
            .any(|bounds| bounds.name == report.bounds);
        check(fault.name(), report, is_proved);
    }
}

fn read(file: &str) -> String {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(package.join(file)).expect("a file of the repository")
}

#[test]
fn the_page_shows_a_real_counterexample() {
    let report = leases::Fault::GrantsToTheExcused.search().to_string();
    let (_, steps) = report.split_once('\n').expect("a counterexample");
    let page = read("../../docs/internals/model.md");
    assert!(
        page.contains(steps),
        "put this into docs/internals/model.md:\n{steps}"
    );
}

#[test]
fn the_page_names_each_fault_of_these_rules_that_no_model_has() {
    let table = read("../../.ci/mutants.txt");
    let lines = table.lines().filter(|line| !line.starts_with('#'));
    let real = Vec::from_iter(lines.filter_map(|line| line.split_whitespace().next()));
    let mut modelled = Vec::from_iter(leases::Fault::ALL.iter().map(|fault| fault.name()));
    modelled.extend(fences::Fault::ALL.iter().map(|fault| fault.name()));
    for name in &modelled {
        assert!(
            real.contains(name),
            "the code has no fault {name}: rename or remove it in the model"
        );
    }

    let rules = ["log", "serving", "lease"]
        .map(|page| read(&format!("../../docs/internals/protocol/{page}.md")));
    let page = read("../../docs/internals/model.md");
    for name in real.iter().filter(|name| !modelled.contains(name)) {
        let quoted = format!("`{name}`");
        assert!(
            page.contains(&quoted) || !rules.iter().any(|rules| rules.contains(&quoted)),
            "add {name} to the model of leases, or say in docs/internals/model.md why it cannot be expressed"
        );
    }
}

/// The kinds of steps that the seeds must reach. Otherwise the rules for them would not be checked.
const STEPS: [&str; 10] = [
    "model: elections",
    "model: grants",
    "model: acks",
    "model: commits after acks",
    "model: commits with an excuse",
    "model: openings of shards",
    "model: snapshots",
    "model: releases",
    "model: longer leases",
    "model: shorter leases",
];

fn assert_seeds_follow(seeds: Range<u64>) {
    let tally = Mutex::new(Tally::default());
    let failure = Sweep::new(seeds).first_failure(|seed| {
        let reached = trace::follow(seed, false);
        reached
            .map(|reached| tally.lock().unwrap().merge(&reached))
            .err()
    });
    if let Some((seed, failure)) = failure {
        panic!(
            "seed {seed} at {:?}: {}\nreplay: cargo run -p funk-model --example explore -- {seed}",
            failure.at, failure.violation
        );
    }
    let tally = tally.into_inner().unwrap();
    println!("{} seeds follow the model", tally.count("schedules"));
    for step in STEPS {
        println!("{step}: {}", tally.count(step));
        assert!(tally.count(step) > 0, "no seed reaches {step}");
    }
}

#[test]
#[ignore = "a long simulation: .ci/run models"]
fn the_engine_follows_the_model() {
    assert_seeds_follow(0..40);
}

#[test]
#[ignore = "it takes a minute: .ci/full large-models"]
fn long_a_thousand_seeds_follow_the_model() {
    assert_seeds_follow(0..1_000);
}

/// It is the model that must object, not one of the simulator's invariants.
#[cfg(funk_mutants)]
#[test]
#[ignore = "it needs the build with deliberate faults: .ci/full model-faults"]
fn deliberate_faults_of_the_engine_break_the_model() {
    // These change steps that most schedules take. Others need a rare situation before the engine acts differently.
    const FAULTS: [&str; 10] = [
        "epoch-not-raised",
        "serves-lost-until-commit",
        "ack-before-drain",
        "serves-before-commit",
        "lease-from-receipt",
        "own-lease-length",
        "leader-keeps-grants",
        "commit-without-lease-wait",
        "quorum-when-answered",
        "lapsed-at-once",
    ];

    let mut missed = Vec::new();
    for name in FAULTS {
        let found = Sweep::new(0..100).first_failure(|seed| {
            funk::mutants::set_mutant(Some(name));
            let violation = trace::follow(seed, false).err()?.violation;
            (violation.invariant == trace::FOLLOWS_THE_MODEL).then_some(violation.what)
        });
        match found {
            Some((seed, what)) => println!("{name}, seed {seed}: {what}"),
            None => missed.push(name),
        }
    }
    assert!(
        missed.is_empty(),
        "the engine still follows the model with {missed:?}"
    );
}
