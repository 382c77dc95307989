//! Power cuts, failed fsyncs, flipped bits and copies of a file that is in use.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use funk::wal::files::{File, Files, Lock, STEP_BYTES};
use funk::wal::sim_disk::Unsynced;
use funk::wal::volume::FILE;

use super::*;

/// The ends that [`work`] makes durable, in order.
const ENDS: [u64; 5] = [0, 6, 12, 20, 24];

/// Migrates, writes a checkpoint, receives a transfer, and writes another. Returns how many of these were acknowledged.
fn work(disk: &SimDisk, source: &Replica) -> usize {
    let Ok(replica) = Replica::open(disk) else {
        return 0;
    };
    let step = |&end: &u64| match end {
        _ if end <= replica.end() => Ok(()),
        _ if end == source.end() => replica.receive(source),
        _ => replica.advance(end).and_then(|()| replica.checkpoint()),
    };
    ENDS[1..].iter().map(step).take_while(Result::is_ok).count()
}

fn operations(source: &Replica) -> u64 {
    let disk = SimDisk::new();
    assert_eq!(work(&disk, source), 4);
    disk.operations()
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_power_cut_at_any_operation_leaves_a_whole_checkpoint() {
    let source = Replica::on(&SimDisk::new(), ENDS[3]);
    for operation in 0..=operations(&source) {
        let unsynced = [Unsynced::Lost, Unsynced::Kept][operation as usize % 2];
        for unsynced in [unsynced, Unsynced::Torn(operation)] {
            let disk = SimDisk::new();
            disk.end_power_at(operation);
            let acknowledged = work(&disk, &source);
            disk.cut_power(unsynced);
            let replica = Replica::open(&disk).unwrap();
            let mut possible = ENDS[acknowledged..].iter().take(2);
            assert!(possible.any(|end| *end == replica.end()), "at {operation}");
            if replica.is_partial() {
                replica.receive(&source).unwrap();
            }
            replica.assert_exact();
        }
    }
}

/// The page cache has what the failed fsync has lost, so the loss shows only after a power cut.
#[test]
fn a_failed_fsync_is_final_and_the_next_start_repairs_it() {
    let source = Replica::on(&SimDisk::new(), ENDS[3]);
    for operation in (0..operations(&source)).step_by(2) {
        let disk = SimDisk::new();
        disk.fail_sync_at(operation);
        let acknowledged = work(&disk, &source);
        assert_eq!(acknowledged < 4, disk.faults() > 0, "at {operation}");
        disk.mend();
        disk.end_process();
        // As each start of the log does.
        disk.sync_dir().unwrap();
        assert_eq!(work(&disk, &source), 4, "at {operation}");
        disk.cut_power(Unsynced::Lost);
        let replica = Replica::open(&disk).unwrap();
        assert_eq!(replica.end(), ENDS[4], "at {operation}");
        replica.assert_exact();
    }
}

#[test]
fn no_checkpoint_follows_one_that_has_failed() {
    let disk = SimDisk::new();
    let replica = Replica::open(&disk).unwrap();
    replica.advance(9).unwrap();
    disk.limit(Some(100));
    assert_eq!(
        replica.checkpoint().unwrap_err().kind(),
        io::ErrorKind::StorageFull
    );
    disk.mend();
    replica.advance(12).unwrap();
    assert!(replica.checkpoint().is_err());
    replica.assert_exact();
    assert_eq!(disk.list().unwrap(), [""; 0]);
}

/// Whether the file is rejected. Otherwise it must be exact.
fn is_rejected(file: &[u8]) -> bool {
    let disk = SimDisk::new();
    disk.put(FILE, file);
    let read = Replica::open(&disk).and_then(|replica| replica.content().map(|_| replica));
    match read {
        Ok(replica) => replica.assert_exact(),
        Err(ref error) => {
            let error = error.to_string();
            assert!(
                error.contains("is damaged at offset") && error.contains("To rejoin"),
                "{error}"
            );
            return true;
        }
    }
    false
}

#[test]
fn d5_a_flipped_bit_is_found_or_harmless() {
    let disk = SimDisk::new();
    drop(Replica::on(&disk, 8));
    let mut file = disk.look(FILE).unwrap();
    // Every byte of the header and the stamp, the first checksums, and some of each block.
    let offsets = (0..512)
        .chain(4_096..4_296)
        .chain((8_192..file.len()).step_by(1_361));
    let mut rejected = 0;
    for offset in offsets.chain(file.len() - 12..file.len()) {
        file[offset] ^= 1 << (offset % 8);
        let is_rejected = is_rejected(&file);
        assert!(is_rejected || offset >= 512, "at {offset}");
        rejected += usize::from(is_rejected && offset >= 8_192);
        file[offset] ^= 1 << (offset % 8);
    }
    assert!(rejected > 20, "{rejected}");
    assert!(!is_rejected(&file) && is_rejected(&file[..10_000]) && is_rejected(b""));
}

#[test]
fn d6_a_copy_that_spans_checkpoints_is_exact_or_rejected_at_once() {
    let disk = SimDisk::new();
    let replica = Replica::on(&disk, 200);
    let mut versions = Vec::new();
    for end in (200..260).step_by(10) {
        replica.advance(end).unwrap();
        replica.checkpoint().unwrap();
        versions.push(disk.look(FILE).unwrap());
    }
    let (first, mut rejected) = (&versions[0], 0);
    for later in &versions[1..] {
        for copied in (4_096..first.len()).step_by(first.len() / 7) {
            let copy = SimDisk::new();
            copy.put(FILE, &[&first[..copied], &later[copied..]].concat());
            match Replica::open(&copy) {
                Ok(replica) => replica.assert_exact(),
                Err(_) => {
                    assert!(Replica::open(&copy).is_err(), "the check must not bless it");
                    rejected += 1;
                }
            }
        }
    }
    assert!(rejected > 0);
}

#[test]
fn d6_a_copy_is_rejected_even_if_only_rows_that_no_start_reads_are_torn() {
    let disk = SimDisk::new();
    let replica = Replica::open(&disk).unwrap();
    let write = |numbers: std::ops::Range<u64>, byte: Option<u8>| {
        let value = byte.map(|byte| vec![byte; 10_000]);
        replica.put(numbers.map(|n| (format!("row {n:03}").into(), value.clone())));
        replica.checkpoint().unwrap();
    };
    // Free the beginning of the file, so that the roots move there and are copied before the rows.
    write(0..30, Some(1));
    write(30..90, Some(1));
    write(0..30, None);
    (0..3).for_each(|byte| write(0..1, Some(byte)));
    let (first, expected) = (disk.look(FILE).unwrap(), replica.content().unwrap());
    (2..5).for_each(|byte| write(35..85, Some(byte)));
    let later = disk.look(FILE).unwrap();

    let mut rejected = 0;
    for copied in (4_096..first.len().min(later.len())).step_by(16 * 4_096) {
        let copy = SimDisk::new();
        copy.put(FILE, &[&first[..copied], &later[copied..]].concat());
        match Replica::open(&copy) {
            Ok(replica) => assert!(replica.content().unwrap() == expected, "at {copied}"),
            Err(_) => rejected += 1,
        }
    }
    assert!(rejected > 0);
}

#[derive(Debug, Default)]
struct Counts {
    read: AtomicU64,
    unsynced: AtomicU64,
    most_unsynced: AtomicU64,
}

#[derive(Debug)]
struct Counted<T>(T, Arc<Counts>);

impl Files for Counted<SimDisk> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        Ok(Box::new(Counted(self.0.create(name)?, self.1.clone())))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        Ok(Box::new(Counted(self.0.open(name)?, self.1.clone())))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }

    fn lock(&self) -> io::Result<Option<Box<dyn Lock>>> {
        self.0.lock()
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path(name)
    }
}

impl File for Counted<Box<dyn File>> {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.1.read.fetch_add(len as u64, Relaxed);
        self.0.read(offset, len)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(self.len()?, bytes)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.1.unsynced.fetch_add(bytes.len() as u64, Relaxed);
        self.0.write_at(offset, bytes)
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.0.truncate(len)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.1
            .most_unsynced
            .fetch_max(self.1.unsynced.swap(0, Relaxed), Relaxed);
        self.0.sync()
    }
}

fn counted(disk: &SimDisk) -> (Replica, Arc<Counts>) {
    let (store, counts) = (LogStore::new(None), Arc::<Counts>::default());
    let volume = Volume::offline(Arc::new(Counted(disk.clone(), counts.clone())));
    ExtensionState::open(&store, volume, LogIndex(u64::MAX)).unwrap();
    (Replica(store), counts)
}

/// Writes 12 MB, which fill several groups of blocks.
fn fill(replica: &Replica) {
    replica.advance(1).unwrap();
    let change = |n: u32| {
        Change::new(
            n.to_string().into(),
            Some(vec![n as u8; 30_000].into()),
            None,
        )
    };
    let batch = Batch::new(
        SHARDS[0],
        Fence::new(Epoch(1), 0),
        (0..400).map(change).collect(),
    );
    replica.apply(1, &Entry::commit(&[batch]).encode()).unwrap();
    replica.checkpoint().unwrap();
}

#[test]
fn d8_a_checkpoint_is_synchronised_in_steps() {
    let (replica, counts) = counted(&SimDisk::new());
    fill(&replica);
    assert!(
        counts.most_unsynced.load(Relaxed) < STEP_BYTES + 50_000,
        "{counts:?}"
    );
}

#[test]
fn neither_a_checkpoint_nor_a_start_after_a_kill_reads_the_whole_file() {
    let full = SimDisk::new();
    let expected = Replica::open(&full).unwrap();
    fill(&expected);
    let mut is_done = false;
    for operation in 0.. {
        let disk = full.copy();
        let (replica, counts) = counted(&disk);
        disk.end_power_at(disk.operations() + operation * 3);
        if std::mem::take(&mut is_done) {
            assert!(replica.content().unwrap() == expected.content().unwrap());
            break;
        }
        replica.apply(2, &entry(2)).unwrap();
        is_done = replica.checkpoint().is_ok();
        disk.cut_power(Unsynced::Kept);
        for counts in [counts, counted(&disk).1] {
            assert!(
                counts.read.load(Relaxed) < 500_000,
                "at {operation}: {counts:?}"
            );
        }
    }
}

/// `Counted` punches no holes.
#[test]
fn d18_a_file_system_without_holes_gets_zeros_and_counts_its_free_blocks() {
    let disk = SimDisk::new();
    let (replica, _) = counted(&disk);
    for value in [Some(b"secret".repeat(50_000)), None] {
        replica.put([(key(1), value)]);
        replica.checkpoint().unwrap();
    }
    assert!(space::holds_secret(&disk));
    let file = replica.0.database().unwrap();
    file.request_compaction();
    replica.finish_compaction().unwrap();
    assert!(!space::holds_secret(&disk));
    assert!(file.trapped_bytes() >= 300_000);
    Replica::verify(&disk);
}
