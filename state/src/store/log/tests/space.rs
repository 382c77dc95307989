//! The blocks that the file takes, on disks of a finite size.

use funk::wal::volume::FILE;

use super::*;
use crate::store::disk::{Compaction, file_bytes};

const MIB: usize = 1 << 20;

/// Keys of a usual length, in no order.
pub(super) fn scattered(number: u64) -> Bytes {
    format!("{:016x} of some entity's kind", mix(number, 7)).into()
}

pub(super) fn holds_secret(disk: &SimDisk) -> bool {
    String::from_utf8_lossy(&disk.look(FILE).unwrap()).contains("secret")
}

/// A disk on which the file keeps no free block.
fn tight_disk() -> SimDisk {
    let disk = SimDisk::new();
    disk.resize(4_096 * MIB);
    disk.leave_free(1_024 * MIB);
    disk
}

#[test]
fn d15_values_of_any_size_take_at_most_1_3_times_their_size_also_after_overwrites() {
    for size in [
        100, 170, 300, 600, 1_400, 2_100, 4_100, 6_200, 33_000, 132_000,
    ] {
        let disk = tight_disk();
        let replica = Replica::open(&disk).unwrap();
        let count = (MIB / (size + 128)).max(400).min(4 * MIB / size) as u64;
        for round in 0..6 {
            let numbers = (0..count).filter(|n| round == 0 || mix(*n, round).is_multiple_of(3));
            replica.put(numbers.map(|n| {
                (
                    scattered(n),
                    Some(vec![1; size + mix(n, round) as usize % (size / 8)]),
                )
            }));
            replica.checkpoint().unwrap();
            // An empty file takes about so much.
            let taken = disk.allocated() as u64 - 100_000;
            assert!(
                taken * 10 <= replica.0.bytes() * 13,
                "{size} in round {round}: {taken} for {}",
                replica.0.bytes()
            );
        }
        Replica::verify(&disk);
    }
}

#[test]
fn values_around_the_sizes_of_pieces_are_read_back() {
    let replica = Replica::open(&SimDisk::new()).unwrap();
    let sizes = [48, 190, 4_080, 4_104, 8_157, 8_176, 131_056]
        .into_iter()
        .flat_map(|size| size - 4..size + 4);
    replica.put(sizes.map(|size| {
        (
            size.to_string().into(),
            Some(Vec::from_iter((0..size).map(|at| (at % 251) as u8))),
        )
    }));
    let expected = replica.content().unwrap();
    replica.checkpoint().unwrap();
    assert!(replica.content().unwrap() == expected);
}

#[test]
fn d17_a_restore_takes_no_more_than_its_estimate() {
    for (key_bytes, value_bytes, due_ms) in [
        (8, 180, None),
        (60, 90, Some(1)),
        (1_000, 0, Some(1)),
        (1_400, 600, None),
        (30, 590, None),
        (30, 4_500, None),
    ] {
        let disk = tight_disk();
        let replica = Replica::on(&disk, 6);
        let empty = disk.allocated() as u64;
        let row = |n| {
            Change::new(
                format!("{n:0key_bytes$}").into(),
                Some(vec![1; value_bytes].into()),
                due_ms,
            )
        };
        let swap = Swap {
            key: "restore".into(),
            old: None,
            new: Bytes::new(),
            rows: (0..1_000).map(|n| (SHARDS[0], row(n))).collect(),
        };
        replica.apply(6, &Entry::Swap(swap).encode()).unwrap();
        replica.checkpoint().unwrap();
        let taken = disk.allocated() as u64 - empty;
        let estimate = 1_000 * file_bytes(&row(0));
        assert!(
            (estimate / 3..estimate).contains(&taken),
            "{key_bytes}, {value_bytes}: {taken} of {estimate}"
        );
    }
}

#[test]
fn d15_deleted_rows_return_their_blocks_once_no_backup_reads_them() {
    let disk = SimDisk::new();
    let replica = Replica::open(&disk).unwrap();
    let tidy = || {
        replica.0.0.checkpoints.force();
        replica.checkpoint().unwrap();
        Replica::verify(&disk);
    };
    replica.put((0..100).map(|n| (scattered(n), Some(vec![n as u8; 100_000]))));
    tidy();
    let expected = replica.content().unwrap().rows;
    let backup = lock(&replica.0.0.table).view();
    replica.put((5..100).map(|n| (scattered(n), None)));
    tidy();
    assert!(backup.page(&START, usize::MAX).finish().unwrap() == expected);
    drop(backup);
    tidy();
    assert!(disk.allocated() < MIB, "{}", disk.allocated());
}

#[test]
fn d16_scattered_deletions_wait_for_checkpoints_that_fit_the_disk() {
    let disk = SimDisk::new();
    let replica = Replica::open(&disk).unwrap();
    replica.put((0..20_000).map(|n| (scattered(n), Some(vec![1; 150]))));
    replica.checkpoint().unwrap();
    disk.resize(64 * MIB);
    disk.leave_free(MIB);
    replica.0.measure_disk();
    let volume = replica.0.volume();
    volume.set_has_checkpoint_task(true);
    std::thread::scope(|scope| {
        let deleting = scope.spawn(|| {
            for first in (0..2_000).step_by(50) {
                replica.put((first..first + 50).map(|n| (scattered(n), None)));
            }
        });
        while !deleting.is_finished() {
            if replica
                .0
                .is_checkpoint_due(&lock(&replica.0.0.table), &volume)
            {
                replica.checkpoint().unwrap();
            }
            std::thread::yield_now();
        }
    });
    replica.checkpoint().unwrap();
}

#[test]
fn d16_a_backup_that_is_not_being_read_ends_before_it_fills_the_disk() {
    let disk = SimDisk::new();
    disk.resize(12 * MIB);
    let replica = Replica::on(&disk, 2);
    let hold = replica.0.hold(&lock(&replica.0.0.table));
    for round in 0..40 {
        replica.put([(key(1), Some(vec![round; 400_000]))]);
        replica.checkpoint().unwrap();
        assert!(round > 8 || hold.view().is_some());
    }
    assert!(hold.view().is_none());
}

#[test]
fn d18_a_compaction_erases_keys_and_values_once_no_backup_reads_them() {
    let disk = SimDisk::new();
    let replica = Replica::open(&disk).unwrap();
    // Branches keep the beginnings of keys.
    let name = |n: u64| {
        Bytes::from(format!(
            "{:03} {} {n}",
            n / 10,
            ["public", "secret"][n as usize / 10 % 2]
        ))
    };
    let value = |n: u64| name(n).repeat([1, 9, 40, 400][n as usize % 4]);
    replica.put((0..2_000).map(|n| (name(n), Some(value(n)))));
    replica.checkpoint().unwrap();
    replica.put(
        (0..2_000)
            .filter(|n| n / 10 % 2 == 1)
            .map(|n| (name(n), None)),
    );
    let backup = lock(&replica.0.0.table).view();
    let expected = replica.content().unwrap();
    replica.checkpoint().unwrap();
    let file = replica.0.database().unwrap();
    file.request_compaction();
    (0..3).for_each(|_| replica.checkpoint().unwrap());
    assert_eq!(file.compaction(), Some(Compaction::Erasing));
    assert!(holds_secret(&disk));
    drop(backup);
    replica.finish_compaction().unwrap();
    disk.cut_power(funk::wal::sim_disk::Unsynced::Lost);
    assert!(!holds_secret(&disk));
    assert!(disk.allocated() as u64 <= expected.bytes * 11 / 10);
    assert!(Replica::open(&disk).unwrap().content().unwrap() == expected);
}
