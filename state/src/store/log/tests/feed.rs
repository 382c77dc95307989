//! The feed's rows pass through checkpoints, snapshots and transfers like any others.

use super::updates::Link;
use super::*;
use crate::store::batch::Stamp;

fn stamped(sequence: u64, value: Vec<u8>) -> Vec<u8> {
    let mut batch = Batch::new(
        SHARDS[0],
        Fence::new(Epoch(1), sequence),
        vec![Change::new("k".into(), Some(value.into()), None)],
    );
    batch.stamp = Some(Stamp {
        time_ms: 9,
        notes: "n".into(),
    });
    Entry::commit(&[batch]).encode()
}

impl Replica {
    /// Applies the entries of one log up to `end`: a claim, and then commits, with a trim to 200 kB after every fourth.
    fn record_until(&self, log: &mut Vec<Vec<u8>>, end: u64) {
        for index in self.end()..end {
            if log.len() as u64 == index {
                let table = lock(&self.0.0.table);
                log.push(match index % 5 {
                    _ if index == 0 => entry(0),
                    0 => Entry::Trim(
                        table
                            .plan_trim(table.feed_bounds().end.offset.saturating_sub(200_000))
                            .finish()
                            .unwrap(),
                    )
                    .encode(),
                    _ => stamped(table.fences()[0].1.sequence, vec![index as u8; 9_000]),
                });
            }
            self.apply(index, &log[index as usize]).unwrap();
        }
    }

    #[track_caller]
    fn assert_same_feed(&self, other: &Self) {
        let [own, others] = [self, other].map(|replica| {
            let table = lock(&replica.0.0.table);
            let records = table.records(0..u64::MAX).finish().unwrap().into_iter();
            (
                table.feed_bounds(),
                table.partial(),
                table.totals.bytes,
                Vec::from_iter(records.map(|record| (record.start, record.bytes))),
            )
        });
        assert!(own == others && own.0.start > 0);
        assert!(self.0.bytes() < 10_000);
    }
}

#[test]
fn golden_bytes_of_the_feed() {
    assert_eq!(
        stamped(0, vec![7]),
        b"\x01\x04\x01\0\x01\0\x01\x01k\x01\x01\x07\0\x01\0\x01\x01\x09\x01n"
    );
    assert_eq!(Entry::Trim(vec![1, 2]).encode(), b"\x01\x05\x02\x01\x02");
    let replica = Replica::in_memory(1);
    replica.apply(1, &stamped(0, vec![7])).unwrap();
    assert_eq!(replica.snapshot(), b"\x01\x05\0\x01\x01\x01\x01k\x01\x07\0\x01\x01\0\0\x02\x01\0\0\xff\xff\x3f\0\0\x01\x09\xfe\0\0\0\0\0\
    \0\0\0\x23\0\0\0\0\0\0\0\0\0\0\0\x09\x01\x0e\0\0\0\xb6\xd6\xedd\0\x01\0\x01\x01k\x01\
    \x01\x07\0\0\x09\x01n\0\x80\x80\x40\0\0\x01\x02\xff\x03\x09\0\xac\x01\xb6\xad\xb7\xa7\x06\x09\0"[..]);
}

#[test]
fn the_feed_survives_restarts_snapshots_and_transfers() {
    let log = &mut Vec::new();
    let expected = Replica::in_memory(0);
    expected.record_until(log, 50);
    let restored = Replica::in_memory(0);
    restored
        .0
        .restore(expected.snapshot(), LogIndex(50))
        .unwrap();
    let disk = SimDisk::new();
    let stopped = Replica::open(&disk).unwrap();
    stopped.record_until(log, 50);
    stopped.checkpoint().unwrap();
    let received = Replica::in_memory(0);
    received.receive(&stopped).unwrap();
    drop(stopped);
    expected.record_until(log, 70);
    for replica in [restored, received, Replica::open(&disk).unwrap()] {
        replica.record_until(log, 70);
        replica.checkpoint().unwrap();
        replica.assert_same_feed(&expected);
    }
}

#[test]
fn d13_an_update_of_the_feed_is_exact_wherever_the_log_takes_over() {
    let log = &mut Vec::new();
    for requests in [2, 3, 4, 6, 9, 1_000] {
        let [source, target] = [60, 40].map(|end| {
            let replica = Replica::in_memory(0);
            replica.record_until(log, end);
            replica.checkpoint().unwrap();
            replica
        });
        let mut link = Link::new(&source);
        for _ in (0..requests).take_while(|_| link.step(&target).unwrap()) {
            source.record_until(log, source.end() + 1);
        }
        assert!(requests < 1_000 || target.end() > 60);
        target.record_until(log, source.end());
        target.assert_same_feed(&source);
    }
}
