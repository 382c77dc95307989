//! Small disks, restores and compactions in whole clusters: rules D16 to D18.

use funk::wal::files::Files;
use funk_state::ErrorKind;
use funk_state::backup::{BackupError, IfNotEmpty};

use crate::conditions::await_reason;
use crate::counter::Step::{Add, Delete, Pad};
use crate::counter::sleep;
use crate::disk::{add_to_all, assert_all, follower, with_snapshots_every};
use crate::world::{World, counters, simulate};

const MIB: usize = 1 << 20;

async fn with_disks_of(bytes: usize) -> World {
    let mut world = World::new(|_| Some(counters()));
    (1..=3).for_each(|n| world.disks.entry(n).or_default().resize(bytes));
    world.start_all().await;
    world
}

fn holds_padding(world: &World, n: u16) -> bool {
    let disk = &world.disks[&n];
    let mut files = disk
        .list()
        .unwrap()
        .into_iter()
        .filter_map(|name| disk.look(&name));
    files.any(|file| String::from_utf8_lossy(&file).contains("xxxxxxxx"))
}

#[test]
fn d16_the_log_stays_within_a_small_disk_also_while_a_member_is_down() {
    simulate(async {
        let mut world = with_disks_of(16 * MIB).await;
        let down = follower(&world);
        world.stop(down).await;
        for _ in 0..50 {
            world.run("large", &[Add, Pad(400_000)]).await;
            sleep(200).await;
        }
        world.start(down).await;
        world.settle().await;
        assert_eq!(world.get("large").await.value, 50);
    });
}

#[test]
fn d17_a_restore_that_one_disk_cannot_hold_changes_nothing() {
    simulate(async {
        let world = with_disks_of(64 * MIB).await;
        for key in 0..10 {
            world.run(&key.to_string(), &[Add, Pad(100_000)]).await;
        }
        let backup = world.back_up().await;
        let world = with_disks_of(64 * MIB).await;
        world.run("precious", &[Add]).await;
        for (n, disk) in &world.disks {
            // The reserve is 16 MiB.
            disk.leave_free(16 * MIB + 500_000);
            let Err(BackupError::Cluster(error)) =
                world.restore(&backup, IfNotEmpty::Replace).await
            else {
                panic!("n{n} was not asked");
            };
            assert_eq!(error.kind(), ErrorKind::Full);
            assert!(error.to_string().contains(&format!("on n{n} ")), "{error}");
            assert_eq!(world.get("precious").await.value, 1);
            disk.leave_free(18 * MIB);
        }
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        assert_eq!(world.get("9").await.value, 1);
    });
}

#[test]
fn d18_after_a_compaction_no_file_holds_a_deleted_entity() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        world.run("kept", &[Add]).await;
        for key in 0..40 {
            world.run(&key.to_string(), &[Delete]).await;
        }
        let report = world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        assert_eq!(report.remaining.len(), 40, "their receipts are named");
        assert!(!report.is_complete());
        sleep(120_000).await;
        let report = world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        assert!(
            report.is_complete() && report.nodes.len() == 3,
            "{report:?}"
        );
        assert!(!(1..=3).any(|n| holds_padding(&world, n)));
        world.stop_all().await;
        world.start_all().await;
        assert_eq!(world.get("kept").await.value, 1);
    });
}

#[test]
fn d18_a_compaction_names_the_node_that_is_down_and_compacts_the_others() {
    simulate(async {
        let mut world = with_snapshots_every(10_000).await;
        add_to_all(&world).await;
        world.stop(2).await;
        let report = world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        let failed = Vec::from_iter(report.nodes.iter().map(|node| node.error.is_some()));
        assert_eq!(failed, [false, true, false], "{report:?}");
        assert!(holds_padding(&world, 1));
        world.start(2).await;
        world.settle().await;
        assert_all(&world, 1).await;
    });
}

#[test]
fn d18_a_compaction_names_a_node_that_has_left_gracefully() {
    simulate(async {
        let mut world = with_snapshots_every(10_000).await;
        add_to_all(&world).await;
        world.nodes.remove(&2).unwrap().cluster.leave().await;
        sleep(1_000).await;
        let report = world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        let failed = Vec::from_iter(report.nodes.iter().map(|node| node.error.is_some()));
        assert_eq!(failed, [false, true, false], "{report:?}");
        assert!(!report.is_complete());
    });
}

#[test]
fn d18_a_compaction_names_a_former_member_until_it_is_forgotten() {
    simulate(async {
        let mut world = with_snapshots_every(10_000).await;
        world.start(4).await;
        world.settle().await;
        add_to_all(&world).await;
        world.nodes.remove(&4).unwrap().cluster.leave().await;
        sleep(3_000).await;
        // Gossip forgets it.
        world.stop_all().await;
        world.start_all().await;
        let report = world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        let (member, former) = (&report.nodes[0].node, report.nodes.last().unwrap());
        assert!(former.error.is_some(), "{report:?}");
        let refused = world.client.forget_node(member).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Invalid);
        assert!(world.client.forget_node(&former.node).await.unwrap());
        assert_eq!(
            world
                .client
                .compact(Default::default(), |_| {})
                .await
                .unwrap()
                .nodes
                .len(),
            3
        );
    });
}

#[test]
fn d15_blocks_that_the_file_system_may_pin_are_no_room_for_a_restore_or_a_compaction() {
    simulate(async {
        let world = with_disks_of(64 * MIB).await;
        for key in 0..10 {
            world.run(&key.to_string(), &[Add, Pad(400_000)]).await;
        }
        let backup = world.back_up().await;
        // This puts the rows into the files.
        world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        // The reserve is 16 MiB, and the floor half of that.
        world.disks[&2].leave_free(19 * MIB);
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();

        world.disks[&2].pretend_to_pin_extents();
        world.disks[&2].leave_free(19 * MIB);
        let error = world.restore(&backup, IfNotEmpty::Replace).await;
        assert!(format!("{error:?}").contains("on n2 "), "{error:?}");
        world.disks[&2].leave_free(11 * MIB);
        let report = world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        let error = report.nodes[1].error.as_ref().unwrap();
        assert!(error.contains("room for a copy"), "{error}");
    });
}

#[test]
fn d18_a_compaction_names_a_node_that_waits_for_room_instead_of_waiting_with_it() {
    simulate(async {
        let mut world = with_snapshots_every(15).await;
        add_to_all(&world).await;
        let disk = world.disks.entry(4).or_default();
        disk.resize(64 * MIB);
        disk.leave_free(MIB);
        world.start(4).await;
        await_reason(&world, 4, "store-transfer").await;
        let report = world
            .client
            .compact(Default::default(), |_| {})
            .await
            .unwrap();
        let error = report.nodes[3].error.as_ref().unwrap();
        assert!(error.contains("waiting for room"), "{error}");
        world.disks[&4].mend();
        world.settle().await;
        assert_all(&world, 1).await;
    });
}
