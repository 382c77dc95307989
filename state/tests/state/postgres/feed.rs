//! The feed in a real database (rules H1 and H2).

use funk::Cluster;
use funk::transport::memory::MemoryNetwork;
use funk_state::EntityClient;
use funk_state::feed::{Changes, Event, FeedError, Gap, Start};
use futures_util::future::{join, join_all};

use super::*;
use crate::counter::{Counter, Run, Step};
use crate::world::{counters, until};

async fn start_node(url: &str) -> (Cluster, EntityClient) {
    let entities = counters().store_url(url).unwrap().feed(1 << 20).build();
    let node = Cluster::builder("test", "n1")
        .transport(MemoryNetwork::new().transport())
        .bootstrap_expect(1)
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

#[tokio::test]
async fn h2_a_record_that_commits_late_is_neither_lost_nor_in_the_way() {
    let Some(postgres) = started() else { return };
    let (cluster, client) = start_node(&postgres.url()).await;
    let mut reader = client.changes(Start::Oldest);
    add(&client, "a").await;
    assert_eq!(read(&mut reader).await, ["a1"]);
    // Stands for the slow commit of another node.
    let slow = Session::new(&postgres.url()).await;
    slow.run("BEGIN; INSERT INTO funk_feed (checksum, time_ms, frames) SELECT checksum, time_ms, frames FROM funk_feed").await;
    add(&client, "b").await;
    assert_eq!(read(&mut reader).await, ["b1"]);
    slow.run("COMMIT").await;
    assert_eq!(read(&mut reader).await, ["a1"]);
    let page = client.changes(Start::Oldest).next_page().await.unwrap();
    assert!(page.changes.is_sorted_by_key(|change| change.time_ms));
    // The next batch is rejected, and its request runs again.
    slow.run("UPDATE funk_fence SET sequence = sequence + 1")
        .await;
    add(&client, "b").await;
    assert_eq!(read(&mut reader).await, ["b2"]);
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
