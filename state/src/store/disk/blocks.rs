//! The file of the entities as redb sees it, with a checksum for each block (rules D5, D6 and D8).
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

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use funk::mutants::{Mutant, mutated};
use funk::wal::files::STEP_BYTES;
use funk::wal::volume::{Volume, VolumeFile};
use redb::BackendError;

use crate::lock;

const MAGIC: &[u8; 8] = b"funk-ent";
const FORMAT_VERSION: u32 = 1;
const SECTOR: usize = 512;
/// Where the database's header begins.
const INNER: usize = 32;
const BLOCK: u64 = 4_096;
/// Blocks for each block of checksums.
const GROUP: u64 = BLOCK / 4;
const STAMP: u64 = 12;

fn block_offset(block: u64) -> u64 {
    (2 + block + block / GROUP) * BLOCK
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
fn runs(offset: u64, len: usize) -> io::Result<Vec<(u64, std::ops::Range<usize>)>> {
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
    /// Held by each write.
    state: Mutex<State>,
    /// If present, it takes all writes, and the file stays unchanged.
    scratch: Option<Mutex<BTreeMap<u64, Vec<u8>>>>,
    is_retired: AtomicBool,
}

#[derive(Debug)]
struct State {
    inner: [u8; SECTOR - INNER],
    generation: u64,
    len: u64,
    stamp_offset: u64,
    /// The generation in the stamp, unless that is missing.
    stamped: Option<u64>,
    unsynced_bytes: u64,
}

impl Blocks {
    pub(super) fn create(file: VolumeFile) -> Self {
        let state = State {
            inner: [0; _],
            generation: 0,
            len: 0,
            stamp_offset: extent(0),
            stamped: None,
            unsynced_bytes: 0,
        };
        Self::new(Arc::new(file), state, false)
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
        if version != FORMAT_VERSION {
            return Err(volume.other_version(version, FORMAT_VERSION));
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
            inner: header[INNER..].try_into().expect("the length was checked"),
            generation: word(&header, 16),
            len,
            stamp_offset,
            stamped: stamped.filter(|generation| stamp(*generation) == found),
            unsynced_bytes: 0,
        };
        Ok(Self::new(file, state, is_read_only))
    }

    fn new(file: Arc<VolumeFile>, state: State, is_read_only: bool) -> Self {
        Self {
            file,
            state: Mutex::new(state),
            scratch: is_read_only.then(Mutex::default),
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

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset == 0 && out.len() <= SECTOR - INNER {
            out.copy_from_slice(&lock(&self.state).inner[..out.len()]);
            return Ok(());
        }
        if let Some(scratch) = &self.scratch
            && let Some(written) = lock(scratch).get(&offset)
            && let Some(written) = written.get(..out.len())
        {
            out.copy_from_slice(written);
            return Ok(());
        }
        for (first, range) in runs(offset, out.len())? {
            let count = range.len() / BLOCK as usize;
            let bytes = self.file.read(block_offset(first), range.len())?;
            let checksums = self.file.read(checksum_offset(first), count * 4)?;
            let (mut blocks, mut checksums) =
                (bytes.chunks_exact(BLOCK as usize), checksums.chunks(4));
            for block in first..first + count as u64 {
                let is_intact = |(bytes, stored): (&[u8], &[u8])| {
                    checksum(block, bytes) == stored || mutated(Mutant::PagesUnverified)
                };
                if !blocks.next().zip(checksums.next()).is_some_and(is_intact) {
                    let what = "a block does not match its checksum";
                    return Err(self.volume().corrupt(block_offset(block), what));
                }
            }
            out[range].copy_from_slice(&bytes);
        }
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = lock(&self.state);
        if offset == 0 && bytes.len() <= SECTOR - INNER {
            state.inner[..bytes.len()].copy_from_slice(bytes);
            return self.write_header(&mut state);
        }
        if let Some(scratch) = &self.scratch {
            lock(scratch).insert(offset, bytes.to_vec());
            return Ok(());
        }
        for (first, range) in runs(offset, bytes.len())? {
            let blocks = (first..).zip(bytes[range.clone()].chunks(BLOCK as usize));
            let checksums: Vec<u8> = blocks
                .flat_map(|(block, bytes)| checksum(block, bytes))
                .collect();
            self.file.write_at(block_offset(first), &bytes[range])?;
            self.file.write_at(checksum_offset(first), &checksums)?;
        }
        // Rule D8. The block of checksums is written, too.
        state.unsynced_bytes += bytes.len() as u64 + BLOCK;
        if state.unsynced_bytes >= STEP_BYTES && !mutated(Mutant::CheckpointSyncedAtOnce) {
            self.sync(&mut state)?;
        }
        Ok(())
    }

    fn write_header(&self, state: &mut State) -> io::Result<()> {
        if self.scratch.is_some() {
            return Ok(());
        }
        state.generation += 1;
        let (generation, len) = (state.generation.to_le_bytes(), state.len.to_le_bytes());
        let version = u64::from(FORMAT_VERSION).to_le_bytes();
        let mut header = [&MAGIC[..], &version, &generation, &len, &state.inner].concat();
        let checksum = header_checksum(&header);
        header[12..16].copy_from_slice(&checksum);
        self.file.write_at(0, &header)
    }

    fn sync(&self, state: &mut State) -> io::Result<()> {
        if self.scratch.is_some() {
            return Ok(());
        }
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

    /// The next header records the length. The file never shrinks, because freeing much at once would delay the log (rule 10).
    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.len = len;
        if extent(len) <= state.stamp_offset || self.scratch.is_some() {
            return Ok(());
        }
        let old = std::mem::replace(&mut state.stamp_offset, extent(len));
        let current = stamp(state.stamped.unwrap_or_default());
        self.file.write_at(state.stamp_offset, &current)?;
        self.sync(&mut state)?;
        // A copy that ends at the old length must not find a stamp.
        self.file.write_at(old, &[0; STAMP as usize])
    }
}

#[derive(Debug)]
pub(super) struct Backend(pub(super) Arc<Blocks>);

impl Backend {
    fn blocks(&self) -> io::Result<&Blocks> {
        match self.0.is_retired.load(Relaxed) {
            true => Err(io::Error::other("the file was closed")),
            false => Ok(&self.0),
        }
    }

    /// Any error is final. Redb would retry a write with which it only makes room in its cache, and so repeat a failed fsync.
    fn change(&self, change: impl FnOnce(&Blocks) -> io::Result<()>) -> Result<(), BackendError> {
        let blocks = self.blocks()?;
        Ok(change(blocks).inspect_err(|error| {
            blocks.retire();
            blocks.volume().fail(error);
        })?)
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.blocks()?.state).len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.blocks()?.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.change(|blocks| blocks.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.change(|blocks| blocks.sync(&mut lock(&blocks.state)))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.change(|blocks| blocks.write(offset, data))
    }
}

#[cfg(test)]
mod tests {
    use funk::wal::sim_disk::SimDisk;
    use redb::StorageBackend;

    use super::*;

    #[test]
    fn an_fsync_that_fails_inside_a_write_is_not_retried() {
        let disk = SimDisk::new();
        let volume = Volume::offline(Arc::new(disk.clone()));
        let backend = Backend(Arc::new(Blocks::create(volume.create().unwrap())));
        backend.set_len(2 * STEP_BYTES).unwrap();
        disk.fail_sync_at(0);
        assert!(backend.write(BLOCK, &vec![7; STEP_BYTES as usize]).is_err());
        assert!(backend.sync_data().is_err() && volume.is_stopped());
    }
}
