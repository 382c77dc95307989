//! Nodes whose replicated state is busy for long: elections, leases and hand-overs do not wait for it, and nobody reads what is
//! too old.

use std::time::Duration;

use crate::common::{PATIENCE, TestNode, World, add, get, simulate};
use funk::{NodeId, Storage};

async fn three(seed: u64, snapshot_every: u64) -> World {
    let mut world = World::new(seed);
    for n in 1..=3 {
        let describe = |builder: funk::Builder| builder.snapshot_every(snapshot_every);
        world.start_with(n, Storage::memory(), describe).await;
    }
    world.settled().await;
    world
}

fn count(node: &TestNode, name: &str) -> u64 {
    let counters = node.cluster.counters();
    counters.get(name).copied().unwrap_or(0)
}

/// Everything that a state is asked for takes longer than a lease, snapshots among it.
#[test]
fn a_state_that_is_busy_costs_no_election_and_no_lease() {
    simulate(async {
        let world = three(61, 10).await;
        let term = world.node(1).cluster.term();
        for node in world.nodes.values() {
            node.environment.pace_state(|| Duration::from_millis(700));
        }
        for _ in 0..10 {
            let adding = (1..=3).map(|n| world.node(n).cluster.propose("a"));
            for added in futures_util::future::join_all(adding).await {
                added.unwrap();
            }
        }
        for node in world.nodes.values() {
            assert_eq!(node.counters.value(b"a"), 30);
            assert_eq!(node.cluster.term(), term);
            assert_eq!(count(node, "leases lapsed while serving"), 0);
        }
    });
}

/// Rule S8: the log has given the shards away, the next owner's state has not come so far.
#[test]
fn s8_a_new_owner_serves_what_the_old_one_has_written() {
    simulate(async {
        let world = three(62, 10_000).await;
        let keys: Vec<String> = (0..64).map(|n| format!("k{n}")).collect();
        let old = &world.nodes[&world.leader()];
        let others = world.nodes.values();
        let others = others.filter(|node| node.cluster.node_id() != old.cluster.node_id());
        for node in others {
            node.environment.pace_state(|| Duration::from_millis(100));
        }
        let owned_by_old = |key: &&String| {
            let shard = old.cluster.shard_of(key.as_bytes());
            old.cluster.guard(shard.unwrap()).is_some()
        };
        let mine: Vec<&String> = keys.iter().filter(owned_by_old).collect();
        assert!(mine.len() > 5);
        for key in &mine {
            assert_eq!(old.cluster.call(add(key)).await.unwrap().body, "1");
        }
        let name: NodeId = old.cluster.node_id().clone();
        old.cluster.drain(&name).await.unwrap();
        for key in &mine {
            let answer = old.cluster.call(get(key)).await.unwrap();
            assert_ne!(answer.owner, name);
            assert_eq!(answer.body, "1", "{key} is read where it is not known yet");
        }
    });
}

/// Its state is not there for long after its log is: the others serve meanwhile.
#[test]
fn s8_a_newcomer_gets_no_shards_before_its_state_is_there() {
    simulate(async {
        let mut world = three(63, 20).await;
        for _ in 0..50 {
            world.node(1).cluster.call(add("a")).await.unwrap();
        }
        world.start(4).await;
        let new = world.node(4);
        new.environment.pace_state(|| Duration::from_secs(3));
        let voice = world.node(1).cluster.clone();
        let owns = || voice.shard_map().member(new.cluster.node_id()).is_some();
        let joined = async {
            while !owns() {
                let asked = get("a").deadline(Duration::from_millis(300));
                assert_eq!(voice.call(asked).await.unwrap().body, "50");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(PATIENCE, joined)
            .await
            .expect("it joins");
        assert_eq!(new.counters.value(b"a"), 50);
    });
}
