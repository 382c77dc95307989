//! A node whose address changes while it runs.

use std::net::SocketAddr;
use std::time::Duration;

use crate::common::{add, simulate, three};

/// Nodes see within this time that another one has moved, and its answers come from the new address.
const SOON: Duration = Duration::from_secs(2);

#[test]
fn answers_from_a_former_address_are_not_waited_for() {
    for seed in 0..10 {
        simulate(async {
            let world = three(seed).await;
            let leader = world.nodes[&world.leader()].transport.clone();
            let asked = &world.nodes[&world.followers()[0]].cluster;
            let calls = (0..200).map(async |n| {
                tokio::time::sleep(Duration::from_millis(n)).await;
                // Some are for the leader, and the writes of all others pass through it.
                let call = asked.call(add(&format!("k{n}")));
                let ended = tokio::time::timeout(SOON, call).await;
                assert!(ended.is_ok(), "call {n} is still waiting");
            });
            let moves = async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let from = funk::transport::Transport::local_addr(&*leader);
                // What is on its way now is lost.
                world.network.isolate(from);
                tokio::time::sleep(Duration::from_millis(10)).await;
                let to = SocketAddr::from(([127, 0, 0, 1], 7_020));
                world.network.move_node(from, to);
            };
            tokio::join!(futures_util::future::join_all(calls), moves);
        });
    }
}
