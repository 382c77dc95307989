//! The PostgreSQL store against a real server.

mod certificates;
mod connecting;
mod doubts;
mod feed;
mod functions;
mod remote;
mod sessions;
mod tables;

use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use funk::{Epoch, ShardId};
use funk_state::store::{Batch, Change, Fence, PostgresStore, Store, StoreError, conformance};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::postgres_server::{Postgres, TIMEOUT, find};

const SHARD: ShardId = ShardId(1);

async fn open(url: &str) -> Result<PostgresStore, String> {
    let store = PostgresStore::new(url).map_err(|error| error.to_string())?;
    store
        .open("test", 4)
        .await
        .map_err(|error| error.to_string())?;
    Ok(store)
}

async fn claim(store: &PostgresStore, epoch: u64) -> Result<bool, StoreError> {
    Ok(store.claim(&[(SHARD, Fence::new(Epoch(epoch), 0))]).await?[0])
}

/// Claims the shard and commits one value.
async fn put(store: &PostgresStore, epoch: u64, key: &[u8], value: &[u8]) {
    assert_eq!(claim(store, epoch).await, Ok(true));
    let change = Change::new(key.to_vec().into(), Some(value.to_vec().into()), None);
    let batch = Batch::new(SHARD, Fence::new(Epoch(epoch), 0), vec![change]);
    assert_eq!(store.commit(&[batch]).await, Ok(vec![true]));
}

async fn get(store: &PostgresStore, key: &'static str) -> Result<Option<Bytes>, StoreError> {
    Ok(store.load(&[(SHARD, key.into())]).await?.remove(0))
}

/// A session of an administrator or of another application.
struct Session(Client);

impl Session {
    async fn new(url: &str) -> Self {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        Self(client)
    }

    /// Returns the rows as `psql -At` prints them.
    async fn run(&self, sql: &str) -> String {
        let messages = self.0.simple_query(sql).await.expect(sql);
        let rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(
                (0..row.len())
                    .map(|at| row.get(at).unwrap_or(""))
                    .collect::<Vec<_>>()
                    .join("|"),
            ),
            _ => None,
        });
        rows.collect::<Vec<_>>().join("\n")
    }

    /// Waits until `count` rows of `pg_stat_activity` meet the condition.
    async fn await_backends(&self, count: usize, condition: &str) {
        let sql = format!(
            "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND {condition}"
        );
        let poll = async {
            while self.run(&sql).await.lines().count() != count {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, poll).await.expect(condition);
    }
}

/// Runs psql and the store as processes with the same URL and environment, at home in the server's folder. Returns whether psql has
/// connected, and the store's result.
fn connect_both(postgres: &Postgres, url: &str, variables: &str) -> (bool, Result<(), String>) {
    let run = |command: &mut Command| {
        let variables = variables
            .split_whitespace()
            .map(|pair| pair.split_once('=').unwrap());
        command
            .current_dir(&postgres.dir)
            .env_clear()
            .env("HOME", &postgres.dir)
            .env("PGCONNECT_TIMEOUT", "60");
        command
            .env(CHILD_URL, url)
            .envs(variables)
            .output()
            .unwrap()
    };
    let psql = run(Command::new(find("psql").unwrap()).args(["-Xwc", "", url]));
    let test = std::thread::current().name().unwrap().to_owned();
    let store = run(Command::new(std::env::current_exe().unwrap()).args([
        "--exact",
        "--include-ignored",
        "--nocapture",
        &test,
    ]));
    let said = String::from_utf8_lossy(&store.stderr);
    (
        psql.status.success(),
        if said == "opened" {
            Ok(())
        } else {
            Err(said.into_owned())
        },
    )
}

/// The store must connect exactly if psql does. `rejection` is part of the expected error.
fn assert_like_psql(postgres: &Postgres, url: &str, variables: &str, rejection: Option<&str>) {
    let (psql, store) = connect_both(postgres, url, variables);
    assert_eq!(psql, rejection.is_none(), "psql: {variables} {url}");
    match (store, rejection) {
        (Ok(()), None) => {}
        (Err(error), Some(reason)) if error.contains(reason) => {}
        other => panic!("{variables} {url}: {other:?}"),
    }
}

const CHILD_URL: &str = "FUNK_TEST_URL";

/// Creates a server. If this process was started by [`connect_both`], it opens the store instead, and ends the test.
async fn created_unless_child() -> Option<Postgres> {
    let Ok(url) = std::env::var(CHILD_URL) else {
        return Postgres::create();
    };
    eprint!("{}", open(&url).await.err().as_deref().unwrap_or("opened"));
    None
}

fn started() -> Option<Postgres> {
    let mut postgres = Postgres::create()?;
    postgres.start(&[]);
    Some(postgres)
}

#[tokio::test]
async fn postgres_conforms() {
    let Some(postgres) = started() else { return };
    conformance::check(&PostgresStore::new(&postgres.url()).unwrap()).await;
}

#[tokio::test]
async fn postgres_conforms_through_pgbouncer() {
    let Some(mut postgres) = started() else {
        return;
    };
    let Some(url) = postgres.start_bouncer() else {
        return;
    };
    conformance::check(&PostgresStore::new(&url).unwrap()).await;
}
