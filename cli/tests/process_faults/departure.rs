//! All nodes told to stop at once, as whoever stops a whole cluster does: each releases its shards and ends soon, and after
//! the next start nothing is missing.

use funk_history::report::{BUDGET, Report};
use serde_json::{Value, json};

use crate::fleet::Fleet;
use crate::load::{Load, Shape, read_all};
use crate::process::Process;
use crate::settings::number;
use crate::test_dir::TestDir;

const NODES: usize = 5;
const SHARDS: u32 = 20;
/// How long each may take. Whoever has not left by then says so with its exit status, so nothing is measured here.
const WITHIN_SECONDS: u32 = 5;
/// How often, unless `FUNK_DEPARTURES` says otherwise.
const ROUNDS: u32 = 2;
/// Answers before all are told to stop.
const SOME: usize = 100;

fn events(process: &Process) -> Vec<Value> {
    let lines = process.stdout.lines();
    let events = lines.iter().map(|line| serde_json::from_str(line));
    events.map(|event| event.expect("a line of JSON")).collect()
}

fn sum(events: &[Value], name: &str) -> u64 {
    let of_name = events.iter().filter(|event| event["event"] == name);
    of_name.filter_map(|event| event["count"].as_u64()).sum()
}

fn at_ms(events: &[Value], name: &str) -> u64 {
    let event = events.iter().find(|event| event["event"] == name);
    let at_ms = event.and_then(|event| event["at_ms"].as_u64());
    at_ms.unwrap_or_else(|| panic!("no event {name}"))
}

/// SIGTERM to all; from the first that was told until the last had ended, in milliseconds.
fn all_leave(fleet: &mut Fleet<'_>) -> u64 {
    let ended = fleet.leave_all();
    let mut told = Vec::new();
    let mut stopped = Vec::new();
    for process in &ended {
        let events = events(process);
        let (gained, released) = (
            sum(&events, "shards_gained"),
            sum(&events, "shards_released"),
        );
        assert!(gained > 0, "it owned nothing:\n{}", process.describe());
        assert_eq!(
            gained,
            released,
            "gained, released:\n{}",
            process.describe()
        );
        told.push(at_ms(&events, "leaving"));
        stopped.push(at_ms(&events, "stopped"));
    }
    let last = stopped.into_iter().max().unwrap_or_default();
    last - told.into_iter().min().unwrap_or_default()
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn all_told_to_stop_at_once_release_their_shards_and_lose_nothing() {
    let rounds = number("FUNK_DEPARTURES", ROUNDS);
    let test_dir = TestDir::new("departure");
    let mut fleet = Fleet::new(&test_dir, NODES, None).durable(SHARDS);
    fleet.leaves_within(WITHIN_SECONDS);
    let shape = Shape {
        name: "departure",
        keys: 64,
        deadline_seconds: 2,
        ..Shape::USUAL
    };
    let mut calls = Vec::new();
    let mut took = Vec::new();
    for _ in 0..rounds {
        fleet.start_all();
        fleet.wait_whole();
        let load = Load::shaped(&fleet.addresses(), &test_dir, None, shape);
        load.wait_answers(SOME, "before all were told to stop");
        took.push(all_leave(&mut fleet));
        // Most of its last calls have found nobody.
        calls.extend(load.stop());
    }
    fleet.start_all();
    fleet.wait_whole();
    calls.extend(read_all(&test_dir, &fleet, shape, None).calls);
    let report = Report::new(&calls, BUDGET);
    println!("departure: {}", report.summary());
    println!(
        "{}",
        json!({"departure": {"nodes": NODES, "took_ms": took, "lost": report.lost, "duplicated": report.duplicated}})
    );
    assert!(report.is_safe(), "{report}\n{}", fleet.describe());
}

#[test]
fn without_data_directories_they_release_their_shards_too() {
    let test_dir = TestDir::new("departure-memory");
    let mut fleet = Fleet::new(&test_dir, NODES, None);
    fleet.leaves_within(WITHIN_SECONDS);
    fleet.start_all();
    fleet.wait_whole();
    println!(
        "departure without data directories: {} ms",
        all_leave(&mut fleet)
    );
}
