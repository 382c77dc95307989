//! Large values, cut into pieces that fill their blocks (rule D15).
//!
//! Redb rounds a row up to a power of two, and leaves a block half empty when it splits one. So each row of the table `pieces` fills
//! 1, 2, 4 or more blocks exactly. The *body* of a value has such rows to itself. Its *tail*, which is less than a block, goes into the gaps
//! of shared rows.
//!
//! A shared row is a sequence of fragments, padded with zeros. A fragment is a slot number from 1 on, a length of two bytes, and its bytes.

use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::blocks::BLOCK;
use super::value::{Digest, digest};
use super::{Result, malformed};

pub(super) const PIECES: TableDefinition<u64, &[u8]> = TableDefinition::new("pieces");
/// The size of each gap, with its shared row.
pub(super) const GAPS: TableDefinition<(u16, u64), ()> = TableDefinition::new("gaps");

/// What redb stores with a row that has a page to itself.
const PAGE_OVERHEAD: usize = 16;
const MAX_PAGE_BYTES: usize = 128 << 10;
const SHARED_BYTES: usize = BLOCK as usize - PAGE_OVERHEAD;
const FRAGMENT_HEADER: usize = 3;
/// A shorter end of a value stays in its pointer. That also keeps a shared row below 255 fragments.
const MIN_FRAGMENT_BYTES: usize = 24;
/// A tail that fits no gap is split over those of at least this size. So a shared row is added only when all are seven eighths full.
const MIN_SPLIT_BYTES: usize = 512;

/// Where a value's bytes are.
#[derive(Serialize, Deserialize)]
pub(super) struct Pointer {
    pub(super) len: u32,
    pub(super) digest: Digest,
    /// The id of the body's first row. The others follow.
    body: u64,
    /// The shared row and the slot of each fragment.
    fragments: Vec<(u64, u8)>,
    end: Vec<u8>,
}

/// The ids of the rows, as a commit stores them.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Ids {
    pub(super) next: u64,
    /// Earlier shared rows get no new fragments, so that a rewrite empties them.
    pub(super) first_open: u64,
}

/// The sizes of the body's rows.
fn body_sizes(mut len: usize) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let page = MAX_PAGE_BYTES.min(1 << (len + PAGE_OVERHEAD).ilog2());
        let size = Some(page - PAGE_OVERHEAD).filter(|size| *size >= SHARED_BYTES)?;
        len -= size;
        Some(size)
    })
}

/// The fragments of a shared row, each with its header.
fn fragments(mut row: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let [1..=u8::MAX, low, high, ..] = *row else {
            return None;
        };
        row.split_off(..FRAGMENT_HEADER + usize::from(u16::from_le_bytes([low, high])))
    })
}

/// The longest fragment that fits beside so many bytes.
fn gap(used: usize) -> u16 {
    (SHARED_BYTES - FRAGMENT_HEADER).saturating_sub(used) as u16
}

pub(super) fn read(
    pieces: &impl ReadableTable<u64, &'static [u8]>,
    pointer: &Pointer,
) -> Result<Vec<u8>> {
    let len = pointer.len as usize;
    let mut bytes = Vec::with_capacity(len);
    for id in (pointer.body..).take(body_sizes(len).count()) {
        bytes.extend_from_slice(pieces.get(id)?.ok_or_else(malformed)?.value());
    }
    for (id, slot) in &pointer.fragments {
        let row = pieces.get(id)?.ok_or_else(malformed)?;
        let fragment = fragments(row.value()).find(|fragment| fragment[0] == *slot);
        bytes.extend_from_slice(&fragment.ok_or_else(malformed)?[FRAGMENT_HEADER..]);
    }
    bytes.extend_from_slice(&pointer.end);
    (bytes.len() == len).then_some(bytes).ok_or_else(malformed)
}

/// The pieces during a commit.
pub(super) struct Pieces<'t> {
    table: Table<'t, u64, &'static [u8]>,
    gaps: Table<'t, (u16, u64), ()>,
    /// The shared row that was changed last. It is not written yet, and its gap is not listed. Neighbouring keys mostly use the same one.
    current: Option<(u64, Vec<u8>)>,
    pub(super) ids: Ids,
}

impl<'t> Pieces<'t> {
    pub(super) fn open(transaction: &'t WriteTransaction, ids: Ids) -> Result<Self> {
        Ok(Self {
            table: transaction.open_table(PIECES)?,
            gaps: transaction.open_table(GAPS)?,
            current: None,
            ids,
        })
    }

    fn new_id(&mut self) -> u64 {
        self.ids.next += 1;
        self.ids.next - 1
    }

    pub(super) fn insert(&mut self, value: &[u8]) -> Result<Pointer> {
        let body = self.ids.next;
        let mut rest = value;
        for size in body_sizes(value.len()) {
            let id = self.new_id();
            self.table.insert(id, &rest[..size])?;
            rest = &rest[size..];
        }
        let mut placed = Vec::new();
        while rest.len() >= MIN_FRAGMENT_BYTES {
            let (id, mut row) = match self.find_gap(rest.len())? {
                Some(id) => (id, self.take_shared(id)?),
                None => (self.new_id(), Vec::new()),
            };
            let mut is_taken = [false; 256];
            fragments(&row).for_each(|fragment| is_taken[usize::from(fragment[0])] = true);
            let slot = (1..=u8::MAX)
                .find(|slot| !is_taken[usize::from(*slot)])
                .ok_or_else(malformed)?;
            let size = gap(row.len()).min(rest.len() as u16);
            row.push(slot);
            row.extend(size.to_le_bytes());
            row.extend_from_slice(&rest[..size.into()]);
            rest = &rest[size.into()..];
            self.current = Some((id, row));
            placed.push((id, slot));
        }
        Ok(Pointer {
            len: value.len() as u32,
            digest: digest(value),
            body,
            fragments: placed,
            end: rest.to_vec(),
        })
    }

    pub(super) fn remove(&mut self, pointer: &Pointer) -> Result<()> {
        for id in (pointer.body..).take(body_sizes(pointer.len as usize).count()) {
            self.table.remove(id)?.ok_or_else(malformed)?;
        }
        for &(id, slot) in &pointer.fragments {
            let row = self.take_shared(id)?;
            let others = Vec::from_iter(fragments(&row).filter(|fragment| fragment[0] != slot));
            self.current = Some((id, others.concat()));
        }
        Ok(())
    }

    /// Returns the table with all changes so far. The commit needs that too.
    pub(super) fn flush(&mut self) -> Result<&Table<'t, u64, &'static [u8]>> {
        if let Some((id, row)) = self.current.take() {
            self.put_shared(id, row)?;
        }
        Ok(&self.table)
    }

    /// The current row if it has room, or the row with the smallest gap that fits, or else with the largest that is worth a split.
    fn find_gap(&mut self, len: usize) -> Result<Option<u64>> {
        if let Some((id, row)) = &self.current
            && *id >= self.ids.first_open
            && !row.is_empty()
            && usize::from(gap(row.len())) >= len
        {
            return Ok(Some(*id));
        }
        self.flush()?;
        let found = match self.gaps.range((len as u16, 0)..)?.next() {
            None => self.gaps.range((MIN_SPLIT_BYTES as u16, 0)..)?.next_back(),
            fitting => fitting,
        };
        Ok(found.transpose()?.map(|(key, _)| key.value().1))
    }

    /// Returns a shared row without its padding, and unlists its gap.
    fn take_shared(&mut self, id: u64) -> Result<Vec<u8>> {
        if let Some((_, row)) = self.current.take_if(|(current, _)| *current == id) {
            return Ok(row);
        }
        let mut row = self
            .flush()?
            .get(id)?
            .ok_or_else(malformed)?
            .value()
            .to_vec();
        row.truncate(fragments(&row).map(<[u8]>::len).sum());
        self.gaps.remove((gap(row.len()), id))?;
        Ok(row)
    }

    fn put_shared(&mut self, id: u64, mut row: Vec<u8>) -> Result<()> {
        if row.is_empty() {
            self.table.remove(id)?;
            return Ok(());
        }
        if id >= self.ids.first_open && usize::from(gap(row.len())) >= MIN_FRAGMENT_BYTES {
            self.gaps.insert((gap(row.len()), id), ())?;
        }
        row.extend_from_slice(&[0; SHARED_BYTES][row.len()..]);
        self.table.insert(id, &row[..])?;
        Ok(())
    }
}
