//! Measures what funk costs beside rivals, and writes `docs/benchmarks.md`.
//!
//! ```sh
//! cargo run --profile dist -p funk-benches                           # all but the hour of load, and the page is written
//! cargo run --profile dist -p funk-benches -- call 100               # only lines that have all of these words
//! cargo run --profile dist -p funk-benches -- --only failover        # only this part
//! cargo run --profile dist -p funk-benches -- --quick                # a few turns of each, to see that all runs
//! cargo run --profile dist -p funk-benches -- --load 60              # an hour of load
//! ```
#![allow(clippy::disallowed_methods, reason = "it is outside the nodes")]

mod calls;
mod compare;
#[path = "../../transport-quic/src/congestion.rs"]
#[allow(dead_code, reason = "the floor closes no connection")]
mod congestion;
mod departure;
mod echoes;
mod encrypted;
mod entities;
mod failover;
mod first_build;
mod folder;
mod idle;
mod layer;
mod load;
mod lookups;
mod maps;
#[path = "../../cli/src/demo/measure/mod.rs"]
#[allow(dead_code, reason = "the demo measures more than this")]
mod measure;
mod page;
mod pings;
mod processes;
mod proposals;
mod relay;
mod rollout;
mod sidecar;
#[path = "../../cli/tests/processes/skip.rs"]
mod skip;
#[path = "../../cli/src/threads.rs"]
mod threads;
mod watcher;
mod world;

use clap::{Parser, Subcommand, ValueEnum};
use funk::Signals;

use compare::Bench;

/// Any error.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Measure funk beside its rivals. Without arguments, everything but `load` is measured, and docs/benchmarks.md is written
#[derive(Parser)]
struct Arguments {
    /// Measure only what has all of these words in its line
    words: Vec<String>,
    /// Measure only these parts
    #[arg(long, value_name = "PART,...", value_delimiter = ',')]
    only: Vec<Part>,
    /// Take a few turns of each, to see that everything runs; the page is not written
    #[arg(long)]
    quick: bool,
    /// Also put three nodes under load for this long
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u64).range(1..))]
    load: Option<u64>,
    #[command(subcommand)]
    role: Option<Role>,
}

/// Roles in which this program starts itself as a child process.
#[derive(Subcommand)]
enum Role {
    #[command(hide = true)]
    Node(pings::Pinger),
    #[command(hide = true)]
    Relay(relay::Relay),
    #[command(hide = true)]
    GuardedRelay(Box<relay::GuardedRelay>),
    #[command(hide = true)]
    Keeper(Box<rollout::KeeperArgs>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Part {
    Lookups,
    Maps,
    Departure,
    Calls,
    Http,
    Sidecar,
    Proposals,
    Entities,
    /// A million entities and 100,000 timers; measured only if it is named
    ManyEntities,
    Failover,
    Rollout,
    Idle,
    Build,
    Load,
}

impl Arguments {
    fn wants(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }

    async fn run(self) -> Result<(), Failure> {
        let mut bench = Bench::new(self.words.clone(), self.quick);
        // A part that fails must not discard the results of earlier ones.
        let mut failed = Vec::new();
        let mut note = |part: Part, result: Result<(), Failure>| {
            if let Err(error) = result {
                eprintln!("{part:?} failed: {error}");
                failed.push(part);
            }
        };
        if self.wants(Part::Lookups) {
            let result = lookups::run(&mut bench).await;
            note(Part::Lookups, result);
        }
        if self.wants(Part::Maps) {
            let result = maps::run(&mut bench).await;
            note(Part::Maps, result);
        }
        if self.wants(Part::Departure) {
            let result = departure::run(&mut bench).await;
            note(Part::Departure, result);
        }
        if self.wants(Part::Calls) {
            let result = calls::run(&mut bench).await;
            note(Part::Calls, result);
        }
        if self.wants(Part::Http) {
            let result = layer::run(&mut bench).await;
            note(Part::Http, result);
        }
        if self.wants(Part::Sidecar) {
            let result = sidecar::run(&mut bench).await;
            note(Part::Sidecar, result);
        }
        if self.wants(Part::Proposals) {
            let result = proposals::run(&mut bench).await;
            note(Part::Proposals, result);
        }
        if self.wants(Part::Entities) {
            let result = entities::run(&mut bench).await;
            note(Part::Entities, result);
        }
        if self.only.contains(&Part::ManyEntities) {
            note(Part::ManyEntities, entities::run_at_scale().await);
        }
        if self.wants(Part::Failover) {
            let result = failover::run(&mut bench).await;
            note(Part::Failover, result);
        }
        if self.wants(Part::Rollout) {
            let result = rollout::run(&mut bench).await;
            note(Part::Rollout, result);
        }
        if self.wants(Part::Idle) {
            let result = idle::run(&mut bench).await;
            note(Part::Idle, result);
        }
        if self.wants(Part::Build) {
            let result = first_build::run(&mut bench).await;
            note(Part::Build, result);
        }
        if let Some(minutes) = self.load.filter(|_| self.wants(Part::Load)) {
            let result = load::run(&mut bench, minutes).await;
            note(Part::Load, result);
        }
        if self.words.is_empty() && !self.quick {
            match self.only[..] {
                [] => page::write(bench.sections())?,
                [Part::Load] => page::write_load(bench.sections())?,
                _ => {}
            }
        }
        match failed.is_empty() {
            true => Ok(()),
            false => Err(format!("these parts are incomplete: {failed:?}").into()),
        }
    }
}

fn main() -> Result<(), Failure> {
    let arguments = Arguments::parse();
    let runtime = match arguments.role {
        Some(Role::Node(_) | Role::Relay(_) | Role::GuardedRelay(_)) => threads::runtime()?,
        _ => tokio::runtime::Runtime::new()?,
    };
    runtime.block_on(run(arguments))
}

async fn run(mut arguments: Arguments) -> Result<(), Failure> {
    match arguments.role.take() {
        // On a worker, as the tasks of a node are.
        Some(Role::Node(pinger)) => return tokio::spawn(pinger.run()).await?,
        Some(Role::Relay(relay)) => return tokio::spawn(relay.run()).await?,
        Some(Role::GuardedRelay(relay)) => return relay.run().await,
        Some(Role::Keeper(keeper)) => return keeper.run().await,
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
