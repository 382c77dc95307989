//! A simulated disk. When its power is cut, unsynced data is lost, kept or torn.
//!
//! Writes go to a cache. [`File::sync`](super::files::File::sync) makes a file's bytes durable, and `sync_dir` makes the
//! directory's entries durable. At [`SimDisk::cut_power`] each block of each cached write, and each creation, rename and removal,
//! is lost or kept independently, which models both tearing and reordering. A lost block within the surviving length reads as
//! zeros, as on file systems that never expose another file's old data.
//!
//! Faults are driven by a seed or an operation count: power loss at the n-th operation, an fsync that fails or lies, a full disk,
//! flipped bits, a slow disk, a restored backup. A process exit ([`SimDisk::end_process`]) leaves the cache intact.

mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::files::{File, Files, Lock, Space};
use file::SimFile;

use crate::types::sync::lock;

/// The unit that is lost or kept atomically.
pub const BLOCK_BYTES: usize = 512;
/// The unit in which files take space on a disk with a [size](SimDisk::resize).
const PAGE_BYTES: usize = 4_096;

/// What happens to unsynced data when the power is cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unsynced {
    /// All of it is lost.
    Lost,
    /// All of it is kept.
    Kept,
    /// Each block, creation, rename and removal is lost or kept at random, from this seed.
    Torn(u64),
}

/// A simulated disk with one directory. Clones are the same disk.
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<State>>);

type FileId = u64;

#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate { len: usize },
}

#[derive(Clone, Debug)]
enum DirectoryChange {
    Create {
        name: String,
        file: FileId,
    },
    Rename {
        from: String,
        to: String,
        file: FileId,
    },
    Remove {
        name: String,
    },
}

#[derive(Clone, Default, Debug)]
struct Contents {
    /// The contents that readers see, including unsynced writes.
    bytes: Vec<u8>,
    durable: Vec<u8>,
    /// The pages that take space. The others are holes.
    pages: BTreeSet<usize>,
    unsynced: Vec<Change>,
    /// Its length without trailing zeros at the latest sync, and at the one before it.
    synced: usize,
    synced_before: usize,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<FileId, Contents>,
    names: BTreeMap<String, FileId>,
    durable_names: BTreeMap<String, FileId>,
    unsynced_names: Vec<DirectoryChange>,
    next_file: FileId,
    /// Counts power cuts and process exits, each of which invalidates open files and locks.
    boot: u64,
    locked: bool,
    /// The number of mutating operations so far.
    operations: u64,
    /// The power fails instead of this operation.
    power_ends_at: Option<u64>,
    is_off: bool,
    /// The sync at this operation, or the first after it, fails.
    sync_fails_at: Option<u64>,
    /// The limit on the total size of all files.
    capacity: Option<usize>,
    /// The size of the file system, in which files take whole pages.
    size: Option<usize>,
    /// The part of `size` that other programs take.
    occupied: usize,
    sync_lies: bool,
    sync_dir_lies: bool,
    delay: Duration,
    read_delay: Duration,
    pins_extents: bool,
    keeps_entities_in_memory: bool,
    /// The number of operations that failed because of an injected fault.
    faults: u64,
}

impl SimDisk {
    /// Creates an empty disk without faults.
    pub fn new() -> Self {
        Self(Arc::default())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// The number of mutating operations so far: writes, syncs, creations, renames and removals.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Makes the power fail at this operation (counted from 0). It and all later ones fail until [`cut_power`](Self::cut_power).
    pub fn end_power_at(&self, operation: u64) {
        self.state().power_ends_at = Some(operation);
    }

    /// Makes the first sync at or after this operation fail. As on Linux, its data is then no longer dirty, so a second sync
    /// succeeds without writing it.
    pub fn fail_sync_at(&self, operation: u64) {
        self.state().sync_fails_at = Some(operation);
    }

    /// Limits the total size of all files. A write beyond the limit stores what fits and fails. `None` removes the limit.
    pub fn limit(&self, bytes: Option<usize>) {
        self.state().capacity = bytes;
    }

    /// Makes the disk say that it frees only whole extents, as btrfs does. It still frees every block.
    #[doc(hidden)]
    pub fn pretend_to_pin_extents(&self) {
        self.state().pins_extents = true;
    }

    /// Makes the following starts keep the entities in snapshots, as releases before 0.1.2 did.
    #[doc(hidden)]
    pub fn keep_entities_in_memory(&self, keeps: bool) {
        self.state().keeps_entities_in_memory = keeps;
    }

    /// Gives the disk a size. Files then take blocks of 4 KiB, except for their holes, and a write that does not fit fails.
    ///
    /// Unlike a [`limit`](Self::limit), the size is no fault: [`mend`](Self::mend) keeps it, and [`faults`](Self::faults) does not count it.
    pub fn resize(&self, bytes: usize) {
        self.state().size = Some(bytes);
    }

    /// Lets other programs take all of the disk's [size](Self::resize) but so many bytes, until [`mend`](Self::mend).
    pub fn leave_free(&self, bytes: usize) {
        let mut state = self.state();
        state.occupied = state
            .size
            .unwrap_or(0)
            .saturating_sub(state.allocated().saturating_add(bytes));
    }

    /// The bytes in the blocks that the files take.
    pub fn allocated(&self) -> usize {
        self.state().allocated()
    }

    /// Sets whether syncing a file silently does nothing.
    pub fn lie(&self, lies: bool) {
        self.state().sync_lies = lies;
    }

    /// Sets whether syncing the directory silently does nothing.
    pub fn lie_about_directory(&self, lies: bool) {
        self.state().sync_dir_lies = lies;
    }

    /// Sets the latency of every sync.
    pub fn slow_down(&self, delay: Duration) {
        self.state().delay = delay;
    }

    /// Sets the latency of every load of entities.
    #[doc(hidden)]
    pub fn slow_down_reads(&self, delay: Duration) {
        self.state().read_delay = delay;
    }

    /// Cancels the scheduled power loss and sync failure, and removes the size limit. Sync latency and lying are unchanged.
    pub fn mend(&self) {
        let mut state = self.state();
        state.power_ends_at = None;
        state.sync_fails_at = None;
        state.capacity = None;
        state.occupied = 0;
    }

    /// The number of operations that failed because of an injected fault: no power, no space, or a failed sync.
    pub fn faults(&self) -> u64 {
        self.state().faults
    }

    /// Whether the power has failed at [`end_power_at`](Self::end_power_at) and is still off.
    pub fn is_off(&self) -> bool {
        self.state().is_off
    }

    /// How many bytes of a file were durable before its latest sync. In a log, durable records follow those bytes, so corruption
    /// in them can be distinguished from a torn tail.
    pub fn synced_before(&self, name: &str) -> usize {
        let state = self.state();
        let contents = state.names.get(name).and_then(|file| state.files.get(file));
        contents.map_or(0, |contents| contents.synced_before)
    }

    /// Simulates a process exit without a power loss. No data is lost, but open files and locks become invalid.
    pub fn end_process(&self) {
        let mut state = self.state();
        state.boot += 1;
        state.locked = false;
    }

    /// Flips a bit of the byte at `offset`. Returns whether that byte exists.
    pub fn flip(&self, name: &str, offset: usize) -> bool {
        let mut state = self.state();
        let Some(contents) = state
            .names
            .get(name)
            .copied()
            .and_then(|file| state.files.get_mut(&file))
        else {
            return false;
        };
        let flip = |bytes: &mut Vec<u8>| bytes.get_mut(offset).map(|byte| *byte ^= 0x10).is_some();
        let stored = flip(&mut contents.bytes);
        flip(&mut contents.durable);
        stored
    }

    /// Durably replaces a file's contents, for tests that corrupt it.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let mut state = self.state();
        let state = &mut *state;
        let file = *state.names.entry(name.to_owned()).or_insert_with(|| {
            state.next_file += 1;
            state.next_file
        });
        state.durable_names.insert(name.to_owned(), file);
        let contents = Contents {
            bytes: bytes.to_vec(),
            durable: bytes.to_vec(),
            pages: pages_with_data(bytes),
            ..Contents::default()
        };
        state.files.insert(file, contents);
    }

    /// A file's contents, including unsynced writes.
    pub fn look(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        let contents = state.files.get(state.names.get(name)?)?;
        Some(contents.bytes.clone())
    }

    /// Makes a backup: another disk with this one's contents, including unsynced writes.
    pub fn copy(&self) -> Self {
        let state = self.state();
        let held = |(name, file): (&String, &FileId)| {
            let bytes = state.files.get(file).map(|contents| contents.bytes.clone());
            (name.clone(), bytes.unwrap_or_default())
        };
        let files: Vec<(String, Vec<u8>)> = state.names.iter().map(held).collect();
        drop(state);
        let copy = Self::new();
        files.iter().for_each(|(name, bytes)| copy.put(name, bytes));
        copy
    }

    /// Replaces all contents by those of a backup. Neither disk may be in use.
    pub fn restore(&self, copy: &Self) {
        let State {
            files,
            names,
            durable_names,
            next_file,
            ..
        } = std::mem::take(&mut *copy.copy().state());
        let mut state = self.state();
        state.unsynced_names.clear();
        (state.files, state.names) = (files, names);
        (state.durable_names, state.next_file) = (durable_names, next_file);
    }

    /// The total size of all files.
    pub fn used(&self) -> usize {
        self.state().used()
    }

    /// Simulates a power loss and a reboot. Open files and locks become invalid.
    pub fn cut_power(&self, unsynced: Unsynced) {
        let mut state = self.state();
        let mut chance = Chance::new(unsynced);
        let State {
            names,
            durable_names,
            unsynced_names,
            ..
        } = &mut *state;
        for change in unsynced_names.drain(..).filter(|_| chance.keeps()) {
            apply_directory_change(durable_names, change);
        }
        *names = durable_names.clone();
        let kept: Vec<FileId> = names.values().copied().collect();
        state.files.retain(|file, _| kept.contains(file));
        for contents in state.files.values_mut() {
            contents.settle(&mut chance);
        }
        state.boot += 1;
        state.locked = false;
        state.is_off = false;
        state.power_ends_at = None;
        state.sync_fails_at = None;
    }
}

impl Default for SimDisk {
    fn default() -> Self {
        Self::new()
    }
}

/// Decides which unsynced changes are kept.
struct Chance {
    always: Option<bool>,
    rng: ChaCha8Rng,
}

impl Chance {
    fn new(unsynced: Unsynced) -> Self {
        let (always, seed) = match unsynced {
            Unsynced::Lost => (Some(false), 0),
            Unsynced::Kept => (Some(true), 0),
            Unsynced::Torn(seed) => (None, seed),
        };
        let rng = ChaCha8Rng::seed_from_u64(seed);
        Self { always, rng }
    }

    fn keeps(&mut self) -> bool {
        self.always.unwrap_or_else(|| self.rng.next_u32() & 1 == 1)
    }
}

fn apply_directory_change(names: &mut BTreeMap<String, FileId>, change: DirectoryChange) {
    match change {
        DirectoryChange::Create { name, file } => {
            names.insert(name, file);
        }
        DirectoryChange::Rename { from, to, file } => {
            names.remove(&from);
            names.insert(to, file);
        }
        DirectoryChange::Remove { name } => {
            names.remove(&name);
        }
    }
}

fn write_at(bytes: &mut Vec<u8>, offset: usize, new: &[u8]) {
    let end = offset + new.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[offset..end].copy_from_slice(new);
}

fn pages_with_data(bytes: &[u8]) -> BTreeSet<usize> {
    let pages = bytes.chunks(PAGE_BYTES).enumerate();
    let mut found = BTreeSet::new();
    found.extend(
        pages
            .filter(|(_, page)| **page != [0; PAGE_BYTES])
            .map(|(number, _)| number),
    );
    found
}

impl Contents {
    /// Applies a power loss.
    fn settle(&mut self, chance: &mut Chance) {
        for change in self.unsynced.drain(..) {
            match change {
                Change::Truncate { len } => {
                    if chance.keeps() {
                        self.durable.truncate(len);
                    }
                }
                Change::Write { offset, bytes } => {
                    // The length may have reached the disk without the bytes.
                    if chance.keeps() {
                        let len = self.durable.len().max(offset + bytes.len());
                        self.durable.resize(len, 0);
                    }
                    let mut from = 0;
                    while from < bytes.len() {
                        let in_block = BLOCK_BYTES - (offset + from) % BLOCK_BYTES;
                        let to = bytes.len().min(from + in_block);
                        if chance.keeps() {
                            write_at(&mut self.durable, offset + from, &bytes[from..to]);
                        }
                        from = to;
                    }
                }
            }
        }
        self.bytes = self.durable.clone();
        self.pages = pages_with_data(&self.bytes);
        self.bound_synced();
    }

    /// Limits the synced lengths to the current length, after a truncation.
    fn bound_synced(&mut self) {
        self.synced = self.synced.min(self.bytes.len());
        self.synced_before = self.synced_before.min(self.bytes.len());
    }

    /// Writes only the pending changes. Those that an earlier failed sync dropped stay lost.
    fn sync(&mut self) {
        let mut end = 0;
        for change in self.unsynced.drain(..) {
            match change {
                Change::Write { offset, bytes } => {
                    write_at(&mut self.durable, offset, &bytes);
                    let last = bytes.iter().rposition(|byte| *byte != 0);
                    end = end.max(last.map_or(0, |last| offset + last + 1));
                }
                Change::Truncate { len } => self.durable.truncate(len),
            }
        }
        if end > self.synced {
            self.synced_before = std::mem::replace(&mut self.synced, end);
            self.bound_synced();
        }
    }
}

fn off() -> io::Error {
    io::Error::other("the simulated machine has no power")
}

impl State {
    fn allocated(&self) -> usize {
        let files = self.names.values().filter_map(|file| self.files.get(file));
        files
            .map(|contents| contents.pages.len() * PAGE_BYTES)
            .sum()
    }

    /// What is left of the disk's size, if it has one.
    fn available(&self) -> Option<usize> {
        Some(self.size?.saturating_sub(self.allocated() + self.occupied))
    }

    fn used(&self) -> usize {
        self.names
            .values()
            .filter_map(|file| self.files.get(file))
            .map(|contents| contents.bytes.len())
            .sum()
    }

    /// Counts an operation that changes something.
    fn operate(&mut self) -> io::Result<u64> {
        if self.power_ends_at.is_some_and(|at| self.operations >= at) {
            self.is_off = true;
        }
        if self.is_off {
            self.faults += 1;
            return Err(off());
        }
        self.operations += 1;
        Ok(self.operations - 1)
    }

    fn check_sync(&mut self, operation: u64) -> io::Result<()> {
        if self.sync_fails_at.is_some_and(|at| operation >= at) {
            self.sync_fails_at = None;
            self.faults += 1;
            return Err(io::Error::other("simulated input/output error"));
        }
        Ok(())
    }

    fn contents(&mut self, file: FileId, boot: u64) -> io::Result<&mut Contents> {
        if self.is_off || self.boot != boot {
            return Err(off());
        }
        self.files.get_mut(&file).ok_or_else(off)
    }
}

impl Files for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.state();
        if state.is_off {
            return Err(off());
        }
        Ok(state.names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        let mut state = self.state();
        state.operate()?;
        state.next_file += 1;
        let (file, name) = (state.next_file, name.to_owned());
        state.files.insert(file, Contents::default());
        state.names.insert(name.clone(), file);
        state
            .unsynced_names
            .push(DirectoryChange::Create { name, file });
        let boot = state.boot;
        Ok(Box::new(SimFile {
            disk: self.clone(),
            file,
            boot,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let state = self.state();
        if state.is_off {
            return Err(off());
        }
        let file = state.names.get(name).copied();
        let file = file.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        let boot = state.boot;
        Ok(Box::new(SimFile {
            disk: self.clone(),
            file,
            boot,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        let file = state.names.remove(from);
        let file = file.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        state.names.insert(to.to_owned(), file);
        state.unsynced_names.push(DirectoryChange::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
            file,
        });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        let removed = state.names.remove(name);
        removed.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        let name = name.to_owned();
        state.unsynced_names.push(DirectoryChange::Remove { name });
        Ok(())
    }

    fn inode(&self, name: &str) -> io::Result<u64> {
        let file = self.state().names.get(name).copied();
        file.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.state();
        let operation = state.operate()?;
        state.check_sync(operation)?;
        if !state.sync_dir_lies {
            state.durable_names = state.names.clone();
            state.unsynced_names.clear();
        }
        Ok(())
    }

    fn lock(&self) -> io::Result<Option<Box<dyn Lock>>> {
        let mut state = self.state();
        if state.is_off {
            return Err(off());
        }
        if std::mem::replace(&mut state.locked, true) {
            return Ok(None);
        }
        let boot = state.boot;
        Ok(Some(Box::new(SimLock {
            disk: self.clone(),
            boot,
        })))
    }

    fn path(&self, name: &str) -> PathBuf {
        Path::new("simulated").join(name)
    }

    fn delay(&self) -> Duration {
        self.state().delay
    }

    fn read_delay(&self) -> Duration {
        self.state().read_delay
    }

    fn space(&self) -> Option<Space> {
        let state = self.state();
        let (available, total) = match state.capacity {
            Some(total) => (total.saturating_sub(state.used()), total),
            None => state.available().zip(state.size)?,
        };
        Some(Space {
            available: available as u64,
            total: total as u64,
        })
    }

    fn pins_extents(&self) -> bool {
        self.state().pins_extents
    }

    fn keeps_entities_in_memory(&self) -> bool {
        self.state().keeps_entities_in_memory
    }
}

#[derive(Debug)]
struct SimLock {
    disk: SimDisk,
    boot: u64,
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.boot == self.boot {
            state.locked = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(synced: bool) -> SimDisk {
        let disk = SimDisk::new();
        let mut file = disk.create("a").unwrap();
        disk.sync_dir().unwrap();
        file.append(&[1; 100]).unwrap();
        file.sync().unwrap();
        file.append(&[2; 2_000]).unwrap();
        if synced {
            file.sync().unwrap();
        }
        disk
    }

    #[test]
    fn what_was_synchronised_survives_and_the_rest_as_the_cut_says() {
        let disk = written(true);
        disk.cut_power(Unsynced::Lost);
        assert_eq!(disk.look("a").unwrap().len(), 2_100);
        let disk = written(false);
        disk.cut_power(Unsynced::Lost);
        assert_eq!(disk.look("a").unwrap(), [1; 100]);
        let disk = written(false);
        disk.cut_power(Unsynced::Kept);
        assert_eq!(disk.look("a").unwrap().len(), 2_100);
        let mut holes = 0;
        for seed in 0..20 {
            let disk = written(false);
            disk.cut_power(Unsynced::Torn(seed));
            let bytes = disk.look("a").unwrap();
            assert_eq!(bytes[..100], [1; 100]);
            let tail = &bytes[100..];
            let zero = tail.iter().position(|byte| *byte == 0);
            holes += usize::from(zero.is_some_and(|zero| tail[zero..].contains(&2)));
        }
        assert!(holes > 0, "a later block is kept behind one that is lost");
    }

    #[test]
    fn a_name_is_durable_when_the_directory_is() {
        let disk = SimDisk::new();
        let mut file = disk.create("a").unwrap();
        file.append(b"x").unwrap();
        file.sync().unwrap();
        disk.sync_dir().unwrap();
        disk.rename("a", "b").unwrap();
        disk.cut_power(Unsynced::Lost);
        assert_eq!(disk.list().unwrap(), ["a"]);
        disk.rename("a", "b").unwrap();
        disk.sync_dir().unwrap();
        disk.create("c").unwrap();
        disk.cut_power(Unsynced::Lost);
        assert_eq!(disk.list().unwrap(), ["b"]);
        assert!(file.append(b"y").is_err(), "opened before the cut");
    }
}
