//! The arguments of `funk demo`, and their validation.

use std::time::Duration;

use clap::{Args, ValueEnum};
use funk::Timing;
use funk::limits::MAX_SHARDS;

use crate::arguments::{HostPort, host_port_or_port};

/// Fewer nodes would lose their quorum when one is killed; more are more than one process should carry.
const NODES: (usize, usize) = (3, 50);
/// Requests a second. Below it the log's stall says little, above it the generator's own share is large.
const RATE: (u32, u32) = (100, 20_000);
/// Requests a second without `--rate`.
const DEFAULT_RATE: u32 = 1_000;
/// The same in the build of `cargo run`, where the default would saturate two cores.
const UNOPTIMISED_RATE: u32 = 200;
/// Longest run.
const MAX_SECONDS: u64 = 3_600;

const EXAMPLES: &str = "\
Examples:
  funk demo                              five nodes for 15 s, then a summary
  funk demo --table                      all measurements, beside their targets
  funk demo --nodes 9 --shards 10000     a larger cluster
  funk demo --timing fast --rate 3000    shorter leases, more load
  funk demo --json | jq .faults          one JSON object on standard output
  funk demo --console                    a web page on which you kill nodes yourself; runs until Ctrl-C
  funk demo --seed 7                     the same faults and keys as any other run with seed 7

All nodes run in this process, each with its own QUIC endpoint on a loopback port. Random nodes send requests for
random keys. Meanwhile nodes are killed (as by a power cut: their peers are not notified) and restarted without their
state, the leader steps down, a node leaves and comes back, and all are upgraded in turn. The demo checks from outside
the library that no shard has two owners at a time, that only the owner answers, that every acknowledged increment
counts exactly once, and that no request fails.

Exit status: 0 all checks passed and every fault took place; 1 if not, with the reasons on standard error; 2 invalid
arguments.

Set FUNK_LOG to info, to debug, or to a filter such as funk=debug to see the nodes' logs on standard error.";

/// Arguments of `funk demo`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DemoArgs {
    /// Number of nodes, 3 to 50
    #[arg(long, default_value_t = 5, value_name = "N")]
    nodes: usize,
    /// Number of shards, 1 to 1048576
    #[arg(long, default_value_t = 1_024, value_name = "N")]
    shards: u32,
    /// Duration of the load in seconds, 10 to 3600; at least 90 with `--timing wan`
    #[arg(long, default_value_t = 15, value_name = "SECONDS")]
    seconds: u64,
    /// Requests per second, 100 to 20000; half of them are increments (default: 1000, or 200 in a build that is not optimised)
    #[arg(long, value_name = "N")]
    rate: Option<u32>,
    /// Seed that decides which nodes fail, and the keys and callers of requests (default: random, and printed)
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Preset for the length of leases and elections
    #[arg(long, value_enum, default_value_t = Preset::Lan)]
    timing: Preset,
    /// Print a table of all measurements instead of the summary
    #[arg(long, conflicts_with = "json")]
    table: bool,
    /// Print one JSON object instead of the summary
    #[arg(long)]
    json: bool,
    /// Run until Ctrl-C, and show the cluster on a page with buttons that kill, restart, drain and upgrade nodes. A port alone listens on
    /// this machine only
    #[arg(long, value_name = "ADDR", num_args = 0..=1, default_missing_value = "7480", value_parser = host_port_or_port,
        conflicts_with_all = ["json", "table", "seconds"])]
    pub(crate) console: Option<HostPort>,
}

/// Presets of the library.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Preset {
    /// Adapts continuously to round-trip and disk times: leases of 170 ms to 11 s
    Auto,
    /// Leases of 170 ms, for a fast and quiet network
    Fast,
    /// Leases of 340 ms, for nodes in one data centre
    Lan,
    /// Leases of 3.4 s, for nodes in several regions
    Wan,
}

impl Preset {
    pub(crate) fn timing(self) -> Timing {
        match self {
            Self::Auto => Timing::auto(),
            Self::Fast => Timing::fast(),
            Self::Lan => Timing::lan(),
            Self::Wan => Timing::wan(),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Fast => "fast",
            Self::Lan => "lan",
            Self::Wan => "wan",
        }
    }

    /// How long a request may take. At `wan` the death of a leader takes about as long as others' deadline.
    pub(crate) fn deadline(self) -> Duration {
        Duration::from_secs(if self == Self::Wan { 20 } else { 5 })
    }

    /// How long one fault may take to be over before the demo gives up.
    pub(crate) fn timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Wan { 90 } else { 15 })
    }

    /// Undisturbed time after a fault is over.
    pub(crate) fn rest(self) -> Duration {
        Duration::from_millis(if self == Self::Wan { 1_000 } else { 200 })
    }

    /// The least time into which all faults fit on a machine that does not stall.
    fn least_seconds(self) -> u64 {
        if self == Self::Wan { 90 } else { 10 }
    }

    /// Targets for the longest wait of a request for the shards of a killed node: for a follower, and for the leader.
    pub(crate) fn recovery_targets(self) -> (Duration, Duration) {
        let (node, leader) = match self {
            Self::Fast => (200, 300),
            Self::Auto | Self::Lan => (450, 600),
            Self::Wan => (4_500, 6_000),
        };
        (Duration::from_millis(node), Duration::from_millis(leader))
    }
}

/// An invalid argument.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{argument} {value} is out of range: use {allowed}")]
pub(crate) struct OptionError {
    argument: &'static str,
    value: String,
    allowed: String,
}

/// Validated arguments.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) nodes: usize,
    pub(crate) shards: u32,
    pub(crate) seconds: u64,
    pub(crate) rate: u32,
    /// Whether the rate is below the default because the build is not optimised.
    pub(crate) is_rate_lowered: bool,
    pub(crate) seed: u64,
    pub(crate) preset: Preset,
    pub(crate) table: bool,
    pub(crate) json: bool,
    /// Whether the targets for times apply to this build.
    pub(crate) is_optimised: bool,
}

impl DemoArgs {
    /// Checks everything and reports all that is wrong. `fresh` is the seed if none was given.
    pub(crate) fn check(&self, fresh: u64) -> Result<Options, Vec<OptionError>> {
        let is_rate_lowered = cfg!(debug_assertions) && self.rate.is_none();
        let rate = self.rate.unwrap_or(match is_rate_lowered {
            true => UNOPTIMISED_RATE,
            false => DEFAULT_RATE,
        });
        let mut errors = Vec::new();
        let mut need = |holds: bool, argument, value: String, allowed: String| {
            if !holds {
                errors.push(OptionError {
                    argument,
                    value,
                    allowed,
                });
            }
        };
        need(
            (NODES.0..=NODES.1).contains(&self.nodes),
            "--nodes",
            self.nodes.to_string(),
            format!(
                "{} to {}, so that a quorum is left when one is killed",
                NODES.0, NODES.1
            ),
        );
        need(
            (1..=MAX_SHARDS).contains(&self.shards),
            "--shards",
            self.shards.to_string(),
            format!("1 to {MAX_SHARDS}"),
        );
        need(
            (RATE.0..=RATE.1).contains(&rate),
            "--rate",
            rate.to_string(),
            format!("{} to {} requests a second", RATE.0, RATE.1),
        );
        let least = self.timing.least_seconds();
        need(
            self.console.is_some() || (least..=MAX_SECONDS).contains(&self.seconds),
            "--seconds",
            self.seconds.to_string(),
            format!(
                "{least} to {MAX_SECONDS} with --timing {}, so that there is time for all faults",
                self.timing.name()
            ),
        );
        if !errors.is_empty() {
            return Err(errors);
        }
        Ok(Options {
            nodes: self.nodes,
            shards: self.shards,
            seconds: self.seconds,
            rate,
            is_rate_lowered,
            seed: self.seed.unwrap_or(fresh),
            preset: self.timing,
            table: self.table,
            json: self.json,
            is_optimised: !cfg!(debug_assertions),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        demo: DemoArgs,
    }

    fn parse(arguments: &[&str]) -> Result<Options, Vec<OptionError>> {
        let line = std::iter::once("demo").chain(arguments.iter().copied());
        Program::parse_from(line).demo.check(42)
    }

    #[test]
    fn defaults_are_possible_and_a_seed_is_drawn() {
        let options = parse(&[]).unwrap();
        assert_eq!(
            (options.nodes, options.shards, options.seconds, options.rate),
            (
                5,
                1_024,
                15,
                if cfg!(debug_assertions) { 200 } else { 1_000 }
            )
        );
        assert_eq!(options.is_rate_lowered, cfg!(debug_assertions));
        let given = parse(&["--rate", "1000"]).unwrap();
        assert_eq!((given.rate, given.is_rate_lowered), (1_000, false));
        assert_eq!((options.seed, options.preset), (42, Preset::Lan));
        assert_eq!(parse(&["--seed", "7"]).unwrap().seed, 7);
    }

    #[test]
    fn everything_that_is_wrong_is_said_at_once() {
        let errors = parse(&[
            "--nodes",
            "2",
            "--shards",
            "0",
            "--rate",
            "1",
            "--seconds",
            "9",
        ])
        .unwrap_err();
        let arguments: Vec<_> = errors.iter().map(|error| error.argument).collect();
        assert_eq!(arguments, ["--nodes", "--shards", "--rate", "--seconds"]);
        assert_eq!(
            errors[0].to_string(),
            "--nodes 2 is out of range: use 3 to 50, so that a quorum is left when one is killed"
        );
    }

    #[test]
    fn slow_timing_needs_a_longer_run() {
        assert!(parse(&["--timing", "wan", "--seconds", "30"]).is_err());
        assert!(parse(&["--timing", "wan", "--seconds", "90"]).is_ok());
        assert!(parse(&["--timing", "fast", "--seconds", "10"]).is_ok());
    }
}
