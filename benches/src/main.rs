//! Measures what funk costs beside rivals, and writes `docs/operating/benchmarks.md` and `docs/internals/measurements.md`.
//!
//! ```sh
//! cargo run --profile dist -p funk-benches                           # all but the hour of load, and the page is written
//! cargo run --profile dist -p funk-benches -- --overview             # only the table that opens the page
//! cargo run --profile dist -p funk-benches -- call 100               # only lines that have all of these words
//! cargo run --profile dist -p funk-benches -- --only failover        # only this part
//! cargo run --profile dist -p funk-benches -- --quick                # a few turns of each, to see that all runs
//! cargo run --profile dist -p funk-benches -- --load 60              # an hour of load
//! ```
#![allow(clippy::disallowed_methods, reason = "it is outside the nodes")]

mod background;
mod calls;
mod compare;
mod departure;
mod echoes;
mod entities;
mod failover;
mod first_build;
mod folder;
mod idle;
mod layer;
mod load;
mod lookups;
mod maps;
mod overview;
mod page;
mod processes;
mod proposals;
mod rollout;
mod sidecar;
mod typed;
mod watcher;
mod world;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use funk::Signals;

use compare::Bench;

/// Any error.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Measure funk beside its rivals. Without arguments, everything but `load` is measured, and the pages Benchmarks and Measurements of the manual are written
#[derive(Parser)]
struct Arguments {
    /// Measure only what has all of these words in its line
    words: Vec<String>,
    /// Measure only these parts, and rewrite their sections
    #[arg(long, value_name = "PART,...", value_delimiter = ',')]
    only: Vec<Part>,
    /// Measure only the table that opens the page, and rewrite it
    #[arg(long, conflicts_with_all = ["words", "only", "load"])]
    overview: bool,
    /// Run this `funk` instead of building it. It should have the version and profile of this program, which the page names
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Take a few turns of each, to see that everything runs; the page is printed, not written
    #[arg(long)]
    quick: bool,
    /// Also put three nodes under load for this long
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u64).range(1..))]
    load: Option<u64>,
    /// Shorten each of the twenty minutes of keyed writes to this, and keep receipts for ten of them; the page is not written
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(3..60))]
    keyed_minute: Option<u64>,
    #[command(subcommand)]
    role: Option<Role>,
}

/// Roles in which this program is started as a node, by itself or by a check.
#[derive(Subcommand)]
enum Role {
    #[command(hide = true)]
    Keeper(Box<rollout::KeeperArgs>),
    #[command(hide = true)]
    Background,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Part {
    /// Long logs, durable messages, subscribers and an entity of 1 GB
    // First, because memory that other parts have freed would hide its growth.
    Collections,
    /// The processor time and memory of 100,000 jobs that wait for a signal
    WaitingJobs,
    Lookups,
    Maps,
    Departure,
    Calls,
    Http,
    Sidecar,
    Proposals,
    Entities,
    /// Pages of an index among a million entities, and writes with and without an index
    Indexes,
    /// `funk state list` of a million entities, beside their backup
    Listing,
    /// A million entities and 100,000 timers; measured only if it is named
    ManyEntities,
    /// A counter with the TypeScript SDK, beside PostgreSQL
    Node,
    /// Workflows beside DBOS and Restate, children, and waking a job with many steps; needs Node 22
    Workflows,
    /// The packets, system calls and sleeps of one request, counted with perf
    Counts,
    /// Twenty minutes of writes with idempotency keys, of which none may fail
    Keyed,
    Failover,
    Rollout,
    Idle,
    Build,
    Load,
}

impl Arguments {
    fn wants(&self, part: Part) -> bool {
        use Part::{Calls, Entities, Failover, Http, Idle, Node, Sidecar};
        match self.only[..] {
            [] if self.overview => {
                matches!(
                    part,
                    Calls | Http | Sidecar | Entities | Node | Failover | Idle
                )
            }
            [] => part != Part::ManyEntities,
            _ => self.only.contains(&part),
        }
    }

    async fn measure(&self, part: Part, bench: &mut Bench) -> Result<(), Failure> {
        match part {
            Part::Lookups => lookups::run(bench).await,
            Part::Maps => maps::run(bench).await,
            Part::Departure => departure::run(bench).await,
            Part::Calls => calls::run(bench).await,
            Part::Http => layer::run(bench).await,
            Part::Sidecar => sidecar::run(bench).await,
            Part::Proposals => proposals::run(bench).await,
            Part::Entities => entities::run(bench).await,
            Part::Indexes => entities::run_indexes(bench).await,
            Part::Listing => entities::run_listing(bench).await,
            Part::WaitingJobs => entities::run_waiting_jobs(bench).await,
            Part::Node => entities::run_node(bench).await,
            Part::Workflows => entities::run_workflows(bench).await,
            Part::Counts => entities::run_counts(bench).await,
            Part::Keyed => entities::run_keyed(bench, self.keyed_minute).await,
            Part::Failover => failover::run(bench).await,
            Part::Rollout => rollout::run(bench).await,
            Part::Idle => idle::run(bench).await,
            Part::Build => first_build::run(bench).await,
            Part::ManyEntities => entities::run_at_scale().await,
            Part::Collections => entities::run_collections(bench).await,
            Part::Load => match self.load {
                Some(minutes) => load::run(bench, minutes).await,
                None => Ok(()),
            },
        }
    }

    async fn run(self) -> Result<(), Failure> {
        if let Some(program) = self.program.as_ref().filter(|program| !program.is_file()) {
            return Err(format!("--program: {} is not a file", program.display()).into());
        }
        let mut bench = Bench::new(&self);
        let mut failed = Vec::new();
        for &part in Part::value_variants()
            .iter()
            .filter(|&&part| self.wants(part))
        {
            let complete = bench.sections().len();
            // A part that fails leaves its comparisons on the page as they are, and the others are still measured.
            if let Err(error) = self.measure(part, &mut bench).await {
                eprintln!("{part:?} failed: {error}");
                bench.discard_groups_after(complete);
                failed.push(part);
            }
        }
        if self.only.is_empty() && self.words.is_empty() {
            bench.table(overview::table(&bench));
        }
        if self.words.is_empty() && self.keyed_minute.is_none() {
            page::write(
                &bench,
                self.only.is_empty() && !self.overview && failed.is_empty(),
            )?;
        }
        match failed.is_empty() {
            true => Ok(()),
            false => Err(format!("these parts are incomplete: {failed:?}").into()),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let mut arguments = Arguments::parse();
    match arguments.role.take() {
        Some(Role::Keeper(keeper)) => return keeper.run().await,
        Some(Role::Background) => {
            let has_succeeded = background::run().await == ExitCode::SUCCESS;
            return has_succeeded.then_some(()).ok_or("the node failed".into());
        }
        None => {}
    }
    let mut signals = Signals::new()?;
    // Dropping the future kills the processes that it started.
    tokio::select! {
        biased;
        () = signals.next() => Err("interrupted; nothing is left running".into()),
        result = arguments.run() => result,
    }
}
