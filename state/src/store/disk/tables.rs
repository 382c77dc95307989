//! Redb's tables in the file, and the rewrite that moves all rows from one table into another (rule D18).
//!
//! Format 1 has only the table `entities`. Format 2 adds [`pieces`](super::pieces), a second table of rows, and the [`Layout`].

use std::ops::Range;

use bytes::Bytes;
use redb::{
    ReadOnlyTable, ReadTransaction, ReadableTable, Table, TableDefinition, TableError,
    WriteTransaction,
};
use serde::{Deserialize, Serialize};

use super::pieces::{GAPS, Ids, PIECES, Pieces};
use super::value::{Detail, Stored, Value};
use super::{Result, malformed};

pub(super) type Slice = &'static [u8];

pub(super) const ROWS: [TableDefinition<Slice, Slice>; 2] = [
    TableDefinition::new("entities"),
    TableDefinition::new("entities-2"),
];
const LAYOUT: TableDefinition<(), Slice> = TableDefinition::new("layout");

/// Where the rows of a file of format 2 are.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Layout {
    /// Which of the two tables has the rows, or receives them during a rewrite.
    is_second: bool,
    /// During a rewrite, the keys from this one on are still in the other table.
    pub(super) unmoved: Option<Bytes>,
    ids: Ids,
}

impl Layout {
    fn current(&self) -> TableDefinition<'static, Slice, Slice> {
        ROWS[usize::from(self.is_second)]
    }

    /// The table that a rewrite is emptying.
    fn previous(&self) -> Option<TableDefinition<'static, Slice, Slice>> {
        self.unmoved
            .as_ref()
            .map(|_| ROWS[usize::from(!self.is_second)])
    }

    fn is_unmoved(&self, key: &[u8]) -> bool {
        self.unmoved.as_ref().is_some_and(|first| key >= &first[..])
    }

    pub(super) fn begin_rewrite(&mut self, transaction: &WriteTransaction) -> Result<()> {
        assert!(self.unmoved.is_none(), "both tables have rows");
        self.is_second = !self.is_second;
        self.unmoved = Some(Bytes::new());
        self.ids.first_open = self.ids.next;
        transaction.delete_table(GAPS)?;
        Ok(())
    }
}

/// The tables at one point in time.
pub(super) struct ReadTables {
    /// `None` in format 1.
    pub(super) layout: Option<Layout>,
    current: ReadOnlyTable<Slice, Slice>,
    previous: Option<ReadOnlyTable<Slice, Slice>>,
    pieces: Option<ReadOnlyTable<u64, Slice>>,
}

impl ReadTables {
    pub(super) fn open(transaction: &ReadTransaction) -> Result<Self> {
        let layout: Option<Layout> = match transaction.open_table(LAYOUT) {
            Err(TableError::TableDoesNotExist(_)) => None,
            table => Some(
                postcard::from_bytes(table?.get(())?.ok_or_else(malformed)?.value())
                    .map_err(|_| malformed())?,
            ),
        };
        let names = layout.clone().unwrap_or_default();
        Ok(Self {
            current: transaction.open_table(names.current())?,
            previous: names
                .previous()
                .map(|name| transaction.open_table(name))
                .transpose()?,
            pieces: layout
                .as_ref()
                .map(|_| transaction.open_table(PIECES))
                .transpose()?,
            layout,
        })
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        let is_unmoved = self
            .layout
            .as_ref()
            .is_some_and(|layout| layout.is_unmoved(key));
        let table = self
            .previous
            .as_ref()
            .filter(|_| is_unmoved)
            .unwrap_or(&self.current);
        let found = table.get(key)?;
        found
            .map(|stored| {
                Stored::decode(stored.value())?.load(key, Detail::Whole, self.pieces.as_ref())
            })
            .transpose()
    }

    pub(super) fn range<'a>(
        &'a self,
        range: &Range<Bytes>,
        detail: Detail,
    ) -> Result<impl DoubleEndedIterator<Item = Result<(Bytes, Value)>> + use<'a>> {
        let range = &range.start[..]..&range.end[..];
        let unmoved = self
            .previous
            .as_ref()
            .map(|table| table.range(range.clone()))
            .transpose()?;
        let rows = self
            .current
            .range(range)?
            .chain(unmoved.into_iter().flatten());
        Ok(rows.map(move |row| {
            let (key, stored) = row?;
            let value =
                Stored::decode(stored.value())?.load(key.value(), detail, self.pieces.as_ref())?;
            Ok((Bytes::copy_from_slice(key.value()), value))
        }))
    }
}

/// The tables during a commit.
pub(super) struct WriteTables<'t> {
    transaction: &'t WriteTransaction,
    layout: Layout,
    current: Table<'t, Slice, Slice>,
    previous: Option<Table<'t, Slice, Slice>>,
    pieces: Pieces<'t>,
}

fn remove_pieces(pieces: &mut Pieces<'_>, stored: &Stored<'_>) -> Result<()> {
    match &stored.pointer {
        Some(pointer) => pieces.remove(pointer),
        None => Ok(()),
    }
}

impl<'t> WriteTables<'t> {
    pub(super) fn open(transaction: &'t WriteTransaction, layout: Layout) -> Result<Self> {
        let pieces = Pieces::open(transaction, layout.ids)?;
        Ok(Self {
            transaction,
            current: transaction.open_table(layout.current())?,
            previous: layout
                .previous()
                .map(|name| transaction.open_table(name))
                .transpose()?,
            layout,
            pieces,
        })
    }

    pub(super) fn set(&mut self, key: &[u8], value: Option<&Value>) -> Result<()> {
        let table = self
            .previous
            .as_mut()
            .filter(|_| self.layout.is_unmoved(key))
            .unwrap_or(&mut self.current);
        let old = match value {
            Some(value) => table.insert(key, &value.store(key, Some(&mut self.pieces))?[..])?,
            None => table.remove(key)?,
        };
        old.map_or(Ok(()), |old| {
            remove_pieces(&mut self.pieces, &Stored::decode(old.value())?)
        })
    }

    /// Moves the next row of a rewrite, and returns it. `None` if no row is left.
    pub(super) fn move_row(&mut self) -> Result<Option<(Bytes, Value)>> {
        let Some(previous) = &mut self.previous else {
            return Ok(None);
        };
        let first = previous
            .pop_first()?
            .map(|(key, stored)| (Bytes::copy_from_slice(key.value()), stored.value().to_vec()));
        let Some((key, stored)) = first else {
            self.transaction
                .delete_table(self.previous.take().expect("it was just read"))?;
            self.layout.unmoved = None;
            return Ok(None);
        };
        let stored = Stored::decode(&stored)?;
        let value = stored.load(&key, Detail::Whole, Some(self.pieces.flush()?))?;
        remove_pieces(&mut self.pieces, &stored)?;
        self.layout.unmoved = Some([&key[..], &[0]].concat().into());
        self.set(&key, Some(&value))?;
        Ok(Some((key, value)))
    }

    /// Stores the layout and returns it.
    pub(super) fn close(mut self) -> Result<Layout> {
        self.pieces.flush()?;
        self.layout.ids = self.pieces.ids;
        let encoded =
            postcard::to_extend(&self.layout, Vec::new()).expect("plain data always encodes");
        self.transaction
            .open_table(LAYOUT)?
            .insert((), &encoded[..])?;
        Ok(self.layout)
    }
}
