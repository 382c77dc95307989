//! `sim mutants`: are the checks able to see?

use clap::Args;
use funk_sim_tests::mutation::{self, Caught, Row, Trials};
use serde_json::json;

use super::run_nodes_everywhere;
use crate::Done;

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Try only this fault (default: all)
    #[arg(long)]
    only: Option<String>,
    /// Maximum number of seeds to try in the engine simulator
    #[arg(long, default_value_t = 2_000)]
    engine: u64,
    /// Maximum number of seeds to try with whole nodes, if the engine simulator does not find the fault
    #[arg(long, default_value_t = 2_000)]
    swarm: u64,
    /// Maximum number of seeds to try with entities, after that
    #[arg(long, default_value_t = 300)]
    entities: u64,
    /// Skip the scripted scenarios, which are tried last
    #[arg(long)]
    no_scenarios: bool,
    /// Print one JSON object per line instead of a table
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
The faults are not in an ordinary build. Build a program that has them with
  RUSTFLAGS=\"--cfg tokio_unstable --cfg funk_mutants\" CARGO_TARGET_DIR=target/mutants \\
      cargo build --release -p funk-sim-tests
and run target/mutants/release/sim.

Examples:
  sim mutants                              find a check for every fault
  sim mutants --only ack-before-drain
  sim replay 1 --mutant ack-before-drain   one run with one fault

Exit status: 0 every fault was found; 1 one was not; 2 invalid arguments.";

pub(crate) fn run(arguments: &Arguments) -> Done {
    run_nodes_everywhere();
    let trials = Trials {
        engine: arguments.engine,
        swarm: arguments.swarm,
        entities: arguments.entities,
        scenarios: !arguments.no_scenarios,
    };
    if !arguments.json {
        println!(
            "{:<30} {:<28} {:>6}  what was seen",
            "fault", "caught by", "seeds"
        );
    }
    let print = |row: &Row| {
        if arguments.json {
            println!("{}", as_json(row));
        } else {
            println!("{row}");
        }
    };
    let rows = mutation::run(trials, arguments.only.as_deref(), print)?;
    Ok(rows.iter().all(|row| row.caught.is_some()))
}

fn as_json(row: &Row) -> serde_json::Value {
    let caught = row.caught.as_ref().map(|(caught, seen)| {
        let (by, seed) = match caught {
            Caught::Engine(seed) => ("engine", Some(*seed)),
            Caught::Swarm(seed) => ("swarm", Some(*seed)),
            Caught::Entities(seed) => ("entities", Some(*seed)),
            Caught::Scenario(name) => (*name, None),
        };
        json!({ "by": by, "seed": seed, "invariant": seen.invariant, "what": seen.what })
    });
    json!({ "fault": row.fault, "caught": caught })
}
