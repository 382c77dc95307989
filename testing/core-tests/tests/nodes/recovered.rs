//! A cluster that meets its recovered successor (rule B4a), or another cluster of its name (rule B4b).

use std::net::SocketAddr;
use std::time::Duration;

use funk::recover::force_new_cluster_on;
use funk::wal::sim_disk::SimDisk;
use funk::{Cluster, StartError, Storage, StorageError};

use crate::common::{PATIENCE, World, add, simulate, three};

fn addr(n: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7_000 + n))
}

/// Starts a node that forms a new cluster from a copy of `disk`.
async fn recover(world: &mut World, n: u16, disk: &SimDisk) {
    let disk = disk.copy();
    force_new_cluster_on(disk.clone()).unwrap();
    world.start_with(n, Storage::simulated(disk), |b| b).await;
}

async fn five_on_disks(seed: u64) -> (World, Vec<SimDisk>) {
    let mut world = World::new(seed);
    let disks: Vec<SimDisk> = (0..5).map(|_| SimDisk::new()).collect();
    for (n, disk) in (1..).zip(&disks) {
        world
            .start_with(n, Storage::simulated(disk.clone()), |b| b)
            .await;
    }
    world.settled().await;
    (world, disks)
}

/// Waits until a node stops by itself, and returns why.
async fn failure(node: &Cluster) -> &str {
    let mut events = node.events();
    let ended = async { while events.next().await.is_some() {} };
    tokio::time::timeout(PATIENCE, ended)
        .await
        .expect("it stops");
    node.failure().unwrap()
}

#[test]
fn b4a_a_majority_that_returns_after_a_recovery_stops_without_serving_and_does_not_start_again() {
    simulate(async {
        let (mut world, disks) = five_on_disks(1).await;
        world.node(2).cluster.call(add("a")).await.unwrap();
        for n in 1..=5 {
            world.kill(&format!("n{n}")).await;
        }
        recover(&mut world, 1, &disks[0]).await;
        world.settled().await;
        for (n, disk) in (2..).zip(&disks[1..]) {
            world
                .start_with(n, Storage::simulated(disk.clone()), |b| b)
                .await;
        }
        assert!(world.node(2).cluster.call(add("a")).await.is_err());
        for n in 2..=5 {
            let old = world.node(n).cluster.clone();
            assert!(failure(&old).await.contains("was replaced by cluster"));
            world.kill(&format!("n{n}")).await;
        }
        let answer = world.node(1).cluster.call(add("a")).await.unwrap();
        assert_eq!(answer.body, "2");

        // It remembers, also where it cannot reach the successor.
        let storage = Storage::simulated(disks[4].clone());
        let refused = world.try_start_with(5, storage, |b| b).await.err();
        let Some(StartError::Storage(error @ StorageError::Replaced { .. })) = refused else {
            panic!("{refused:?}");
        };
        assert!(error.to_string().contains("delete the file `successor`"));
    });
}

/// Takes n1 out of a cluster that has counted `a` once, so that its disk can be recovered beside the others.
async fn original_without_n1(seed: u64) -> (World, Vec<SimDisk>) {
    let (mut world, disks) = five_on_disks(seed).await;
    world.node(2).cluster.call(add("a")).await.unwrap();
    world.kill("n1").await;
    world.settled().await;
    (world, disks)
}

#[test]
fn b4a_a_copy_that_meets_its_original_stops_without_serving() {
    simulate(async {
        let (mut world, disks) = original_without_n1(5).await;
        recover(&mut world, 1, &disks[0]).await;
        let copy = world.node(1).cluster.clone();
        assert!(failure(&copy).await.contains("a cluster that still serves"));
        assert_eq!(ready_after(&world, 20).await, ["n2", "n3", "n4", "n5"]);
    });
}

#[test]
fn b4a_an_original_keeps_serving_beside_a_copy_also_through_restarts_and_elections() {
    simulate(async {
        let (mut world, disks) = original_without_n1(6).await;
        (2..=6).for_each(|n| world.network.cut(addr(1), addr(n)));
        recover(&mut world, 1, &disks[0]).await;
        world
            .start_with(6, Storage::memory(), |b| b.non_member())
            .await;
        assert_eq!(ready_after(&world, 10).await.len(), 6);
        world.network.heal_all();
        for (n, disk) in (2..).zip(&disks[1..]) {
            assert_eq!(ready_after(&world, 10).await.len(), 6);
            world.kill(&format!("n{n}")).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            world
                .start_with(n, Storage::simulated(disk.clone()), |b| b)
                .await;
        }
        assert_eq!(ready_after(&world, 10).await.len(), 6);
        assert!(world.node(2).cluster.status().counters["foreign clusters refused"] > 0);
        for (n, count) in [(2, "2"), (6, "3")] {
            assert_eq!(
                world.node(n).cluster.call(add("a")).await.unwrap().body,
                count
            );
        }
    });
}

#[test]
fn two_recoveries_of_one_cluster_refuse_each_other_and_both_keep_serving() {
    simulate(async {
        let (mut world, disks) = five_on_disks(2).await;
        for n in 1..=5 {
            world.kill(&format!("n{n}")).await;
        }
        recover(&mut world, 1, &disks[0]).await;
        recover(&mut world, 2, &disks[1]).await;
        for n in [1, 2] {
            let cluster = &world.node(n).cluster;
            cluster.call(add("a")).await.unwrap();
            assert!(cluster.status().counters["foreign clusters refused"] > 0);
            assert_eq!(cluster.failure(), None);
        }
    });
}

/// The nodes that are ready after a while of simulated time.
async fn ready_after(world: &World, seconds: u64) -> Vec<&str> {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let ready = world
        .nodes
        .iter()
        .filter(|(_, node)| node.cluster.health().ready.is_ok());
    ready.map(|(name, _)| name.as_str()).collect()
}

/// Loses a cluster that has counted `a` once, and starts n2 to n4 empty before n1 is recovered.
async fn recover_last(expect: u16, before_recovery: impl FnOnce(&World)) -> World {
    let (mut world, disks) = five_on_disks(3).await;
    world.node(1).cluster.call(add("a")).await.unwrap();
    assert_eq!(ready_after(&world, 1).await.len(), 5);
    for n in 1..=5 {
        world.kill(&format!("n{n}")).await;
    }
    for n in 2..=4 {
        world
            .start_with(n, Storage::memory(), |b| b.bootstrap_expect(expect))
            .await;
    }
    assert_eq!(ready_after(&world, 5).await.len(), usize::from(expect));
    before_recovery(&world);
    recover(&mut world, 1, &disks[0]).await;
    world
}

#[test]
fn empty_nodes_without_bootstrapping_wait_for_the_recovered_one() {
    simulate(async {
        let world = recover_last(0, |_| {}).await;
        world.settled().await;
        assert_eq!(
            world.node(4).cluster.call(add("a")).await.unwrap().body,
            "2"
        );
    });
}

#[test]
fn b4b_no_node_of_an_empty_cluster_is_ready_beside_the_recovered_one() {
    simulate(async {
        let mut world = recover_last(3, |world| world.network.cut(addr(1), addr(4))).await;
        for _ in 0..3 {
            assert_eq!(ready_after(&world, 12).await, ["n1"]);
        }
        let reason = world.node(4).cluster.health().settled.unwrap_err();
        assert!(reason.contains("n1 serves another cluster"), "{reason}");
        world.kill("n1").await;
        assert_eq!(ready_after(&world, 35).await, ["n2", "n3", "n4"]);
    });
}

#[test]
fn b4b_the_older_cluster_wins_only_while_it_has_a_quorum() {
    simulate(async {
        let (mut world, mut stores) = (three(4).await, Vec::new());
        for n in 1..=3 {
            stores.push(world.kill(&format!("n{n}")).await);
        }
        world
            .start_with(4, Storage::memory(), |b| b.bootstrap_expect(1))
            .await;
        world.settled().await;
        world.start_with(1, stores.remove(0), |b| b).await;
        assert_eq!(ready_after(&world, 10).await, ["n4"]);
        world.start_with(2, stores.remove(0), |b| b).await;
        assert_eq!(ready_after(&world, 15).await, ["n1", "n2"]);
    });
}
