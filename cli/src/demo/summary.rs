//! The demo's result in plain sentences.

use super::faults::Kind;
use super::options::Options;
use super::report::{FaultReport, Report};

const VERIFIED: &str = "\
Verified from outside the library:
  - No shard had two owners at once, and only owners answered.
  - Every acknowledged increment was counted exactly once.";

const NEXT: &str = "\
Try next:
  cargo run -- demo --console    kill nodes yourself, on a web page
  cargo run -- demo --table      all measurements, beside their targets
  docs/learning/getting-started.md leads to a service of your own.";

/// What the demo is about to do.
pub(super) fn plan(options: &Options) -> String {
    format!(
        "{} nodes on this machine share {} shards of counters. For {} s, clients read and increment them {} times a second.\n\
         Meanwhile nodes are killed, restarted and upgraded (seed {}).",
        options.nodes, options.shards, options.seconds, options.rate, options.seed
    )
}

/// What has happened. It claims nothing as verified unless the run has passed all checks.
pub(super) fn summary(report: &Report, has_passed: bool) -> String {
    let faults = String::from_iter(report.faults.iter().map(describe));
    let requests = &report.requests;
    let mut text = format!(
        "\nWhat happened:\n{faults}\nWhat clients saw:\n  - {} requests were answered, and {} failed. Half of the reads took less than {:.1} ms.\n",
        requests.ok,
        requests.failed,
        report.latency_us.get.p50 as f64 / 1_000.0
    );
    if requests.ambiguous > 0 {
        text += &format!(
            "  - {} increments were cut off by a kill. Their callers were told that the outcome is unknown.\n",
            requests.ambiguous
        );
    }
    if has_passed {
        text += &format!("\n{VERIFIED}\n\n{NEXT}\n");
    }
    text
}

fn describe(fault: &FaultReport) -> String {
    let node = &fault.node;
    let event = match fault.kind {
        Kind::KillNode => format!("{node} lost its power."),
        Kind::KillLeader => format!("The leader, {node}, lost its power."),
        Kind::RestartNode | Kind::RestartLeader => format!("{node} restarted, with no data."),
        Kind::StepDown => format!("The leader, {node}, stepped down."),
        Kind::Leave => format!("{node} left gracefully."),
        Kind::Return => format!("{node} came back."),
        Kind::Upgrade => "All nodes were upgraded in turn.".to_owned(),
    };
    let effect = match (fault.moved, fault.stall_ms_moved) {
        (0, _) => "No shard moved.".to_owned(),
        (moved, Some(ms)) => {
            format!("Shards moved {moved} times; their reads waited up to {ms:.0} ms.")
        }
        (moved, None) => format!("Shards moved {moved} times."),
    };
    format!("  {:>4.1} s  {event:<34} {effect}\n", fault.at_ms / 1_000.0)
}

#[cfg(test)]
mod tests {
    use super::super::report::tests::good;
    use super::*;

    #[test]
    fn only_a_run_that_has_passed_is_called_verified() {
        let text = summary(&good(), true);
        for expected in [
            "1.0 s  n2 lost its power.",
            "Shards moved 205 times; their reads waited up to 400 ms.",
            "No shard moved.",
            "14950 requests were answered, and 0 failed.",
            "3 increments were cut off",
            VERIFIED,
        ] {
            assert!(text.contains(expected), "{expected} is not in {text}");
        }
        assert!(!summary(&good(), false).contains(VERIFIED));
    }
}
