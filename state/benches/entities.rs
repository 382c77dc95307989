//! What entities cost, beside a transaction in PostgreSQL in the same run. The method is in `docs/benchmarks.md`.
//!
//! ```sh
//! cargo bench -p funk-state --bench entities              # rates
//! cargo bench -p funk-state --bench entities -- reads     # only those of reads
//! cargo bench -p funk-state --bench entities -- scale     # a million keys, and 100,000 timers
//! ```
#![allow(clippy::disallowed_methods, reason = "it is outside the nodes")]

#[path = "../tests/state/postgres_server.rs"]
#[allow(dead_code, reason = "the tests use more of it")]
mod postgres_server;
#[path = "../../cli/tests/processes/skip.rs"]
mod skip;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use funk::transport::{BoxFuture, Transport};
use funk::typed::{Handle, Keeper, Message, Typed};
use funk::{AcquireError, OwnedShard};
use funk::{Cluster, NodeId, Request, Service, ServiceError, ServiceRequest, Storage};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use funk_state::{BoxError, Entities, Entity, EntityClient, Kind};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use postgres_server::Postgres;

const IN_FLIGHT: u64 = 64;
const TURNS: usize = 5;
const TURN: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(60);
const MEMORY_BUDGET: usize = 64 << 20;

static FIRED: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
enum Count {
    Read,
    Increment,
    IncrementAt(SystemTime),
}

impl Message for Count {
    type Reply = u64;
}

async fn count(mut counter: Entity<u64>, message: Count) -> u64 {
    match message {
        Count::Read => {}
        Count::Increment => *counter += 1,
        Count::IncrementAt(time) => counter.set_timer_at("increment", time),
    }
    *counter
}

async fn fire(mut counter: Entity<u64>, _: String) -> Result<(), BoxError> {
    *counter += 1;
    FIRED.fetch_add(1, Relaxed);
    Ok(())
}

/// The least that state by key costs without entities: a typed message, a lock and a lookup.
struct Counts;

impl Keeper for Counts {
    type State = Mutex<BTreeMap<Bytes, u64>>;

    async fn open(&self, _: OwnedShard) -> Result<Self::State, AcquireError> {
        Ok(Mutex::default())
    }
}

impl Handle<Count> for Counts {
    async fn handle(&self, counts: &Self::State, _: Count, request: &ServiceRequest) -> u64 {
        *counts
            .lock()
            .unwrap()
            .entry(request.key.clone())
            .or_default()
    }
}

struct Echo;

impl Service for Echo {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(request.body)
    }
}

/// Three nodes with data directories.
struct Nodes(Vec<Cluster>, Vec<EntityClient>);

impl Nodes {
    async fn start(store: &str, dir: &Path) -> Result<Arc<Self>, BoxError> {
        let (authority, names) = (Authority::new()?, ["n1", "n2", "n3"]);
        let mut transports = Vec::new();
        for name in names {
            let credentials = authority.node_credentials(&NodeId::new(name)?)?;
            transports.push(QuicTransport::bind(
                "127.0.0.1:0".parse()?,
                credentials,
                QuicConfig::default(),
            )?);
        }
        let seeds: Vec<_> = transports
            .iter()
            .map(|transport| transport.local_addr())
            .collect();
        let mut nodes = Vec::new();
        for (name, transport) in names.into_iter().zip(transports) {
            let entities = Entities::builder().kind(Kind::new("counter").on(count).on_timer(fire));
            let entities = entities
                .store_url(store)?
                .memory_budget(MEMORY_BUDGET)
                .build();
            let builder = Cluster::builder("bench", name)
                .transport(transport)
                .seeds(seeds.clone())
                .bootstrap_expect(3)
                .named_service("keeper", Typed::new(Counts).handles::<Count>());
            nodes.push(
                entities
                    .install(builder.service(Echo).storage(Storage::dir(dir.join(name))))
                    .start()
                    .await?,
            );
        }
        while !nodes
            .iter()
            .all(|node| node.status().settled().is_ok() && node.shard_map().members().len() == 3)
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let clients = nodes.iter().cloned().map(EntityClient::from).collect();
        Ok(Arc::new(Self(nodes, clients)))
    }

    /// Retries what was not executed, as a client would.
    async fn ask(&self, lane: u64, key: u64, message: impl Fn() -> Count) -> Result<u64, BoxError> {
        let begun = Instant::now();
        loop {
            match self.1[lane as usize % 3]
                .ask(key.to_string(), message())
                .deadline(DEADLINE)
                .await
            {
                Err(error) if error.is_retryable() && begun.elapsed() < DEADLINE => {
                    tokio::time::sleep(Duration::from_millis(5)).await
                }
                result => return Ok(result?),
            }
        }
    }

    fn operation(
        self: &Arc<Self>,
        message: impl Fn() -> Count + Copy + Send + Sync + 'static,
    ) -> Operation {
        let nodes = self.clone();
        Arc::new(move |lane, key| {
            let nodes = nodes.clone();
            Box::pin(async move { nodes.ask(lane, key, message).await.map(drop) })
        })
    }

    async fn stop(&self) {
        for node in &self.0 {
            node.stop().await;
        }
    }
}

/// One request, by the number of its lane and its key.
type Operation = Arc<dyn Fn(u64, u64) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// Keeps `lanes` requests in flight for as long as `key` has one for each request's number. Returns requests per second.
async fn load(
    operation: &Operation,
    lanes: u64,
    key: impl Fn(u64) -> Option<u64> + Copy + Send + 'static,
) -> Result<f64, BoxError> {
    let (begun, next) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let tasks = (0..lanes).map(|lane| {
        let (operation, next) = (operation.clone(), next.clone());
        tokio::spawn(async move {
            while let Some(key) = key(next.fetch_add(1, Relaxed)) {
                operation(lane, key).await?;
            }
            Ok::<_, BoxError>(())
        })
    });
    try_join_all(tasks)
        .await?
        .into_iter()
        .collect::<Result<(), _>>()?;
    Ok((next.load(Relaxed) - lanes) as f64 / begun.elapsed().as_secs_f64())
}

async fn turn(operation: &Operation, lanes: u64, keys: u64) -> Result<f64, BoxError> {
    let end = Instant::now() + TURN;
    load(operation, lanes, move |n| {
        (Instant::now() < end).then(|| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()) % keys)
    })
    .await
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Prints the median rate of each, and its ratio to the first. They take turns, so that all meet the same machine.
async fn compare(title: &str, keys: u64, rows: &[(&str, &Operation, u64)]) -> Result<(), BoxError> {
    let mut rates = vec![Vec::new(); rows.len()];
    for round in 0..=TURNS {
        for (rates, (_, operation, lanes)) in rates.iter_mut().zip(rows) {
            let rate = turn(operation, *lanes, keys).await?;
            rates.extend((round > 0).then_some(rate));
        }
    }
    println!("{title}");
    for (own, (name, _, lanes)) in rates.iter().zip(rows) {
        let ratio = median(
            own.iter()
                .zip(&rates[0])
                .map(|(own, first)| own / first)
                .collect(),
        );
        println!(
            "  {name:<28} {lanes:>2} in flight {:>8.0}/s {ratio:>6.2}",
            median(own.clone())
        );
    }
    Ok(())
}

/// `SELECT FOR UPDATE` and `UPDATE` in a transaction, with prepared statements and a connection for each lane.
async fn transactions(url: &str) -> Result<Operation, BoxError> {
    let mut lanes = Vec::new();
    for lane in 0..IN_FLIGHT {
        let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        if lane == 0 {
            let create = "CREATE TABLE rival (key bigint PRIMARY KEY, value bigint); INSERT INTO rival SELECT generate_series(0, 999), 0";
            client.batch_execute(create).await?;
        }
        let select = client
            .prepare("SELECT value FROM rival WHERE key = $1 FOR UPDATE")
            .await?;
        let update = client
            .prepare("UPDATE rival SET value = $2 WHERE key = $1")
            .await?;
        lanes.push(Arc::new((client, select, update)));
    }
    Ok(Arc::new(move |lane, key| {
        let (lane, key) = (lanes[lane as usize].clone(), key as i64);
        Box::pin(async move {
            let (client, select, update) = &*lane;
            client.batch_execute("BEGIN").await?;
            let value: i64 = client.query_one(select, &[&key]).await?.get(0);
            client.execute(update, &[&key, &(value + 1)]).await?;
            Ok(client.batch_execute("COMMIT").await?)
        })
    }))
}

async fn rates(postgres: &Postgres) -> Result<(), BoxError> {
    let rival = transactions(&postgres.url()).await?;
    let in_log = Nodes::start("log", &postgres.dir.join("log")).await?;
    let in_postgres = Nodes::start(&postgres.url(), &postgres.dir.join("external")).await?;
    let [log, external] = [&in_log, &in_postgres].map(|nodes| nodes.operation(|| Count::Increment));
    let rows = [
        ("transaction in PostgreSQL", &rival, IN_FLIGHT),
        // Fewer connections contend less.
        ("transaction in PostgreSQL", &rival, 8),
        ("entity in the log", &log, IN_FLIGHT),
        ("entity in PostgreSQL", &external, IN_FLIGHT),
    ];
    compare("increments of 1,000 keys", 1_000, &rows).await?;
    compare("increments of one key", 1, &rows).await?;
    in_log.stop().await;
    in_postgres.stop().await;
    Ok(())
}

async fn reads(dir: &Path) -> Result<(), BoxError> {
    let in_log = Nodes::start("log", dir).await?;
    load(&in_log.operation(|| Count::Increment), IN_FLIGHT, |n| {
        (n < 1_000).then_some(n)
    })
    .await?;
    let nodes = in_log.clone();
    let typed: Operation = Arc::new(move |lane, key| {
        let ask = nodes.0[lane as usize % 3]
            .ask(key.to_string(), Count::Read)
            .service("keeper")
            .deadline(DEADLINE);
        Box::pin(async move { Ok(ask.await.map(drop)?) })
    });
    let nodes = in_log.clone();
    let plain: Operation = Arc::new(move |lane, key| {
        let node = nodes.0[lane as usize % 3].clone();
        Box::pin(async move {
            Ok(node
                .call(Request::key(key.to_string(), "read").deadline(DEADLINE))
                .await
                .map(drop)?)
        })
    });
    let reads = [
        ("plain call", &plain, IN_FLIGHT),
        ("message to a Keeper", &typed, IN_FLIGHT),
        (
            "loaded entity",
            &in_log.operation(|| Count::Read),
            IN_FLIGHT,
        ),
    ];
    compare("reads of 1,000 keys", 1_000, &reads).await?;
    in_log.stop().await;
    Ok(())
}

fn resident_mib() -> Result<u64, BoxError> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .ok_or("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? >> 10)
}

async fn scale(postgres: &Postgres, keys: u64) -> Result<(), BoxError> {
    let nodes = Nodes::start(&postgres.url(), &postgres.dir.join("nodes")).await?;
    let (increment, part) = (nodes.operation(|| Count::Increment), keys / 5);
    for first in (0..keys).step_by(part as usize) {
        let rate = load(&increment, 512, move |n| (n < part).then_some(first + n)).await?;
        let counts = nodes.0.iter().filter_map(|node| node.status().entities);
        let loaded = counts
            .map(|counts| counts.loaded_bytes >> 20)
            .max()
            .unwrap_or(0);
        println!(
            "{:>8} keys: {rate:.0}/s, {loaded} MiB loaded on one node, {} MiB resident for all",
            first + part,
            resident_mib()?
        );
    }
    if keys > 1_000 {
        timers(&nodes, keys).await?;
    }
    // A follower's key, asked through the leader.
    let leader = nodes
        .0
        .iter()
        .position(|node| node.leader().as_ref() == Some(node.node_id()))
        .ok_or("no leader")?;
    let victim = &nodes.0[(leader + 1) % 3];
    let is_owned = |key: &u64| {
        victim
            .shard_of(key.to_string().as_bytes())
            .is_some_and(|shard| victim.guard(shard).is_some())
    };
    let key = (0..keys).find(is_owned).ok_or("the node owns nothing")?;
    victim.stop().await;
    let begun = Instant::now();
    assert_eq!(nodes.ask(leader as u64, key, || Count::Increment).await?, 2);
    println!(
        "{keys:>8} keys: first increment after a node's death in {:.0?}",
        begun.elapsed()
    );
    nodes.stop().await;
    Ok(())
}

async fn timers(nodes: &Arc<Nodes>, first_key: u64) -> Result<(), BoxError> {
    const TIMERS: u64 = 100_000;
    let due = SystemTime::now() + Duration::from_secs(20);
    load(
        &nodes.operation(move || Count::IncrementAt(due)),
        512,
        move |n| (n < TIMERS).then_some(first_key + n),
    )
    .await?;
    tokio::time::sleep(
        due.duration_since(SystemTime::now())
            .map_err(|_| "the timers were not set in time")?,
    )
    .await;
    let (begun, mut latencies) = (Instant::now(), Vec::new());
    while FIRED.load(Relaxed) < TIMERS && begun.elapsed() < DEADLINE {
        let sent = Instant::now();
        nodes.ask(0, u64::MAX, || Count::Increment).await?;
        latencies.push(sent.elapsed());
    }
    let took = begun.elapsed();
    for key in first_key..first_key + TIMERS {
        // A sample: each would be a load of its own.
        assert!(
            key % 100 != 0 || nodes.ask(key, key, || Count::Read).await? == 1,
            "the timer of {key} did not fire once"
        );
    }
    latencies.sort();
    let (fired, count) = (FIRED.load(Relaxed), latencies.len());
    println!(
        "{fired} timers fired in {took:.1?}; {count} increments meanwhile, median {:.0?}, slowest {:.0?}",
        latencies[count / 2],
        latencies[count - 1]
    );
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let start = || {
        let mut postgres = Postgres::create().ok_or("PostgreSQL is missing")?;
        postgres.start(&[]);
        Ok::<_, BoxError>(postgres)
    };
    if std::env::args().any(|argument| argument == "scale") {
        scale(&start()?, 1_000).await?;
        return scale(&start()?, 1_000_000).await;
    }
    let postgres = start()?;
    if !std::env::args().any(|argument| argument == "reads") {
        rates(&postgres).await?;
    }
    reads(&postgres.dir.join("reads")).await
}
