//! `funk call`: a single call to the counter service, or a load test.

mod load;
mod report;

use std::time::Duration;

use clap::Args;

use crate::arguments::{HostPort, host_port, seconds};
use crate::client::ClientArgs;
use crate::failure::Failure;

/// Calls in flight at most.
const MAX_CONCURRENCY: u32 = 4_096;
/// Keys at most.
const MAX_KEYS: u32 = 1_000_000;
/// Calls a second at most.
const MAX_RATE: f64 = 1e6;

const EXAMPLES: &str = "\
Examples:
  funk call --connect 127.0.0.1:7401 --increment apples
  funk call --connect 127.0.0.1:7401,127.0.0.1:7402 --get apples
  funk call --connect 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403 \\
       --get --increment --idempotent --keys 100 --concurrency 16 --rate 500 --seconds 30 --deadline 10 k

A call goes to the owner of the key, which the nodes in --connect look up. If the owner cannot be reached from here, another node
forwards the call. An increment that may or may not have been executed is reported as ambiguous. With --idempotent
each increment has an id: it is retried instead, applied only once, and ambiguous only if the deadline passes.

With --json, each call is printed when it completes. Times are microseconds of the machine's monotonic clock:
  {\"start_us\":..,\"end_us\":..,\"key\":..,\"op\":\"get\"|\"increment\",\"id\":..,\"owner\":..,\"shard\":..,\"epoch\":..,\"value\":..,
   \"outcome\":\"ok\"|\"failed\"|\"ambiguous\",\"error\":..,\"attempts\":..}
The last line is a summary. `machine_stall_ms` is the longest time for which this machine itself did not run the program:
  {\"summary\":{\"ok\":..,\"failed\":..,\"ambiguous\":..,\"seconds\":..,\"rate\":..,\"latency_us\":{..},\"machine_stall_ms\":..}}

SIGINT or SIGTERM ends a load early: calls in flight are finished, and the summary is printed. A second signal abandons them.
A load also ends early when its output is closed.

Exit status: 0 all calls were made and answered; 1 some failed; 2 invalid arguments; 3 none failed, but some are ambiguous;
130 it ended early, and all calls until then were answered.";

/// Arguments of `funk call`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CallArgs {
    /// Addresses of nodes to send calls to, separated by commas
    #[arg(long, required = true, value_name = "ADDR,...", value_parser = host_port, value_delimiter = ',')]
    connect: Vec<HostPort>,
    #[command(flatten)]
    client: ClientArgs,
    /// Read the counter; the default if no operation is given
    #[arg(long)]
    get: bool,
    /// Add one to the counter; together with --get, calls do one or the other at random
    #[arg(long)]
    increment: bool,
    /// Name of the counter; with --keys, the common prefix of the names
    key: String,
    /// Number of calls to make (default: 1, or no limit with --seconds)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Start new calls for this many seconds
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    seconds: Option<Duration>,
    /// Number of calls in flight at once
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_CONCURRENCY)))]
    concurrency: u32,
    /// Maximum number of calls per second (default: no limit)
    #[arg(long, value_name = "N", value_parser = rate)]
    rate: Option<f64>,
    /// Spread the calls at random over N counters, named KEY-0 to KEY-(N-1)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_KEYS)))]
    keys: Option<u32>,
    /// Use the counters of --keys in turn instead of at random
    #[arg(long, requires = "keys")]
    in_turn: bool,
    /// Read the counter from the replica on the node that owns SHARD; unlike --get, the value may be stale
    #[arg(long, value_name = "SHARD", conflicts_with_all = ["increment", "mix"])]
    replica: Option<u32>,
    /// Fraction of calls that read, 0 to 1; the others increment (default: 0.5 with --get and --increment)
    #[arg(long, value_name = "SHARE", value_parser = share)]
    mix: Option<f64>,
    /// Timeout of each call, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = seconds)]
    deadline: Duration,
    /// Give each increment an id, so that it can be retried and is applied only once
    #[arg(long)]
    idempotent: bool,
    /// Print each call and a summary as JSON, one object per line
    #[arg(long)]
    json: bool,
}

fn rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if rate > 0.0 && rate <= MAX_RATE => Ok(rate),
        _ => Err(format!("expected a number above 0 and up to {MAX_RATE}")),
    }
}

fn share(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        _ => Err("expected a number from 0 to 1".to_owned()),
    }
}

impl CallArgs {
    /// Share of gets among the calls.
    fn gets(&self) -> f64 {
        match (self.get, self.increment, self.mix) {
            (_, _, Some(share)) => share,
            (true, true, None) => 0.5,
            (false, true, None) => 0.0,
            (_, false, None) => 1.0,
        }
    }

    fn check(&self) -> Result<(), Failure> {
        if self.mix.is_some() && self.get != self.increment {
            let only = if self.get { "--get" } else { "--increment" };
            return Err(Failure::bad_arguments(format!(
                "--mix needs both --get and --increment (or neither), not {only} alone"
            )));
        }
        if self.key.is_empty() {
            return Err(Failure::bad_arguments(
                "KEY is empty: give the name of a counter",
            ));
        }
        if self.deadline.is_zero() {
            return Err(Failure::bad_arguments(
                "--deadline 0 leaves no time for an answer: give a number of seconds above 0, for example 0.5",
            ));
        }
        Ok(())
    }
}

pub(crate) async fn run(arguments: CallArgs) -> Result<u8, Failure> {
    arguments.check()?;
    load::run(arguments).await
}
