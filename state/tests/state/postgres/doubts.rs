//! Commits whose connection breaks (rule E5a).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use funk::transport::memory::MemoryNetwork;
use funk::typed::Message;
use funk_state::{Entities, Entity, EntityClient, Kind};
use serde::{Deserialize, Serialize};

use super::{Session, TIMEOUT, started};

const COMMIT: &str = "query LIKE '%funk_commit_%'";

/// How often a handler has got its entity. After a reset it would get it again, or the reply would come from a receipt.
static RUNS: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
struct Add;

impl Message for Add {
    type Reply = u64;
}

async fn add(mut counter: Entity<u64>, _: Add) -> u64 {
    RUNS.fetch_add(1, Relaxed);
    *counter += 1;
    *counter
}

#[tokio::test]
async fn e5a_the_fence_tells_whether_postgres_has_applied_a_batch() {
    let Some(postgres) = started() else { return };
    let entities = Entities::builder().kind(Kind::new("counter").on(add));
    let entities = entities.store_url(&postgres.url()).unwrap().build();
    let builder = funk::Cluster::builder("test", "n1")
        .transport(MemoryNetwork::new().transport())
        .bootstrap_expect(1)
        .storage(funk::Storage::memory())
        .shards(1);
    let client = EntityClient::from(entities.install(builder).start().await.unwrap());
    let add = || tokio::spawn(client.ask("k", Add).deadline(TIMEOUT).into_future());
    while add().await.unwrap().is_err() {}
    let (admin, blocker) = (
        Session::new(&postgres.url()).await,
        Session::new(&postgres.url()).await,
    );
    let sequence = async || {
        let sequence = admin.run("SELECT sequence FROM funk_fence WHERE shard = 0");
        sequence.await.parse::<u64>().unwrap()
    };
    let terminate = async |condition: &str| {
        admin.await_backends(1, condition).await;
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND";
        admin.run(&format!("{sql} {condition}")).await;
    };
    let replicate_to = async |standby: &str| {
        let sql = format!("ALTER SYSTEM SET synchronous_standby_names = '{standby}'");
        admin.run(&sql).await;
        admin.run("SELECT pg_reload_conf()").await;
    };
    let (before, runs) = (sequence().await, RUNS.load(Relaxed));

    // The first copy is rolled back.
    blocker
        .run("BEGIN; SELECT FROM funk_fence FOR UPDATE")
        .await;
    let request = add();
    terminate(&format!("wait_event_type = 'Lock' AND {COMMIT}")).await;
    blocker.run("COMMIT").await;
    assert_eq!(request.await.unwrap(), Ok(2));

    // The first copy is committed, but it is not acknowledged while the standby is missing.
    replicate_to("missing").await;
    admin.await_backends(1, "wait_event = 'SyncRep'").await;
    let request = add();
    terminate(&format!("wait_event = 'SyncRep' AND {COMMIT}")).await;
    let confirms = "wait_event = 'SyncRep' AND query LIKE '%funk_fence AS f SELECT%'";
    admin.await_backends(1, confirms).await;
    assert!(!request.is_finished());
    replicate_to("").await;
    assert_eq!(request.await.unwrap(), Ok(3));
    assert_eq!(sequence().await, before + 2, "the shard was not reset");
    assert_eq!(RUNS.load(Relaxed), runs + 2);
}
