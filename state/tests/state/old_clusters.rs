//! Clusters whose protocol version is older than this release speaks (`docs/internals/protocol/versions.md`).

use std::collections::BTreeMap;

use funk::versions::{NEWEST, OLDEST, VersionRange};
use funk::wal::files::Files;
use funk::wal::sim_disk::SimDisk;
use funk::wal::volume::PARTIAL_MARK;
use funk_state::internal::rewrite_in_format_1;

use crate::counter::{ms, sleep};
use crate::disk::{add_to_all, assert_all, follower};
use crate::world::{World, counters, simulate, until};

/// The version of release 0.1.2, whose file has format 1.
const OLD: VersionRange = VersionRange {
    oldest: 6,
    newest: 6,
};

/// Sets the versions of the nodes that start from now on.
fn install(world: &mut World, versions: VersionRange) {
    world.describe = Box::new(move |_, builder| builder.snapshot_every(15).versions(versions));
}

async fn old_cluster() -> World {
    let mut world = World::new(|_| Some(counters()));
    install(&mut world, OLD);
    world.start_all().await;
    add_through(&mut world, 1).await;
    world
}

/// The world's own client is too new for an old cluster.
async fn add_through(world: &mut World, n: u16) {
    let node = world.nodes[&n].cluster.clone();
    let client = std::mem::replace(&mut world.client, node.into());
    add_to_all(world).await;
    world.client = client;
}

/// Without the zeros at their ends, which each start cuts off the log.
fn files(disk: &SimDisk) -> BTreeMap<String, Vec<u8>> {
    let file = |name: String| {
        let mut bytes = disk.look(&name).unwrap();
        while bytes.pop_if(|byte| *byte == 0).is_some() {}
        (name, bytes)
    };
    disk.list().unwrap().into_iter().map(file).collect()
}

#[test]
fn an_old_cluster_starts_although_its_quorum_needs_a_voter_that_lags() {
    simulate(async {
        let mut world = old_cluster().await;
        let lagging = follower(&world);
        let cluster = &world.nodes[&lagging].cluster;
        cluster.drain(cluster.node_id()).await.unwrap();
        world.stop(lagging).await;
        let current = lagging % 3 + 1;
        add_through(&mut world, current).await;
        for _ in 0..500 {
            let cluster = &world.nodes[&current].cluster;
            cluster.propose(bytes::Bytes::new()).await.unwrap();
        }
        // The log is kept for a while for a member that is down.
        sleep(40_000).await;
        world.stop_all().await;

        install(&mut world, VersionRange::SPOKEN);
        world.disks[&lagging].slow_down(ms(30));
        for n in [lagging, current] {
            rewrite_in_format_1(&world.disks[&n]).unwrap();
            world.start(n).await;
        }
        until(async || world.disks[&lagging].look(PARTIAL_MARK).is_some()).await;
        until(async || world.nodes[&lagging].cluster.cluster_version() >= OLDEST).await;
        until(async || world.try_run("ready", &[]).await.is_ok()).await;
        assert_all(&world, 2).await;
    });
}

#[test]
fn v3_a_node_serves_no_entities_in_a_cluster_whose_version_it_does_not_speak() {
    simulate(async {
        let speaks = |oldest, newest| VersionRange { oldest, newest };
        let mut world = World::new(|_| Some(counters()));
        world.describe = Box::new(move |n, builder| match n {
            3 => builder.versions(speaks(OLDEST, OLDEST)),
            4 => builder.versions(speaks(NEWEST, NEWEST)),
            _ => builder,
        });
        world.start_all().await;
        add_to_all(&world).await;
        // It holds the version back, because it may return.
        world.stop(3).await;
        world.start(4).await;
        let newer = world.nodes[&4].cluster.clone();
        let is_owner = || newer.shard_map().member(newer.node_id()).is_some();
        until(async || newer.cluster_version() == OLDEST).await;
        sleep(5_000).await;
        assert_eq!((newer.cluster_version(), is_owner()), (OLDEST, false));

        install(&mut world, VersionRange::SPOKEN);
        world.start(3).await;
        until(async || is_owner()).await;
        world.settle().await;
        assert_all(&world, 1).await;
    });
}

#[test]
fn v4_a_node_leaves_old_data_unchanged_while_old_nodes_run() {
    simulate(async {
        let mut world = old_cluster().await;
        // A start would remove an unfinished snapshot.
        sleep(2_000).await;
        world.stop(3).await;
        let disk = world.disks[&3].clone();
        rewrite_in_format_1(&disk).unwrap();
        let before = files(&disk);

        install(&mut world, VersionRange::SPOKEN);
        let error = world.try_start(3).await.unwrap_err().to_string();
        for part in ["version 6", "rolling upgrade to 0.1.4", "stop all nodes"] {
            assert!(error.contains(part), "{error}");
        }
        let after = files(&disk);
        let names = before.keys().chain(after.keys());
        let changed = names.filter(|name| before.get(*name) != after.get(*name));
        assert_eq!(Vec::from_iter(changed), Vec::<&String>::new());

        world.stop_all().await;
        world.start_all().await;
        assert_all(&world, 1).await;
        assert_eq!(world.nodes[&3].cluster.cluster_version(), NEWEST);
    });
}
