//! How the file relates to the log, to snapshots and to transfers.

use funk::wal::volume::FILE;

use super::*;

#[test]
fn d1_a_snapshot_needs_the_file_that_it_refers_to() {
    let (disk, needs) = (SimDisk::new(), Replica::on(&SimDisk::new(), 30).snapshot());
    let restore = |disk| Replica::open(disk)?.0.restore(needs.clone(), LogIndex(99));
    assert!(
        restore(&disk)
            .unwrap_err()
            .to_string()
            .contains("the file is missing")
    );
    drop(Replica::on(&disk, 29));
    assert!(
        restore(&disk)
            .unwrap_err()
            .to_string()
            .contains("older than the snapshot")
    );
    drop(Replica::on(&disk, 30));
    restore(&disk).unwrap();
}

#[test]
fn d2_a_file_that_is_ahead_skips_the_entries_that_it_has() {
    let replica = Replica::on(&SimDisk::new(), 41);
    let expected = replica.content().unwrap();
    replica
        .0
        .restore(Replica::in_memory(5).snapshot(), LogIndex(5))
        .unwrap();
    for index in 5..41 {
        let response = replica.apply(index, &entry(index)).unwrap();
        assert!(replica.content().unwrap() == expected, "at {index}");
        assert!(matches!(
            decode_response(&response),
            Err(StoreError::Unknown(_))
        ));
    }
}

#[test]
fn d3_a_newer_snapshot_with_a_whole_table_replaces_the_file() {
    let disk = SimDisk::new();
    let replica = Replica::on(&disk, 20);
    replica.advance(25).unwrap();
    let overtaken = replica.0.begin_checkpoint(true).unwrap();
    replica
        .0
        .restore(Replica::in_memory(50).snapshot(), LogIndex(50))
        .unwrap();
    overtaken().unwrap();
    replica.assert_exact();
    replica.checkpoint().unwrap();
    let replica = Replica::open(&disk).unwrap();
    assert_eq!(replica.end(), 50);
    replica.assert_exact();
}

#[test]
fn an_export_has_one_point_in_time_and_never_sets_a_replica_back() {
    let source = Replica::on(&SimDisk::new(), 50);
    source.advance(55).unwrap();
    let export = source.0.export().unwrap();
    for end in [70, 90, 110] {
        source.advance(end).unwrap();
        source.checkpoint().unwrap();
    }
    let disk = SimDisk::new();
    export(&Volume::offline(Arc::new(disk.clone()))).unwrap();
    assert!(Replica::open_beside_log(&disk, 54).is_err(), "rule D4");
    let saved = Replica::open(&disk).unwrap();
    assert_eq!(saved.end(), 55);
    saved.assert_exact();
    source.receive(&saved).unwrap();
    assert_eq!(source.end(), 110);
}

#[test]
fn d4_only_a_received_file_may_be_ahead_of_the_log() {
    let (own, received) = (SimDisk::new(), SimDisk::new());
    Replica::open(&received)
        .unwrap()
        .receive(&Replica::on(&own, 30))
        .unwrap();
    let error = Replica::open_beside_log(&own, 29)
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains("entry 29, which the log lacks"), "{error}");
    Replica::open_beside_log(&own, 30).unwrap();
    let replica = Replica::open_beside_log(&received, 0).unwrap();
    replica.advance(31).unwrap();
    replica.checkpoint().unwrap();
    assert!(Replica::open_beside_log(&received, 30).is_err());
}

#[test]
fn d5_a_corrupt_block_is_never_sent() {
    let disk = SimDisk::new();
    drop(Replica::on(&disk, 100));
    let source = Replica::open(&disk).unwrap();
    let file = disk.look(FILE).unwrap();
    // Inside the large values, which the start has not read.
    let is_value =
        |at: &usize| file[*at] != 0 && file[*at..][..2_000].iter().all(|byte| *byte == file[*at]);
    for at in (8_192..file.len() - 4_096).step_by(4_096).filter(is_value) {
        disk.flip(FILE, at + 1_000);
    }
    let replica = Replica::in_memory(0);
    let error = replica.receive(&source).unwrap_err().to_string();
    assert!(error.contains("does not match its checksum"), "{error}");
    assert_eq!(replica.end(), 0);
}

#[test]
fn d11_an_entry_is_applied_inline_only_if_nothing_can_block() {
    let replica = Replica::on(&SimDisk::new(), 30);
    let try_apply = |index| {
        let (bytes, index) = (&entry(index), LogIndex(index));
        replica.0.try_apply(Applied {
            index,
            shard: None,
            epoch: Epoch(0),
            bytes,
        })
    };
    assert_eq!(try_apply(30), None, "its rows are in the file");
    let mut inline = 0;
    for index in 30..200 {
        let checkpoint = lock(&replica.0.0.file_end);
        assert_eq!(try_apply(index), None);
        drop(checkpoint);
        inline += usize::from(try_apply(index).is_some());
        replica.advance(index + 1).unwrap();
        assert_eq!(try_apply(index), None, "rule D2");
    }
    assert!(inline > 10, "{inline}");
    replica.assert_exact();
}

#[test]
fn d11_new_keys_in_a_range_that_the_file_lacks_need_no_read() {
    let replica = Replica::open(&SimDisk::new()).unwrap();
    let row = |key: &'static str| (key.into(), Some(vec![1]));
    // Whether the load blocks, and whether it finds a row.
    let load = |key: &'static str| {
        let read = lock(&replica.0.0.table).load(&[(SHARDS[0], key.into())]);
        (read.blocks, read.finish().unwrap()[0].is_some())
    };
    replica.put(["a", "m"].map(row));
    replica.checkpoint().unwrap();
    replica.put([row("c")]);
    assert_eq!(
        ["c", "d", "l"].map(load),
        [(false, true), (false, false), (false, false)]
    );
    assert_eq!(
        ["a", "b", "m"].map(load),
        [(true, true), (true, false), (true, true)]
    );
    assert_eq!(["n", "z"].map(load), [(true, false), (false, false)]);
    replica.checkpoint().unwrap();
    assert_eq!(load("c"), (true, true));
}

#[test]
fn repeated_scans_find_the_same_due_records_as_a_table_in_memory() {
    let replicas = [Replica::on(&SimDisk::new(), 60), Replica::in_memory(60)];
    let begin = |number: u64| {
        let (shards, limit) = (&SHARDS[number as usize % 3..], (number >> 8) as usize % 30);
        replicas
            .each_ref()
            .map(|replica| lock(&replica.0.0.table).due(shards, (number >> 16) % 6, limit))
    };
    let mut checkpoint = None;
    for end in 61..400 {
        // It is finished after a scan of a newer table.
        let overtaken = begin(mix(end, 1));
        replicas
            .iter()
            .for_each(|replica| replica.advance(end).unwrap());
        for [on_disk, in_memory] in [begin(mix(end, 2)), overtaken] {
            assert_eq!(on_disk.finish().unwrap(), in_memory.in_memory(), "at {end}");
        }
        if end % 25 == 0 {
            match checkpoint.take() {
                None => checkpoint = replicas[0].0.begin_checkpoint(true),
                Some(write) => write().unwrap(),
            }
        }
    }
}
