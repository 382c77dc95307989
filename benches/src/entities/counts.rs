//! What one request costs all proxies together, in counts, which hold on a noisy machine.

use std::pin::pin;

use futures_util::FutureExt;
use http::Method;
use tokio::process::Command;

use super::proxies::{Servers, WRITER};
use crate::Failure;
use crate::compare::{Bench, Table};
use crate::folder::Folder;
use crate::processes::{free_addresses, name, program, status, until};
use crate::sidecar::nginx;

/// The arguments of `perf stat` for the table's columns. A thread that is preempted has neither of the two sleeping states.
const EVENTS: &str = "-e syscalls:sys_enter_sendmsg -e raw_syscalls:sys_enter \
    -e sched:sched_switch --filter prev_state&3 -e syscalls:sys_enter_fdatasync";
const WARM_UP_REQUESTS: usize = 500;

/// Counts the events of the proxies for some seconds.
async fn count(proxies: &Servers, seconds: &str) -> Result<[f64; 4], Failure> {
    let ids = Vec::from_iter(
        proxies
            .processes
            .iter()
            .filter_map(|process| Some(process.id()?.to_string())),
    );
    let mut perf = Command::new("perf");
    perf.args(["stat", "-x,"]).args(EVENTS.split_whitespace());
    perf.args(["-p", &ids.join(","), "sleep", seconds]);
    let output = perf.kill_on_drop(true).output().await;
    let output = output.map_err(|error| format!("cannot start perf: {error}; install it"))?;
    let report = String::from_utf8_lossy(&output.stderr);
    let counts = report
        .lines()
        .filter_map(|line| line.split(',').next()?.parse().ok());
    let counts = Vec::from_iter(counts).try_into();
    counts.map_err(|_| format!("perf cannot count tracepoints; run as root: {report}").into())
}

/// The path of a key that this node owns.
async fn path_of(proxies: &Servers, owner: usize) -> Result<String, Failure> {
    for path in (0..100).map(|key| format!("/counters/{key}")) {
        let response = proxies.send(0, Method::GET, &path).await?;
        if response
            .headers()
            .get(funk_http::OWNER)
            .is_some_and(|own| *own == name(owner))
        {
            return Ok(path);
        }
    }
    Err(format!("{} has no shards", name(owner)).into())
}

/// The counts for each request, without those of a cluster that gets none.
async fn per_request(
    proxies: &Servers,
    method: Method,
    (entry, owner): (usize, usize),
    seconds: u32,
) -> Result<[f64; 4], Failure> {
    let path = until(async || path_of(proxies, owner).await).await?;
    let send = async || proxies.send(entry as u64, method.clone(), &path).await;
    for _ in 0..WARM_UP_REQUESTS {
        send().await?;
    }
    let (span, begun) = (seconds.to_string(), std::time::Instant::now());
    let (mut counting, mut requests) = (pin!(count(proxies, &span)), 0.0);
    let busy = loop {
        if let Some(counts) = counting.as_mut().now_or_never() {
            break counts?;
        }
        send().await?;
        requests += 1.0;
    };
    // Perf counts nothing while it starts and ends.
    let requests = requests * f64::from(seconds) / begun.elapsed().as_secs_f64();
    let idle = count(proxies, &span).await?;
    Ok(std::array::from_fn(|at| {
        (busy[at] - idle[at]).max(0.0) / requests
    }))
}

pub(crate) async fn run_counts(bench: &mut Bench) -> Result<(), Failure> {
    if !bench.wants("counts of packets, system calls, sleeps and fsyncs") {
        return Ok(());
    }
    let (funk, seconds) = (program(bench).await?, if bench.is_quick() { 1 } else { 4 });
    let mut rows = Vec::new();
    for nodes in [3, 7] {
        let (folder, app) = (Folder::new("counts")?, free_addresses(1)[0]);
        let _program = nginx(&folder, app, app, WRITER).await?;
        let proxies = Servers::proxies(bench, &folder, &vec![app; nodes], "inline").await?;
        for node in 0..nodes {
            until(async || path_of(&proxies, node).await).await?;
        }
        let status = status(&funk, proxies.addrs[0]).await?;
        let leader = (0..nodes).find(|node| status["leader"] == name(*node));
        let leader = leader.ok_or("the proxies have no leader")?;
        let [follower, other] = [1, 2].map(|step| (leader + step) % nodes);
        let cases = [
            ("a read on the owner", Method::GET, (follower, follower)),
            ("a forwarded read", Method::GET, (other, follower)),
            ("a write on the leader", Method::POST, (leader, leader)),
            ("a write on a follower", Method::POST, (follower, follower)),
            (
                "a write forwarded to a follower",
                Method::POST,
                (other, follower),
            ),
        ];
        let skipped = if nodes == 3 { 0 } else { cases.len() - 1 };
        for (what, method, route) in cases.into_iter().skip(skipped) {
            let counts = per_request(&proxies, method, route, seconds).await?;
            let mut row = vec![what.to_owned(), nodes.to_string()];
            row.extend(counts.map(|count| format!("{count:.1}")));
            rows.push(row);
        }
    }
    bench.table(Table {
        title: "The steps of one request",
        about: "One client and one key, with `state=inline`. The counts are summed over all proxies, without their idle traffic. \
                Of seven nodes, five vote. *Sleeps* include the waits for the disk within an fsync.",
        head: &["what", "nodes", "UDP packets", "system calls", "sleeps of threads", "fsyncs"],
        rows,
    });
    Ok(())
}
