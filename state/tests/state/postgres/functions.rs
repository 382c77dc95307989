//! The functions with fixed plans, and the store without them.

use funk_state::store::Scan;

use super::*;
use crate::postgres_server::PASSWORD;

const FUNCTIONS: &str = "FROM pg_proc WHERE proname ~ '^funk_(commit|load|scan)_'";

/// Calls each function but that of the feed. The key must be `k` or `l`.
async fn use_functions(store: &PostgresStore, epoch: u64, key: &'static str) {
    put(store, epoch, key.as_bytes(), b"v").await;
    assert_eq!(get(store, key).await, Ok(Some("v".into())));
    let mut scan = Scan::new(SHARD, "k".into().."z".into(), 1);
    assert_eq!(store.scan(&[scan.clone()]).await.unwrap()[0].rows[0].0, key);
    scan.is_reverse = true;
    assert_eq!(store.scan(&[scan]).await.unwrap()[0].rows.len(), 1);
    let deletion = Change::new(key.into(), None, None);
    let batch = Batch::new(SHARD, Fence::new(Epoch(epoch), 1), vec![deletion]);
    assert_eq!(store.commit(&[batch]).await, Ok(vec![true]));
    assert_eq!(get(store, key).await, Ok(None));
}

/// Closes a store, and waits until its sessions have reported their statistics.
async fn close(store: PostgresStore, admin: &Session) {
    drop(store);
    admin.await_backends(0, "application_name = 'funk'").await;
}

#[tokio::test]
async fn a_plan_for_tiny_tables_reads_little_of_large_ones() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    postgres.start(&["--autovacuum=off"]);
    let admin = Session::new(&postgres.url()).await;
    let store = open(&postgres.url()).await.unwrap();
    put(&store, 1, b"a", b"v").await;
    admin.run("VACUUM ANALYZE funk_state, funk_fence").await;
    use_functions(&store, 2, "k").await;
    admin.run("INSERT INTO funk_state SELECT n % 4, ('m' || n)::bytea, 'v' FROM generate_series(1, 8000) n").await;
    admin
        .run("INSERT INTO funk_fence SELECT generate_series(4, 4000), 1, 0")
        .await;
    use_functions(&store, 3, "l").await;
    close(store, &admin).await;
    let read = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_user_tables";
    let read: u64 = admin.run(read).await.parse().unwrap();
    assert!((10..200).contains(&read), "{read} rows were read");
}

#[tokio::test]
async fn a_role_that_may_only_change_data_uses_the_functions_while_they_exist() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    postgres.start(&["--track_functions=pl"]);
    let (url, admin) = (postgres.url(), Session::new(&postgres.url()).await);
    drop(open(&url).await.unwrap());
    admin
        .run(&format!(
            "REVOKE CREATE ON SCHEMA public FROM PUBLIC; CREATE USER app PASSWORD '{PASSWORD}'; CREATE USER stranger;
            GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app"
        ))
        .await;
    let as_app = url.replace("funk:", "app:");
    let calls_after = async |epoch| {
        let store = open(&as_app).await.unwrap();
        use_functions(&store, epoch, "k").await;
        close(store, &admin).await;
        admin
            .run("SELECT sum(calls) FROM pg_stat_user_functions")
            .await
    };
    assert_eq!(calls_after(1).await, "6");

    let running = open(&as_app).await.unwrap();
    let load = admin
        .run(&format!("SELECT proname {FUNCTIONS} AND proname ~ 'load'"))
        .await;
    admin.run(&format!("DROP FUNCTION {load}")).await;
    assert!(get(&running, "k").await.is_err());
    use_functions(&running, 2, "k").await;
    drop(running);

    drop(open(&url).await.unwrap());
    assert_eq!(calls_after(3).await, "10");
    admin
        .run(&format!("ALTER FUNCTION {load} OWNER TO stranger"))
        .await;
    assert_eq!(
        calls_after(4).await,
        "10",
        "another role could change what the function does"
    );
}

#[tokio::test]
async fn a_renamed_schema_does_not_use_the_tables_of_its_successor() {
    let Some(postgres) = started() else { return };
    let (url, admin) = (postgres.url(), Session::new(&postgres.url()).await);
    put(&open(&url).await.unwrap(), 1, b"k", b"old").await;
    admin
        .run("ALTER SCHEMA public RENAME TO old; CREATE SCHEMA public")
        .await;
    put(&open(&url).await.unwrap(), 1, b"k", b"new").await;
    let old = open(&format!("{url}?schema=old")).await.unwrap();
    assert_eq!(get(&old, "k").await, Ok(Some("old".into())));
}

#[tokio::test]
async fn postgres_conforms_without_functions() {
    let Some(postgres) = started() else { return };
    let (url, admin) = (postgres.url(), Session::new(&postgres.url()).await);
    admin
        .run(&format!(
            "CREATE USER app PASSWORD '{PASSWORD}'; GRANT CREATE ON SCHEMA public TO app; REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC"
        ))
        .await;
    conformance::check(&PostgresStore::new(&url.replace("funk:", "app:")).unwrap()).await;
    assert_eq!(
        admin.run(&format!("SELECT count(*) {FUNCTIONS}")).await,
        "0"
    );
}
