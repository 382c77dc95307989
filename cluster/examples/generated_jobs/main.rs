//! Runs generated jobs in the simulator, for `.ci/tool jobs rust target/debug/examples/generated_jobs`.
//!
//! Its arguments are a seed, and optionally a list of faults. Without the list, the seed's faults happen during a rollout.
//!
//! With the variable `SPANS`, it also logs the spans of tries.
//!
//! Each line of the standard input is a JSON array of [`Command`]s. The simulation obeys them, advances for a moment, and prints one line
//! with the new events. It ends with its input.

mod attempt;
mod bank;
mod helper;
mod orders;
mod program;
mod spans;
mod world;

use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::routing::post;
use funk_cluster::node::runtime::Environment;
use funk_cluster::sim::{Check, TestCluster};
use funk_cluster::{App, BoxError, EntityClient, Job, Kind, key};
use serde::Deserialize;
use serde_json::json;
use tracing::instrument::WithSubscriber;

use attempt::{Attempt, Declined};
use program::Program;
use world::{Flow, Node, World};

/// The simulation advances by one tick at a time until there is an event, and by at most [`MAX_TICKS`] for each line.
const TICK: Duration = Duration::from_millis(10);
const MAX_TICKS: u32 = 10;

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    /// Sets the programs of a key, one for each release.
    Load { key: String, programs: Vec<Program> },
    /// Sends an order until it is committed.
    Send {
        key: String,
        kind: String,
        commands: Vec<String>,
    },
    /// Lets the held try with this token continue.
    Release(String),
    /// Asks for an event of the type `limits`.
    ListLimits,
}

fn kind<const KIND: u8>(name: &str, release: u32) -> Kind<Flow<KIND>> {
    let mut kind = Kind::new(name).step_error::<Declined>("declined");
    for (job, version) in [("work", release), ("threads", release), ("unversioned", 1)] {
        kind = kind
            .job(job, |job| run(job, None))
            .job_version(job, version);
        if name == "unmarked" {
            kind = kind.without_marks(job);
        }
    }
    kind
}

async fn compensate<const KIND: u8>(job: Job<Flow<KIND>>, reason: String) -> Result<(), BoxError> {
    run(job, Some(reason)).await
}

async fn run<const KIND: u8>(job: Job<Flow<KIND>>, reason: Option<String>) -> Result<(), BoxError> {
    let world = job.dependency::<Node>().world;
    let attempt = Attempt::run(job, reason);
    match std::env::var_os("SPANS") {
        Some(_) => attempt.with_subscriber(spans::logging_spans(world)).await,
        None => attempt.await,
    }
}

fn app(world: &World, release: u32) -> App {
    let routes = Router::new()
        .route("/plain/{key}", post(orders::serve::<0>))
        .route("/strict/{key}", post(orders::serve::<1>))
        .route("/compensated/{key}", post(orders::serve::<2>))
        .route("/complete/{key}", post(orders::serve::<3>))
        .route("/unmarked/{key}", post(orders::serve::<4>));
    let compensated = kind::<2>("compensated", release).on_job_failed(compensate);
    let complete = kind::<3>("complete", release)
        .strict_jobs()
        .on_job_failed(compensate)
        .on_unread(orders::hand_back);
    let unmarked = kind::<4>("unmarked", release).on_job_failed(compensate);
    let world = world.clone();
    App::new(key::path_segment(1), routes)
        .dependency(Node { world, release })
        .kind(bank::kind())
        .kind(helper::kind())
        .kind(kind::<0>("plain", release))
        .kind(kind::<1>("strict", release).strict_jobs())
        .kind(compensated)
        .kind(complete)
        .kind(unmarked)
}

/// The lines that were read so far. After a failure, the runner repeats them with fewer faults.
static INPUT: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Logs what runs and waits under each limit, or `null` after an error.
async fn list_limits(client: EntityClient, world: World) {
    let limits = client.step_limits().await.ok().map(|limits| {
        Vec::from_iter(limits.iter().map(
            |limit| json!({ "name": limit.name, "running": limit.running, "waiting": limit.waiting }),
        ))
    });
    world.note(b"", "limits", json!({ "limits": limits }));
}

/// Obeys one line, and returns the response.
async fn advance(cluster: &TestCluster, world: &World, line: &str) -> serde_json::Value {
    let commands: Vec<Command> = serde_json::from_str(line).expect("a list of commands");
    for command in commands {
        match command {
            Command::Load { key, programs } => world.load(key, programs),
            Command::Release(token) => world.release(token),
            Command::ListLimits => {
                let listing = list_limits(cluster.client().clone(), world.clone());
                drop(Environment::current().spawn(listing));
            }
            Command::Send {
                key,
                kind,
                commands,
            } => {
                let order =
                    orders::send(cluster.http().clone(), world.clone(), kind, key, commands);
                drop(Environment::current().spawn(order));
            }
        }
    }
    let mut events = Vec::new();
    for _ in 0..MAX_TICKS {
        cluster.sleep(TICK).await;
        events = world.take_events();
        if !events.is_empty() {
            break;
        }
    }
    let seconds = Environment::current().monotonic().as_secs_f64();
    let wall = cluster.now().duration_since(UNIX_EPOCH).unwrap_or_default();
    json!({ "seconds": seconds, "wall": wall.as_secs_f64(), "is_healed": cluster.is_healed(), "events": events })
}

async fn serve_driver(cluster: &TestCluster, world: &World) {
    let earlier = INPUT.lock().expect("no holder panics").clone();
    for line in &earlier {
        advance(cluster, world, line).await;
    }
    if !earlier.is_empty() {
        return;
    }
    for line in std::io::stdin().lines() {
        let line = line.expect("the input is text");
        INPUT.lock().expect("no holder panics").push(line.clone());
        println!("{}", advance(cluster, world, &line).await);
    }
}

fn main() -> Result<ExitCode, BoxError> {
    let mut arguments = std::env::args().skip(1);
    let seed: u64 = arguments.next().ok_or("name a seed")?.parse()?;
    // A comparison would run each seed twice.
    let check = Check::new(seed..seed + 1).allow_differences();
    let (old, new) = (|world: &World| app(world, 1), |world: &World| app(world, 2));
    let outcome = match arguments.next() {
        Some(faults) => check
            .faults(faults.parse()?)
            .run(World::default, old, serve_driver),
        None => check.run_rollout(World::default, old, new, serve_driver),
    };
    Ok(match outcome {
        Ok(_) => ExitCode::SUCCESS,
        Err(report) => {
            eprintln!("{report}");
            ExitCode::FAILURE
        }
    })
}
