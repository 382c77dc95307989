//! What operators order, with whole nodes.

use std::time::Duration;

use funk::transport::Transport;
use funk::{Client, MemberKind, NodeId, Order, OrderError, ShardId, Storage};

use crate::common::{PATIENCE, World, add, simulate, three};

async fn until(what: &str, holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(PATIENCE, wait).await.is_ok(), "{what}");
}

fn name(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

#[test]
fn m14_orders_are_given_to_any_node_and_by_clients() {
    simulate(async {
        let world = three(1).await;
        let (leader, followers) = (world.leader(), world.followers());
        let cluster = &world.nodes[&followers[0]].cluster;
        let (shard, node) = (ShardId(7), Some(name(&followers[1])));
        cluster
            .order(Order::Pin {
                shard,
                node: node.clone(),
            })
            .await
            .unwrap();
        let map = cluster.shard_map();
        assert_eq!(map.owner(shard).map(|owner| &owner.node), node.as_ref());
        let to = Some(name(&followers[0]));
        cluster
            .order(Order::StepDown { to: to.clone() })
            .await
            .unwrap();
        assert_eq!(cluster.leader(), to);
        let gone = Order::StepDown {
            to: Some(name("n9")),
        };
        assert_eq!(
            cluster.order(gone).await,
            Err(OrderError::CannotLead(name("n9")))
        );

        let transport = world.network.transport();
        let addr = world.nodes[&leader].transport.local_addr();
        let client = Client::start("test", "ops", transport, [addr]).unwrap();
        client.order(addr, Order::Freeze).await.unwrap();
        let status = client.status(addr).await.unwrap();
        assert!(status.orders.frozen);
        assert_eq!(status.orders.pins.get(&shard), node.as_ref());
        client.order(addr, Order::Unpin { shard }).await.unwrap();
        client.order(addr, Order::Thaw).await.unwrap();
        assert_eq!(
            client.status(addr).await.unwrap().orders,
            funk::Orders::default()
        );
        let events = client.events(addr, 0).await.unwrap();
        let led = events
            .iter()
            .rfind(|event| event.event == "leader_changed")
            .unwrap();
        assert_eq!(led.text, format!("leader is now {}", followers[0]));
    });
}

#[test]
fn m15_a_node_is_removed_whether_it_runs_or_is_dead() {
    simulate(async {
        let mut world = World::new(2);
        for n in 1..=5 {
            world.start(n).await;
        }
        world.settled().await;
        let leader = world.leader();
        let asked = world.followers()[0].clone();
        let [runs, dies] = [&world.followers()[1], &world.followers()[2]].map(Clone::clone);
        let cluster = world.nodes[&asked].cluster.clone();
        let voters = |count: usize| {
            let members = cluster.status().members;
            members
                .iter()
                .filter(|m| matches!(m.role, funk::Role::Leader | funk::Role::Follower))
                .count()
                == count
        };
        world.kill(&dies).await;
        let begun = tokio::time::Instant::now();
        cluster
            .order(Order::Remove { node: name(&dies) })
            .await
            .unwrap();
        assert!(
            begun.elapsed() < Duration::from_secs(5),
            "long before it would be given up"
        );
        until("four voters", || voters(4)).await;
        let node = name(&runs);
        cluster.order(Order::Remove { node }).await.unwrap();
        let left = world.nodes.remove(&runs).unwrap();
        left.cluster.ended().await;
        assert_eq!(left.cluster.failure(), None);
        world.settled().await;
        // The leader hands leadership on first.
        cluster
            .order(Order::Remove {
                node: name(&leader),
            })
            .await
            .unwrap();
        world.nodes.remove(&leader).unwrap().cluster.ended().await;
        world.settled().await;
        assert!(cluster.call(add("k")).await.is_ok());
    });
}

#[test]
fn m15_a_node_waits_for_an_operators_word_where_that_is_wanted() {
    simulate(async {
        let mut world = World::new(3);
        for n in 1..=3 {
            world
                .start_with(n, Storage::memory(), |builder| builder.admit_by_hand())
                .await;
        }
        world.settled().await;
        let cluster = world.node(1).cluster.clone();
        world
            .start_with(4, Storage::memory(), |builder| builder.admit_by_hand())
            .await;
        let late = world.node(4).cluster.clone();
        until("n4 says what it waits for", || {
            late.status()
                .waits_for
                .is_some_and(|why| why.contains("admit"))
        })
        .await;
        let member = cluster
            .status()
            .members
            .into_iter()
            .find(|m| m.node == name("n4"));
        let member = member.unwrap();
        assert_eq!(
            (member.kind, member.role),
            (MemberKind::Voter, funk::Role::Unknown)
        );
        cluster
            .order(Order::Admit { node: name("n4") })
            .await
            .unwrap();
        world.settled().await;
        assert!(late.shard_map().member(&name("n4")).is_some());
    });
}

#[test]
fn m14_an_order_that_cannot_be_carried_out_yet_stands_and_gives_way_to_a_later_one() {
    simulate(async {
        let mut world = three(4).await;
        let dead = world.followers()[0].clone();
        world.kill(&dead).await;
        let cluster = world.nodes[&world.leader()].cluster.clone();
        until("its shards are elsewhere", || {
            cluster.shard_map().member(&name(&dead)).is_none()
        })
        .await;
        let (shard, node) = (ShardId(3), Some(name(&dead)));
        let begun = tokio::time::Instant::now();
        cluster.order(Order::Pin { shard, node }).await.unwrap();
        assert!(
            begun.elapsed() < Duration::from_secs(5),
            "nobody waits for the dead"
        );
        assert!(cluster.status().orders.pins.contains_key(&shard));
        cluster.order(Order::Unpin { shard }).await.unwrap();
        tokio::time::sleep(Duration::from_secs(70)).await;
        assert!(cluster.status().orders.pins.is_empty(), "nobody repeats it");

        let other = world.followers()[0].clone();
        world.kill(&other).await;
        let refused = cluster.order(Order::Freeze).await;
        assert!(
            matches!(refused, Err(OrderError::NoLeader(_))),
            "{refused:?}"
        );
    });
}
