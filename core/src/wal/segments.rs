//! The log of one store: records in consecutively numbered segment files.
//!
//! A segment begins with a header of 40 bytes, whose layout is the same in all versions:
//!
//! | bytes | what |
//! | --- | --- |
//! | 8 | `funk-log` |
//! | 4 | version of the format |
//! | 4 | CRC-32C of the header without these four bytes |
//! | 8 | store id |
//! | 8 | number of the segment |
//! | 8 | sequence number of its first record |
//!
//! The first record of a segment is a checkpoint of the metadata that results from all earlier segments, so those can be removed
//! once their entries are not needed. A segment is created only when the previous one is completely durable. The last segment may end
//! with preallocated zeros.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::files::{File, Files};
use super::identity::IDENTITY_FILE;
use super::record::{
    RECORD_HEADER, SegmentId, checksum, proves_durable, read_record, u32_at, u64_at, write_record,
};
use super::{FORMAT_VERSION, Fault, StoreId, sync_dir};
use crate::testing::mutants::{Mutant, mutated};

/// The size at which a segment is sealed. Small enough that removing old segments keeps the log near its needed size, and large
/// enough that rolling over is rare.
pub(crate) const SEGMENT_BYTES: u64 = 16 << 20;
/// How many zeros are written ahead of the records (rule 11). A shorter segment gets none, so a log that is rarely written stays small.
const PREALLOCATED_BYTES: u64 = 64 << 10;
/// A larger write preallocates nothing: too few like it would fit to pay for writing each block twice.
const MAX_PREALLOCATING_BYTES: usize = 8 << 10;
/// Bytes in the header of a segment.
pub(crate) const SEGMENT_HEADER: usize = 40;
const MAGIC: &[u8; 8] = b"funk-log";
const SUFFIX: &str = ".log";
/// The suffix of the last segment while it is being rewritten.
const TEMPORARY: &str = ".log.new";

/// A disk below 1 GiB gets smaller segments, so that they fit into its reserve.
fn segment_bytes(files: &dyn Files) -> u64 {
    let total = files.space().map_or(u64::MAX, |space| space.total);
    (total / 64).clamp(SEGMENT_BYTES / 16, SEGMENT_BYTES)
}

/// Name of a segment file.
pub(crate) fn segment_name(store: StoreId, number: u64) -> String {
    format!("{store}-{number:010}{SUFFIX}")
}

/// The store and the number in the name of a segment file.
pub(crate) fn parse_segment_name(name: &str) -> Option<(StoreId, u64)> {
    let (store, number) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let store = StoreId(u64::from_str_radix(store, 16).ok()?);
    let number = number.parse().ok()?;
    (segment_name(store, number) == name).then_some((store, number))
}

/// Whether this is the name of a segment whose rewrite did not finish.
pub(crate) fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY)
}

fn write_header(id: SegmentId, first: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(SEGMENT_HEADER);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    for word in [id.store.0, id.segment, first] {
        bytes.extend_from_slice(&word.to_le_bytes());
    }
    let crc = checksum(&[&bytes[..12], &bytes[16..]]);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the sequence number of the first record, or `None` if the header is incomplete or corrupt.
fn read_header(bytes: &[u8], id: SegmentId, name: &str) -> Result<Option<u64>, Fault> {
    let Some(header) = bytes.get(..SEGMENT_HEADER) else {
        return Ok(None);
    };
    let crc = checksum(&[&header[..12], &header[16..]]);
    if &header[..8] != MAGIC || u32_at(header, 12) != Some(crc) {
        return Ok(None);
    }
    match u32_at(header, 8) {
        Some(FORMAT_VERSION) => {}
        other => return Err(Fault::Version(name.to_owned(), other.unwrap_or_default())),
    }
    let words = [16, 24, 32].map(|at| u64_at(header, at));
    if words[..2] != [Some(id.store.0), Some(id.segment)] {
        return Err(Fault::corrupt(
            name,
            16,
            "the file was renamed, or is a copy of another",
        ));
    }
    Ok(words[2])
}

/// A segment that is no longer written to.
#[derive(Clone, Copy, Debug)]
struct Sealed {
    number: u64,
    /// The highest entry index in it.
    highest: Option<u64>,
}

/// The result of scanning the segment files.
#[derive(Debug)]
pub(crate) struct Scan {
    id: SegmentId,
    sealed: VecDeque<Sealed>,
    highest: Option<u64>,
    /// Length of the last segment, without a torn tail.
    len: u64,
    /// Bytes of the torn tail, without trailing zeros.
    pub(crate) torn_bytes: u64,
    /// The name of a segment whose creation was interrupted. It holds no records.
    incomplete: Option<String>,
    next: u64,
}

impl Scan {
    /// How many records were ever written.
    pub(crate) fn records(&self) -> u64 {
        self.next
    }

    /// Number of the first segment.
    pub(crate) fn oldest(&self) -> u64 {
        self.sealed
            .front()
            .map_or(self.id.segment, |oldest| oldest.number)
    }

    /// The number of segment files.
    pub(crate) fn segments(&self) -> usize {
        self.sealed.len() + 1
    }
}

/// Called for each record. Returns the entry's index if the record is an entry, or why the record is invalid.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(bool, &[u8]) -> Result<Option<u64>, String>;

fn read_file(files: &dyn Files, name: &str) -> Result<Vec<u8>, Fault> {
    let file = files.open(name).map_err(Fault::io("open", name))?;
    let read = || file.read(0, usize::try_from(file.len()?).unwrap_or(usize::MAX));
    read().map_err(Fault::io("read", name))
}

/// Reads the log of a store without changing anything. `visit` gets each payload, and whether it is the first of its segment.
///
/// Bytes after the last valid record of the last segment are a torn tail, unless a later record proves that they were durable.
/// Any other mismatch is reported as corruption, with its file and offset.
pub(crate) fn read(files: &dyn Files, store: StoreId, visit: Visit<'_>) -> Result<Scan, Fault> {
    let names = files.list().map_err(Fault::io("list", ""))?;
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| parse_segment_name(name))
        .filter_map(|(of, number)| (of == store).then_some(number))
        .collect();
    let missing = |number| Fault::corrupt(&segment_name(store, number), 0, "the file is missing");
    let (Some(&first), Some(&newest)) = (numbers.first(), numbers.last()) else {
        return Err(missing(0));
    };
    if let Some(gap) = (first..=newest).find(|number| !numbers.contains(number)) {
        return Err(missing(gap));
    }
    // If the last segment has no valid header or first record, its creation may have been interrupted.
    let newest_id = SegmentId {
        store,
        segment: newest,
    };
    let newest_name = segment_name(store, newest);
    let newest_bytes = read_file(files, &newest_name)?;
    let header = read_header(&newest_bytes, newest_id, &newest_name)?;
    let has_records =
        header.is_some() && read_record(&newest_bytes, newest_id, SEGMENT_HEADER).is_some();
    let incomplete = (!has_records && numbers.len() > 1)
        .then(|| numbers.pop())
        .flatten();
    let mut reader = Reader {
        found: Scan {
            id: newest_id,
            sealed: VecDeque::new(),
            highest: None,
            len: 0,
            torn_bytes: 0,
            incomplete: incomplete.map(|_| newest_name.clone()),
            next: 0,
        },
        expected: None,
    };
    for (at, number) in numbers.iter().enumerate() {
        let is_last = at + 1 == numbers.len();
        let name = segment_name(store, *number);
        let bytes = match number == &newest {
            true => newest_bytes.clone(),
            false => read_file(files, &name)?,
        };
        let id = SegmentId {
            store,
            segment: *number,
        };
        reader.read_segment(&bytes, id, &name, is_last, visit)?;
    }
    if incomplete.is_some() && proves_durable(&newest_bytes, newest_id, 0, reader.found.next) {
        return Err(Fault::corrupt(
            &newest_name,
            0,
            "its header or first record is corrupt",
        ));
    }
    Ok(reader.found)
}

struct Reader {
    found: Scan,
    expected: Option<u64>,
}

impl Reader {
    fn read_segment(
        &mut self,
        bytes: &[u8],
        id: SegmentId,
        name: &str,
        is_last: bool,
        visit: Visit<'_>,
    ) -> Result<(), Fault> {
        let first = read_header(bytes, id, name)?
            .ok_or_else(|| Fault::corrupt(name, 0, "its header is corrupt"))?;
        let expected = *self.expected.get_or_insert(first);
        if first != expected {
            let what = format!("it begins with record {first}, not with {expected}");
            return Err(Fault::corrupt(name, 32, what));
        }
        let mut sequence = first;
        let mut highest = None;
        let mut offset = SEGMENT_HEADER;
        while offset < bytes.len() {
            let Some(record) = read_record(bytes, id, offset) else {
                let torn = is_last
                    && offset > SEGMENT_HEADER
                    && !proves_durable(bytes, id, offset + 1, sequence);
                if torn {
                    let last = bytes[offset..].iter().rposition(|byte| *byte != 0);
                    self.found.torn_bytes = last.map_or(0, |last| last as u64 + 1);
                    break;
                }
                let what = format!("record {sequence} is corrupt");
                return Err(Fault::corrupt(name, offset as u64, what));
            };
            if record.sequence != sequence {
                let what = format!("found record {} instead of {sequence}", record.sequence);
                return Err(Fault::corrupt(name, offset as u64, what));
            }
            let index = visit(offset == SEGMENT_HEADER, record.payload)
                .map_err(|what| Fault::corrupt(name, offset as u64, what))?;
            highest = highest.max(index);
            sequence += 1;
            offset = record.end;
        }
        if offset == SEGMENT_HEADER {
            return Err(Fault::corrupt(
                name,
                offset as u64,
                "its records are missing",
            ));
        }
        self.expected = Some(sequence);
        self.found.next = sequence;
        if is_last {
            self.found.id = id;
            self.found.len = offset as u64;
            self.found.highest = highest;
        } else {
            let number = id.segment;
            self.found.sealed.push_back(Sealed { number, highest });
        }
        Ok(())
    }
}

/// The log, open for writing. After any error it must not be used, because the disk's contents are unknown.
#[derive(Debug)]
pub(crate) struct Log {
    files: Arc<dyn Files>,
    id: SegmentId,
    file: Box<dyn File>,
    /// Length of the last segment, including `buffer`.
    len: u64,
    /// Where its preallocated zeros end, or 0.
    allocated: u64,
    highest: Option<u64>,
    sealed: VecDeque<Sealed>,
    next: u64,
    /// Records below this number are durable.
    synced: u64,
    buffer: Vec<u8>,
    segment_bytes: u64,
    /// The [number](Files::inode) of `file`.
    inode: u64,
}

impl Log {
    /// Creates the log of a new store with its first checkpoint. It is durable on return.
    pub(crate) fn create(
        files: Arc<dyn Files>,
        store: StoreId,
        checkpoint: &[u8],
    ) -> io::Result<Self> {
        let id = SegmentId { store, segment: 0 };
        let (file, len) = begin_segment(&*files, id, 0, checkpoint)?;
        Ok(Self {
            segment_bytes: segment_bytes(&*files),
            inode: files.inode(&segment_name(store, 0))?,
            files,
            id,
            file,
            len,
            highest: None,
            sealed: VecDeque::new(),
            next: 1,
            synced: 1,
            allocated: 0,
            buffer: Vec::new(),
        })
    }

    /// Opens a scanned log for writing, dropping any torn tail or incomplete segment. The whole log is durable on return.
    ///
    /// The last segment is rewritten and replaced atomically, because its contents may exist only in the page cache, left by a
    /// process that was killed or stopped. An fsync would not suffice: if that process's fsync failed, the pages are marked
    /// clean.
    pub(crate) fn resume(files: Arc<dyn Files>, found: Scan) -> io::Result<Self> {
        if let Some(incomplete) = &found.incomplete {
            files.remove(incomplete)?;
        }
        let name = segment_name(found.id.store, found.id.segment);
        let len = usize::try_from(found.len).unwrap_or(usize::MAX);
        let whole = files.open(&name)?.read(0, len)?;
        let temporary = format!("{}{TEMPORARY}", name.trim_end_matches(SUFFIX));
        let mut file = files.create(&temporary)?;
        file.append(&whole)?;
        file.sync()?;
        files.rename(&temporary, &name)?;
        sync_dir(&*files)?;
        Ok(Self {
            inode: files.inode(&name)?,
            segment_bytes: segment_bytes(&*files),
            files,
            id: found.id,
            file,
            len: found.len,
            highest: found.highest,
            sealed: found.sealed,
            next: found.next,
            synced: found.next,
            allocated: 0,
            buffer: Vec::new(),
        })
    }

    /// Overrides the segment size, for tests.
    #[cfg(test)]
    pub(crate) fn roll_at(&mut self, bytes: u64) {
        self.segment_bytes = bytes;
    }

    /// Whether the next record belongs in a new segment.
    pub(crate) fn is_full(&self) -> bool {
        self.len >= self.segment_bytes
    }

    /// Buffers a record until [`write`](Self::write). `index` is the entry's index if the record is an entry.
    pub(crate) fn append(&mut self, payload: &[u8], index: Option<u64>) {
        let before = self.buffer.len();
        write_record(
            &mut self.buffer,
            self.id,
            self.len,
            self.next,
            self.synced,
            payload,
        );
        self.len += (self.buffer.len() - before) as u64;
        self.next += 1;
        self.highest = self.highest.max(index);
    }

    /// Writes the buffered records without syncing them.
    pub(crate) fn write(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let offset = self.len - self.buffer.len() as u64;
        if self.len > self.allocated.max(PREALLOCATED_BYTES)
            && self.buffer.len() <= MAX_PREALLOCATING_BYTES
        {
            self.allocated = self.len + PREALLOCATED_BYTES;
            // Records must replace all zeros before the segment is sealed.
            if !mutated(Mutant::SealedSegmentPadded) {
                self.allocated = self.allocated.min(self.segment_bytes).max(self.len);
            }
            self.buffer.resize((self.allocated - offset) as usize, 0);
        }
        self.file.write_at(offset, &self.buffer)?;
        self.buffer.clear();
        // A batch may have been large.
        self.buffer.shrink_to(1 << 20);
        Ok(())
    }

    /// Returns when all that was written is durable.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.file.sync()?;
        self.synced = self.next;
        Ok(())
    }

    /// Fails unless the next start would find this log (rule 12). An fsync succeeds on a deleted file too.
    pub(crate) fn check_in_place(&self) -> io::Result<()> {
        let name = segment_name(self.id.store, self.id.segment);
        let found = self
            .files
            .inode(IDENTITY_FILE)
            .and_then(|_| self.files.inode(&name));
        match found {
            Ok(inode) if inode == self.inode => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ if mutated(Mutant::DeletedLogAcknowledged) => Ok(()),
            _ => Err(io::Error::new(
                io::ErrorKind::NotFound,
                "its files were deleted, moved or replaced while the node was running",
            )),
        }
    }

    /// Starts a new segment. It and all earlier records are durable on return.
    pub(crate) fn roll(&mut self, checkpoint: &[u8]) -> io::Result<()> {
        self.write()?;
        if !self.is_full() {
            // A sealed segment must not end with preallocated zeros.
            self.file.truncate(self.len)?;
        }
        self.sync()?;
        let id = SegmentId {
            segment: self.id.segment + 1,
            ..self.id
        };
        let (file, len) = begin_segment(&*self.files, id, self.next, checkpoint)?;
        self.sealed.push_back(Sealed {
            number: self.id.segment,
            highest: self.highest,
        });
        self.inode = self.files.inode(&segment_name(id.store, id.segment))?;
        self.id = id;
        self.file = file;
        self.len = len;
        self.allocated = 0;
        self.highest = None;
        self.next += 1;
        self.synced = self.next;
        Ok(())
    }

    /// The numbers of the segments that exist.
    pub(crate) fn segments(&self) -> std::ops::RangeInclusive<u64> {
        let oldest = self.sealed.front().map(|oldest| oldest.number);
        oldest.unwrap_or(self.id.segment)..=self.id.segment
    }

    /// The highest index of an entry in a sealed segment, even if that entry was truncated.
    pub(crate) fn highest_sealed(&self) -> Option<u64> {
        self.sealed.iter().filter_map(|sealed| sealed.highest).max()
    }

    /// Whether the oldest segment is sealed and holds no entries above `index`.
    pub(crate) fn can_release(&self, index: u64) -> bool {
        self.sealed
            .front()
            .is_some_and(|oldest| oldest.highest <= Some(index))
    }

    /// Removes the oldest segment if it [can](Self::can_release), and returns it still open, so its space is not freed yet. The
    /// record that purges its entries must already be durable.
    pub(crate) fn release(&mut self, index: u64) -> io::Result<Option<Box<dyn File>>> {
        if !self.can_release(index) {
            return Ok(None);
        }
        let name = segment_name(self.id.store, self.sealed[0].number);
        let file = self.files.open(&name)?;
        self.files.remove(&name)?;
        // Sync each removal, because a gap between segments would look like corruption.
        sync_dir(&*self.files)?;
        self.sealed.pop_front();
        Ok(Some(file))
    }
}

fn begin_segment(
    files: &dyn Files,
    id: SegmentId,
    first: u64,
    checkpoint: &[u8],
) -> io::Result<(Box<dyn File>, u64)> {
    let mut bytes = write_header(id, first);
    debug_assert_eq!(bytes.len(), SEGMENT_HEADER);
    let offset = bytes.len() as u64;
    write_record(&mut bytes, id, offset, first, first, checkpoint);
    debug_assert!(bytes.len() >= SEGMENT_HEADER + RECORD_HEADER);
    let mut file = files.create(&segment_name(id.store, id.segment))?;
    file.append(&bytes)?;
    file.sync()?;
    sync_dir(files)?;
    Ok((file, bytes.len() as u64))
}
