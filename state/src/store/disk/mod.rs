//! The file of the entities: tables of redb, in blocks that are verified. Functions block, unless they only return a status.
//!
//! | module | job |
//! | --- | --- |
//! | [`blocks`] | the file's layout, its checksums and its holes |
//! | [`tables`] | the rows, and their rewrite |
//! | [`format_1`] | makes a file of the first format, for the simulator |
//! | [`absent`] | remembers where the file has no rows |
//! | [`value`], [`pieces`] | the stored form of small and large values |
//! | [`release`], [`free_list`], [`block_set`] | returns unused blocks to the file system |

mod absent;
mod block_set;
mod blocks;
pub(crate) mod format_1;
mod free_list;
mod pieces;
mod release;
mod tables;
mod value;

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use funk::internal::lock;
use funk::wal::volume::{Volume, VolumeFile};
use redb::ReadableDatabase;

use super::batch::row_bytes;
use absent::Absent;
use blocks::{Backend, Blocks};
pub(super) use release::Effort;
use tables::{Layout, ReadTables, WriteTables};
pub(crate) use value::file_bytes;
pub(super) use value::{Detail, Digest, Value, digest};

/// Redb's cache. Behind it is that of the operating system, which gives its memory back when it is needed.
const CACHE_BYTES: usize = 32 << 20;

type Result<T> = std::result::Result<T, redb::Error>;

fn malformed() -> redb::Error {
    redb::Error::Corrupted("a row is malformed".to_owned())
}

/// The free space that a commit may need for changes of this size. Each row may copy two blocks, however small it is (rule D16).
pub(super) fn commit_cost(bytes: usize, rows: usize) -> u64 {
    2 * (bytes as u64 + rows as u64 * blocks::BLOCK)
}

/// What a write is for.
#[derive(Clone, Copy)]
pub(super) enum Commit {
    /// A part of a draft. The file must not be opened again in this state, because that would read all of it.
    Part,
    /// A state from which the node can start. It continues a rewrite up to this [cost](commit_cost).
    Checkpoint { rewrite_cost: u64 },
}

/// An open file. The caller runs one write or release at a time.
pub(super) struct Database {
    redb: redb::Database,
    blocks: Arc<Blocks>,
    /// Never held while the disk is read or written.
    status: Mutex<Status>,
}

#[derive(Default)]
struct Status {
    /// `None` in format 1.
    layout: Option<Layout>,
    /// Counts the writes. The content of an opened file counts as one.
    commits: u64,
    /// Each reader that may still exist, with the commit that it reads.
    readers: Vec<(u64, Weak<()>)>,
    is_rewrite_requested: bool,
    /// The size of the rows that the current rewrite has moved.
    moved_bytes: u64,
    /// The commit that has ended a rewrite, until the blocks of all earlier commits are erased.
    unerased: Option<u64>,
    /// The free space inside the file, if the file system cannot take it back.
    trapped_bytes: Option<u64>,
}

/// How far the compaction of a file has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Compaction {
    Rewriting {
        moved_bytes: u64,
    },
    /// The old blocks are erased as soon as no reader needs them.
    Erasing,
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
        let database = Self::on(blocks, false)?;
        lock(&database.status).commits = 1;
        let reader = database.reader()?;
        lock(&database.status).layout = reader.0.tables.layout.clone();
        Ok(Some(reader))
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
        Ok(Arc::new(Self {
            redb,
            blocks,
            status: Mutex::default(),
        }))
    }

    fn error(&self, error: impl Into<redb::Error>) -> io::Error {
        convert(self.blocks.volume(), error)
    }

    /// Has the following checkpoints rewrite all rows, and then erase the unused blocks (rule D18).
    pub(super) fn request_compaction(&self) {
        lock(&self.status).is_rewrite_requested = true;
    }

    /// The compaction that needs further checkpoints, if any. The migration to format 2 is one, too.
    pub(super) fn compaction(&self) -> Option<Compaction> {
        let status = lock(&self.status);
        match &status.layout {
            None => Some(Compaction::Rewriting { moved_bytes: 0 }),
            Some(layout) if layout.unmoved.is_some() || status.is_rewrite_requested => {
                Some(Compaction::Rewriting {
                    moved_bytes: status.moved_bytes,
                })
            }
            Some(_) => status.unerased.map(|_| Compaction::Erasing),
        }
    }

    /// Applies the changes atomically and durably.
    pub(super) fn write(
        &self,
        changes: &mut dyn Iterator<Item = (&Bytes, Option<&Value>)>,
        commit: Commit,
    ) -> io::Result<()> {
        self.try_write(changes, commit)
            .map_err(|error| self.error(error))
    }

    fn try_write(
        &self,
        changes: &mut dyn Iterator<Item = (&Bytes, Option<&Value>)>,
        commit: Commit,
    ) -> Result<()> {
        let mut status = lock(&self.status);
        if status.layout.is_none() {
            // Rule D7. Only a draft has no commit.
            status.is_rewrite_requested |= status.commits > 0;
        }
        let mut layout = status.layout.get_or_insert_default().clone();
        let begins_rewrite = status.is_rewrite_requested && layout.unmoved.is_none();
        drop(status);

        self.blocks.begin_commit(blocks::NEWEST_FORMAT);
        let mut transaction = self.redb.begin_write()?;
        transaction.set_quick_repair(matches!(commit, Commit::Checkpoint { .. }));
        if begins_rewrite {
            layout.begin_rewrite(&transaction)?;
        }
        let was_rewriting = layout.unmoved.is_some();
        let mut tables = WriteTables::open(&transaction, layout)?;
        for (key, value) in changes {
            tables.set(key, value)?;
            self.blocks.limit_pending()?;
        }
        let mut moved_bytes = 0;
        let mut moved_rows = 0;
        while matches!(commit, Commit::Checkpoint { rewrite_cost } if commit_cost(moved_bytes, moved_rows) < rewrite_cost)
            && let Some((key, value)) = tables.move_row()?
        {
            moved_bytes += row_bytes(&key, &value.bytes);
            // Small rows move in order, and copy no further block.
            moved_rows += usize::from(!value::is_small(&key, value.bytes.len()));
            self.blocks.limit_pending()?;
        }
        let layout = tables.close()?;
        transaction.commit()?;

        let mut status = lock(&self.status);
        status.commits += 1;
        status.is_rewrite_requested &= !begins_rewrite;
        status.moved_bytes += moved_bytes as u64;
        if was_rewriting && layout.unmoved.is_none() {
            status.unerased = Some(status.commits);
            status.moved_bytes = 0;
        }
        status.layout = Some(layout);
        Ok(())
    }

    /// Makes a draft the volume's file.
    pub(super) fn publish(&self) -> io::Result<()> {
        self.blocks.file().publish()
    }

    /// The content as of the latest write.
    pub(super) fn reader(self: &Arc<Self>) -> io::Result<Reader> {
        let transaction = self.redb.begin_read().map_err(|error| self.error(error))?;
        let tables = ReadTables::open(&transaction).map_err(|error| self.error(error))?;
        let reader = Arc::new(ReaderState {
            tables,
            absent: Mutex::default(),
            database: self.clone(),
            alive: Arc::default(),
        });
        let status = &mut *lock(&self.status);
        status
            .readers
            .retain(|(_, reader)| reader.strong_count() > 0);
        status
            .readers
            .push((status.commits, Arc::downgrade(&reader.alive)));
        Ok(Reader(reader))
    }
}

struct ReaderState {
    tables: ReadTables,
    /// Never held while the disk is read.
    absent: Mutex<Absent>,
    database: Arc<Database>,
    /// Dropped after the tables, and so after redb has let their blocks go.
    alive: Arc<()>,
}

/// A file at one point in time. While a clone exists, later writes reuse none of the blocks that they free.
#[derive(Clone)]
pub(super) struct Reader(Arc<ReaderState>);

impl Reader {
    pub(super) fn database(&self) -> &Arc<Database> {
        &self.0.database
    }

    pub(super) fn corrupt(&self, what: &str) -> io::Error {
        self.database().blocks.volume().corrupt(0, what)
    }

    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Value>> {
        self.0
            .tables
            .get(key)
            .map_err(|error| self.database().error(error))
    }

    /// Whether an earlier [`look_up`](Self::look_up) has shown that the file lacks this key. Does not block.
    pub(super) fn lacks(&self, key: &[u8]) -> bool {
        lock(&self.0.absent).contains(key)
    }

    /// Like [`get`](Self::get), and remembers how far the file has no rows after a key that it lacks. `end` follows all keys.
    pub(super) fn look_up(&self, key: &Bytes, end: Bytes) -> io::Result<Option<Value>> {
        if self.lacks(key) {
            return Ok(None);
        }
        let found = self.get(key)?;
        if found.is_none() && !lock(&self.0.absent).is_full() {
            let mut range = key.clone()..end;
            if let Some(next) = self.range(&range, Detail::Nothing)?.next() {
                range.end = next?.0;
            }
            lock(&self.0.absent).insert(range);
        }
        Ok(found)
    }

    pub(super) fn range<'a>(
        &'a self,
        range: &Range<Bytes>,
        detail: Detail,
    ) -> io::Result<impl DoubleEndedIterator<Item = io::Result<(Bytes, Value)>> + use<'a>> {
        let convert = |error| self.database().error(error);
        let rows = self.0.tables.range(range, detail).map_err(convert)?;
        Ok(rows.map(move |row| row.map_err(convert)))
    }
}
