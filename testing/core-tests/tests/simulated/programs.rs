//! What a `Runner` does with a program's nodes: their departures, storage and snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use funk::{Applied, Builder, ReplicatedState, RestoreError, Storage};
use funk_sim::runner::{Runner, Summary, Trial};
use funk_sim::{SimCluster, SimulationConfig};

const SECOND: Duration = Duration::from_secs(1);

/// The example of `Runner`, with the program's own part of the description.
fn example(
    trial: &Trial,
    describe: impl Fn(Builder) -> Builder + 'static,
) -> funk_sim::Result<u64> {
    let config = SimulationConfig {
        tick: Duration::from_millis(5),
        ..SimulationConfig::new(trial.seed)
    };
    let mut sim = SimCluster::new(&config, move |builder, _| {
        describe(builder.bootstrap_expect(3).shards(16))
    });
    // These tests make no calls.
    sim.allow_failures("has shown nothing");
    sim.start_many(trial.nodes.into());
    assert!(sim.run_until_operational(10 * SECOND)?);
    sim.inject(&trial.faults, trial.fault_duration)?;
    sim.run_for(trial.fault_duration)?;
    assert!(sim.run_until_operational(30 * SECOND)?);
    Ok(sim.fingerprint())
}

fn on_disk(builder: Builder) -> Builder {
    builder.storage(Storage::dir("data"))
}

fn with_faults(faults: &str) -> Runner {
    Runner::new(0..1)
        .fault_duration(SECOND)
        .faults(faults.parse().unwrap())
}

#[test]
fn a_node_that_is_still_leaving_when_the_faults_end_comes_back() {
    let runner = with_faults("leave n1 at 990ms for 5ms");
    runner.run(|trial| example(trial, on_disk)).unwrap();
}

#[test]
#[ignore = "long: .ci/full service"]
fn long_the_example_of_the_runner_holds_for_300_seeds() {
    Runner::new(0..300)
        .run(|trial| example(trial, on_disk))
        .unwrap();
}

#[test]
fn a_simulated_node_has_the_storage_of_its_program() {
    let runner = with_faults("kill n1 at 100ms for 100ms");
    let summary = |describe: fn(Builder) -> Builder| {
        runner
            .run(|trial| example(trial, describe))
            .unwrap()
            .to_string()
    };
    let unset = runner.run(|trial| example(trial, |builder| builder));
    assert!(
        unset
            .unwrap_err()
            .to_string()
            .contains("storage is missing")
    );
    let in_memory = summary(|builder| builder.storage(Storage::memory()));
    assert!(in_memory.contains("warning: the nodes keep their logs in memory"));
    assert!(!summary(on_disk).contains("warning"));
    assert!(!std::path::Path::new("data").exists());
}

#[test]
fn a_test_that_injects_no_faults_gets_a_warning() {
    let summary = with_faults("kill n1 at 100ms for 100ms")
        .run(|_| Ok(0))
        .unwrap();
    assert!(
        summary
            .to_string()
            .contains("1 of 1 planned faults were never injected"),
        "{summary}"
    );
}

struct Restores(Arc<AtomicU64>);

impl ReplicatedState for Restores {
    fn apply(&mut self, _: Applied<'_>) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _: Bytes) -> Result<(), RestoreError> {
        self.0.fetch_add(1, Relaxed);
        Ok(())
    }
}

#[test]
fn a_state_is_restored_from_snapshots_unless_the_program_has_chosen_their_interval() {
    let restores = |configure: fn(Builder) -> Builder| -> (u64, Summary) {
        let count = Arc::<AtomicU64>::default();
        let runner = with_faults("kill n1 at 100ms for 100ms; kill n2 at 700ms for 100ms");
        let summary = runner.run(|trial| {
            let count = count.clone();
            example(trial, move |builder| {
                configure(on_disk(builder)).state(Restores(count.clone()))
            })
        });
        (count.load(Relaxed), summary.unwrap())
    };
    assert!(restores(|builder| builder).0 > 0);
    let (count, summary) = restores(|builder| builder.snapshot_every(5_000));
    assert_eq!(count, 0);
    assert!(
        summary
            .never_ran()
            .contains(&"hook state/restore".to_owned()),
        "{summary}"
    );
}
