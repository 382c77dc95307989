//! `sim run`: many seeds of the swarm.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use funk_sim::runner::{Sweep, parse_seeds};
use funk_sim_tests::scenarios::{self, Scenario};
use funk_sim_tests::stack::sweep::{self, Kind, Mode, Ran, Report};
use funk_sim_tests::stack::sweep_reached::{self, Expected};
use indicatif::ProgressBar;
use serde_json::json;

use super::{
    Transport, keep_panics_of_nodes_quiet, me, pinned, progress, run_nodes_on_this_thread,
};
use crate::Done;

/// Seeds that are run if nothing is said.
const SEEDS: u64 = 300;

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Seeds to run, as `A..B`, with B excluded (default: 300 seeds from a random one, which is printed)
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Run the pinned seeds of both simulators instead; each must pass all checks and reach its rare situation
    #[arg(long, conflicts_with_all = ["seeds", "minutes", "transport", "brief", "entities", "scenario", "require_reached", "stop", "mutant"])]
    pinned: bool,
    /// Number of threads; each runs one seed at a time
    #[arg(long, default_value = "2")]
    jobs: NonZeroUsize,
    #[command(flatten)]
    mode: Mode,
    /// Network between the nodes
    #[arg(long, value_enum, default_value_t = Transport::Tcp)]
    transport: Transport,
    /// Run only the first 12 seconds of each seed, always with a load of idempotent puts: three times as fast
    #[arg(long, conflicts_with = "entities")]
    brief: bool,
    /// Play this scenario with each seed; `sim replay --scenario list` prints the names
    #[arg(long, value_name = "NAME", value_parser = scenario, conflicts_with_all = ["brief", "entities", "require_reached"])]
    scenario: Option<&'static Scenario>,
    /// Run new seeds, counting up from the first, until this many minutes have passed
    #[arg(long)]
    minutes: Option<f64>,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
    /// Fail if a rare situation was not reached although this many seeds should reach it; such situations are always listed
    #[arg(long)]
    require_reached: bool,
    /// Stop at the first failure
    #[arg(long)]
    stop: bool,
    /// Deliberate fault to switch on; needs a build with `--cfg funk_mutants`
    #[arg(long)]
    mutant: Option<String>,
}

impl Arguments {
    /// The swarm's situations that were not reached. A scenario is not meant to reach them.
    fn missing(&self, report: &Report) -> Vec<Expected> {
        let mut missing = sweep_reached::missing(&report.tally, self.mode.entities);
        missing.retain(|_| self.scenario.is_none());
        missing
    }

    /// The command that runs one of these seeds again.
    fn replay(&self, seed: u64) -> String {
        let mut command = format!("{} replay {seed}", me());
        if self.transport != Transport::Tcp {
            command += &format!(" --transport {}", self.transport.name());
        }
        for flag in self.mode.flags() {
            command += &format!(" {flag}");
        }
        if self.brief {
            command += " --brief";
        }
        if let Some(scenario) = self.scenario {
            command += &format!(" --scenario {}", scenario.name);
        }
        if let Some(mutant) = &self.mutant {
            command += &format!(" --mutant {mutant}");
        }
        command
    }
}

fn scenario(name: &str) -> Result<&'static Scenario, &'static str> {
    scenarios::find(name)
        .ok_or("there is no such scenario; `sim replay --scenario list` prints the names")
}

const EXAMPLES: &str = "\
Examples:
  sim run                                       300 seeds from a random one
  sim run --seeds 0..2000 --require-reached     these seeds; every rare situation must be reached
  sim run --seeds 0..2000 --brief               short runs that mainly test calls
  sim run --seeds 0..1000 --entities            short runs with entities, on both stores
  sim run --minutes 10 --jobs 2                 new seeds for ten minutes
  sim run --seeds 0..200 --transport quic       over the transport that ships
  sim run --seeds 0..1000 --scenario rollouts   rollouts with bad hooks and faults
  sim run --pinned                              the seeds that CI always runs
  sim run --seeds 0..300 --json | jq .failures";

pub(crate) fn run(arguments: &Arguments) -> Done {
    if arguments.pinned {
        return pinned::run(arguments.jobs, arguments.json);
    }
    let seeds = seeds(arguments)?;
    if !arguments.json {
        println!("base seed {}", seeds.seeds().start);
    }
    keep_panics_of_nodes_quiet();
    let bar = bar(arguments, &seeds);
    let (failed, simulated_ms) = (AtomicU64::new(0), AtomicU64::new(0));
    let reported = AtomicU64::new(0);
    let prepare = || {
        run_nodes_on_this_thread();
        if let Some(name) = &arguments.mutant {
            // That there is one of the name was checked before.
            let _ = funk_sim_tests::mutation::switch_on(name);
        }
    };
    let kind = Kind {
        mode: arguments.mode,
        transport: arguments.transport.into(),
        is_brief: arguments.brief,
        scenario: arguments.scenario,
    };
    let after = |ran: &Ran| {
        let span = match &ran.result {
            Ok(outcome) => outcome.simulated,
            Err(failure) => {
                failed.fetch_add(1, Ordering::Relaxed);
                let command = arguments.replay(ran.seed);
                bar.suspend(|| eprintln!("seed {} {failure}\n    {command}", ran.seed));
                failure.at
            }
        };
        let ms = simulated_ms.fetch_add(span.as_millis() as u64, Ordering::Relaxed);
        let speed = ms as f64 / 1e3 / bar.elapsed().as_secs_f64().max(1e-9);
        let failed = failed.load(Ordering::Relaxed);
        let state = format!("{failed} failed, {speed:.0} simulated s/s");
        bar.inc(1);
        // Where no bar can be drawn, in a log, a line a minute.
        let minute = bar.elapsed().as_secs() / 60;
        if bar.is_hidden() && reported.fetch_max(minute, Ordering::Relaxed) < minute {
            let of = bar.length().map_or(String::new(), |of| format!(" of {of}"));
            eprintln!("{minute} min: {}{of} seeds, {state}", bar.position());
        }
        bar.set_message(state);
    };
    let report = sweep::sweep(&seeds, kind, prepare, after);
    bar.finish_and_clear();
    let mut overdue = sweep_reached::overdue(&report.tally, report.ran(), arguments.mode.entities);
    overdue.retain(|_| arguments.scenario.is_none());
    if arguments.json {
        print_json(arguments, &seeds, &report, &overdue);
    } else {
        print_text(arguments, &report, &overdue);
    }
    let reached = overdue.is_empty() || !arguments.require_reached;
    Ok(report.failures.is_empty() && reached)
}

fn seeds(arguments: &Arguments) -> Result<Sweep, String> {
    if let Some(name) = &arguments.mutant {
        funk_sim_tests::mutation::switch_on(name)?;
    }
    let seeds = arguments.seeds.clone().unwrap_or_else(|| {
        let from = some_seed();
        from..from + SEEDS
    });
    let budget = match arguments.minutes {
        Some(minutes) => Some(Duration::try_from_secs_f64(minutes * 60.0).map_err(|_| {
            format!("--minutes {minutes} is not a valid duration; use for example 0.5")
        })?),
        None => None,
    };
    let end = budget.map_or(seeds.end, |_| u64::MAX);
    Ok(Sweep::new(seeds.start..end)
        .threads(arguments.jobs.get())
        .budget(budget)
        .stop_at_failure(arguments.stop))
}

/// One that was hardly used before, short enough to be typed.
// Which seeds are looked at is no part of any run.
#[allow(clippy::disallowed_methods)]
fn some_seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_micros() as u64 % 1_000_000_000
}

fn bar(arguments: &Arguments, sweep: &Sweep) -> ProgressBar {
    let (of, template) = match arguments.minutes {
        None => (
            Some(sweep.seeds().end - sweep.seeds().start),
            "{bar:30} {pos}/{len} seeds, {per_sec}, {msg}, {eta} left",
        ),
        Some(_) => (None, "{spinner} {pos} seeds, {per_sec}, {msg}, {elapsed}"),
    };
    progress(of, template)
}

fn print_text(arguments: &Arguments, report: &Report, overdue: &[Expected]) {
    print!("{}", report.tally);
    let missing = arguments.missing(report);
    if missing.is_empty() && arguments.scenario.is_none() {
        println!("every situation that should be reached was reached");
    }
    for situation in &missing {
        let Expected { name, within } = situation;
        let late = if overdue.contains(situation) {
            "LATE"
        } else {
            "not yet"
        };
        println!("never reached: {name} (expected within {within} seeds: {late})");
    }
    for (seed, failure) in &report.failures {
        let command = arguments.replay(*seed);
        println!("seed {seed} FAILED {failure}\n    {command}");
    }
    let slowest = report.slowest.map_or_else(String::new, |(span, seed)| {
        format!("; slowest recovery {span:?}, seed {seed}")
    });
    println!(
        "{} seeds held, {} failed; {:.0} s simulated in {:.1} s: {:.1} seeds/s, {:.0} simulated s/s on {} threads{slowest}",
        report.held,
        report.failures.len(),
        report.simulated.as_secs_f64(),
        report.took.as_secs_f64(),
        report.ran() as f64 / report.took.as_secs_f64().max(1e-9),
        report.speed(),
        arguments.jobs,
    );
    if arguments.require_reached && !overdue.is_empty() {
        println!(
            "{} situations should have been reached: run other seeds, or see what no longer happens",
            overdue.len()
        );
    }
}

fn print_json(arguments: &Arguments, sweep: &Sweep, report: &Report, overdue: &[Expected]) {
    let failures: Vec<_> = report
        .failures
        .iter()
        .map(|(seed, failure)| {
            json!({
                "seed": seed,
                "invariant": failure.violation.invariant,
                "what": failure.violation.what,
                "at_s": failure.at.as_secs_f64(),
                "replay": arguments.replay(*seed),
            })
        })
        .collect();
    let names = |situations: &[Expected]| -> Vec<&str> {
        situations.iter().map(|situation| situation.name).collect()
    };
    let tally: serde_json::Map<_, _> = report
        .tally
        .iter()
        .map(|(name, count)| (name.to_owned(), count.into()))
        .collect();
    let summary = json!({
        "base_seed": sweep.seeds().start,
        "transport": arguments.transport.name(),
        "entities": arguments.mode.entities,
        "mutant": arguments.mutant,
        "jobs": arguments.jobs,
        "seeds": report.ran(),
        "held": report.held,
        "failures": failures,
        "simulated_s": report.simulated.as_secs_f64(),
        "took_s": report.took.as_secs_f64(),
        "simulated_s_per_s": report.speed(),
        "slowest_recovery_s": report.slowest.map(|(span, _)| span.as_secs_f64()),
        "slowest_recovery_seed": report.slowest.map(|(_, seed)| seed),
        "reached": tally,
        "never_reached": names(&arguments.missing(report)),
        "overdue": names(overdue),
        "fingerprint": format!("{:016x}", report.fingerprint),
    });
    println!("{summary:#}");
}
