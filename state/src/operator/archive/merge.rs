//! An external sort that keeps the last change of each row.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;

use crate::store::Change;
use crate::store::control::{Position, Row};
use crate::wire::encode;

/// Changes beyond this size go to the temporary file.
pub(super) const MAX_SORT_BYTES: usize = 64 << 20;
/// A merge holds one block of each run.
const BLOCK_BYTES: usize = 64 << 10;
/// What a row takes in the map, beyond [`Change::bytes`].
const ENTRY_BYTES: usize = 192;

pub(super) fn position((shard, change): &Row) -> Position {
    (*shard, change.key.clone())
}

/// Sorted rows: those in memory, and then the blocks in a range of the file.
struct Run {
    rows: std::vec::IntoIter<Row>,
    blocks: Range<u64>,
}

pub(super) struct Sorter<F> {
    file: F,
    runs: Vec<Run>,
    newest: BTreeMap<Position, Change>,
    bytes: usize,
    max_bytes: usize,
}

impl<F: Read + Write + Seek> Sorter<F> {
    pub(super) fn new(file: F, max_bytes: usize) -> Self {
        Self {
            file,
            runs: Vec::new(),
            newest: BTreeMap::new(),
            bytes: 0,
            max_bytes,
        }
    }

    pub(super) fn push(&mut self, row: Row) -> io::Result<()> {
        self.bytes += row.1.bytes() + ENTRY_BYTES;
        if let Some(old) = self.newest.insert(position(&row), row.1) {
            self.bytes -= old.bytes() + ENTRY_BYTES;
        }
        match self.bytes < self.max_bytes {
            true => Ok(()),
            false => self.spill(),
        }
    }

    fn spill(&mut self) -> io::Result<()> {
        let (start, mut block, mut bytes) = (self.file.stream_position()?, Vec::new(), 0);
        while let Some(((shard, _), change)) = self.newest.pop_first() {
            bytes += change.bytes();
            block.push((shard, change));
            if bytes >= BLOCK_BYTES || self.newest.is_empty() {
                let encoded = encode(&std::mem::take(&mut block));
                self.file.write_all(&encoded.len().to_le_bytes())?;
                self.file.write_all(&encoded)?;
                bytes = 0;
            }
        }
        self.bytes = 0;
        self.runs.push(Run {
            rows: Default::default(),
            blocks: start..self.file.stream_position()?,
        });
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Sorted<F>> {
        self.spill()?;
        let mut sorted = Sorted {
            file: self.file,
            runs: self.runs,
            heads: BTreeMap::new(),
        };
        (0..sorted.runs.len()).try_for_each(|run| sorted.advance(run))?;
        Ok(sorted)
    }
}

pub(super) struct Sorted<F> {
    file: F,
    runs: Vec<Run>,
    /// The next row of each run. Later runs have later changes.
    heads: BTreeMap<(Position, usize), Change>,
}

impl<F: Read + Seek> Sorted<F> {
    fn advance(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        if run.rows.as_slice().is_empty() && !run.blocks.is_empty() {
            let mut length = [0; size_of::<usize>()];
            self.file.seek(SeekFrom::Start(run.blocks.start))?;
            self.file.read_exact(&mut length)?;
            let mut block = vec![0; usize::from_le_bytes(length)];
            self.file.read_exact(&mut block)?;
            let rows: Vec<Row> = postcard::from_bytes(&block).map_err(io::Error::other)?;
            run.rows = rows.into_iter();
            run.blocks.start += (length.len() + block.len()) as u64;
        }
        if let Some(row) = run.rows.next() {
            self.heads.insert((position(&row), index), row.1);
        }
        Ok(())
    }

    /// The last change of the next row, unless that follows `limit`.
    pub(super) fn next_until(&mut self, limit: Option<&Position>) -> io::Result<Option<Row>> {
        let mut found: Option<(Position, Change)> = None;
        while let Some(head) = self.heads.first_entry() {
            let limit = found.as_ref().map(|(position, _)| position).or(limit);
            if limit.is_some_and(|limit| head.key().0 > *limit) {
                break;
            }
            let ((position, run), change) = head.remove_entry();
            self.advance(run)?;
            found = Some((position, change));
        }
        Ok(found.map(|((shard, _), change)| (shard, change)))
    }
}

#[cfg(test)]
mod tests {
    use funk::ShardId;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_last_change_of_each_row_comes_once_whatever_the_memory(
            changes in vec((0..3_u32, 0..9_u8, proptest::option::of(0..BLOCK_BYTES)), 0..60),
            max_bytes in 0..8 * BLOCK_BYTES,
        ) {
            let mut sorter = Sorter::new(io::Cursor::new(Vec::new()), max_bytes);
            let mut model = BTreeMap::new();
            for (number, (shard, key, bytes)) in (0..).zip(changes) {
                let value = bytes.map(|bytes| vec![0; bytes].into());
                let row = (ShardId(shard), Change::new(vec![key].into(), value, Some(number)));
                model.insert(position(&row), row.clone());
                sorter.push(row).unwrap();
                prop_assert!(sorter.newest.values().map(Change::bytes).sum::<usize>() <= max_bytes);
            }
            let mut sorted = sorter.finish().unwrap();
            for (position, row) in model {
                prop_assert!(sorted.next_until(Some(&position)).unwrap() == Some(row));
                prop_assert!(sorted.next_until(Some(&position)).unwrap().is_none());
            }
            prop_assert!(sorted.next_until(None).unwrap().is_none());
        }
    }
}
