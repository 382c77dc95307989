//! The layers of a table: recent changes, the changes that a checkpoint is writing, and the file. Each hides those below it.

use std::io;
use std::iter::Peekable;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::chunks::Chunks;
use super::due::Front;
use crate::store::batch::row_bytes;
use crate::store::disk::{Detail, Reader, Value, commit_cost};

#[derive(Clone, Default)]
struct Cell {
    /// `None` if the key is deleted.
    value: Option<Value>,
    /// Whether a lower layer has the key. If not, deleting it leaves nothing.
    hides: bool,
}

/// Changes in memory. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::store) struct Layer {
    cells: Chunks<Cell>,
    /// About the memory that it takes.
    bytes: usize,
    rows: usize,
}

impl Layer {
    /// `exists` says whether the key has a value so far, in whichever layer.
    pub(super) fn set(&mut self, key: Bytes, value: Option<Value>, exists: bool) {
        let size = |cell: &Cell| row_bytes(&key, cell.value.as_ref().map_or(&[], |own| &own.bytes));
        let old = self.cells.get(&key);
        let hides = old.map_or(exists, |old| old.hides);
        self.bytes -= old.map_or(0, size);
        self.rows -= usize::from(old.is_some());
        if value.is_some() || hides {
            let cell = Cell { value, hides };
            self.bytes += size(&cell);
            self.rows += 1;
            self.cells.insert(key, cell);
        } else if old.is_some() {
            self.cells.remove(&key);
        }
    }

    /// `None` if a lower layer must be asked.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Value>> {
        Some(self.cells.get(key)?.value.clone())
    }

    pub(in crate::store) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The free space that writing it may need.
    pub(super) fn cost(&self) -> u64 {
        commit_cost(self.bytes, self.rows)
    }

    /// In the order of the keys.
    pub(in crate::store) fn changes(&self) -> impl Iterator<Item = (&Bytes, Option<&Value>)> {
        let cells = self.cells.iter();
        cells.map(|(key, cell)| (key, cell.value.as_ref()))
    }

    /// The keys that have a value.
    pub(super) fn keys<'a>(&'a self, range: &'a Range<Bytes>) -> impl Iterator<Item = &'a Bytes> {
        let (start, end) = (
            Bound::Included(&range.start[..]),
            Bound::Excluded(&range.end[..]),
        );
        let cells = self.cells.range(start, end);
        cells.filter_map(|(key, cell)| cell.value.is_some().then_some(key))
    }

    fn source<'a>(
        &'a self,
        range: &'a Range<Bytes>,
        detail: Detail,
    ) -> impl DoubleEndedIterator<Item = Item> {
        let (start, end) = (&range.start[..], &range.end[..]);
        let cells = self
            .cells
            .range(Bound::Included(start), Bound::Excluded(end));
        cells.map(move |(key, cell)| {
            Ok((
                key.clone(),
                cell.value.clone().map(|value| value.with(detail, key)),
            ))
        })
    }
}

/// The layers that never change. A checkpoint replaces them when it begins, and again when it ends.
#[derive(Default)]
pub(in crate::store) struct Base {
    pub(in crate::store) frozen: Layer,
    pub(in crate::store) disk: Option<Reader>,
    /// Locked only by threads that may read the file.
    pub(super) due: Mutex<Front>,
}

impl Base {
    pub(super) fn new(frozen: Layer, disk: Option<Reader>) -> Arc<Self> {
        let due = Mutex::default();
        Arc::new(Self { frozen, disk, due })
    }
}

/// A range of a table at one point in time, which is read without the table's lock. Cheap to clone.
#[derive(Clone)]
pub(in crate::store) struct View {
    pub(super) top: Layer,
    pub(super) base: Arc<Base>,
    detail: Detail,
}

type Item = io::Result<(Bytes, Option<Value>)>;
type Source<'a> = Peekable<Box<dyn Iterator<Item = Item> + 'a>>;
pub(in crate::store) type Rows<'a> = &'a mut dyn Iterator<Item = (Bytes, Value)>;

fn directed<'a>(items: impl DoubleEndedIterator<Item = Item> + 'a, is_reverse: bool) -> Source<'a> {
    let items: Box<dyn Iterator<Item = Item>> = match is_reverse {
        true => Box::new(items.rev()),
        false => Box::new(items),
    };
    items.peekable()
}

impl View {
    /// Shares only the chunks of this range, so that changes elsewhere need not copy theirs.
    pub(super) fn new(top: &Layer, base: &Arc<Base>, range: &Range<Bytes>) -> Self {
        let cells = top.cells.slice(&range.start, &range.end);
        Self {
            top: Layer {
                cells,
                ..Layer::default()
            },
            base: base.clone(),
            detail: Detail::Whole,
        }
    }

    /// Chooses how much of each value is read.
    pub(in crate::store) fn with(self, detail: Detail) -> Self {
        Self { detail, ..self }
    }

    pub(super) fn set(&mut self, key: Bytes, value: Value) {
        let (value, hides) = (Some(value), true);
        self.top.cells.insert(key, Cell { value, hides });
    }

    pub(super) fn has_disk(&self) -> bool {
        self.base.disk.is_some()
    }

    /// Passes the rows of a range to `read`. Blocks if there is a file.
    pub(in crate::store) fn read<T>(
        &self,
        range: &Range<Bytes>,
        is_reverse: bool,
        read: impl FnOnce(Rows<'_>) -> T,
    ) -> io::Result<T> {
        let mut sources = Vec::new();
        if !range.is_empty() {
            sources.push(directed(self.top.source(range, self.detail), is_reverse));
            sources.push(directed(
                self.base.frozen.source(range, self.detail),
                is_reverse,
            ));
            if let Some(disk) = &self.base.disk {
                let rows = disk.range(range, self.detail)?;
                let rows = rows.map(|row| row.map(|(key, value)| (key, Some(value))));
                sources.push(directed(rows, is_reverse));
            }
        }
        let mut result = Ok(());
        let next = || {
            next_row(&mut sources, is_reverse).unwrap_or_else(|error| {
                result = Err(error);
                None
            })
        };
        let found = read(&mut std::iter::from_fn(next).fuse());
        result.map(|()| found)
    }
}

/// Merges the sources, of which the first that has a key decides.
fn next_row(sources: &mut [Source<'_>], is_reverse: bool) -> io::Result<Option<(Bytes, Value)>> {
    loop {
        let mut first: Option<(usize, &Bytes)> = None;
        for (number, source) in sources.iter_mut().enumerate() {
            source.next_if(Result::is_err).transpose()?;
            if let Some(Ok((key, _))) = source.peek()
                && first.is_none_or(|(_, least)| if is_reverse { key > least } else { key < least })
            {
                first = Some((number, key));
            }
        }
        let Some((number, _)) = first else {
            return Ok(None);
        };
        let (key, value) = sources[number].next().expect("it was peeked")?;
        for hidden in &mut sources[number + 1..] {
            hidden.next_if(|item| item.as_ref().is_ok_and(|(own, _)| *own == key));
        }
        if let Some(value) = value {
            return Ok(Some((key, value)));
        }
    }
}
