//! A cluster that meets its recovered successor (rule B4a).

use std::net::SocketAddr;

use funk::recover::force_new_cluster_on;
use funk::store::sim_disk::SimDisk;
use funk::{StartError, Storage, StorageError};

use crate::common::{PATIENCE, World, add, simulate};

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

#[test]
fn the_whole_cluster_stops_when_one_node_meets_the_successor_and_none_starts_again() {
    simulate(async {
        let (mut world, disks) = five_on_disks(1).await;
        world.node(2).cluster.call(add("a")).await.unwrap();
        world.kill("n1").await;
        (3..=5).for_each(|n| world.network.cut(addr(1), addr(n)));
        recover(&mut world, 1, &disks[0]).await;
        for n in 2..=5 {
            let old = world.node(n).cluster.clone();
            let mut events = old.events();
            let ended = async { while events.next().await.is_some() {} };
            tokio::time::timeout(PATIENCE, ended)
                .await
                .expect("it stops");
            assert!(old.failure().unwrap().contains("was replaced by cluster"));
            assert!(old.call(add("a")).await.is_err());
            world.kill(&format!("n{n}")).await;
        }
        world.settled().await;
        let answer = world.node(1).cluster.call(add("a")).await.unwrap();
        assert_eq!(answer.body, "2");

        // It remembers, also where it cannot reach the successor.
        let storage = Storage::simulated(disks[4].clone());
        let refused = world.try_start_with(5, storage, |b| b).await.err();
        let Some(StartError::Storage(error @ StorageError::OtherCluster { .. })) = refused else {
            panic!("{refused:?}");
        };
        assert!(error.to_string().contains("replaced it by recovery"));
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
