//! What clusters cost that have nothing to do: processes of the program `funk`.

use std::time::Duration;

use tokio::time::sleep;

use crate::Failure;
use crate::compare::{Bench, Table, median};
use crate::processes::{Processes, Usage, program};

/// Nodes and shards.
const CLUSTERS: [(usize, u32); 4] = [(5, 10_000), (5, 1_000_000), (20, 10_000), (50, 10_000)];
/// After the last shard has moved.
const REST: Duration = Duration::from_secs(5);
const MEASURED: Duration = Duration::from_secs(15);
/// Until a cluster with adaptive timing has lengthened its leases.
const IDLE_AFTER: Duration = Duration::from_secs(60);
const QUICK: Duration = Duration::from_secs(2);

/// What nodes take while nobody asks for anything: the leader, and the followers in the median.
async fn measure(processes: Processes, is_quick: bool) -> Result<[Usage; 2], Failure> {
    let (rest, measured) = match is_quick {
        true => (QUICK, QUICK),
        false => (REST, MEASURED),
    };
    sleep(rest).await;
    let before = processes.usage()?;
    sleep(measured).await;
    let after = processes.usage()?;
    let taken = before.iter().zip(&after).map(|(before, after)| Usage {
        seconds: (after.seconds - before.seconds) / measured.as_secs_f64(),
        ..*after
    });
    let mut taken: Vec<Usage> = taken.collect();
    // The busiest: the node that led when the cluster formed may have been replaced since.
    taken.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    let leader = taken.pop().ok_or("no process runs")?;
    let follower = Usage {
        seconds: median(taken.iter().map(|taken| taken.seconds).collect()),
        megabytes: median(taken.iter().map(|taken| taken.megabytes).collect()),
    };
    Ok([leader, follower])
}

fn row(what: &str, nodes: usize, shards: &str, [leader, follower]: [Usage; 2]) -> Vec<String> {
    let share = |usage: Usage| format!("{:.2} %", usage.seconds * 100.0);
    let held = |usage: Usage| format!("{:.0} MB", usage.megabytes);
    vec![
        what.to_owned(),
        nodes.to_string(),
        shards.to_owned(),
        share(leader),
        share(follower),
        held(leader),
        held(follower),
    ]
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    if !bench.wants("idle") {
        return Ok(());
    }
    let mut rows = Vec::new();
    let funk = program(bench).await?;
    let (nodes, shards) = CLUSTERS[0];
    println!("{nodes} idle nodes with the default timing");
    let processes = Processes::start(&funk, nodes, shards, None)?;
    processes.settled().await?;
    if !bench.is_quick() {
        sleep(IDLE_AFTER).await;
    }
    let usage @ [leader, _] = measure(processes, bench.is_quick()).await?;
    let cost = format!(
        "{:.2} % of a core, {:.0} MB",
        leader.seconds * 100.0,
        leader.megabytes
    );
    bench.answer("What does the leader of five idle nodes use?", cost);
    if bench.is_overview() {
        return Ok(());
    }
    rows.push(row("funk node", nodes, &shards.to_string(), usage));
    let count = if bench.is_quick() { 1 } else { CLUSTERS.len() };
    for (nodes, shards) in CLUSTERS.into_iter().take(count) {
        println!("{nodes} idle nodes, {shards} shards");
        let processes = Processes::start(&funk, nodes, shards, Some("lan"))?;
        // They saturate a slow machine. The other sizes are measured all the same.
        if let Err(error) = processes.settled().await {
            eprintln!("{error}");
            continue;
        }
        let usage = measure(processes, bench.is_quick()).await?;
        rows.push(row(
            "funk node --timing lan",
            nodes,
            &shards.to_string(),
            usage,
        ));
    }
    bench.table(Table {
        title: "An idle cluster",
        about: "\
Share of one processor over 15 s, and memory: the leader's, and the median of the followers. With the default timing the cluster \
has been idle for a minute, and has lengthened its leases. A cluster that this machine cannot run has no row.",
        head: &[
            "program",
            "nodes",
            "shards",
            "leader",
            "follower",
            "leader's memory",
            "follower's memory",
        ],
        rows,
    });
    Ok(())
}
