//! `sim speed`, and the bare raft that it compares the simulators with. `.ci/full benchmarks` runs these tests.

use std::time::Duration;

use funk_sim_tests::idle_raft::IdleRaft;
use serde_json::Value;

use crate::program::sim;

#[test]
fn five_nodes_keep_a_leader_and_do_little_else() {
    for tick in [1, 5] {
        let mut raft = IdleRaft::new(1, 5, Duration::from_millis(tick));
        raft.form().unwrap();
        raft.run_for(Duration::from_secs(1)).unwrap();
        let (leader, before) = (raft.leader(), raft.messages());
        raft.run_for(Duration::from_secs(10)).unwrap();
        assert!(leader.is_some());
        assert_eq!(raft.leader(), leader);
        // A heartbeat every 20 ms to each of four, and its answer.
        let messages = (raft.messages() - before) / 10;
        assert!((300..=500).contains(&messages), "{messages} a second");
    }
}

#[test]
fn speeds_of_all_simulators_are_measured_under_the_load_that_was_asked_for() {
    let (text, status) = sim(&["speed", "--seconds", "0.5", "--calls", "200", "--json"]);
    assert_eq!(status, Some(0), "{text}");
    let report: Value = serde_json::from_str(&text).unwrap();
    let rows = report["measured"].as_array().unwrap();
    assert_eq!(rows.len(), 7);
    for row in rows {
        let name = row["name"].as_str().unwrap();
        let number = |key: &str| row[key].as_f64().unwrap();
        assert!(number("simulated_s_per_s") > 0.0, "{row}");
        assert!(number("messages_per_simulated_s") > 50.0, "{row}");
        // Of some 200 milliseconds of simulated time in each turn.
        let calls = match name {
            "idle raft" | "whole stack, no load" => 0.0..=0.0,
            "engines alone, faults" => 50.0..=5_000.0,
            _ => 100.0..=300.0,
        };
        assert!(calls.contains(&number("calls_per_simulated_s")), "{row}");
        let ratio = row["ratio_to_idle_raft"].as_f64();
        assert_eq!(ratio.is_none(), name.starts_with("engines"), "{row}");
        assert!(name != "idle raft" || ratio == Some(1.0), "{row}");
    }
}

#[test]
fn a_negative_time_or_no_load_is_rejected() {
    for arguments in [["speed", "--seconds", "-1"], ["speed", "--calls", "0"]] {
        let (text, status) = sim(&arguments);
        assert_eq!(status, Some(2), "{arguments:?}: {text}");
        assert!(
            text.contains("invalid value") || text.contains("'-1'"),
            "{text}"
        );
    }
}
