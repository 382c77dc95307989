//! `sim engine`: the simulator of engines alone.

use std::ops::Range;

use clap::Subcommand;
use funk_sim::runner::{Sweep, parse_seeds};
use funk_sim_tests::engine_world;
use funk_sim_tests::sweep::sweep;

const REPLAY_EXAMPLES: &str = "\
Examples:
  sim engine replay 17
  sim engine replay 17 --mutant ack-before-drain --quiet";
const RUN_EXAMPLES: &str = "\
Examples:
  sim engine run 0..2000
  sim engine run 0..100000 --threads 8";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run the schedule of one seed and print what happens
    #[command(after_help = REPLAY_EXAMPLES)]
    Replay {
        /// Seed to run
        seed: u64,
        /// Use nodes of different capacities and shards of different weights, and move shards in steps
        #[arg(long)]
        uneven: bool,
        /// Deliberate fault to switch on; needs a build with `--cfg funk_mutants`
        #[arg(long)]
        mutant: Option<String>,
        /// Print only the verdict
        #[arg(long)]
        quiet: bool,
    },
    /// Run the schedules of a range of seeds
    #[command(after_help = RUN_EXAMPLES)]
    Run {
        /// Seeds to run, as `A..B`, with B excluded
        #[arg(value_parser = parse_seeds)]
        seeds: Range<u64>,
        /// Number of threads
        #[arg(long, default_value_t = 2)]
        threads: usize,
    },
}

/// `false`: something did not hold.
pub(crate) fn run(command: Command) -> bool {
    match command {
        Command::Replay {
            seed,
            uneven,
            mutant,
            quiet,
        } => replay(seed, uneven, mutant.as_deref(), !quiet),
        Command::Run { seeds, threads } => {
            let report = sweep(&Sweep::new(seeds).threads(threads));
            println!("{report}");
            report.failures.is_empty()
        }
    }
}

fn replay(seed: u64, uneven: bool, mutant: Option<&str>, trace: bool) -> bool {
    if let Some(name) = mutant
        && let Err(error) = funk_sim_tests::mutation::switch_on(name)
    {
        eprintln!("{error}");
        return false;
    }
    let run = if uneven {
        engine_world::run_uneven
    } else {
        engine_world::run
    };
    match run(seed, trace) {
        Ok(outcome) => {
            println!(
                "seed {seed} held: {:?} simulated, recovered in {:?}",
                outcome.simulated, outcome.recovered_in
            );
            print!("{}", outcome.tally);
            true
        }
        Err(failure) => {
            println!("{failure}");
            false
        }
    }
}
