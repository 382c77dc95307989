//! The file of the entities: one table of redb, in [`blocks`] that are verified. All functions block.
//!
//! A stored value is a 0 and the row's bytes, or a 1, the time at which it is due (eight bytes, little-endian) and its bytes.

mod blocks;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use funk::wal::volume::{Volume, VolumeFile};
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};

use super::Change;
use blocks::{Backend, Blocks};

/// Redb's cache. Behind it is that of the operating system, which gives its memory back when it is needed.
const CACHE_BYTES: usize = 32 << 20;
const TABLE: TableDefinition<&[u8], &[u8]> = TableDefinition::new("entities");

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Value {
    pub(super) bytes: Bytes,
    pub(super) due_ms: Option<u64>,
}

impl Value {
    pub(super) fn new(bytes: Bytes, due_ms: Option<u64>) -> Self {
        Self { bytes, due_ms }
    }

    pub(super) fn of(change: &Change) -> Option<Self> {
        Some(Self::new(change.value.clone()?, change.due_ms))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.clear();
        out.push(self.due_ms.is_some().into());
        out.extend(self.due_ms.map(u64::to_le_bytes).into_iter().flatten());
        out.extend_from_slice(&self.bytes);
    }

    fn decode(stored: &[u8]) -> Option<Self> {
        let (due_ms, bytes) = match stored.split_first()? {
            (0, bytes) => (None, bytes),
            (1, rest) => rest
                .split_first_chunk()
                .map(|(due, bytes)| (Some(*due), bytes))?,
            _ => return None,
        };
        let bytes = Bytes::copy_from_slice(bytes);
        Some(Self::new(bytes, due_ms.map(u64::from_le_bytes)))
    }
}

pub(super) struct Database {
    redb: redb::Database,
    blocks: Arc<Blocks>,
}

impl Drop for Database {
    /// Redb would write a last commit, on whichever thread this is. Without it, every start takes the same path as after a crash.
    fn drop(&mut self) {
        self.blocks.retire();
    }
}

fn convert(volume: &Volume, error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        redb::Error::Corrupted(what) => volume.corrupt(0, what),
        error => io::Error::other(error.to_string()),
    }
}

impl Database {
    /// Creates a draft, which is discarded unless it is [published](Self::publish).
    pub(super) fn create(volume: &Volume) -> io::Result<Arc<Self>> {
        Self::on(Blocks::create(volume.create()?), false)
    }

    /// Opens the volume's file, if it has one. Only a copy that may be torn is read as a whole.
    pub(super) fn open(volume: &Volume) -> io::Result<Option<Reader>> {
        let Some(file) = volume.open()?.map(Arc::new) else {
            return Ok(None);
        };
        let blocks = Blocks::open(file.clone(), false)?;
        if blocks.may_be_torn() {
            tracing::info!(
                "the file of the entities may have been copied while it was written; checking all of it"
            );
            Self::check(file)?;
        }
        Self::on(blocks, false)?.reader().map(Some)
    }

    /// Verifies every block that is in use, and that it is the one that its parent refers to. Leaves the file unchanged.
    pub(super) fn check(file: Arc<VolumeFile>) -> io::Result<Reader> {
        Self::on(Blocks::open(file, true)?, true)?.reader()
    }

    fn on(blocks: Blocks, checks_all: bool) -> io::Result<Arc<Self>> {
        let blocks = Arc::new(blocks);
        let opened = redb::Database::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(checks_all)
            .create_with_backend(Backend(blocks.clone()));
        let redb = opened.map_err(|error| convert(blocks.volume(), error))?;
        Ok(Arc::new(Self { redb, blocks }))
    }

    fn error(&self, error: impl Into<redb::Error>) -> io::Error {
        convert(self.blocks.volume(), error)
    }

    /// Applies the changes atomically and durably. Unless it `is_checkpoint`, the file must not be opened again in this state, because
    /// that would read all of it.
    pub(super) fn write(
        &self,
        changes: &mut dyn Iterator<Item = (&Bytes, Option<&Value>)>,
        is_checkpoint: bool,
    ) -> io::Result<()> {
        let mut write = || -> Result<(), redb::Error> {
            let mut transaction = self.redb.begin_write()?;
            transaction.set_quick_repair(is_checkpoint);
            let (mut table, mut encoded) = (transaction.open_table(TABLE)?, Vec::new());
            for (key, value) in &mut *changes {
                if let Some(value) = value {
                    value.encode(&mut encoded);
                    table.insert(&key[..], &encoded[..])?;
                } else {
                    table.remove(&key[..])?;
                }
            }
            drop(table);
            Ok(transaction.commit()?)
        };
        write().map_err(|error| self.error(error))
    }

    /// Makes a draft the volume's file.
    pub(super) fn publish(&self) -> io::Result<()> {
        self.blocks.file().publish()
    }

    /// The content as of the latest write.
    pub(super) fn reader(self: &Arc<Self>) -> io::Result<Reader> {
        let transaction = self.redb.begin_read().map_err(|error| self.error(error))?;
        let table = transaction.open_table(TABLE);
        let table = table.map_err(|error| self.error(error))?;
        Ok(Reader(Arc::new((table, self.clone()))))
    }
}

type ReadTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// A file at one point in time. While a clone exists, later writes reuse none of the blocks that they free.
#[derive(Clone)]
pub(super) struct Reader(Arc<(ReadTable, Arc<Database>)>);

impl Reader {
    pub(super) fn database(&self) -> &Arc<Database> {
        &self.0.1
    }

    pub(super) fn corrupt(&self, what: &str) -> io::Error {
        self.database().blocks.volume().corrupt(0, what)
    }

    fn value(&self, stored: &[u8]) -> io::Result<Value> {
        Value::decode(stored).ok_or_else(|| self.corrupt("a row is malformed"))
    }

    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Value>> {
        let found = self.0.0.get(key);
        let found = found.map_err(|error| self.database().error(error))?;
        found.map(|stored| self.value(stored.value())).transpose()
    }

    pub(super) fn range<'a>(
        &'a self,
        range: &Range<Bytes>,
    ) -> io::Result<impl DoubleEndedIterator<Item = io::Result<(Bytes, Value)>> + use<'a>> {
        let rows = self.0.0.range(&range.start[..]..&range.end[..]);
        let rows = rows.map_err(|error| self.database().error(error))?;
        Ok(rows.map(|row| {
            let (key, stored) = row.map_err(|error| self.database().error(error))?;
            Ok((
                Bytes::copy_from_slice(key.value()),
                self.value(stored.value())?,
            ))
        }))
    }
}
