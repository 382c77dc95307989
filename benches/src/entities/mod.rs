//! What entities cost, beside a transaction in PostgreSQL and beside a plain call.

mod archive;
mod counts;
mod indexes;
mod keyed;
mod listing;
mod nodes;
mod proxies;
mod rooms;
mod scale;
mod transfers;
mod waiting;
mod workflows;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use funk::transport::BoxFuture;
use funk::{Cluster, Request};

use crate::Failure;
use crate::compare::{Bench, Table};
pub(crate) use counts::run_counts;
use funk_harness::postgres_server::Postgres;
pub(crate) use indexes::run_indexes;
pub(crate) use keyed::run_keyed;
pub(crate) use listing::run_listing;
use nodes::{Count, DEADLINE, Nodes, Operation, load};
pub(crate) use proxies::run_node;
pub(crate) use waiting::run_waiting_jobs;
pub(crate) use workflows::run_workflows;

const IN_FLIGHT: u64 = 64;
const KEYS: u64 = 1_000;

/// The time per operation, on random keys.
async fn turn(
    operation: &Operation,
    lanes: u64,
    keys: u64,
    duration: Duration,
) -> Result<Duration, Failure> {
    let end = Instant::now() + duration;
    let key = move |n: u64| {
        (Instant::now() < end).then(|| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()) % keys)
    };
    Ok(Duration::from_secs_f64(
        1.0 / load(operation, lanes, key).await?,
    ))
}

/// `SELECT FOR UPDATE` and `UPDATE` in a transaction, with prepared statements and a connection for each lane.
async fn transactions(url: &str) -> Result<Operation, Failure> {
    let mut lanes = Vec::new();
    for lane in 0..IN_FLIGHT {
        let client = transfers::connect(url).await?;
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

async fn increments(bench: &mut Bench, postgres: &Postgres) -> Result<(), Failure> {
    let (turns, duration) = (5, Duration::from_secs(1));
    let rival = transactions(&postgres.url()).await?;
    for (name, store) in [("the log", "log"), ("PostgreSQL", &postgres.url())] {
        let nodes = Nodes::start(store, &postgres.dir.join(name)).await?;
        let increment = nodes.operation(|| Count::Increment);
        for (what, keys) in [("1,000 keys", KEYS), ("one key", 1)] {
            // Fewer connections contend less.
            for (rivals, lanes) in [
                ("transactions on 64 connections", IN_FLIGHT),
                ("transactions on 8 connections", 8),
            ] {
                let ours = async || turn(&increment, IN_FLIGHT, keys, duration).await;
                let theirs = async || turn(&rival, lanes, keys, duration).await;
                bench
                    .compare(
                        format!("increments of {what} in {name}"),
                        turns,
                        ours,
                        rivals,
                        theirs,
                    )
                    .await?;
            }
        }
        nodes.stop().await;
    }
    Ok(())
}

async fn reads(bench: &mut Bench, dir: &Path) -> Result<(), Failure> {
    let (turns, duration) = (25, Duration::from_millis(200));
    let in_log = Nodes::start("log", dir).await?;
    load(&in_log.operation(|| Count::Increment), IN_FLIGHT, |n| {
        (n < KEYS).then_some(n)
    })
    .await?;
    let owner = |key: u64| {
        let owns = |node: &Cluster| {
            node.shard_of(key.to_string().as_bytes())
                .and_then(|shard| node.guard(shard))
                .is_some()
        };
        in_log
            .clusters
            .iter()
            .position(owns)
            .ok_or("a shard is not served")
    };
    let owners: Arc<[usize]> = (0..KEYS).map(owner).collect::<Result<_, _>>()?;
    for (how, is_remote) in [("over one hop", true), ("on any node", false)] {
        let operation = |call: fn(
            &Nodes,
            usize,
            u64,
        ) -> BoxFuture<'static, Result<(), Failure>>|
         -> Operation {
            let (nodes, owners) = (in_log.clone(), owners.clone());
            Arc::new(move |lane, key| {
                let node = if is_remote {
                    owners[key as usize] + 1 + lane as usize % 2
                } else {
                    lane as usize
                };
                call(&nodes, node % 3, key)
            })
        };
        let plain = operation(|nodes, node, key| {
            let (node, request) = (
                nodes.clusters[node].clone(),
                Request::key(key.to_string(), "read"),
            );
            Box::pin(async move { Ok(node.call(request.deadline(DEADLINE)).await.map(drop)?) })
        });
        let entity = operation(|nodes, node, key| {
            let ask = nodes.clients[node].ask(key.to_string(), Count::Read);
            Box::pin(async move { Ok(ask.deadline(DEADLINE).await.map(drop)?) })
        });
        let ours = async || turn(&entity, IN_FLIGHT, KEYS, duration).await;
        let theirs = async || turn(&plain, IN_FLIGHT, KEYS, duration).await;
        let what = format!("reads of loaded entities, {how}");
        bench
            .compare(what, turns, ours, "plain calls", theirs)
            .await?;
    }
    in_log.stop().await;
    Ok(())
}

fn start_postgres() -> Result<Postgres, Failure> {
    let mut postgres = Postgres::create().ok_or("PostgreSQL is missing; install it")?;
    postgres.start(&[]);
    Ok(postgres)
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group_of_rates("Entities");
    let postgres = start_postgres()?;
    if bench.wants("increments of 1,000 keys, of one key in the log, in PostgreSQL, transactions on 64 connections, 8") {
        increments(bench, &postgres).await?;
    }
    if bench.wants("increments in the log, in PostgreSQL, with the feed and an archiver") {
        archive::run(bench).await?;
    }
    reads(bench, &postgres.dir.join("reads")).await
}

pub(crate) async fn run_at_scale() -> Result<(), Failure> {
    scale::run(&start_postgres()?, KEYS).await?;
    scale::run(&start_postgres()?, 1_000_000).await
}

pub(crate) async fn run_collections(bench: &mut Bench) -> Result<(), Failure> {
    bench.group_of_rates("Collections and messages");
    let (postgres, divisor) = (start_postgres()?, if bench.is_quick() { 50 } else { 1 });
    let (url, mut rows) = (postgres.url(), Vec::new());
    let outbox = transfers::Outbox::create(&url).await?;
    for (name, store, entries) in [
        ("PostgreSQL", url.as_str(), 1_000_000),
        ("the log", "log", 100_000),
    ] {
        let nodes = Nodes::start(store, &postgres.dir.join(name)).await?;
        // First, because memory that was freed earlier would hide their growth.
        if store == url && bench.wants("memory") {
            rows.push(rooms::subscribers(&nodes).await?);
            rows.push(rooms::large_entity(&nodes, &url, 2_000 / divisor).await?);
            transfers::connect(&url)
                .await?
                .batch_execute("CHECKPOINT")
                .await?;
        }
        transfers::run(bench, &nodes, name, &outbox).await?;
        if bench.wants("appends, reads of the last 50 entries") {
            rooms::long_log(bench, &nodes, name, entries / divisor).await?;
        }
        nodes.stop().await;
    }
    if bench.wants("subscribers over HTTP") {
        rows.push(proxies::subscribers(bench, 10_000 / divisor).await?);
    }
    bench.table(Table {
        title: "Large entities and many subscribers",
        about: "Three nodes on PostgreSQL in one process, or three proxies on the log. *Memory* is the growth of their resident size.",
        head: &["what", "memory", "time"],
        rows,
    });
    Ok(())
}
