//! The feed in a real database (rules H1, H2, H11, H12 and A6).

use funk::Cluster;
use funk::transport::memory::MemoryNetwork;
use funk_state::EntityClient;
use funk_state::feed::{Changes, Event, FeedError, Gap, Start};
use futures_util::future::{join, join_all};

use super::*;
use crate::counter::{Counter, Run, Step};
use crate::postgres_server::PASSWORD;
use crate::world::{counters, until};

async fn start_node(url: &str) -> (Cluster, EntityClient) {
    let entities = counters().store_url(url).unwrap().feed(1 << 20).build();
    let node = Cluster::builder("test", "n1")
        .transport(MemoryNetwork::new().transport())
        .bootstrap_expect(1)
        .storage(funk::Storage::memory())
        .shards(4);
    let cluster = entities.install(node).start().await.unwrap();
    let client = EntityClient::from(cluster.clone());
    let has_begun = until(async || client.feed_status().await.is_ok());
    tokio::time::timeout(TIMEOUT, has_begun).await.unwrap();
    (cluster, client)
}

async fn add(client: &EntityClient, key: &'static str) {
    client
        .ask(key, Run(vec![Step::Add]))
        .deadline(TIMEOUT)
        .await
        .unwrap()
        .unwrap();
}

/// Reads to the end, and returns each change as its key and value.
async fn read(reader: &mut Changes) -> Vec<String> {
    let mut values = Vec::new();
    loop {
        let page = reader.next_page().await.unwrap();
        for change in page.changes {
            let Event::Value(Some(value)) = change.event else {
                panic!("{change:?}")
            };
            values.push(format!(
                "{}{}",
                change.key.escape_ascii(),
                value.parse::<Counter>().unwrap().value
            ));
        }
        if page.is_current {
            return values;
        }
    }
}

/// Stands for the commit of another node. It repeats the first record.
const REPEAT_FIRST: &str = "INSERT INTO funk_feed (checksum, time_ms, frames) SELECT checksum, time_ms, frames FROM funk_feed WHERE start = 0";

/// Writes and reads in turns. A reader that follows the feed looks at it before each read, which raises the floor (rule H12).
async fn add_and_read(client: &EntityClient, reader: &mut Changes, key: &'static str, times: u32) {
    for value in 1..=times {
        add(client, key).await;
        assert_eq!(read(reader).await, [format!("{key}{value}")]);
    }
}

#[tokio::test]
async fn h2_a_record_that_commits_late_is_neither_lost_nor_in_the_way() {
    let Some(postgres) = started() else { return };
    let (cluster, client) = start_node(&postgres.url()).await;
    let mut reader = client.changes(Start::Oldest).follow();
    add_and_read(&client, &mut reader, "a", 1).await;
    let slow = Session::new(&postgres.url()).await;
    slow.run(&format!("BEGIN; {REPEAT_FIRST}")).await;
    add_and_read(&client, &mut reader, "b", 4).await;
    slow.run("COMMIT").await;
    assert_eq!(read(&mut reader).await, ["a1"]);
    let page = client.changes(Start::Oldest).next_page().await.unwrap();
    assert!(page.changes.is_sorted_by_key(|change| change.time_ms));
    // The next batch is rejected, and its request runs again.
    slow.run("UPDATE funk_fence SET sequence = sequence + 1")
        .await;
    add(&client, "b").await;
    assert_eq!(read(&mut reader).await, ["b5"]);
    cluster.stop().await;
}

#[tokio::test]
async fn h2_concurrent_readers_get_one_order_through_pgbouncer() {
    let Some(mut postgres) = started() else {
        return;
    };
    let Some(url) = postgres.start_bouncer() else {
        return;
    };
    let (cluster, client) = start_node(&url).await;
    let first = Start::After(client.feed_status().await.unwrap().position);
    let expected = Vec::from_iter(
        (1..=9).flat_map(|value| ["a", "b", "c"].map(|key| format!("{key}{value}"))),
    );
    let write = async {
        for key in ["a", "b", "c"].repeat(9) {
            add(&client, key).await;
        }
    };
    let follow = async |_| {
        let mut reader = client.changes(first.clone());
        let mut values = Vec::new();
        while values.last() != expected.last() {
            values.extend(read(&mut reader).await);
        }
        assert_eq!(values, expected);
    };
    tokio::time::timeout(TIMEOUT, join(write, join_all((0..3).map(follow))))
        .await
        .unwrap();
    let end = client.feed_status().await.unwrap().position;
    funk_state::internal::feed::save(
        &client,
        "archive",
        funk_state::internal::feed::point_of(&end),
    )
    .await
    .unwrap();
    add(&client, "d").await;
    client.trim_feed().await.unwrap();
    assert_eq!(
        client.changes(first).next_page().await,
        Err(FeedError::Gap(Gap::Trimmed))
    );
    assert_eq!(read(&mut client.changes(Start::Oldest)).await, ["d1"]);
    assert_eq!(
        read(&mut client.changes(Start::State).key("b")).await,
        ["b9"]
    );
    let session = Session::new(&postgres.url()).await;
    assert_eq!(
        session
            .run("SELECT count(*) FROM funk_feed WHERE start < (SELECT start FROM funk_feed_head)")
            .await,
        "0"
    );
    // As after a dump of only the other tables.
    session.run("DROP TABLE funk_feed, funk_feed_head").await;
    assert_eq!(
        client.changes(Start::After(end)).next_page().await,
        Err(FeedError::Gap(Gap::NewTimeline))
    );
    add(&client, "d").await;
    cluster.stop().await;
}

#[tokio::test]
async fn h11_writes_and_readers_continue_after_the_sequence_has_begun_again() {
    let Some(postgres) = started() else { return };
    let admin = Session::new(&postgres.url()).await;
    admin
        .run(&format!("CREATE USER app PASSWORD '{PASSWORD}'"))
        .await;
    // The owner may change the sequence. The other role may change only data.
    for role in ["funk", "app"] {
        let url = format!("{}?schema={role}", postgres.url());
        admin
            .run(&format!("CREATE SCHEMA {role}; SET search_path = {role}"))
            .await;
        open(&url).await.unwrap();
        admin
            .run(include_str!("../../../src/store/postgres/feed.sql"))
            .await;
        admin.run(&format!("GRANT USAGE ON SCHEMA {role} TO app; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {role} TO app")).await;
        // As if the first records had been trimmed.
        admin
            .run("ALTER TABLE funk_feed ALTER id RESTART 1000")
            .await;
        let (cluster, client) = start_node(&url.replace("funk:", &format!("{role}:"))).await;
        let mut reader = client.changes(Start::Oldest).follow();
        add_and_read(&client, &mut reader, "a", 4).await;
        // This reader publishes without a look, and so with the floor from before the repair.
        let mut reader = client.changes(Start::Now);
        assert!(read(&mut reader).await.is_empty());
        // The next number is free but too low in the first round, and taken in the second.
        for (value, next) in [(1, "1"), (2, "max(id)")] {
            let restart =
                format!("SELECT setval('funk_feed_id_seq', {next}, false) FROM funk_feed");
            admin.run(&format!("{REPEAT_FIRST}; {restart}")).await;
            add(&client, "b").await;
            assert_eq!(
                read(&mut reader).await,
                ["a1".to_owned(), format!("b{value}")]
            );
        }
        assert_eq!(
            read(&mut client.changes(Start::Oldest)).await,
            ["a1", "a2", "a3", "a4", "a1", "b1", "a1", "b2"]
        );
        let has_moved = admin.run("SELECT min(id) < 0 FROM funk_feed").await;
        assert_eq!(has_moved == "t", role == "app");
        cluster.stop().await;
    }
}

#[tokio::test]
async fn h12_a_long_snapshot_does_not_make_a_reader_scan_old_records() {
    const OLD_ROWS: u32 = 2_000;
    let Some(postgres) = started() else { return };
    let (cluster, client) = start_node(&postgres.url()).await;
    let mut reader = client.changes(Start::Oldest).follow();
    add_and_read(&client, &mut reader, "a", 1).await;
    let (admin, dump) = (
        Session::new(&postgres.url()).await,
        Session::new(&postgres.url()).await,
    );
    // It also has a transaction id, as a report with a temporary table does.
    dump.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current()")
        .await;
    let repeats = REPEAT_FIRST.replace("WHERE", &format!(", generate_series(1, {OLD_ROWS}) WHERE"));
    admin.run(&repeats).await;
    assert_eq!(read(&mut reader).await.len(), OLD_ROWS as usize);
    add_and_read(&client, &mut reader, "b", 4).await;
    // A session reports its statistics when it ends.
    let rows_read = async || {
        let of_node = "backend_type = 'client backend' AND pid <> pg_backend_pid() AND query NOT LIKE '%txid_current%'";
        let end = format!(
            "SELECT pid FROM (SELECT pid FROM pg_stat_activity WHERE {of_node} OFFSET 0) node WHERE pg_terminate_backend(pid)"
        );
        let ended = admin.run(&end).await.replace('\n', ",");
        admin
            .await_backends(0, &format!("pid = ANY('{{{ended}}}')"))
            .await;
        let sum = "SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes i WHERE i.relid = t.relid) FROM pg_stat_user_tables t WHERE relname = 'funk_feed'";
        admin.run(sum).await.parse::<u32>().unwrap()
    };
    let before = rows_read().await;
    add_and_read(&client, &mut reader, "c", 8).await;
    let rows = rows_read().await - before;
    assert!((8..OLD_ROWS).contains(&rows), "{rows}");
    cluster.stop().await;
}

#[tokio::test]
async fn a6_other_tables_have_another_fingerprint() {
    let Some(postgres) = started() else { return };
    let admin = Session::new(&postgres.url()).await;
    admin.run("CREATE SCHEMA staging").await;
    let mut found = Vec::new();
    for schema in ["public", "public", "staging"] {
        let store = open(&format!("{}?schema={schema}", postgres.url()))
            .await
            .unwrap();
        claim(&store, 1).await.unwrap();
        found.push(
            store
                .control()
                .unwrap()
                .fingerprint()
                .await
                .unwrap()
                .unwrap(),
        );
    }
    assert!(found[0] == found[1] && found[0] != found[2], "{found:?}");
}
