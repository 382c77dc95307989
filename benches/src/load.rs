//! Three nodes under load for a long time: whether their memory grows, and whether calls fail.

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::Failure;
use crate::compare::{Bench, Table};
use crate::processes::{Processes, program};

const TITLE: &str = "Sustained load";
const NODES: usize = 3;
const SHARDS: u32 = 10_000;
const CALLS_PER_SECOND: u32 = 500;
/// Counters that the calls read and raise.
const KEYS: u32 = 10_000;
/// Rows of the table, besides the one at the beginning.
const LOOKS: u32 = 12;

/// Calls since the last look.
#[derive(Default)]
struct Calls {
    answered: u64,
    failed: u64,
}

fn row(begun: Instant, processes: &Processes, calls: &Calls) -> Result<Vec<String>, Failure> {
    let minutes = begun.elapsed().as_secs_f64() / 60.0;
    let mut row = vec![
        format!("{minutes:.0}"),
        calls.answered.to_string(),
        calls.failed.to_string(),
    ];
    let held = processes.usage()?.into_iter();
    row.extend(held.map(|node| format!("{:.0} MB", node.megabytes)));
    println!("{}", row.join(" | "));
    Ok(row)
}

pub(crate) async fn run(bench: &mut Bench, minutes: u64) -> Result<(), Failure> {
    let funk = program(bench).await?;
    let processes = Processes::start(&funk, NODES, SHARDS, None)?;
    processes.settled().await?;
    let seeds: Vec<_> = processes.seeds().map(|addr| addr.to_string()).collect();
    let span = Duration::from_secs(minutes * 60);
    let mut command = Command::new(&funk);
    command.args(["call", "--connect", &seeds.join(","), "--json"]);
    command.args(["--get", "--increment", "--idempotent", "load"]);
    command.args(["--keys", &KEYS.to_string(), "--concurrency", "64"]);
    command.args(["--rate", &CALLS_PER_SECOND.to_string()]);
    command.args(["--seconds", &span.as_secs().to_string()]);
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut load = command.kill_on_drop(true).spawn()?;
    let lines = load.stdout.take().ok_or("no output")?;
    let mut lines = BufReader::new(lines).lines();

    println!("{minutes} minutes of load");
    let begun = Instant::now();
    let mut calls = Calls::default();
    let mut rows = vec![row(begun, &processes, &calls)?];
    while let Some(line) = lines.next_line().await? {
        let call: Value = serde_json::from_str(&line)?;
        match call["outcome"].as_str() {
            Some("ok") => calls.answered += 1,
            Some(_) => calls.failed += 1,
            // The summary, at the end.
            None => {}
        }
        // Calls come all the time, so that they tell the time as well as a clock.
        let look = rows.len() as u32;
        if look < LOOKS && begun.elapsed() >= span / LOOKS * look {
            rows.push(row(begun, &processes, &std::mem::take(&mut calls))?);
        }
    }
    load.wait().await?;
    rows.push(row(begun, &processes, &calls)?);
    bench.table(Table {
        title: TITLE,
        about: "\
A run of its own, not necessarily on the machine above: `--only load --load 60`. Three nodes with 10,000 shards and 500 calls a second for 10,000 counters, half of which write to the log: calls since the row before, and the memory of each \
node.",
        head: &["minutes", "answered", "failed", "n0", "n1", "n2"],
        rows,
    });
    Ok(())
}
