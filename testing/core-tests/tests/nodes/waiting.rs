//! Tasks that wait to lead, or for a shard.

use std::future::pending;

use funk::ShardId;
use futures_util::FutureExt;
use futures_util::future::select_all;

use crate::common::{simulate, three};

#[test]
fn a_leadership_begins_with_an_election_and_ends_with_its_term() {
    simulate(async {
        let world = three(1).await;
        let leader = &world.nodes[&world.leader()].cluster;
        let first = leader.wait_for_leadership().await.unwrap();
        assert_eq!(first.run(async { 7 }).await, Some(7));
        let followers = world.followers();
        let waiting = || {
            followers
                .iter()
                .map(|name| Box::pin(world.nodes[name].cluster.wait_for_leadership()))
        };
        assert!(select_all(waiting()).now_or_never().is_none());

        leader.step_down();
        let (ended, (second, ..)) = tokio::join!(first.run(pending::<()>()), select_all(waiting()));
        assert_eq!(ended, None);
        assert!(second.unwrap().term() > first.term());
        assert_eq!(first.run(async { 7 }).await, None);

        let (stopped, ()) = tokio::join!(leader.wait_for_leadership(), leader.stop());
        assert!(stopped.is_none());
    });
}

#[test]
fn a_task_gets_a_guard_when_the_shard_moves_to_its_node() {
    simulate(async {
        let world = three(2).await;
        let (shard, nodes) = (ShardId(0), || {
            world.nodes.values().map(|node| &node.cluster)
        });
        let owner = nodes().find(|node| node.guard(shard).is_some()).unwrap();
        let epoch = owner.wait_for_shard(shard).await.unwrap().epoch();
        let others = nodes().filter(|node| node.node_id() != owner.node_id());
        let waiting = select_all(others.map(|node| Box::pin(node.wait_for_shard(shard))));

        let ((guard, ..), drained) = tokio::join!(waiting, owner.drain(owner.node_id()));
        drained.unwrap();
        assert!(guard.unwrap().epoch() > epoch);

        assert!(owner.wait_for_shard(ShardId(u32::MAX)).await.is_none());
        let (stopped, ()) = tokio::join!(owner.wait_for_shard(shard), owner.stop());
        assert!(stopped.is_none());
    });
}
