//! What requests experience when an owner or the leader stops responding.

use std::cell::RefCell;
use std::time::Duration;

use funk_state::EntityClient;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::counter::{Run, Step, sleep};
use crate::http::{post, serve};
use crate::world::{TIMEOUT, World, counters, simulate};

/// Freezes the leader or a follower, and sends writes and listings for all shards meanwhile. Returns by how much the last that began
/// during the failover has outlasted it.
async fn longest_delay(freezes_leader: bool, offset_ms: u64) -> Duration {
    const ROUNDS: u64 = 8;
    let mut world = World::with(counters).await;
    for n in [4, 5] {
        world.start(n).await;
    }
    world.settle().await;
    let leads = |cluster: &funk::Cluster| cluster.leader().as_ref() == Some(cluster.node_id());
    let mut nodes = world.nodes.iter();
    let (lost, frozen) = nodes
        .find(|(_, node)| leads(&node.cluster) == freezes_leader)
        .unwrap();
    let mut nodes = world.nodes.iter();
    let (entry, node) = nodes
        .find(|(n, node)| *n != lost && !leads(&node.cluster))
        .unwrap();
    let (http, client) = (
        &serve(&world)[entry],
        EntityClient::from(node.cluster.clone()),
    );
    let key_of = |n| {
        (0..1_000)
            .map(|key| key.to_string())
            .find(|key| world.owner(key) == n)
    };
    let keys: Vec<String> = (1..=5).filter_map(key_of).collect();
    client.keys("counter").wait(TIMEOUT).await.unwrap();
    let spans = RefCell::new(Vec::new());
    let round = async |after_ms| {
        sleep(after_ms).await;
        let begun = Instant::now();
        let write = async |key: &String| {
            let ask = client.ask_ref(key, Run(vec![Step::Add])).into_future();
            let (asked, posted) = tokio::join!(ask, post(http, &format!("/{key}/add"), &[], ""));
            assert!(asked.is_ok() && posted.0 == 200, "{asked:?}, {posted:?}");
        };
        let listing = client.keys("counter").into_future();
        tokio::join!(listing, join_all(keys.iter().map(write)))
            .0
            .unwrap();
        spans.borrow_mut().push((begun, Instant::now()));
    };
    round(offset_ms).await;
    frozen.cluster.environment().pause();
    let failover = async {
        while node
            .cluster
            .shard_map()
            .member(frozen.cluster.node_id())
            .is_some()
        {
            sleep(1).await;
        }
        Instant::now()
    };
    let rounds = join_all((0..ROUNDS).map(|n| round(n * 40)));
    let (moved_at, _) = tokio::join!(failover, rounds);
    for key in &keys {
        assert_eq!(world.get(key).await.value, 2 * (ROUNDS + 1));
    }
    let delays = spans
        .take()
        .into_iter()
        .map(|(begun, ended)| ended - begun.max(moved_at));
    delays.max().unwrap()
}

#[test]
fn c7_requests_end_with_the_failover() {
    // The offset changes when gossip comes to suspect the node.
    for (freezes_leader, offset_ms) in [(false, 0), (true, 0), (true, 330), (true, 610)] {
        simulate(async {
            let delay = longest_delay(freezes_leader, offset_ms).await;
            assert!(
                delay <= Duration::from_millis(50),
                "{freezes_leader}, {offset_ms}: {delay:?}"
            );
        });
    }
}
