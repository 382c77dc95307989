//! The runner and its parts, mostly with runs that simulate nothing.

use std::cell::Cell;
use std::process::Command;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Barrier, Mutex};
use std::time::Duration;

use funk_sim::runner::{Runner, Sweep, Trial, note, parse_seeds, shrink};
use funk_sim::{Clock, SimCluster, Simulation, SimulationConfig};

use crate::common::name;

#[test]
fn seeds_are_a_range_or_one_number() {
    assert_eq!(parse_seeds("3..5"), Ok(3..5));
    assert_eq!(parse_seeds("7"), Ok(7..8));
    for text in [
        "",
        "5..5",
        "5..3",
        "..3",
        "3..=5",
        "-1",
        &u64::MAX.to_string(),
    ] {
        assert!(parse_seeds(text).is_err(), "{text}");
    }
}

#[test]
fn a_sweep_runs_each_seed_once() {
    let (seeds, ran) = (u64::MAX - 50..u64::MAX, Mutex::new(Vec::new()));
    Sweep::new(seeds.clone()).threads(3).each(|seed| {
        ran.lock().unwrap().push(seed);
        false
    });
    let mut ran = ran.into_inner().unwrap();
    ran.sort_unstable();
    assert_eq!(ran, Vec::from_iter(seeds));
}

#[test]
fn a_sweep_ends_with_the_lowest_of_the_seeds_that_fail_at_once() {
    let together = Barrier::new(3);
    let failure = Sweep::new(0..u64::MAX)
        .threads(3)
        .first_failure(|seed| (seed >= 5).then(|| _ = together.wait()));
    assert_eq!(failure, Some((5, ())));
}

#[test]
fn shrinking_also_removes_what_only_a_removed_item_needed() {
    let fails = |items: &[u8]| items.contains(&2) && (items.contains(&1) || !items.contains(&3));
    assert_eq!(shrink(vec![1, 2, 3], fails), [2]);
}

#[test]
fn every_tenth_seed_is_repeated_and_a_difference_is_located() {
    let runs = AtomicU64::new(0);
    let count = || runs.fetch_add(1, Ordering::Relaxed);
    let holds = Runner::new(5..30).run(|_| {
        count();
        Ok(0)
    });
    holds.unwrap();
    assert_eq!(runs.swap(0, Ordering::Relaxed), 25 + 3);

    let report = Runner::new(5..30).run(|trial| {
        let value = if trial.seed == 15 { count() } else { 0 };
        note("the same");
        note(format_args!("value {value}"));
        Ok(value)
    });
    let failure = report.unwrap_err().failure;
    assert_eq!(failure.seed, 15);
    for text in [
        "HashMap",
        "SystemTime",
        "`rand`",
        "sockets",
        "line 2",
        "value 0",
        "value 1",
    ] {
        assert!(failure.reason.contains(text), "{failure}");
    }
}

#[test]
fn a_failure_that_does_not_repeat_is_not_shrunk() {
    let runs = AtomicU64::new(0);
    let report = Runner::new(0..1).run(|_| {
        assert!(runs.fetch_add(1, Ordering::Relaxed) > 0, "only at first");
        Ok(0)
    });
    let reason = report.unwrap_err().failure.reason;
    assert!(
        reason.contains("only at first") && reason.contains("HashMap"),
        "{reason}"
    );
    assert_eq!(runs.into_inner(), 2);
}

#[test]
fn shrinking_does_not_change_to_another_failure() {
    let report = Runner::new(0..1).run(|trial| {
        assert!(!trial.faults.list.is_empty(), "another failure");
        panic!("{} faults", trial.faults.list.len());
    });
    let report = report.unwrap_err();
    assert!(report.failure.reason.contains("1 faults"), "{report}");
}

#[test]
fn a_program_without_an_app_has_a_hook_after_each_start() {
    let runner = Runner::new(0..1).fault_duration(Duration::from_millis(200));
    let runner = runner.faults("kill n2 at 10ms for 50ms".parse().unwrap());
    let outcome = runner.run(|trial| {
        let config = SimulationConfig::new(trial.seed);
        let mut sim = SimCluster::new(&config, |node, _| {
            node.bootstrap_expect(3)
                .storage(funk::Storage::dir("data"))
                .shards(4)
        });
        let starts = Rc::new(Cell::new(0));
        let counted = starts.clone();
        sim.on_start(move |_, _| counted.set(counted.get() + 1));
        sim.start_many(trial.nodes.into());
        assert!(sim.run_until_operational(Duration::from_secs(10))?);
        sim.inject(&trial.faults, trial.fault_duration).unwrap();
        sim.run_for(trial.fault_duration)?;
        assert_eq!(starts.get(), 4);
        Ok(sim.fingerprint())
    });
    outcome.unwrap();
}

const CHILD: &str = "FUNK_TEST_IS_CHILD";
const TEST: &str = "runner::variables_choose_seeds_faults_and_logs";

/// Logs on a node. Fails from seed 100 on, if n2 is killed.
fn logs_and_fails(trial: &Trial) -> funk_sim::Result<u64> {
    let mut simulation = Simulation::new(&SimulationConfig::new(trial.seed));
    simulation.add(&name("n1"), Clock::default(), async |node| {
        node.environment.sleep(Duration::from_millis(20)).await;
        tracing::info!(target: "funky", "of the program");
        tracing::warn!(target: "funk::node", "of the library");
        Ok(())
    });
    simulation.run_for(Duration::from_millis(30)).unwrap();
    let is_killed = trial.faults.to_string().contains("kill n2");
    assert!(trial.seed < 100 || !is_killed, "n2 was killed");
    Ok(simulation.fingerprint())
}

/// Runs [`TEST`] with these variables, as a shell reads them. Returns whether it passed, and what it printed.
fn child(variables: &str) -> (bool, String) {
    let output = Command::new("sh")
        .args([
            "-c",
            &format!("{variables} \"$0\" --nocapture --exact {TEST} 2>&1"),
        ])
        .arg(std::env::current_exe().unwrap())
        .env(CHILD, "1")
        .env_remove("FUNK_LOG")
        .output()
        .unwrap();
    (
        output.status.success(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
fn variables_choose_seeds_faults_and_logs() {
    if std::env::var_os(CHILD).is_some() {
        Runner::new(0..3).run(logs_and_fails).unwrap();
        return;
    }
    let expect = |variables: &str, passes: bool, texts: &[&str]| {
        let (passed, output) = child(variables);
        assert_eq!(passed, passes, "{variables}: {output}");
        for text in texts {
            assert!(
                output.contains(text),
                "{variables}: no {text:?} in {output}"
            );
        }
        output
    };
    let output = expect(
        "FUNK_SIM_SEEDS=",
        true,
        &["seeds 0..3 held: 0.1 s simulated"],
    );
    assert!(!output.contains("of the program"), "{output}");
    expect(
        "FUNK_SIM_SEEDS=9..x",
        false,
        &["FUNK_SIM_SEEDS: \"9..x\" names no seed"],
    );
    expect(
        "FUNK_SIM_FAULTS=burn",
        false,
        &["FUNK_SIM_FAULTS: \"burn\" is not a fault"],
    );

    let shrunk = "start of the test: 1\n  kill n2 at";
    let output = expect("FUNK_SIM_SEEDS=100..200", false, &["n2 was killed", shrunk]);
    let after = |label| {
        output
            .lines()
            .find_map(|line| line.strip_prefix(label))
            .unwrap()
    };
    let logged = "0.020s n1     INFO funky: of the program";
    let timeline = std::fs::read_to_string(after("timeline: ")).unwrap();
    assert!(
        timeline.contains(logged) && !timeline.contains("of the library"),
        "{timeline}"
    );

    let command = format!(" cargo test -- --exact {TEST}");
    let replay = after("replay: ").strip_suffix(&command).unwrap();
    expect(replay, false, &[logged, after("replay: ")]);
    let edited = replay.replace("kill n2", "kill n3");
    expect(
        &format!("FUNK_LOG=funk=warn {edited}"),
        true,
        &["WARN funk::node: of the library"],
    );
}
