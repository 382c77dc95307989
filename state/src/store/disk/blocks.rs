//! The file of the entities as redb sees it, with a checksum for each block (rules D5, D6, D8 and D15).
//!
//! | bytes | what |
//! | --- | --- |
//! | 8 | `funk-ent` |
//! | 4 | version of the format |
//! | 4 | CRC-32C of the first 512 bytes, without these four |
//! | 8 | generation: how often this header was written |
//! | 8 | the length of the database |
//! | 480 | the database's own header, which is all that it keeps in its first block |
//! | 3,584 | unused |
//! | n | groups: one block with 1,024 checksums, then 1,024 blocks of the database |
//! | 12 | the stamp: a generation, and its CRC-32C |
//!
//! A block has 4 KiB, and its checksum also covers its number. The checksums are kept apart so that blocks stay aligned: otherwise each
//! write would first have to read two pages of the file system.
//!
//! The header fills one sector, which a disk writes atomically. Redb overwrites no other block that is in use, so a power cut can tear
//! only blocks that nothing refers to.
//!
//! Redb writes in no order, and holds a lock meanwhile that readers need. So its writes are only collected. They reach the file later,
//! sorted and merged.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::internal::lock;
use funk::wal::files::STEP_BYTES;
use funk::wal::volume::{Volume, VolumeFile};
use redb::BackendError;

use super::block_set::BlockSet;
use crate::mutants::{Mutant, mutated};

const MAGIC: &[u8; 8] = b"funk-ent";
pub(super) const NEWEST_FORMAT: u32 = 2;
const SECTOR: usize = 512;
/// Where the database's header begins.
const INNER: usize = 32;
pub(super) const BLOCK: u64 = 4_096;
/// Blocks for each block of checksums.
const GROUP: u64 = BLOCK / 4;
const STAMP: u64 = 12;
/// The most blocks in one write to the file.
const MAX_RUN: u64 = 64;
/// So many collected blocks are written before their commit.
const MAX_PENDING_BLOCKS: usize = 2_048;

fn block_offset(block: u64) -> u64 {
    (2 + block + block / GROUP) * BLOCK
}

/// The inverse of [`block_offset`].
fn block_at(offset: u64) -> u64 {
    let position = offset / BLOCK - 2;
    position - position / (GROUP + 1)
}

fn checksum_offset(block: u64) -> u64 {
    (1 + block / GROUP * (GROUP + 1)) * BLOCK + block % GROUP * 4
}

/// Where the blocks of a database of this length end.
fn extent(len: u64) -> u64 {
    block_offset(len.div_ceil(BLOCK))
}

fn checksum(block: u64, bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(&block.to_le_bytes()), bytes).to_le_bytes()
}

fn stamp(generation: u64) -> Vec<u8> {
    [&generation.to_le_bytes()[..], &checksum(generation, b"")].concat()
}

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("the length was checked"))
}

fn header_checksum(header: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(&header[..12]), &header[16..]).to_le_bytes()
}

/// Splits a range of whole blocks at the ends of groups: the first block of each part, and its bytes relative to `offset`.
fn runs(offset: u64, len: usize) -> io::Result<Vec<(u64, Range<usize>)>> {
    if offset == 0 || !offset.is_multiple_of(BLOCK) || !(len as u64).is_multiple_of(BLOCK) {
        let what = format!("{len} bytes at {offset} are no whole blocks");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    let (mut runs, mut done) = (Vec::new(), 0);
    while done < len {
        let block = (offset + done as u64) / BLOCK;
        let end = len.min(done + ((GROUP - block % GROUP) * BLOCK) as usize);
        runs.push((block, done..end));
        done = end;
    }
    Ok(runs)
}

#[derive(Debug)]
pub(super) struct Blocks {
    file: Arc<VolumeFile>,
    /// Held while the file is changed.
    state: Mutex<State>,
    /// Never held while the file is read or changed.
    pending: Mutex<Pending>,
    /// Whether all writes stay pending, so that the file is unchanged.
    is_read_only: bool,
    is_retired: AtomicBool,
}

/// What redb has written and the file lacks.
#[derive(Debug)]
struct Pending {
    blocks: BTreeMap<u64, Bytes>,
    inner: [u8; SECTOR - INNER],
    has_new_header: bool,
}

#[derive(Debug)]
struct State {
    format: u32,
    generation: u64,
    len: u64,
    stamp_offset: u64,
    /// The generation in the stamp, unless that is missing.
    stamped: Option<u64>,
    unsynced_bytes: u64,
    /// The blocks that are known to hold nothing.
    empty: BlockSet,
    /// The blocks that were written since the latest commit began.
    recent: BlockSet,
}

impl Blocks {
    pub(super) fn create(file: VolumeFile) -> Self {
        let state = State {
            format: 1,
            generation: 0,
            len: 0,
            stamp_offset: extent(0),
            stamped: None,
            unsynced_bytes: 0,
            empty: BlockSet::default(),
            recent: BlockSet::default(),
        };
        Self::new(Arc::new(file), state, [0; _], false)
    }

    pub(super) fn open(file: Arc<VolumeFile>, is_read_only: bool) -> io::Result<Self> {
        let (header, volume) = (file.read(0, SECTOR)?, file.volume());
        if header.len() < SECTOR
            || !header.starts_with(MAGIC)
            || header[12..16] != header_checksum(&header)
        {
            return Err(volume.corrupt(0, "its header is corrupt"));
        }
        let version = word(&header, 8) as u32;
        if !(1..=NEWEST_FORMAT).contains(&version) {
            return Err(volume.other_version(version, NEWEST_FORMAT));
        }
        let len = word(&header, 24);
        // Redb would take it for a new file.
        if len == 0 {
            return Err(volume.corrupt(24, "it is empty"));
        }
        let stamp_offset =
            extent(len).max(file.size()?.saturating_sub(STAMP).next_multiple_of(BLOCK));
        let found = file.read(stamp_offset, STAMP as usize)?;
        let stamped = found.first_chunk().map(|own| u64::from_le_bytes(*own));
        let state = State {
            format: version,
            generation: word(&header, 16),
            len,
            stamp_offset,
            stamped: stamped.filter(|generation| stamp(*generation) == found),
            unsynced_bytes: 0,
            empty: BlockSet::default(),
            recent: BlockSet::default(),
        };
        let inner = header[INNER..].try_into().expect("the length was checked");
        Ok(Self::new(file, state, inner, is_read_only))
    }

    fn new(
        file: Arc<VolumeFile>,
        state: State,
        inner: [u8; SECTOR - INNER],
        is_read_only: bool,
    ) -> Self {
        Self {
            file,
            state: Mutex::new(state),
            pending: Mutex::new(Pending {
                blocks: BTreeMap::new(),
                inner,
                has_new_header: false,
            }),
            is_read_only,
            is_retired: AtomicBool::new(false),
        }
    }

    pub(super) fn file(&self) -> &VolumeFile {
        &self.file
    }

    pub(super) fn volume(&self) -> &Volume {
        self.file.volume()
    }

    /// Rule D6: whether a block may have been overwritten by a later commit than the header's, as in a copy of a file that was in use.
    pub(super) fn may_be_torn(&self) -> bool {
        let state = lock(&self.state);
        state
            .stamped
            .is_none_or(|stamped| stamped > state.generation)
            && !mutated(Mutant::TornCopyTrusted)
    }

    /// Makes all later operations fail.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Relaxed);
    }

    /// Any error is final, because a failed fsync must not be repeated.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        self.check_open()?;
        change(&mut lock(&self.state)).inspect_err(|error| {
            self.retire();
            self.volume().fail(error);
        })
    }

    fn check_open(&self) -> io::Result<()> {
        match self.is_retired.load(Relaxed) {
            true => Err(io::Error::other("the file was closed")),
            false => Ok(()),
        }
    }

    /// Call before each commit, with the format of what it writes.
    pub(super) fn begin_commit(&self, format: u32) {
        let mut state = lock(&self.state);
        state.format = state.format.max(format);
        state.recent = BlockSet::default();
    }

    /// The bytes that were written since the latest commit began.
    pub(super) fn recent_bytes(&self) -> u64 {
        lock(&self.state).recent.len() * BLOCK
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset == 0 && out.len() <= SECTOR - INNER {
            out.copy_from_slice(&lock(&self.pending).inner[..out.len()]);
            return Ok(());
        }
        for (first, range) in runs(offset, out.len())? {
            let out = &mut out[range];
            let pending = lock(&self.pending);
            let found = pending
                .blocks
                .range(first..first + out.len() as u64 / BLOCK);
            let found = Vec::from_iter(found.map(|(block, bytes)| (*block, bytes.clone())));
            drop(pending);
            let position = |block: u64| ((block - first) * BLOCK) as usize;
            let mut next = first;
            for (block, bytes) in found {
                self.read_stored(next, &mut out[position(next)..position(block)])?;
                next = block + 1;
                out[position(block)..position(next)].copy_from_slice(&bytes);
            }
            self.read_stored(next, &mut out[position(next)..])?;
        }
        Ok(())
    }

    /// Reads and verifies blocks of one group.
    fn read_stored(&self, first: u64, out: &mut [u8]) -> io::Result<()> {
        let count = out.len() / BLOCK as usize;
        let bytes = self.file.read(block_offset(first), out.len())?;
        let checksums = self.file.read(checksum_offset(first), count * 4)?;
        let mut found = bytes.chunks_exact(BLOCK as usize).zip(checksums.chunks(4));
        for block in first..first + count as u64 {
            let is_intact = |(bytes, stored): (&[u8], &[u8])| {
                checksum(block, bytes) == stored || mutated(Mutant::PagesUnverified)
            };
            if !found.next().is_some_and(is_intact) {
                let what = "a block does not match its checksum";
                return Err(self.volume().corrupt(block_offset(block), what));
            }
        }
        out.copy_from_slice(&bytes);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut pending = lock(&self.pending);
        if offset == 0 && bytes.len() <= SECTOR - INNER {
            pending.inner[..bytes.len()].copy_from_slice(bytes);
            pending.has_new_header = true;
            return Ok(());
        }
        for (first, range) in runs(offset, bytes.len())? {
            let blocks = bytes[range]
                .chunks(BLOCK as usize)
                .map(Bytes::copy_from_slice);
            pending.blocks.extend((first..).zip(blocks));
        }
        Ok(())
    }

    /// Writes the collected blocks if they are many. Call it during a large commit, outside redb's locks.
    pub(super) fn limit_pending(&self) -> io::Result<()> {
        let is_due = lock(&self.pending).blocks.len() >= MAX_PENDING_BLOCKS;
        match is_due {
            true => self.change(|state| self.write_pending(state)),
            false => Ok(()),
        }
    }

    fn write_pending(&self, state: &mut State) -> io::Result<()> {
        let blocks = Vec::from_iter(lock(&self.pending).blocks.clone());
        for run in blocks.chunk_by(|a, b| a.0 + 1 == b.0 && !b.0.is_multiple_of(MAX_RUN)) {
            let first = run[0].0;
            let mut joined = Vec::with_capacity(run.len() * BLOCK as usize);
            let mut checksums = Vec::new();
            for (block, bytes) in run {
                joined.extend_from_slice(bytes);
                checksums.extend(checksum(*block, bytes));
            }
            // The block of checksums is written, too.
            self.make_room_in_step(state, joined.len() as u64 + BLOCK)?;
            self.file.write_at(block_offset(first), &joined)?;
            self.file.write_at(checksum_offset(first), &checksums)?;
            state.empty.remove(first..first + run.len() as u64);
            state.recent.insert(first..first + run.len() as u64);
            let mut pending = lock(&self.pending);
            for (block, written) in run {
                // Redb may have written the block again meanwhile.
                if pending.blocks[block].as_ptr() == written.as_ptr() {
                    pending.blocks.remove(block);
                }
            }
        }
        Ok(())
    }

    /// Rule D8: counts bytes that are about to change, after a sync if they would exceed one step.
    fn make_room_in_step(&self, state: &mut State, bytes: u64) -> io::Result<()> {
        if state.unsynced_bytes + bytes > STEP_BYTES && !mutated(Mutant::CheckpointSyncedAtOnce) {
            self.sync(state)?;
        }
        state.unsynced_bytes += bytes;
        Ok(())
    }

    /// Makes all that redb has written durable.
    fn flush(&self, state: &mut State) -> io::Result<()> {
        if self.is_read_only {
            return Ok(());
        }
        self.write_pending(state)?;
        let mut pending = lock(&self.pending);
        let inner = std::mem::take(&mut pending.has_new_header).then_some(pending.inner);
        drop(pending);
        if let Some(inner) = inner {
            state.generation += 1;
            let words = [state.format.into(), state.generation, state.len].map(u64::to_le_bytes);
            let mut header = [&MAGIC[..], words.as_flattened(), &inner].concat();
            let checksum = header_checksum(&header);
            header[12..16].copy_from_slice(&checksum);
            self.file.write_at(0, &header)?;
        }
        self.sync(state)
    }

    fn sync(&self, state: &mut State) -> io::Result<()> {
        self.file.sync()?;
        state.unsynced_bytes = 0;
        // Only after the sync, so that no crash leaves a stamp that is ahead of the header.
        if state.stamped != Some(state.generation) {
            self.file
                .write_at(state.stamp_offset, &stamp(state.generation))?;
            state.stamped = Some(state.generation);
        }
        Ok(())
    }

    /// The next header records the length. The file never gets shorter: [`release`](Self::release) frees its blocks instead.
    fn set_len(&self, state: &mut State, len: u64) -> io::Result<()> {
        state.len = len;
        if extent(len) <= state.stamp_offset || self.is_read_only {
            return Ok(());
        }
        let old = std::mem::replace(&mut state.stamp_offset, extent(len));
        state.empty.insert(block_at(old) + 1..block_at(extent(len)));
        let current = stamp(state.stamped.unwrap_or_default());
        self.file.write_at(state.stamp_offset, &current)?;
        self.sync(state)?;
        // A copy that ends at the old length must not find a stamp.
        self.file.write_at(old, &[0; STAMP as usize])
    }

    /// The ranges that may take space, although the latest commit does not use them. None exceeds one step.
    pub(super) fn releasable(&self, used: &BlockSet) -> Vec<Range<u64>> {
        let state = lock(&self.state);
        let mut blocks = BlockSet::default();
        blocks.insert(1..block_at(state.stamp_offset));
        blocks.subtract(used);
        blocks.subtract(&state.empty);
        // Redb may take a free block right after its commit.
        if !mutated(Mutant::ReusedBlockReleased) {
            blocks.subtract(&state.recent);
        }
        blocks.ranges(STEP_BYTES / BLOCK)
    }

    /// Returns a [releasable](Self::releasable) range to the file system. Returns `false`, without effect, if that has no holes.
    pub(super) fn release(&self, blocks: Range<u64>) -> io::Result<bool> {
        self.change(|state| {
            let before = self.file.allocated()?;
            let has_holes = self
                .file
                .punch_hole(block_offset(blocks.start)..block_offset(blocks.end - 1) + BLOCK)?;
            if has_holes {
                state.empty.insert(blocks);
                self.make_room_in_step(state, before.saturating_sub(self.file.allocated()?))?;
            }
            Ok(has_holes)
        })
    }

    /// Overwrites the data in a [releasable](Self::releasable) range with zeros.
    pub(super) fn wipe(&self, blocks: Range<u64>) -> io::Result<()> {
        const ZEROS: &[u8] = &[0; BLOCK as usize];
        self.change(|state| {
            for offset in blocks.map(block_offset) {
                if self.file.read(offset, ZEROS.len())? != ZEROS {
                    self.make_room_in_step(state, BLOCK)?;
                    self.file.write_at(offset, ZEROS)?;
                }
            }
            Ok(())
        })
    }

    /// Makes the releases durable.
    pub(super) fn sync_releases(&self) -> io::Result<()> {
        self.change(|state| self.sync(state))
    }
}

#[derive(Debug)]
pub(super) struct Backend(pub(super) Arc<Blocks>);

impl redb::StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.check_open()?;
        Ok(lock(&self.0.state).len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.check_open()?;
        Ok(self.0.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.change(|state| self.0.set_len(state, len))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.change(|state| self.0.flush(state))?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.check_open()?;
        Ok(self.0.write(offset, data)?)
    }
}

#[cfg(test)]
mod tests {
    use funk::wal::sim_disk::SimDisk;
    use redb::StorageBackend;

    use super::*;

    fn create(disk: &SimDisk) -> Backend {
        let volume = Volume::offline(Arc::new(disk.clone()));
        let backend = Backend(Arc::new(Blocks::create(volume.create().unwrap())));
        backend.set_len(2 * STEP_BYTES).unwrap();
        backend
    }

    #[test]
    fn an_fsync_that_fails_between_two_steps_is_not_retried() {
        let disk = SimDisk::new();
        let backend = create(&disk);
        disk.fail_sync_at(0);
        backend.write(BLOCK, &vec![7; STEP_BYTES as usize]).unwrap();
        assert!(backend.sync_data().is_err());
        assert!(backend.sync_data().is_err() && backend.0.volume().is_stopped());
    }

    #[test]
    fn scattered_writes_reach_the_disk_merged_and_outside_redbs_locks() {
        let disk = SimDisk::new();
        let backend = create(&disk);
        let before = disk.operations();
        for block in (0..1_000).map(|n| 1 + n * 131 % 1_000) {
            backend
                .write(block * BLOCK, &[block as u8; BLOCK as usize])
                .unwrap();
        }
        assert_eq!(disk.operations(), before);
        backend.sync_data().unwrap();
        assert!(disk.operations() - before < 40);
        backend.write(8 * BLOCK, &[0; BLOCK as usize]).unwrap();
        let mut read = [1; 3 * BLOCK as usize];
        backend.read(7 * BLOCK, &mut read).unwrap();
        assert!(read.iter().step_by(BLOCK as usize).eq(&[7, 0, 9]));
    }

    #[test]
    fn d15_a_block_that_was_written_after_the_free_list_is_not_released() {
        let backend = create(&SimDisk::new());
        for (first, count) in [(1, 5), (3, 1)] {
            backend.0.begin_commit(NEWEST_FORMAT);
            backend
                .write(first * BLOCK, &vec![7; count * BLOCK as usize])
                .unwrap();
            backend.sync_data().unwrap();
        }
        assert_eq!(backend.0.releasable(&BlockSet::default()), [1..3, 4..6]);
    }

    #[test]
    fn offsets_and_blocks_correspond() {
        assert!((0..5_000).all(|block| block_at(block_offset(block)) == block));
    }
}
