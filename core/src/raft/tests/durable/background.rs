//! Rules 9 and 10: snapshots and removals do not hold up the log.

use std::io;
use std::sync::Mutex;

use super::*;
use crate::wal::files::{File, Lock, STEP_BYTES};
use crate::wal::snapshot_file::{self, CHUNK_BYTES};

#[test]
fn a_snapshot_reaches_the_disk_in_steps_while_it_is_produced() {
    let (disk, chunk) = (SimDisk::new(), vec![7; CHUNK_BYTES]);
    let written = snapshot_file::write(&disk, StoreId(1), 1, b"", 4 * STEP_BYTES, |out| {
        disk.sync_dir()?;
        for _ in 0..=2 * STEP_BYTES as usize / CHUNK_BYTES {
            out.write_all(&chunk)?;
        }
        disk.cut_power(Unsynced::Lost);
        Ok(())
    });
    assert!(written.is_err());
    let durable = disk.open(&disk.list().unwrap()[0]).unwrap().len().unwrap();
    assert_eq!(durable / STEP_BYTES, 2);
}

#[test]
fn a_snapshot_is_saved_only_with_the_length_that_was_measured() {
    for measured in [0, 5, CHUNK_BYTES, CHUNK_BYTES + 1] {
        for actual in measured.saturating_sub(1)..=measured + 1 {
            let (disk, state) = (SimDisk::new(), vec![7; actual]);
            let written = snapshot_file::write(&disk, StoreId(1), 1, b"", measured as u64, |out| {
                out.write_all(&state)
            });
            assert_eq!(written.is_ok(), actual == measured);
            let read = snapshot_file::open(&disk, StoreId(1), 1).and_then(|file| file.whole());
            assert!(read.ok() == written.ok().map(|()| state.into()));
        }
    }
}

/// A disk or file whose space is freed only while `gate` is open.
#[derive(Debug)]
struct Gated<T> {
    inner: T,
    name: String,
    gate: Arc<Mutex<()>>,
    freed: std::sync::mpsc::Sender<String>,
}

impl Files for Gated<SimDisk> {
    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let (inner, name) = (self.inner.open(name)?, name.to_owned());
        Ok(Box::new(Gated {
            inner,
            name,
            gate: self.gate.clone(),
            freed: self.freed.clone(),
        }))
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.inner.create(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }
    fn sync_dir(&self) -> io::Result<()> {
        self.inner.sync_dir()
    }
    fn lock(&self) -> io::Result<Option<Box<dyn Lock>>> {
        self.inner.lock()
    }
    fn path(&self, name: &str) -> std::path::PathBuf {
        self.inner.path(name)
    }
}

impl File for Gated<Box<dyn File>> {
    fn write_at(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        unreachable!("the log only appends")
    }

    fn free(&mut self) {
        let _open = self.gate.lock().unwrap();
        self.freed.send(self.name.clone()).unwrap();
    }
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.inner.read(offset, len)
    }
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.inner.append(bytes)
    }
    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.inner.truncate(len)
    }
    fn sync(&mut self) -> io::Result<()> {
        self.inner.sync()
    }
}

#[test]
fn the_log_continues_while_removed_files_are_freed() {
    let (gate, (freed, names)) = (Arc::new(Mutex::new(())), std::sync::mpsc::channel());
    let closed = gate.lock().unwrap();
    let files: Arc<dyn Files> = Arc::new(Gated {
        inner: SimDisk::new(),
        name: String::new(),
        gate: gate.clone(),
        freed,
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime
        .unwrap()
        .block_on(Environment::system().scope(async move {
            let (_, stores) = durable::open(&files, &owner(), StoreId(1)).unwrap();
            stores.roll_at(ROLL_AT);
            History::new(stores).play(crash::HISTORY).await.unwrap();
        }));
    drop(closed);
    let names: Vec<String> = names.iter().collect();
    let count = |suffix: &str| names.iter().filter(|name| name.ends_with(suffix)).count();
    assert!(count(".snapshot") == 1 && count(".log") > 0, "{names:?}");
}

#[cfg(unix)]
#[test]
fn a_removed_file_is_not_freed_while_a_backup_links_to_it() {
    let dir = Temporary::new("linked");
    let disk = Disk::create(&dir.0).unwrap();
    let mut file = disk.create("file").unwrap();
    file.append(b"state").unwrap();
    std::fs::hard_link(disk.path("file"), disk.path("backup")).unwrap();
    for (name, left) in [("file", 5), ("backup", 0)] {
        disk.remove(name).unwrap();
        file.free();
        assert_eq!(file.len().unwrap(), left);
    }
}
