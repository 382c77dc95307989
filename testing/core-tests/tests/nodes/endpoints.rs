//! Who offers what, and where the owner of a shard does.

use std::time::Duration;

use funk::{CallError, Client, EndpointChange, Endpoints, ShardId};

use crate::common::{simulate, three};

/// The next change, as `n1 a` or `n1 -`.
async fn next(endpoints: &mut Endpoints) -> String {
    let EndpointChange { node, endpoint, .. } = endpoints.next().await.expect("the node runs");
    format!("{node} {}", endpoint.as_deref().unwrap_or("-"))
}

#[test]
fn a_list_of_endpoints_follows_the_cluster() {
    simulate(async {
        let mut world = three(1).await;
        let (one, two) = (&world.node(1).cluster, &world.node(2).cluster);
        one.set_endpoint("http", "a").await.unwrap();
        two.set_endpoint("other", "x").await.unwrap();
        let client = Client::start("test", "c", world.network.transport(), [one.local_addr()]);
        let client = client.unwrap();
        for mut endpoints in [one.endpoints("http"), client.endpoints("http")] {
            assert_eq!(next(&mut endpoints).await, "n1 a");
            world
                .node(2)
                .cluster
                .set_endpoint("http", "b")
                .await
                .unwrap();
            assert_eq!(next(&mut endpoints).await, "n2 b");
            one.set_endpoint("http", "c").await.unwrap();
            assert_eq!(next(&mut endpoints).await, "n1 c");
            one.set_endpoint("http", "a").await.unwrap();
            assert_eq!(next(&mut endpoints).await, "n1 a");
            two.set_tag("ep.http", None).await.unwrap();
            assert_eq!(next(&mut endpoints).await, "n2 -");
        }
        two.set_endpoint("http", "b").await.unwrap();
        let mut endpoints = one.endpoints("http");
        assert_eq!(next(&mut endpoints).await, "n1 a");
        assert_eq!(next(&mut endpoints).await, "n2 b");
        world.kill("n2").await;
        assert_eq!(next(&mut endpoints).await, "n2 -");
        world.kill("n1").await;
        assert_eq!(endpoints.next().await, None);
    });
}

#[test]
fn the_owner_of_a_shard_is_waited_for_until_it_offers_the_endpoint() {
    simulate(async {
        let mut world = three(2).await;
        let one = world.node(1).cluster.clone();
        let shard = ShardId(0);
        let patience = Duration::from_secs(60);
        let early = one.owner_endpoint(shard, "http", Duration::from_millis(10));
        let Err(CallError::Deadline { waited_for }) = early.await else {
            panic!("nobody offers it");
        };
        assert!(waited_for.contains("\"http\" of n"), "{waited_for}");
        let none = one.owner_endpoint(ShardId(64), "http", patience).await;
        assert!(
            matches!(none, Err(CallError::NoSuchShard { .. })),
            "{none:?}"
        );

        let offers = async {
            for node in world.nodes.values() {
                let name = node.cluster.node_id().to_string();
                node.cluster.set_endpoint("http", &name).await.unwrap();
            }
        };
        let (found, ()) = tokio::join!(one.owner_endpoint(shard, "http", patience), offers);
        let found = found.unwrap();
        assert_eq!(found.endpoint, found.owner.node.as_str());
        assert_eq!(Some(found.owner.clone()), one.route(shard).owner);

        // Its successor, once there is one.
        let gone = found.owner.node.to_string();
        world.kill(&gone).await;
        let asked = &world.nodes.values().next().unwrap().cluster;
        let mut next = found.clone();
        while next.owner == found.owner {
            next = asked.owner_endpoint(shard, "http", patience).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(next.epoch > found.epoch);
        assert_eq!(next.endpoint, next.owner.node.as_str());
    });
}
