//! Transfers by durable messages, beside an outbox table. A turn ends when the last credit is durable.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use funk::typed::Message;
use funk_state::{Entity, Kind};
use futures_util::future::{try_join, try_join_all};
use serde::{Deserialize, Serialize};
use tokio_postgres::{Client, Statement};

use super::nodes::{DEADLINE, Nodes, Operation, load};
use super::{IN_FLIGHT, KEYS};
use crate::Failure;
use crate::compare::Bench;

const WORKERS: u64 = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const TABLES: &str = "
    CREATE TABLE accounts (key bigint PRIMARY KEY, balance bigint);
    INSERT INTO accounts SELECT generate_series(0, 999), 0;
    CREATE TABLE outbox (id bigserial PRIMARY KEY, receiver bigint)";
const DEBIT: &str = "WITH debit AS (UPDATE accounts SET balance = balance - 1 WHERE key = $1) INSERT INTO outbox (receiver) VALUES ($2)";
const CREDIT: &str = "
    WITH taken AS (DELETE FROM outbox WHERE id = (SELECT id FROM outbox ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING receiver)
    UPDATE accounts SET balance = balance + 1 FROM taken WHERE key = receiver";

static CREDITS: AtomicU64 = AtomicU64::new(0);
static LAST_CREDITED: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
enum Payment {
    Debit { to: u64 },
    Credit { to: u64 },
    Check,
}

impl Message for Payment {
    type Reply = i64;
}

pub(super) fn kind() -> Kind<i64> {
    Kind::new("account").on(async |mut account: Entity<i64>, payment| {
        match payment {
            Payment::Debit { to } => {
                *account -= 1;
                account.send(to.to_string(), Payment::Credit { to });
            }
            Payment::Credit { to } => {
                *account += 1;
                LAST_CREDITED.store(to, Relaxed);
                CREDITS.fetch_add(1, Relaxed);
            }
            Payment::Check => {}
        }
        *account
    })
}

pub(super) async fn connect(url: &str) -> Result<Client, Failure> {
    let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

fn accounts(transfer: u64) -> [u64; 2] {
    let hash = xxhash_rust::xxh3::xxh3_64(&transfer.to_le_bytes());
    [hash % KEYS, hash / KEYS % KEYS]
}

/// Each debit and each credit is one prepared statement.
pub(super) struct Outbox {
    debit: Operation,
    workers: Vec<(Client, Statement)>,
}

impl Outbox {
    pub(super) async fn create(url: &str) -> Result<Self, Failure> {
        connect(url).await?.batch_execute(TABLES).await?;
        let prepare = async |sql| {
            let client = connect(url).await?;
            let statement = client.prepare(sql).await?;
            Ok::<_, Failure>((client, statement))
        };
        let lanes = Arc::new(try_join_all((0..IN_FLIGHT).map(|_| prepare(DEBIT))).await?);
        let debit: Operation = Arc::new(move |lane, transfer| {
            let (lanes, [from, to]) = (lanes.clone(), accounts(transfer).map(|key| key as i64));
            Box::pin(async move {
                let (client, debit) = &lanes[lane as usize];
                Ok(client.execute(debit, &[&from, &to]).await.map(drop)?)
            })
        });
        Ok(Self {
            debit,
            workers: try_join_all((0..WORKERS).map(|_| prepare(CREDIT))).await?,
        })
    }

    async fn credit(&self, count: u64) -> Result<(), Failure> {
        let workers = self.workers.iter().map(async |(client, credit)| {
            while CREDITS.load(Relaxed) < count {
                match client.execute(credit, &[]).await? {
                    0 => tokio::time::sleep(POLL_INTERVAL).await,
                    rows => _ = CREDITS.fetch_add(rows, Relaxed),
                }
            }
            Ok(())
        });
        try_join_all(workers).await.map(drop)
    }
}

async fn turn(
    count: u64,
    debit: &Operation,
    credited: impl Future<Output = Result<(), Failure>>,
) -> Result<Duration, Failure> {
    CREDITS.store(0, Relaxed);
    let (begun, debits) = (
        Instant::now(),
        load(debit, IN_FLIGHT, move |n| (n < count).then_some(n)),
    );
    tokio::time::timeout(DEADLINE, try_join(debits, credited)).await??;
    Ok(begun.elapsed() / count as u32)
}

pub(super) async fn run(
    bench: &mut Bench,
    nodes: &Nodes,
    store: &str,
    outbox: &Outbox,
) -> Result<(), Failure> {
    let (count, clients) = (
        if bench.is_quick() { 200 } else { 4_000 },
        nodes.clients.clone(),
    );
    let debit: Operation = Arc::new(move |lane, transfer| {
        let [from, to] = accounts(transfer);
        let ask = clients[lane as usize % 3].ask(from.to_string(), Payment::Debit { to });
        Box::pin(async move { Ok(ask.deadline(DEADLINE).await.map(drop)?) })
    });
    let credited = async || {
        while CREDITS.load(Relaxed) < count {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // A read waits until what it has seen is durable.
        Ok(nodes.clients[0]
            .ask(LAST_CREDITED.load(Relaxed).to_string(), Payment::Check)
            .await
            .map(drop)?)
    };
    let ours = async || turn(count, &debit, credited()).await;
    let theirs = async || {
        outbox.workers[0].0.batch_execute("TRUNCATE outbox").await?;
        turn(count, &outbox.debit, outbox.credit(count)).await
    };
    let what = format!("transfers by `send` in {store}, 64 in flight, until applied");
    bench
        .compare(
            what,
            3,
            ours,
            "an outbox table with 8 `SKIP LOCKED` workers",
            theirs,
        )
        .await?;
    check_totals(nodes, outbox).await
}

/// Each debit has had one credit.
async fn check_totals(nodes: &Nodes, outbox: &Outbox) -> Result<(), Failure> {
    let mut ours = 0;
    for key in 0..KEYS {
        ours += nodes.clients[0]
            .ask(key.to_string(), Payment::Check)
            .await?;
    }
    let total = outbox.workers[0]
        .0
        .query_one("SELECT sum(balance)::bigint FROM accounts", &[]);
    match (ours, total.await?.get::<_, i64>(0)) {
        (0, 0) => Ok(()),
        totals => Err(format!("the balances add up to {totals:?}, not to zero").into()),
    }
}
