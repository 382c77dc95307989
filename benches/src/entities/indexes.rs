//! What a page of an index costs as the entities grow, and what an index adds to a write.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::typed::Message;
use funk_harness::postgres_server::Postgres;
use funk_state::{EntitiesBuilder, Entity, Index, Kind};
use serde::{Deserialize, Serialize};

use super::nodes::{Count, DEADLINE, Nodes, Operation, load};
use super::transfers::connect;
use super::{IN_FLIGHT, KEYS, start_postgres, turn};
use crate::Failure;
use crate::compare::Bench;

const BY_STATUS: Index = Index::new("order", "status");
const STATUSES: u64 = 10;
const PAGE_SIZE: usize = 50;
const FILL_IN_FLIGHT: u64 = 512;
const ROWS_PER_INSERT: usize = 20_000;

#[derive(Default, Serialize, Deserialize)]
struct Order {
    status: u64,
    visits: u64,
}

/// The same without an index.
#[derive(Default, Serialize, Deserialize)]
struct PlainOrder(Order);

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Edit {
    SetStatus(u64),
    NextStatus,
    Visit,
}

impl Message for Edit {
    type Reply = ();
}

#[derive(Serialize, Deserialize)]
struct PlainEdit(Edit);

impl Message for PlainEdit {
    type Reply = ();
}

impl Order {
    fn apply(&mut self, edit: Edit) {
        match edit {
            Edit::SetStatus(status) => self.status = status,
            Edit::NextStatus => self.status = (self.status + 1) % STATUSES,
            Edit::Visit => self.visits += 1,
        }
    }
}

fn add_kinds(entities: EntitiesBuilder) -> EntitiesBuilder {
    let indexed = Kind::<Order>::new("order")
        .on(async |mut order: Entity<Order>, edit: Edit| order.apply(edit))
        .index(BY_STATUS, |order| [order.status]);
    let plain = Kind::new("plain")
        .on(async |mut order: Entity<PlainOrder>, PlainEdit(edit)| order.0.apply(edit));
    entities.kind(indexed).kind(plain)
}

fn name(key: u64) -> String {
    format!("{key:08}")
}

fn edits<M: Message>(
    nodes: &Arc<Nodes>,
    message: impl Fn(u64) -> M + Copy + Send + Sync + 'static,
) -> Operation {
    let nodes = nodes.clone();
    Arc::new(move |lane, key| {
        let nodes = nodes.clone();
        Box::pin(async move {
            nodes
                .ask_key(lane, name(key), || message(key))
                .await
                .map(drop)
        })
    })
}

/// Three nodes with so many orders, and an index that is ready.
async fn start(postgres: &Postgres, is_log: bool, orders: u64) -> Result<Arc<Nodes>, Failure> {
    let url = postgres.url();
    let store = if is_log { "log" } else { &url };
    let nodes = Nodes::start_with(store, &postgres.dir.join("nodes"), add_kinds).await?;
    nodes.clients[0].find(BY_STATUS).wait(DEADLINE).await?;
    let written = if is_log { orders } else { KEYS };
    let create = edits(&nodes, |key| Edit::SetStatus(key % STATUSES));
    load(&create, FILL_IN_FLIGHT, move |n| (n < written).then_some(n)).await?;
    if !is_log {
        copy_orders(&nodes, &url, orders).await?;
    }
    Ok(nodes)
}

/// Requests would take many minutes. So this copies the record and the index row of one order of each status, whose keys end with the order's.
async fn copy_orders(nodes: &Nodes, url: &str, orders: u64) -> Result<(), Failure> {
    const FIND: &str = "
        SELECT substring(key FOR length(key) - length($1::bytea)), value FROM funk_state
        WHERE substring(key FROM length(key) - length($1::bytea) + 1) = $1 AND substring(key FOR 1) IN ('\\x00', '\\x09') ORDER BY key";
    const COPY: &str = "
        INSERT INTO funk_state (shard, key, value)
        SELECT shard, $3::bytea || key, $4::bytea FROM unnest($1::int[], $2::bytea[]) AS new (shard, key)
        UNION ALL SELECT 0, $5::bytea || key, $6::bytea FROM unnest($2::bytea[]) AS key";
    let (database, mut originals) = (connect(url).await?, Vec::new());
    for status in 0..STATUSES {
        let rows = database.query(FIND, &[&name(status).as_bytes()]).await?;
        let [record, term] = &rows[..] else {
            return Err("an order is no longer stored as one record and one row".into());
        };
        let parts: [Vec<u8>; 4] = [record.get(0), record.get(1), term.get(0), term.get(1)];
        originals.push(parts);
    }
    for (status, [record, state, term, flag]) in (0..).zip(&originals) {
        let keys = (KEYS..orders).filter(|key| key % STATUSES == status);
        let keys = Vec::from_iter(keys.map(|key| name(key).into_bytes()));
        for keys in keys.chunks(ROWS_PER_INSERT) {
            let shard = |key: &Vec<u8>| Some(nodes.clusters[0].shard_of(key)?.0 as i32);
            let shards: Option<Vec<_>> = keys.iter().map(shard).collect();
            let shards = shards.ok_or("there is no shard map")?;
            database
                .execute(COPY, &[&shards, &keys, record, state, term, flag])
                .await?;
        }
    }
    // Otherwise the server would do both during the measurement.
    database.batch_execute("VACUUM ANALYZE").await?;
    Ok(database.batch_execute("CHECKPOINT").await?)
}

/// Reads one page after another, and starts again after the last. Each must be full.
fn pages(nodes: &Arc<Nodes>, has_states: bool) -> Operation {
    let (nodes, cursor) = (nodes.clone(), Arc::new(Mutex::new(None)));
    Arc::new(move |_, node| {
        let cursor = cursor.clone();
        let next = cursor.lock().expect("no holder panics").take();
        let query = nodes.clients[node as usize].find(BY_STATUS);
        let query = query.limit(PAGE_SIZE).cursor(next);
        Box::pin(async move {
            let (count, next) = if has_states {
                let page = query.states::<Order>().await?;
                (page.entries.len(), page.next)
            } else {
                let page = query.await?;
                (page.entries.len(), page.next)
            };
            *cursor.lock().expect("no holder panics") = next;
            let short = || format!("a page has {count} orders").into();
            (count == PAGE_SIZE).then_some(()).ok_or_else(short)
        })
    })
}

/// Each node asks for pages, and for a loaded entity that another node owns.
async fn compare_with_read(
    bench: &mut Bench,
    nodes: &Arc<Nodes>,
    store: &str,
) -> Result<(), Failure> {
    let remote_key = |node: &funk::Cluster| {
        let is_remote = |key: &String| {
            node.shard_of(key.as_bytes())
                .is_some_and(|shard| node.guard(shard).is_none())
        };
        (0..KEYS)
            .map(name)
            .find(is_remote)
            .ok_or("one node has all keys")
    };
    let keys: Vec<_> = nodes
        .clusters
        .iter()
        .map(remote_key)
        .collect::<Result<_, _>>()?;
    let clients = nodes.clients.clone();
    let read: Operation = Arc::new(move |_, node| {
        let ask = clients[node as usize].ask(keys[node as usize].clone(), Count::Read);
        Box::pin(async move { Ok(ask.deadline(DEADLINE).await.map(drop)?) })
    });
    let (page, duration) = (pages(nodes, false), Duration::from_millis(100));
    let ours = async || turn(&page, 1, 3, duration).await;
    let theirs = async || turn(&read, 1, 3, duration).await;
    let what = format!("a page of 50 keys from {store}, one at a time");
    bench
        .compare(what, 21, ours, "a forwarded read", theirs)
        .await
}

async fn compare_writes(bench: &mut Bench, nodes: &Arc<Nodes>, store: &str) -> Result<(), Failure> {
    let duration = Duration::from_millis(400);
    for (what, edit) in [("one term", Edit::NextStatus), ("no term", Edit::Visit)] {
        let indexed = edits(nodes, move |_| edit);
        let plain = edits(nodes, move |_| PlainEdit(edit));
        load(&plain, IN_FLIGHT, |n| (n < KEYS).then_some(n)).await?;
        let ours = async || turn(&indexed, IN_FLIGHT, KEYS, duration).await;
        let theirs = async || turn(&plain, IN_FLIGHT, KEYS, duration).await;
        let what = format!("writes that change {what}, in {store}");
        bench
            .compare(what, 15, ours, "without an index", theirs)
            .await?;
    }
    Ok(())
}

pub(crate) async fn run_indexes(bench: &mut Bench) -> Result<(), Failure> {
    bench.group_of_rates("Indexes");
    let (divisor, duration) = (
        if bench.is_quick() { 50 } else { 1 },
        Duration::from_millis(100),
    );
    for (store, is_log, orders) in [("PostgreSQL", false, 1_000_000), ("the log", true, 100_000)] {
        // Each cluster has a server of its own, so that the small one has a small table.
        let (small, large, orders) = (start_postgres()?, start_postgres()?, orders / divisor);
        let few = start(&small, is_log, KEYS).await?;
        compare_writes(bench, &few, store).await?;
        compare_with_read(bench, &few, store).await?;
        if bench.wants("pages of 50 keys, states") {
            let many = start(&large, is_log, orders).await?;
            for (what, has_states) in [("keys", false), ("states", true)] {
                let [ours, theirs] = [&many, &few].map(|nodes| pages(nodes, has_states));
                // The key of a turn chooses the node.
                let ours = async || turn(&ours, 1, 3, duration).await;
                let theirs = async || turn(&theirs, 1, 3, duration).await;
                let what = format!(
                    "pages of 50 {what}, one at a time, among {orders} entities in {store}"
                );
                bench.compare(what, 21, ours, "among 1,000", theirs).await?;
            }
            many.stop().await;
        }
        few.stop().await;
    }
    Ok(())
}
