//! `--test` and `--chaos`.

use funk_harness::settings::seed;
use serde_json::Value;

use super::{Project, SERVER, event, exits};
use crate::common::heavy;

fn timeline(finished: &Value) -> Vec<[&str; 2]> {
    let entries = finished["timeline"].as_array().unwrap().iter();
    entries
        .map(|entry| ["action", "node"].map(|field| entry[field].as_str().unwrap()))
        .collect()
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_durable_counter_passes_and_the_same_faults_catch_one_in_memory() {
    let _alone = heavy();
    let Some(project) = Project::new("dev-chaos") else {
        return;
    };
    let seed = seed().to_string();
    let durable = project.spawn(
        &[
            "--json",
            "--chaos",
            "--seed",
            &seed,
            "--test",
            "python3 count.py /durable/ann",
        ],
        SERVER,
    );
    let passed = event(&durable, "finished");
    exits(durable, 0, &[]);
    let faults = timeline(&passed);
    for node in ["n1", "n2", "n3"] {
        assert!(
            faults[..6]
                .chunks(2)
                .any(|pair| pair == [["kill", node], ["start", node]]),
            "{passed}"
        );
    }
    for action in ["pause", "resume", "restart"] {
        assert!(faults.iter().any(|fault| fault[0] == action), "{passed}");
    }

    let (seed, test) = (passed["seed"].to_string(), "python3 count.py /memory/bob");
    let memory = project.spawn(
        &[
            "--json",
            "--chaos",
            "--seed",
            &seed,
            "--test",
            test,
            "--data-dir",
            "other",
        ],
        SERVER,
    );
    let failed = event(&memory, "finished");
    exits(memory, 7, &["expected"]);
    assert_eq!(failed["status"], 7);
    assert!(faults.starts_with(&timeline(&failed)), "{passed}\n{failed}");
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn tests_that_end_before_any_fault_fail() {
    let _alone = heavy();
    let Some(project) = Project::new("dev-no-fault") else {
        return;
    };
    let mut dev = project.spawn(&["--chaos", "--seed", "42", "--test", "true"], SERVER);
    dev.wait();
    assert!(
        dev.stdout.text().contains("--seed 42"),
        "{}",
        dev.describe()
    );
    exits(dev, 1, &["before any fault", "$FUNK_CONSOLE/status"]);
}

#[test]
fn the_exit_status_is_that_of_the_tests() {
    let Some(project) = Project::new("dev-test") else {
        return;
    };
    for (test, status) in [("true", 0), ("./missing", 127), ("kill -s KILL $$", 137)] {
        exits(
            project.spawn(&["--nodes", "1", "--test", test], SERVER),
            status,
            &[],
        );
    }
}
