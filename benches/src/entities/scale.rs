//! More entities than fit in memory: their memory, their timers, and failover.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use funk_state::BoxError;

use super::nodes::{Count, DEADLINE, FIRED, Nodes, Operation, load};
use funk_harness::postgres_server::Postgres;

const IN_FLIGHT: u64 = 512;
const TIMERS: u64 = 100_000;
const FAILOVERS: usize = 7;

pub(crate) async fn run(postgres: &Postgres, keys: u64) -> Result<(), BoxError> {
    println!("{keys} keys");
    let nodes = Nodes::start(&postgres.url(), &postgres.dir.join("nodes")).await?;
    let rate = fill(&nodes, keys).await?;
    if keys >= TIMERS {
        // Twice as long as it should take to set them.
        timers(&nodes, Duration::from_secs_f64(2.0 * TIMERS as f64 / rate)).await?;
    }
    failovers(nodes, keys).await
}

pub(super) fn resident_kib() -> Result<u64, BoxError> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .ok_or("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse()?)
}

/// Increments each key once. Returns the lowest rate.
async fn fill(nodes: &Arc<Nodes>, keys: u64) -> Result<f64, BoxError> {
    let (increment, part) = (nodes.operation(|| Count::Increment), (keys / 10).max(1_000));
    let mut lowest = f64::MAX;
    for first in (0..keys).step_by(part as usize) {
        let rate = load(&increment, IN_FLIGHT, move |n| {
            (n < part).then_some(first + n)
        })
        .await?;
        lowest = lowest.min(rate);
        let counts = nodes
            .clusters
            .iter()
            .filter_map(|node| node.status().entities);
        let loaded = counts
            .map(|counts| counts.loaded_bytes >> 20)
            .max()
            .unwrap_or(0);
        println!(
            "  {:>7} written at {rate:>5.0}/s: {loaded:>2} MiB loaded on one node, {} MiB resident for all three",
            first + part,
            resident_kib()? >> 10
        );
    }
    Ok(lowest)
}

/// Gives each of the first keys a timer for the same millisecond, and increments another key while they fire.
async fn timers(nodes: &Arc<Nodes>, delay: Duration) -> Result<(), BoxError> {
    let (due, each_key) = (SystemTime::now() + delay, |n| (n < TIMERS).then_some(n));
    load(
        &nodes.operation(move || Count::IncrementAt(due)),
        IN_FLIGHT,
        each_key,
    )
    .await?;
    let left = due.duration_since(SystemTime::now());
    tokio::time::sleep(left.map_err(|_| "the timers were not set in time")?).await;
    let (begun, mut latencies) = (Instant::now(), Vec::new());
    while FIRED.load(Relaxed) < TIMERS && begun.elapsed() < 2 * DEADLINE {
        let sent = Instant::now();
        nodes.ask(0, u64::MAX, || Count::Increment).await?;
        latencies.push(sent.elapsed());
    }
    latencies.sort();
    let (fired, count) = (FIRED.load(Relaxed), latencies.len());
    println!(
        "  {fired} timers fired in {:.1?}; {count} increments meanwhile, median {:.0?}, slowest {:.0?}; {} MiB resident",
        begun.elapsed(),
        latencies[count / 2],
        latencies[count - 1],
        resident_kib()? >> 10
    );
    let nodes = nodes.clone();
    let check: Operation = Arc::new(move |lane, key| {
        let nodes = nodes.clone();
        Box::pin(async move {
            match nodes.ask(lane, key, || Count::Read).await? {
                2 => Ok(()),
                value => Err(format!("the timer of key {key} fired {} times", value - 1).into()),
            }
        })
    });
    load(&check, IN_FLIGHT, each_key).await.map(drop)
}

/// Stops a follower without a hand-over, and increments one of its keys through the leader.
async fn failovers(mut nodes: Arc<Nodes>, keys: u64) -> Result<(), BoxError> {
    let mut times = Vec::new();
    for _ in 0..FAILOVERS {
        let mut clusters = nodes.clusters.iter();
        let leader = clusters.position(|node| node.leader().as_ref() == Some(node.node_id()));
        let leader = leader.ok_or("no leader")?;
        let index = usize::from(leader == 0);
        let victim = &nodes.clusters[index];
        let is_owned = |key: &u64| {
            let shard = victim.shard_of(key.to_string().as_bytes());
            shard.is_some_and(|shard| victim.guard(shard).is_some())
        };
        let key = (0..keys).find(is_owned).ok_or("the node owns nothing")?;
        let before = nodes.ask(leader as u64, key, || Count::Read).await?;
        let begun = Instant::now();
        victim.stop().await;
        let after = nodes.ask(leader as u64, key, || Count::Increment).await?;
        times.push(begun.elapsed());
        assert_eq!(after, before + 1);
        nodes = nodes.restart(index).await?;
    }
    times.sort();
    println!(
        "  first increment after a node's death: median {:.0?}, from {:.0?} to {:.0?}",
        times[FAILOVERS / 2],
        times[0],
        times[FAILOVERS - 1]
    );
    nodes.stop().await;
    Ok(())
}
