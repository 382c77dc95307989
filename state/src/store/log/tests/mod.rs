//! One replica on a simulated disk, without raft. `tests/state/disk.rs` has whole clusters.

mod faults;
mod feed;
mod formats;
mod rules;
mod space;
mod updates;

use std::io;
use std::time::Duration;

use funk::ids::LogIndex;
use funk::internal::extension_state::ExtensionState;
use funk::transport::memory::MemoryNetwork;
use funk::wal::sim_disk::SimDisk;
use funk::{Applied, Epoch, Storage};

use super::*;
use crate::store::control::{Row, SHARD, START};
use crate::store::{Change, conformance};

const SHARDS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(2)];

/// A number that looks random.
fn mix(index: u64, salt: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&index.to_le_bytes(), salt)
}

fn key(number: u64) -> Bytes {
    format!("key {}", number % 40).into()
}

/// The same log for all tests: a claim of all shards, and then batches and swaps.
fn entry(index: u64) -> Vec<u8> {
    let fence = |sequence| Fence::new(Epoch(1), sequence);
    let Some(earlier) = index.checked_sub(1) else {
        let claims = SHARDS.map(|shard| (shard, fence(0)));
        return Entry::Claim(claims[..].into()).encode();
    };
    let change = |salt| {
        let number = mix(index, salt);
        let length = [0, 9, 300, 9_000][(number >> 8) as usize % 4];
        let value = (!number.is_multiple_of(3)).then(|| vec![index as u8; length].into());
        let due_ms = (number >> 16)
            .is_multiple_of(2)
            .then_some((number >> 24) % 5);
        Change::new(key(number >> 32), value, due_ms)
    };
    let (round, shard) = (earlier / 4, SHARDS.get(earlier as usize % 4));
    let Some(&shard) = shard else {
        // It alternates between two values, so applying it again is not harmless.
        let value = |round: u64| Bytes::from(vec![round as u8 % 2]);
        let swap = Swap {
            key: "control".into(),
            old: round.checked_sub(1).map(value),
            new: value(round),
            rows: vec![(SHARDS[0], change(0))],
        };
        return Entry::Swap(swap).encode();
    };
    let mut batch = Batch::new(shard, fence(round), (1..6).map(change).collect());
    batch.deliveries = vec![(SHARDS[1], change(6))];
    Entry::commit(&[batch]).encode()
}

struct Replica(LogStore);

/// Everything that can be read from a replica.
#[derive(PartialEq, Debug)]
struct Content {
    rows: Vec<Row>,
    loaded: Vec<Option<Bytes>>,
    scanned: Vec<Scanned>,
    due: Vec<(u64, ShardId, Bytes)>,
    listed: Vec<Bytes>,
    fences: Vec<Fence>,
    bytes: u64,
}

impl Replica {
    fn open(disk: &SimDisk) -> io::Result<Self> {
        Self::open_beside_log(disk, u64::MAX)
    }

    fn open_beside_log(disk: &SimDisk, log_end: u64) -> io::Result<Self> {
        let store = LogStore::new(None);
        let volume = Volume::offline(Arc::new(disk.clone()));
        ExtensionState::open(&store, volume, LogIndex(log_end))?;
        Ok(Self(store))
    }

    /// One that has applied these entries, and has no file.
    fn in_memory(end: u64) -> Self {
        let replica = Self::open(&SimDisk::new()).unwrap();
        replica.advance(end).unwrap();
        replica
    }

    /// One that has written two checkpoints, the latter at `end`.
    fn on(disk: &SimDisk, end: u64) -> Self {
        let replica = Self::open(disk).unwrap();
        for end in [end / 2, end] {
            replica.advance(end).unwrap();
            replica.checkpoint().unwrap();
        }
        replica
    }

    fn end(&self) -> u64 {
        self.0.end().0
    }

    fn apply(&self, index: u64, bytes: &[u8]) -> io::Result<Bytes> {
        self.0.apply(Applied {
            index: LogIndex(index),
            shard: None,
            epoch: Epoch(0),
            bytes,
        })
    }

    fn advance(&self, end: u64) -> io::Result<()> {
        for index in self.end()..end {
            let response = self.apply(index, &entry(index))?;
            assert!(response.iter().all(|&byte| byte == 1), "entry {index}");
        }
        Ok(())
    }

    fn checkpoint(&self) -> io::Result<()> {
        self.0
            .begin_checkpoint(true)
            .map_or(Ok(()), |write| write())
    }

    /// Applies one batch with these rows, of which those without a value are deleted.
    fn put(&self, rows: impl IntoIterator<Item = (Bytes, Option<Vec<u8>>)>) {
        self.advance(1).unwrap();
        let changes = rows
            .into_iter()
            .map(|(key, value)| Change::new(key, value.map(Bytes::from), None));
        let (shard, fence) = lock(&self.0.0.table).fences()[0];
        let entry = Entry::commit(&[Batch::new(shard, fence, changes.collect())]).encode();
        assert_eq!(self.apply(self.end(), &entry).unwrap(), [1][..]);
    }

    /// Writes checkpoints until the migration or the compaction has ended.
    fn finish_compaction(&self) -> io::Result<()> {
        for _ in 0..1_000 {
            if self.0.database().unwrap().compaction().is_none() {
                return Ok(());
            }
            self.checkpoint()?;
        }
        panic!("it does not end");
    }

    /// Reads every block that the file uses.
    fn verify(disk: &SimDisk) {
        let file = Volume::offline(Arc::new(disk.copy())).open().unwrap();
        Database::check(Arc::new(file.unwrap())).unwrap();
    }

    fn snapshot(&self) -> Bytes {
        let mut bytes = Vec::new();
        self.0.begin_snapshot(self.0.end())(&mut bytes).unwrap();
        bytes.into()
    }

    /// Runs an update to its end.
    fn receive(&self, from: &Self) -> io::Result<()> {
        let mut link = updates::Link::new(from);
        while link.step(self)? {}
        self.checkpoint()
    }

    fn content(&self) -> io::Result<Content> {
        let table = lock(&self.0.0.table);
        let keys: Vec<_> = (0..120)
            .map(|n| (SHARDS[n as usize / 40], key(n)))
            .collect();
        let scan = |is_reverse| Scan {
            is_reverse,
            ..Scan::new(SHARDS[1], key(11)..key(35), 7)
        };
        Ok(Content {
            rows: table.view().page(&START, usize::MAX).finish()?,
            loaded: table.load(&keys).finish()?,
            scanned: table.scan(&[scan(false), scan(true)]).finish()?,
            due: table.due(&SHARDS[..2], 3, 1_000).finish()?,
            listed: table.list(SHARDS[2], &key(2), 9).finish()?,
            fences: table.inspect(&SHARDS, 0).finish()?.fences,
            bytes: table.totals.bytes,
        })
    }

    /// It has what a replica without a file has after the same entries.
    #[track_caller]
    fn assert_exact(&self) {
        let expected = Self::in_memory(self.end()).content().unwrap();
        assert!(self.content().unwrap() == expected, "at {}", self.end());
    }
}

#[test]
fn a_table_in_memory_is_a_map() {
    let (replica, mut model) = (Replica::in_memory(0), std::collections::BTreeMap::new());
    for index in 0..200 {
        let bytes = entry(index);
        let writes: Vec<Row> = match Entry::decode(&bytes).unwrap() {
            Entry::Deliver(batches, _) => batches[0]
                .writes()
                .map(|(shard, change)| (shard, change.clone()))
                .collect(),
            Entry::Swap(swap) => [
                swap.rows,
                vec![(SHARD, Change::new(swap.key, Some(swap.new), None))],
            ]
            .concat(),
            _ => Vec::new(),
        };
        model.extend(
            writes
                .into_iter()
                .map(|row| ((row.0, row.1.key.clone()), row)),
        );
        model.retain(|_, (_, change)| change.value.is_some());
        replica.advance(index + 1).unwrap();
        let content = replica.content().unwrap();
        assert!(content.rows.iter().eq(model.values()));
        let due = |(shard, change): &Row| Some((change.due_ms?, *shard, change.key.clone()));
        let mut due: Vec<_> = model.values().filter_map(due).collect();
        due.retain(|(due_ms, shard, _)| *due_ms <= 3 && *shard < SHARDS[2]);
        due.sort();
        assert_eq!(content.due, due);
        let size =
            |(_, change): &Row| change.key.len() + change.value.as_ref().unwrap().len() + 128;
        assert_eq!(
            content.bytes,
            model.values().map(size).sum::<usize>() as u64
        );
    }
}

#[test]
fn all_layers_together_read_like_a_table_in_memory() {
    let disk = SimDisk::new();
    let (mut replica, expected) = (Replica::open(&disk).unwrap(), Replica::in_memory(0));
    let mut in_flight = None;
    for index in 0..400 {
        expected.advance(index + 1).unwrap();
        replica.advance(index + 1).unwrap();
        match (mix(index, 99) % 16, in_flight.take()) {
            (0..2, None) => in_flight = replica.0.begin_checkpoint(true),
            (0..3, Some(write)) => write().unwrap(),
            (3, None) => {
                drop(replica);
                replica = Replica::open(&disk).unwrap();
                replica.advance(index + 1).unwrap();
            }
            (_, unchanged) => in_flight = unchanged,
        }
        assert!(
            replica.content().unwrap() == expected.content().unwrap(),
            "at {index}"
        );
    }
    assert!(replica.0.stored_bytes().is_some());
}

#[test]
fn deleted_rows_make_room_in_the_file() {
    let disk = SimDisk::new();
    let replica = Replica::on(&disk, 100);
    let mut sizes = Vec::new();
    for round in 3..60 {
        replica.advance(round * 50).unwrap();
        replica.checkpoint().unwrap();
        sizes.push(disk.used());
    }
    assert!(sizes[56] <= 2 * sizes[5], "{sizes:?}");
}

#[tokio::test(start_paused = true)]
async fn the_log_store_conforms() {
    for (storage, has_file) in [
        (Storage::memory(), false),
        (Storage::simulated(SimDisk::new()), true),
    ] {
        let environment = funk::runtime::Environment::simulated(1, 1.0, Duration::ZERO);
        let store = LogStore::new(None);
        let test = async {
            let builder = Cluster::builder("test", "n1")
                .transport(MemoryNetwork::new().transport())
                .storage(storage)
                .snapshot_every(3)
                .bootstrap_expect(1)
                .tag(TAG, "log")
                .extension_state(store.clone());
            let cluster = builder.start().await.unwrap();
            assert!(cluster.operational(Duration::from_secs(30)).await);
            store.attach(&cluster, Box::new(|_| ()));
            conformance::check_data(&store).await;
            assert_eq!(store.stored_bytes().is_some(), has_file);
        };
        environment.scope(test).await;
    }
}
