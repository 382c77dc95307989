//! Workflows beside their rivals, and what stored steps add to waking a job. `benches/workflows` measures the SDKs.

use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use funk::typed::Message;
use funk_state::{BoxError, Entity, Job, Kind};
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::sync::Notify;

use super::nodes::{DEADLINE, Nodes};
use crate::Failure;
use crate::compare::{Bench, Row};
use crate::folder::Folder;
use crate::processes::program;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/workflows/run.py");
const FEW_STEPS: u64 = 50;
const FEW: &str = "one with 50";
/// How long a job gets to end its attempt before it is woken again.
const SUSPENSION_TIME: Duration = Duration::from_millis(100);

static ACTIONS: AtomicU64 = AtomicU64::new(0);
static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
static LAST_EVENT: AtomicU64 = AtomicU64::new(0);
static WOKEN: Notify = Notify::const_new();

#[derive(Default, Serialize, Deserialize)]
struct Flow {}

#[derive(Serialize, Deserialize)]
struct Wake(u64);

impl Message for Wake {
    type Reply = Result<bool, funk_state::Error>;
}

/// Its key is the number of its steps.
async fn add_up(job: Job<Flow>) -> Result<(), BoxError> {
    ATTEMPTS.fetch_add(1, Relaxed);
    for number in 0..str::from_utf8(job.key())?.parse::<u64>()? {
        let action = |_| async move {
            ACTIONS.fetch_add(1, Relaxed);
            Ok::<_, BoxError>(number)
        };
        assert_eq!(job.step(&format!("add-{number}"), action).await?, number);
    }
    loop {
        if job.next_event::<u64>("wake", Duration::MAX).await? == Some(LAST_EVENT.load(Relaxed)) {
            WOKEN.notify_one();
        }
    }
}

fn kind() -> Kind<Flow> {
    Kind::new("flow")
        .job("long", add_up)
        .on(async |mut flow: Entity<Flow>, Wake(event)| {
            flow.ensure_job("long");
            flow.send_event("long", "wake", &event)
                .await
                .map(funk_state::Acceptance::is_accepted)
        })
}

/// The time from sending an event until a new attempt of the job has it.
async fn wake(nodes: &Nodes, steps: u64) -> Result<Duration, Failure> {
    loop {
        tokio::time::sleep(SUSPENSION_TIME).await;
        let (begun, attempts) = (Instant::now(), ATTEMPTS.load(Relaxed));
        let event = Wake(LAST_EVENT.fetch_add(1, Relaxed) + 1);
        nodes.clients[0].ask(steps.to_string(), event).await??;
        // The first attempt runs all steps.
        tokio::time::timeout(10 * DEADLINE, WOKEN.notified()).await?;
        if ATTEMPTS.load(Relaxed) > attempts {
            return Ok(begun.elapsed());
        }
    }
}

async fn wake_in_rust(bench: &mut Bench) -> Result<(), Failure> {
    let folder = Folder::new("workflows")?;
    let nodes = Nodes::start_with("log", folder.path(), |entities| entities.kind(kind())).await?;
    let (steps, shown) = if bench.is_quick() {
        (100, "100")
    } else {
        (5_000, "5,000")
    };
    let ours = async || wake(&nodes, steps).await;
    let theirs = async || wake(&nodes, FEW_STEPS).await;
    let what = format!("waking a job with {shown} stored steps, from Rust");
    bench.compare(what, 15, ours, FEW, theirs).await?;
    nodes.stop().await;
    match ACTIONS.load(Relaxed) {
        actions if actions == steps + FEW_STEPS => Ok(()),
        actions => Err(format!("{} steps have run {actions} times", steps + FEW_STEPS).into()),
    }
}

/// A line of the script, with times in seconds.
#[derive(Deserialize)]
struct Measured {
    what: String,
    ours: f64,
    theirs: f64,
    /// The processor time of both sides, after a semicolon.
    note: String,
}

/// The script prints a line for each rival. It is not killed when this is dropped, because it has to end its own processes.
async fn run_script(bench: &mut Bench, row: &str, rivals: &[&'static str]) -> Result<(), Failure> {
    let mut command = Command::new("python3");
    command
        .args(["-B", SCRIPT, "--json"])
        .args(bench.is_quick().then_some("--quick"));
    command
        .arg(program(bench).await?)
        .arg(row)
        .stdout(Stdio::piped());
    let output = command.spawn()?.wait_with_output().await?;
    if !output.status.success() {
        return Err(format!("benches/workflows/run.py has failed for {row}").into());
    }
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    for (line, &rival) in lines.zip(rivals) {
        let Measured {
            what,
            ours,
            theirs,
            note,
        } = line?;
        let [ours, theirs] = [ours, theirs].map(Duration::from_secs_f64);
        bench.add(Row {
            what: what + &note,
            ours,
            rival,
            theirs,
        });
    }
    Ok(())
}

pub(crate) async fn run_workflows(bench: &mut Bench) -> Result<(), Failure> {
    bench.group_of_rates("Workflows");
    for (row, language, rival) in [
        ("dbos", "Python", "DBOS on PostgreSQL"),
        ("restate", "Node", "Restate on three nodes"),
    ] {
        if bench.wants(&format!(
            "workflows of five steps from {language}, beside {rival}"
        )) {
            run_script(bench, row, &[rival]).await?;
        }
    }
    bench.group("Children");
    if bench.wants("a parent with children from Python, beside DBOS") {
        run_script(bench, "children", &["DBOS with a queue", "a tenth as many"]).await?;
    }
    bench.group("Stored steps");
    let line = |language| format!("waking a job with stored steps, from {language}");
    if bench.wants(&line("Rust")) {
        wake_in_rust(bench).await?;
    }
    for (row, language) in [("wake-python", "Python"), ("wake-node", "Node")] {
        if bench.wants(&line(language)) {
            run_script(bench, row, &[FEW]).await?;
        }
    }
    Ok(())
}
