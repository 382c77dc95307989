//! The bytes of entries, snapshots and the file.

use std::io::Read as _;

use funk::wal::sim_disk::Unsynced;
use funk::wal::volume::FILE;
use proptest::prelude::*;

use super::*;
use crate::store::disk::Detail;
use crate::store::table::keys;

#[test]
fn golden_bytes() {
    let (shard, fence) = (ShardId(3), Fence::new(Epoch(5), 7));
    let changes = vec![
        Change::new("k".into(), Some("v".into()), Some(9)),
        Change::new("d".into(), None, None),
    ];
    let entries = [
        (
            Entry::Claim(vec![(shard, fence)].into()),
            &b"\x01\x00\x01\x03\x05\x07"[..],
        ),
        (
            Entry::Commit(vec![Batch::new(shard, fence, changes)].into()),
            b"\x01\x01\x01\x03\x05\x07\x02\x01k\x01\x01v\x01\x09\x01d\x00\x00",
        ),
    ];
    let replica = Replica::in_memory(0);
    for (index, (entry, bytes)) in (0..).zip(entries) {
        assert_eq!(entry.encode(), bytes);
        assert_eq!(replica.apply(index, bytes).unwrap(), [1][..]);
    }
    let golden = &b"\x01\x01\x03\x05\x08\x01\x01k\x01v\x01\x09"[..];
    assert_eq!(replica.snapshot(), golden);
    let swap = Swap {
        key: "c".into(),
        old: None,
        new: "n".into(),
        rows: vec![(shard, Change::new("d".into(), None, None))],
    };
    assert_eq!(
        Entry::Swap(swap).encode(),
        b"\x01\x02\x01c\x00\x01n\x01\x03\x01d\x00\x00"
    );
    let restored = Replica::in_memory(0).0;
    assert!(
        restored
            .restore(b"\x03\x00"[..].into(), LogIndex(2))
            .is_err()
    );
    restored.restore(golden.into(), LogIndex(2)).unwrap();
    assert_eq!(restored.bytes(), replica.0.bytes());
    let due = lock(&restored.0.table).due(&[shard], 9, 1);
    assert_eq!(due.in_memory(), [(9, shard, "k".into())]);

    replica.checkpoint().unwrap();
    assert_eq!(replica.snapshot(), b"\x02\x02"[..]);
    let file = replica.0.database().unwrap().reader().unwrap();
    let stored = file
        .range(&(keys::TOTALS..keys::END), Detail::Whole)
        .unwrap();
    let stored: Vec<_> = stored.map(Result::unwrap).collect();
    let rows: [&[u8]; _] = [
        b"\x04",
        b"\x01\x00\x07\x02\x82\x01\x00\x82\x01\x00\x00",
        b"\x05\x01\0\0\0\x03\x02\x05\x08\x00",
        b"\x0e\x02\0\0\0\0\0\0\0\x09\0\0\0\x03k\x00\x00",
        b"\x06\x03\0\0\0\x03k\x01v\x01\x09",
    ];
    assert_eq!(postcard::to_stdvec(&stored).unwrap(), rows.concat());
}

#[test]
fn golden_bytes_of_deliveries() {
    let mut batch = Batch::new(ShardId(3), Fence::new(Epoch(5), 7), vec![]);
    batch.deliveries = vec![(
        ShardId(4),
        Change::new("k".into(), Some("v".into()), Some(9)),
    )];
    assert_eq!(
        Entry::commit(&[batch]).encode(),
        b"\x01\x03\x01\x03\x05\x07\0\x01\x01\x04\x01k\x01\x01v\x01\x09"
    );
}

fn unpack(packed: &[u8]) -> SimDisk {
    let mut file = Vec::new();
    flate2::read::GzDecoder::new(packed)
        .read_to_end(&mut file)
        .unwrap();
    let disk = SimDisk::new();
    disk.put(FILE, &file);
    disk
}

/// The file is what `Replica::on(_, 60)` wrote in release 0.1.2. It must always open, also after an upgrade of redb.
#[test]
fn d7_a_file_of_format_1_opens_whole_and_is_migrated() {
    let (released, rewritten) = (unpack(include_bytes!("format-1.gz")), SimDisk::new());
    drop(Replica::on(&rewritten, 60));
    crate::internal::rewrite_in_format_1(&rewritten).unwrap();
    for disk in [released, rewritten] {
        let replica = Replica::open_beside_log(&disk, 60).unwrap();
        assert_eq!((replica.end(), disk.look(FILE).unwrap()[8]), (60, 1));
        replica.assert_exact();
        replica.advance(90).unwrap();
        replica.checkpoint().unwrap();
        replica.finish_compaction().unwrap();
        assert_eq!(disk.look(FILE).unwrap()[8], 2);
        Replica::open(&disk).unwrap().assert_exact();
    }
}

/// The file is that of format 1 after the first checkpoint of its migration by release 0.1.3, so both tables have rows.
#[test]
fn a_file_of_format_2_opens_whole_and_accepts_changes() {
    let replica = Replica::open(&unpack(include_bytes!("format-2.gz"))).unwrap();
    assert_eq!(replica.end(), 60);
    assert!(replica.0.database().unwrap().compaction().is_some());
    replica.assert_exact();
    replica.advance(90).unwrap();
    replica.finish_compaction().unwrap();
    replica.assert_exact();
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_migration_under_writes_survives_a_power_cut_at_any_operation() {
    let old = unpack(include_bytes!("format-1.gz"));
    let migrate = |disk: &SimDisk| {
        let replica = Replica::open(disk)?;
        for end in [63, 66] {
            replica.advance(end)?;
            replica.checkpoint()?;
        }
        replica.finish_compaction()
    };
    for operation in 0.. {
        let disk = old.copy();
        // So little room makes the steps small, and releases blocks after each.
        disk.resize(64 << 20);
        disk.leave_free(1 << 20);
        disk.end_power_at(operation);
        let is_done = migrate(&disk).is_ok();
        disk.cut_power(Unsynced::Torn(operation));
        Replica::verify(&disk);
        migrate(&disk).unwrap();
        Replica::open(&disk).unwrap().assert_exact();
        if is_done {
            return assert!(operation > 50);
        }
    }
}

#[test]
fn a_file_of_a_later_format_is_rejected_unchanged() {
    let disk = SimDisk::new();
    drop(Replica::on(&disk, 10));
    let mut file = disk.look(FILE).unwrap();
    file[8] = 3;
    let checksum = crc32c::crc32c(&[&file[..12], &file[16..512]].concat());
    file[12..16].copy_from_slice(&checksum.to_le_bytes());
    disk.put(FILE, &file);
    let error = Replica::open(&disk).err().unwrap().to_string();
    assert!(error.contains("has format version 3"), "{error}");
    assert!(disk.look(FILE) == Some(file));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn malformed_snapshots_cause_no_panic(at in any::<usize>(), byte in any::<u8>(), is_cut in any::<bool>()) {
        let corrupt = |bytes: Bytes| {
            let (mut bytes, at) = (bytes.to_vec(), at % bytes.len().min(200));
            bytes[at] = byte;
            bytes.truncate(if is_cut { at } else { usize::MAX });
            Bytes::from(bytes)
        };
        let (source, target) = (Replica::in_memory(3), Replica::in_memory(0));
        if target.0.restore(corrupt(source.snapshot()), LogIndex(1)).is_ok() {
            let _ = target.content();
        }
    }
}
