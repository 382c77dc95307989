//! The program `sim`: run many seeds, replay one, look at what happened.

mod program;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use program::{determinism, engine, mutants, replay, run, shrink};

/// What a command comes to: whether all is well, or why it could not be carried out.
type Done = Result<bool, String>;

#[derive(Parser)]
#[command(
    about = "Simulate clusters under random faults. A seed determines everything that happens in a run",
    after_help = EXAMPLES,
    subcommand_required = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  sim run --seeds 0..300 --jobs 2         the whole stack, 300 seeds on two threads
  sim replay 17 --log -                   print what happened in seed 17
  sim shrink 17                           find the smallest run that still fails like seed 17
  sim check-determinism --seeds 100       check that seeds repeat exactly
  sim engine run 0..2000                  engines alone, many times as fast

`sim COMMAND --help` has more examples.

Exit status: 0 every check passed; 1 one did not; 2 invalid arguments.";

#[derive(Subcommand)]
enum Command {
    /// Run many seeds: whole nodes under load and random faults, with every invariant checked after every step
    Run(run::Arguments),
    /// Run one seed, plan or scenario, and write a log, a trace or a picture of it
    Replay(replay::Arguments),
    /// Switch on each deliberate fault in turn, and show which check finds it and after how many seeds
    Mutants(mutants::Arguments),
    /// Reduce a failing run to the fewest faults, fewest nodes and shortest time that still fail in the same way
    Shrink(shrink::Arguments),
    /// Run each seed in several processes and threads, and check that all its runs are identical
    CheckDeterminism(determinism::Arguments),
    /// Measure how fast the simulators are, compared with bare raft
    #[cfg(feature = "speed")]
    Speed(program::speed::Arguments),
    /// Simulate only the engines of the protocol, over a model of raft and without a runtime
    #[command(subcommand)]
    Engine(engine::Command),
}

fn main() -> ExitCode {
    let done = match Arguments::parse().command {
        Command::Run(arguments) => run::run(&arguments),
        Command::Replay(arguments) => replay::run(&arguments),
        Command::Mutants(arguments) => mutants::run(&arguments),
        Command::Shrink(arguments) => shrink::run(&arguments),
        Command::CheckDeterminism(arguments) => determinism::run(&arguments),
        #[cfg(feature = "speed")]
        Command::Speed(arguments) => program::speed::run(&arguments),
        Command::Engine(command) => Ok(engine::run(command)),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}
