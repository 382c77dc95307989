//! What jobs cost while they wait for a signal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use funk::ShardId;
use funk::typed::Message;
use funk_state::{BoxError, EntitiesBuilder, Entity, Job, Kind};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::nodes::{DEADLINE, Nodes, Operation, load};
use super::scale::resident_kib;
use super::start_postgres;
use crate::Failure;
use crate::compare::{Bench, Table};

const JOBS: u64 = 100_000;
const IN_FLIGHT: u64 = 256;
/// Keeps the jobs that have yet to begin from piling up, which would leave freed memory behind.
const MAX_DUE: u64 = 1_000;
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The unit of the times in `/proc/self/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

static ATTEMPTS: AtomicU64 = AtomicU64::new(0);

#[derive(Default, Serialize, Deserialize)]
struct Invoice {}

#[derive(Serialize, Deserialize)]
struct Issue;

impl Message for Issue {
    type Reply = ();
}

async fn collect(job: Job<Invoice>) -> Result<(), BoxError> {
    ATTEMPTS.fetch_add(1, Relaxed);
    let day = Duration::from_secs(86_400);
    Ok(job.wait_for::<()>("payment", day).await.map(drop)?)
}

fn add_kind(entities: EntitiesBuilder) -> EntitiesBuilder {
    let kind = Kind::new("invoice")
        .on(async |mut invoice: Entity<Invoice>, Issue| invoice.start_job("collect"))
        .job("collect", collect);
    entities.kind(kind).idle_timeout(IDLE_TIMEOUT)
}

fn processor_seconds() -> Result<f64, Failure> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(") ").ok_or("no name in /proc/self/stat")?;
    let times = fields.split(' ').skip(11).take(2).map(str::parse::<f64>);
    Ok(times.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

/// What the three nodes use while they get no request.
struct Idle {
    cores: f64,
    tasks: usize,
    loaded: u64,
    resident_kib: u64,
    log_bytes: u64,
}

impl Idle {
    async fn measure(nodes: &Nodes, duration: Duration) -> Result<Self, Failure> {
        let counts = || {
            nodes
                .clusters
                .iter()
                .filter_map(|node| node.status().entities)
        };
        let (loaded, begun) = (|| counts().map(|node| node.loaded).sum(), Instant::now());
        // The counts are a second old. Entities that are never evicted show in the table.
        sleep(2 * IDLE_TIMEOUT).await;
        while loaded() > 0 && begun.elapsed() < DEADLINE {
            sleep(IDLE_TIMEOUT).await;
        }
        let (before, begun) = (processor_seconds()?, Instant::now());
        sleep(duration).await;
        Ok(Self {
            cores: (processor_seconds()? - before) / begun.elapsed().as_secs_f64(),
            tasks: tokio::runtime::Handle::current()
                .metrics()
                .num_alive_tasks(),
            loaded: loaded(),
            resident_kib: resident_kib()?,
            log_bytes: counts().map(|node| node.log_bytes).max().unwrap_or(0),
        })
    }
}

async fn await_attempts(count: u64) -> Result<(), Failure> {
    let begun = Instant::now();
    while ATTEMPTS.load(Relaxed) < count {
        if begun.elapsed() > DEADLINE {
            return Err("the jobs do not begin".into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn start_jobs(nodes: &Arc<Nodes>, jobs: u64) -> Result<(), Failure> {
    ATTEMPTS.store(0, Relaxed);
    let nodes = nodes.clone();
    let issue: Operation = Arc::new(move |lane, key| {
        let nodes = nodes.clone();
        Box::pin(async move {
            await_attempts(key.saturating_sub(MAX_DUE)).await?;
            nodes.ask_key(lane, key.to_string(), || Issue).await
        })
    });
    load(&issue, IN_FLIGHT, move |n| (n < jobs).then_some(n)).await?;
    await_attempts(jobs).await
}

async fn count_waiting(nodes: &Nodes) -> Result<usize, Failure> {
    let mut waiting = 0;
    for shard in 0..nodes.clusters[0].shard_map().shards() {
        let jobs = nodes.clients[0].jobs(ShardId(shard)).await?;
        waiting += jobs.iter().filter(|job| job.signal.is_some()).count();
    }
    Ok(waiting)
}

pub(crate) async fn run_waiting_jobs(bench: &mut Bench) -> Result<(), Failure> {
    let (jobs, seconds) = match bench.is_quick() {
        true => (JOBS / 200, 1),
        false => (JOBS, 10),
    };
    let (postgres, duration) = (start_postgres()?, Duration::from_secs(seconds));
    let (url, mut rows) = (postgres.url(), Vec::new());
    for (name, store) in [("PostgreSQL", url.as_str()), ("the log", "log")] {
        if !bench.wants(&format!("jobs that wait for a signal in {name}")) {
            continue;
        }
        let nodes = Nodes::start_with(store, &postgres.dir.join(name), add_kind).await?;
        let without = Idle::measure(&nodes, duration).await?;
        start_jobs(&nodes, jobs).await?;
        let with = Idle::measure(&nodes, duration).await?;
        for (waiting, idle) in [(0, without), (count_waiting(&nodes).await?, with)] {
            rows.push(vec![
                name.to_owned(),
                waiting.to_string(),
                format!("{:.1} %", idle.cores * 100.0),
                idle.tasks.to_string(),
                idle.loaded.to_string(),
                format!("{} MiB", idle.resident_kib >> 10),
                format!("{} MiB", (3 * idle.log_bytes) >> 20),
            ]);
        }
        nodes.stop().await;
    }
    bench.table(Table {
        title: "Jobs that wait for a signal",
        about: "Three idle nodes in one process, which evict an entity after a second. The database's own use is not counted. \
*Resident* includes memory that was freed after the jobs had started. *Records* are the three copies of the log store.",
        head: &["store", "jobs", "share of a core", "tasks", "loaded entities", "resident", "records"],
        rows,
    });
    Ok(())
}
