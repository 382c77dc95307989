//! A snapshot of the state machine: one file, written under a temporary name and renamed once it is durable.
//!
//! | bytes | what |
//! | --- | --- |
//! | 8 | `funk-snp` |
//! | 4 | version of the format |
//! | 4 | CRC-32C of the header without these four bytes, and of the description |
//! | 8 | store id |
//! | 8 | the number in the file's name: the index after the last entry in it |
//! | 8 | bytes in the state |
//! | 8 | bytes in the description |
//! | n | the description (metadata that the `raft` module defines) |
//! | n | the state, in chunks of 1 MiB, each after its CRC-32C |

use std::io::{self, Write};

use bytes::{Bytes, BytesMut};

use super::files::{File, Files, STEP_BYTES};
use super::record::{checksum, u32_at, u64_at};
use super::{FORMAT_VERSION, Fault, StoreId, sync_dir};
use crate::testing::mutants::{Mutant, mutated};

/// Bytes of state per checksum, and per read or write.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
const MAGIC: &[u8; 8] = b"funk-snp";
const HEADER: usize = 48;
const SUFFIX: &str = ".snapshot";
const TEMPORARY: &str = ".snapshot.new";
/// Generous, because a description lists all members of a configuration.
const MAX_DESCRIPTION_BYTES: u64 = 64 << 20;

/// Name of the snapshot that covers the entries before `index`.
pub(crate) fn snapshot_name(store: StoreId, index: u64) -> String {
    format!("{store}-{index:020}{SUFFIX}")
}

/// The store and the index in the name of a snapshot file.
pub(crate) fn parse_snapshot_name(name: &str) -> Option<(StoreId, u64)> {
    let (store, index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let store = StoreId(u64::from_str_radix(store, 16).ok()?);
    let index = index.parse().ok()?;
    (snapshot_name(store, index) == name).then_some((store, index))
}

/// Whether this is the name of an unfinished snapshot.
pub(crate) fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY)
}

/// Writes a snapshot whose `state` writes `state_bytes`, and removes the store's other snapshots. It is durable on return.
pub(crate) fn write(
    files: &dyn Files,
    store: StoreId,
    index: u64,
    description: &[u8],
    state_bytes: u64,
    state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut head = MAGIC.to_vec();
    head.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    head.extend_from_slice(&[0; 4]);
    for word in [store.0, index, state_bytes, description.len() as u64] {
        head.extend_from_slice(&word.to_le_bytes());
    }
    head.extend_from_slice(description);
    let crc = checksum(&[&head[..12], &head[16..]]);
    head[12..16].copy_from_slice(&crc.to_le_bytes());
    let temporary = format!("{store}{TEMPORARY}");
    let mut file = files.create(&temporary)?;
    file.append(&head)?;
    let mut chunks = Chunks {
        file: &mut *file,
        chunk: vec![0; 4],
        written: 0,
        total: state_bytes,
    };
    state(&mut chunks)?;
    if chunks.written != state_bytes {
        return Err(io::Error::other(
            "a snapshot is shorter than it was measured",
        ));
    }
    file.sync()?;
    files.rename(&temporary, &snapshot_name(store, index))?;
    sync_dir(files)?;
    remove_others(files, store, index)
}

/// Writes the state to the file one chunk at a time, and accepts no more than `total` bytes.
struct Chunks<'a> {
    file: &'a mut dyn File,
    /// Begins with space for the checksum.
    chunk: Vec<u8>,
    written: u64,
    total: u64,
}

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let space = (CHUNK_BYTES + 4 - self.chunk.len()).min((self.total - self.written) as usize);
        let taken = bytes.len().min(space);
        self.chunk.extend_from_slice(&bytes[..taken]);
        self.written += taken as u64;
        if taken > 0 && taken == space {
            let crc = checksum(&[&self.chunk[4..]]);
            self.chunk[..4].copy_from_slice(&crc.to_le_bytes());
            self.file.append(&self.chunk)?;
            self.chunk.truncate(4);
            // Rule 9: the log's next sync queues behind whatever this one writes.
            if self.written.is_multiple_of(STEP_BYTES) && !mutated(Mutant::SnapshotSyncedAtOnce) {
                self.file.sync()?;
            }
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Removes all other snapshots of a store. A power loss may bring them back, which is harmless because the newest one is used.
pub(crate) fn remove_others(files: &dyn Files, store: StoreId, index: u64) -> io::Result<()> {
    for name in files.list()? {
        let older = parse_snapshot_name(&name).is_some_and(|(of, at)| of == store && at != index);
        if older {
            files.remove(&name)?;
        }
    }
    Ok(())
}

/// The index of the newest snapshot of a store.
pub(crate) fn newest(files: &dyn Files, store: StoreId) -> Result<Option<u64>, Fault> {
    let names = files.list().map_err(Fault::io("list", ""))?;
    let snapshots = names.iter().filter_map(|name| parse_snapshot_name(name));
    let own = snapshots.filter_map(|(of, index)| (of == store).then_some(index));
    Ok(own.max())
}

/// An open snapshot whose header has been verified.
#[derive(Debug)]
pub(crate) struct Snapshot {
    name: String,
    file: Box<dyn File>,
    state_bytes: u64,
    /// Offset of the first chunk.
    begin: u64,
    /// As it was given to [`write`].
    pub(crate) description: Vec<u8>,
}

/// Opens the snapshot that covers the entries before `index`.
pub(crate) fn open(files: &dyn Files, store: StoreId, index: u64) -> Result<Snapshot, Fault> {
    let name = snapshot_name(store, index);
    let failed = Fault::io("read", &name);
    let corrupt = |offset, what: &str| Fault::corrupt(&name, offset, what);
    let file = files.open(&name).map_err(&failed)?;
    let mut head = file.read(0, HEADER).map_err(&failed)?;
    if head.len() < HEADER || &head[..8] != MAGIC {
        return Err(corrupt(0, "its header is corrupt"));
    }
    let word = |at| u64_at(&head, at).unwrap_or_default();
    let (state_bytes, description_bytes) = (word(32), word(40));
    let named = (word(16), word(24)) == (store.0, index);
    if description_bytes > MAX_DESCRIPTION_BYTES {
        return Err(corrupt(40, "its header is corrupt"));
    }
    let description = file
        .read(HEADER as u64, description_bytes as usize)
        .map_err(&failed)?;
    head.extend_from_slice(&description);
    let whole = description.len() as u64 == description_bytes;
    if !whole || u32_at(&head, 12) != Some(checksum(&[&head[..12], &head[16..]])) {
        return Err(corrupt(0, "its header is corrupt"));
    }
    match u32_at(&head, 8) {
        Some(FORMAT_VERSION) => {}
        found => return Err(Fault::Version(name, found.unwrap_or_default())),
    }
    if !named {
        return Err(corrupt(16, "the file was renamed, or is a copy of another"));
    }
    let chunks = state_bytes.div_ceil(CHUNK_BYTES as u64);
    let begin = head.len() as u64;
    let expected = begin.saturating_add(state_bytes).saturating_add(4 * chunks);
    let len = file.len().map_err(&failed)?;
    if len != expected {
        let what = format!("it has {len} bytes, not {expected}");
        return Err(Fault::corrupt(&name, len.min(expected), what));
    }
    Ok(Snapshot {
        name,
        file,
        state_bytes,
        begin,
        description,
    })
}

impl Snapshot {
    pub(crate) fn into_file(self) -> Box<dyn File> {
        self.file
    }

    /// Bytes in the state.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.state_bytes
    }

    /// Reads and verifies the state from `offset` to the end of its chunk. The result is empty at the end of the state.
    pub(crate) fn read(&self, offset: u64) -> Result<Bytes, Fault> {
        let number = offset / CHUNK_BYTES as u64;
        let begin = number * CHUNK_BYTES as u64;
        let len = self
            .state_bytes
            .saturating_sub(begin)
            .min(CHUNK_BYTES as u64) as usize;
        if offset >= self.state_bytes {
            return Ok(Bytes::new());
        }
        let at = self.begin + begin + 4 * number;
        let chunk = self.file.read(at, len + 4);
        let chunk = Bytes::from(chunk.map_err(Fault::io("read", &self.name))?);
        let body = chunk.get(4..).unwrap_or_default();
        let whole = super::ignores_checksums() || u32_at(&chunk, 0) == Some(checksum(&[body]));
        if body.len() != len || !whole {
            let what = "the state is corrupt";
            return Err(Fault::corrupt(&self.name, at, what));
        }
        Ok(chunk.slice(4 + (offset - begin) as usize..))
    }

    /// Reads the state, and passes each verified chunk to `visit`.
    pub(crate) fn read_chunks(&self, mut visit: impl FnMut(&[u8])) -> Result<(), Fault> {
        let mut offset = 0;
        while offset < self.state_bytes {
            let chunk = self.read(offset)?;
            visit(&chunk);
            offset += chunk.len() as u64;
        }
        Ok(())
    }

    /// The whole state.
    pub(crate) fn whole(&self) -> Result<Bytes, Fault> {
        // Safe to allocate: `open` has checked this length against the file's.
        let mut state = BytesMut::with_capacity(self.state_bytes as usize);
        self.read_chunks(|chunk| state.extend_from_slice(chunk))?;
        Ok(state.freeze())
    }
}
