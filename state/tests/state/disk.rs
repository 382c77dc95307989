//! The log store on disk, in whole clusters (`docs/internals/disk.md`).

use funk::wal::files::Files;
use funk::wal::sim_disk::Unsynced;
use funk::wal::volume::{FILE, PARTIAL_MARK};
use funk::{StartError, Storage, StorageError};
use funk_state::ErrorKind;

use crate::conditions::{await_reason, reason};
use crate::counter::Step::{Add, Delete, Pad};
use crate::counter::{ms, sleep};
use crate::world::{World, addr, counters, simulate, until};

const KEYS: u64 = 40;

pub(crate) async fn with_snapshots_every(entries: u64) -> World {
    let mut world = World::new(|_| Some(counters()));
    world.describe = Box::new(move |_, builder| builder.snapshot_every(entries));
    world.start_all().await;
    world
}

pub(crate) async fn add_to_all(world: &World) {
    for key in 0..KEYS {
        world.run(&key.to_string(), &[Add, Pad(5_000)]).await;
    }
}

pub(crate) async fn assert_all(world: &World, value: u64) {
    for key in 0..KEYS {
        let counter = world.get(&key.to_string()).await;
        assert_eq!((counter.value, counter.padding.len()), (value, 5_000));
    }
}

fn has_file(world: &World, n: u16) -> bool {
    world.disks[&n].look(FILE).is_some()
}

pub(crate) fn follower(world: &World) -> u16 {
    let leader = world.nodes[&1].cluster.leader().unwrap();
    (1..=3)
        .find(|n| leader.as_str() != format!("n{n}"))
        .unwrap()
}

fn leader(world: &World) -> u16 {
    world.nodes[&1].cluster.leader().unwrap().as_str()[1..]
        .parse()
        .unwrap()
}

fn is_partial(world: &World, n: u16) -> bool {
    world.disks[&n].look(PARTIAL_MARK).is_some()
}

#[test]
fn d1_all_nodes_lose_power_after_snapshots() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        for round in 1..=2 {
            add_to_all(&world).await;
            world.disks.values().for_each(|disk| disk.end_power_at(0));
            world.stop_all().await;
            for disk in world.disks.values() {
                disk.cut_power(Unsynced::Torn(round));
                let mut names = disk.list().unwrap().into_iter();
                let snapshot = names.rfind(|name| name.ends_with(".snapshot")).unwrap();
                assert!(
                    disk.look(&snapshot).unwrap().len() < 5_000,
                    "it only refers to the file"
                );
            }
            world.start_all().await;
            assert_all(&world, round).await;
        }
    });
}

async fn percent_received(world: &World, n: u16) -> u64 {
    let shown = await_reason(world, n, "store-transfer").await;
    let (before, _) = shown.split_once(" %").unwrap();
    before.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn d13_a_transfer_continues_through_a_restart_of_either_side_and_shows_on_all_nodes() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        world.disks.entry(4).or_default().slow_down(ms(1_500));
        world.start(4).await;
        until(async || percent_received(&world, 4).await >= 60).await;
        let shown = await_reason(&world, follower(&world), "store-transfer").await;
        assert!(shown.starts_with("n4 is receiving the entities"), "{shown}");
        let former = leader(&world);
        for n in [4, former] {
            world.stop(n).await;
            world.start(n).await;
            assert!(percent_received(&world, 4).await >= 30);
        }
        world.disks[&4].slow_down(ms(0));
        add_to_all(&world).await;
        world.settle().await;
        assert_all(&world, 2).await;
        until(async || (1..=4).all(|n| reason(&world, n, "store-transfer").is_none())).await;
    });
}

#[test]
fn d12_a_directory_with_half_an_update_restarts_but_cannot_be_recovered() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        let lagging = follower(&world);
        world.stop(lagging).await;
        add_to_all(&world).await;
        sleep(40_000).await;
        world.disks[&lagging].slow_down(ms(100));
        world.start(lagging).await;
        until(async || is_partial(&world, lagging)).await;
        sleep(400).await;
        world.stop(lagging).await;
        let error = funk::recover::force_new_cluster_on(world.disks[&lagging].copy()).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("use the directory of another node"),
            "{error}"
        );
        world.disks[&lagging].slow_down(ms(0));
        world.start(lagging).await;
        world.settle().await;
        assert_all(&world, 2).await;
        assert!(!is_partial(&world, lagging));
    });
}

/// It has applied all entries of the entities, and lags only behind others.
#[test]
fn d3_a_member_that_needs_no_pages_still_makes_its_entities_durable() {
    simulate(async {
        let mut world = with_snapshots_every(200).await;
        let lagging = follower(&world);
        let cluster = &world.nodes[&lagging].cluster;
        cluster.drain(cluster.node_id()).await.unwrap();
        add_to_all(&world).await;
        sleep(500).await;
        world.network.isolate(addr(lagging));
        let other = &world.nodes[&(lagging % 3 + 1)].cluster;
        for _ in 0..500 {
            other.propose(bytes::Bytes::new()).await.unwrap();
        }
        sleep(40_000).await;
        world.network.heal_all();
        let has_snapshot = || {
            world.disks[&lagging]
                .list()
                .unwrap()
                .iter()
                .any(|name| name.ends_with(".snapshot"))
        };
        until(async || has_snapshot()).await;
        world.stop(lagging).await;
        world.start(lagging).await;
    });
}

#[test]
fn a_node_without_a_directory_receives_the_entities_and_passes_them_on() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        world.describe = Box::new(|_, builder| {
            builder
                .snapshot_every(15)
                .storage(Storage::memory())
                .bootstrap_expect(0)
        });
        for n in 1..=3 {
            world
                .nodes
                .remove(&n)
                .unwrap()
                .cluster
                .shutdown(ms(10_000))
                .await;
            world.start(n).await;
            world.settle().await;
            add_to_all(&world).await;
        }
        assert_all(&world, 4).await;
    });
}

#[test]
fn d4_a_checkpoint_waits_for_a_slow_log() {
    simulate(async {
        // A checkpoint begins after a quarter of the limit.
        let mut world = World::with(|| counters().log_limit(400_000)).await;
        let slow = follower(&world);
        let key = (0..)
            .map(|key| format!("{key}"))
            .find(|key| world.owner(key) != slow)
            .unwrap();
        world.disks[&slow].slow_down(ms(1_000));
        world.run(&key, &[Add, Pad(150_000)]).await;
        sleep(200).await;
        world.disks[&slow].end_power_at(0);
        world.stop(slow).await;
        world.disks[&slow].cut_power(Unsynced::Lost);
        world.disks[&slow].slow_down(ms(0));
        world.start(slow).await;
    });
}

#[test]
fn d5_corruption_stops_its_node_and_spreads_to_no_other() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        // These entries push the others out of the log, so that a start reads none of their rows.
        for _ in 0..40 {
            world.run("other", &[Add]).await;
        }
        world.stop_all().await;
        let (disk, file) = (world.disks[&2].clone(), world.disks[&2].look(FILE).unwrap());
        for at in (0..file.len() - 99)
            .step_by(1_000)
            .filter(|at| file[*at..].starts_with(&[b'x'; 99]))
        {
            disk.flip(FILE, at);
        }
        for n in 1..=3 {
            if let Err(error) = world.try_start(n).await {
                assert!(matches!(
                    (n, error),
                    (2, StartError::Storage(StorageError::Damaged { .. }))
                ));
            }
        }
        for key in 0..KEYS {
            let padding = async || {
                world
                    .try_run(&key.to_string(), &[])
                    .await
                    .map(|found| found.unwrap().padding)
            };
            until(async || padding().await.is_ok()).await;
            assert_eq!(padding().await.unwrap(), "x".repeat(5_000));
        }
        let failure = world.nodes[&2].cluster.failure().unwrap();
        assert!(
            failure.contains("entities is damaged at offset") && failure.contains("To rejoin"),
            "{failure}"
        );
        world.stop(2).await;
        world.disks.remove(&2);
        world.start(2).await;
        world.settle().await;
        assert_all(&world, 1).await;
    });
}

#[test]
fn a_missing_file_is_corruption() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        world.stop(1).await;
        world.disks[&1].remove(FILE).unwrap();
        let error = world.try_start(1).await.unwrap_err();
        assert!(
            matches!(error, StartError::Storage(StorageError::Damaged { .. })),
            "{error}"
        );
    });
}

#[test]
fn d7_entities_move_from_snapshots_to_their_file_at_a_start() {
    simulate(async {
        let mut world = World::new(|_| Some(counters()));
        world.describe = Box::new(|_, builder| builder.snapshot_every(15));
        for n in 1..=3 {
            world
                .disks
                .entry(n)
                .or_default()
                .keep_entities_in_memory(true);
        }
        world.start_all().await;
        for n in 1..=3 {
            add_to_all(&world).await;
            assert!(!has_file(&world, n));
            world.stop(n).await;
            world.disks[&n].keep_entities_in_memory(false);
            world.start(n).await;
            world.settle().await;
        }
        until(async || (1..=3).all(|n| has_file(&world, n))).await;
        world.stop_all().await;
        world.start_all().await;
        assert_all(&world, 3).await;
    });
}

#[test]
fn d9_a_disk_that_fills_up_warns_and_then_stops_growth_on_all_nodes() {
    simulate(async {
        let world = with_snapshots_every(15).await;
        for key in 0..10 {
            world.run(&key.to_string(), &[Pad(100_000)]).await;
        }
        let key = (0..)
            .map(|key| format!("new {key}"))
            .find(|key| world.owner(key) != 3)
            .unwrap();
        let disk = &world.disks[&3];
        // A quarter of the disk is the reserve.
        disk.resize(64 << 20);
        disk.leave_free(30 << 20);
        assert!(
            await_reason(&world, 3, "store-space")
                .await
                .contains("MiB free")
        );
        world.run(&key, &[Add]).await;

        disk.leave_free((16 << 20) - 500_000);
        sleep(5_000).await;
        let error = world.try_run(&key, &[Pad(1_000)]).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Full);
        assert!(
            await_reason(&world, 1, "store-space")
                .await
                .contains("the disk of n3 is nearly full")
        );

        // By now the file has all rows.
        disk.leave_free((16 << 20) - 500_000);
        for key in 0..10 {
            world.run(&key.to_string(), &[Delete]).await;
        }
        sleep(5_000).await;
        world.run(&key, &[Pad(1_000)]).await;
    });
}

#[test]
fn a_recovery_keeps_the_entities_in_the_file_and_those_in_the_log() {
    simulate(async {
        let mut world = with_snapshots_every(30).await;
        add_to_all(&world).await;
        sleep(500).await;
        world.stop_all().await;
        world.disks.retain(|n, _| *n == 1);
        funk::recover::force_new_cluster_on(world.disks[&1].clone()).unwrap();
        world.describe = Box::new(|_, builder| builder.bootstrap_expect(0));
        world.start_all().await;
        assert_all(&world, 1).await;
    });
}

#[test]
fn d14_a_follower_that_was_down_catches_up_from_the_log_if_the_store_is_large() {
    catches_up_from_the_log(follower);
}

#[test]
fn d14_a_former_leader_catches_up_from_the_log_if_the_store_is_large() {
    catches_up_from_the_log(leader);
}

fn catches_up_from_the_log(choose: fn(&World) -> u16) {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        for key in 0..10 {
            world.run(&format!("large {key}"), &[Pad(100_000)]).await;
        }
        // Until the log has none of them.
        for _ in 0..40 {
            world.run("small", &[Add]).await;
        }
        let down = choose(&world);
        world.stop(down).await;
        sleep(40_000).await;
        for _ in 0..60 {
            world.run("small", &[Add]).await;
        }
        world.disks[&down].slow_down(ms(30));
        world.start(down).await;
        let cluster = &world.nodes[&down].cluster;
        until(async || {
            assert!(!is_partial(&world, down));
            cluster.shard_map().owned_by(cluster.instance()).count() > 0
        })
        .await;
    });
}

#[test]
fn a_saved_directory_has_the_entities() {
    simulate(async {
        let world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        let test = funk_harness::test_dir::TestDir::new("saved-entities");
        let dir = test.folder().join("saved");
        world.nodes[&1].cluster.save(&dir).await.unwrap();
        let (_, entities) = funk_state::store::inspect(&dir).unwrap();
        assert!(entities.unwrap().bytes > KEYS * 5_000);

        let mut file = std::fs::read(dir.join(FILE)).unwrap();
        let at = file
            .windows(99)
            .rposition(|bytes| bytes == [b'x'; 99])
            .unwrap();
        file[at] ^= 1;
        std::fs::write(dir.join(FILE), &file).unwrap();
        let is_corrupt = || {
            matches!(
                funk_state::store::inspect(&dir),
                Err(StorageError::Damaged { .. })
            )
        };
        assert!(is_corrupt() && std::fs::read(dir.join(FILE)).unwrap() == file);
        std::fs::remove_file(dir.join(FILE)).unwrap();
        assert!(is_corrupt());
    });
}
