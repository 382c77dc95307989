//! The table as a sequence of pages, from which a new file is written: for a member under protocol version 6 (rule D3), and
//! for a saved directory.
//!
//! A page is the postcard encoding of a list of keys and values, in order. Its cursor is the last key of the previous page.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use funk::ids::LogIndex;
use funk::internal::extension_state::{Export, ExtensionState, Import, Page};
use funk::limits::MAX_STATE_BYTES;
use funk::wal::volume::Volume;

use super::LogStore;
use super::hold::Hold;
use super::progress::Progress;
use crate::lock;
use crate::store::batch::row_bytes;
use crate::store::disk::{Commit, Database, Value};
use crate::store::table::{Table, Totals, View, keys};

/// A page ends with the row with which it reaches this size. Smaller stores have more pages than they need, so that simulations, too,
/// interrupt transfers.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=2 << 20;
const MIN_PAGES: u64 = 8;

type Rows = Vec<(Bytes, Value)>;

/// The size of the pages of a table of this size.
pub(super) fn page_bytes(total_bytes: u64) -> u64 {
    (total_bytes / MIN_PAGES).clamp(*PAGE_BYTES.start(), *PAGE_BYTES.end())
}

/// Fails before a node without a data directory exhausts its memory.
pub(super) fn check_fits_memory(volume: &Volume, bytes: u64) -> io::Result<()> {
    if volume.is_durable() || bytes <= MAX_STATE_BYTES as u64 {
        return Ok(());
    }
    let mib = bytes.div_ceil(1 << 20);
    Err(io::Error::other(format!(
        "the cluster has {mib} MiB of entities, which is too much for a node without a data directory (--data-dir)"
    )))
}

pub(super) struct Outgoing {
    totals: Totals,
    hold: Arc<Hold>,
}

impl Outgoing {
    pub(super) fn new(table: &Table, hold: Arc<Hold>) -> Self {
        Self {
            totals: table.totals,
            hold,
        }
    }

    /// The rows that follow a cursor, and the next cursor.
    fn rows(
        &self,
        view: View,
        cursor: &[u8],
        is_received: bool,
    ) -> io::Result<(Rows, Option<Bytes>)> {
        let page_bytes = page_bytes(self.totals.bytes);
        let start = match cursor {
            [] => keys::TOTALS,
            cursor => keys::after(cursor),
        };
        let totals = Totals {
            is_received,
            ..self.totals
        };
        view.with_totals(totals)
            .read(&(start..keys::END), false, |found| {
                let (mut rows, mut bytes) = (Rows::new(), 0);
                for (key, value) in found {
                    bytes += row_bytes(&key, &value.bytes) as u64;
                    rows.push((key.clone(), value));
                    if bytes >= page_bytes {
                        return (rows, Some(key));
                    }
                }
                (rows, None)
            })
    }
}

fn write(database: &Database, rows: &Rows, is_last: bool) -> io::Result<()> {
    database.write(
        &mut rows.iter().map(|(key, value)| (key, Some(value))),
        if is_last {
            Commit::Checkpoint { rewrite_cost: 0 }
        } else {
            Commit::Part
        },
    )
}

impl Export for Outgoing {
    fn end(&self) -> LogIndex {
        LogIndex(self.totals.end)
    }

    fn page(&self, cursor: &[u8]) -> io::Result<Option<Page>> {
        let Some(view) = self.hold.view() else {
            return Ok(None);
        };
        let (rows, next) = self.rows(view, cursor, true)?;
        let bytes = postcard::to_extend(&rows, Vec::new()).map_err(io::Error::other)?;
        let bytes = bytes.into();
        Ok(Some(Page { bytes, next }))
    }

    fn save(&self, volume: &Volume) -> io::Result<()> {
        let (database, mut next) = (Database::create(volume)?, Some(Bytes::new()));
        while let Some(cursor) = next {
            let view = self.hold.view().ok_or_else(|| {
                io::Error::other("this node's entities are incomplete, or its disk is nearly full")
            })?;
            let rows;
            (rows, next) = self.rows(view, &cursor, self.totals.is_received)?;
            write(&database, &rows, next.is_none())?;
        }
        database.publish()
    }
}

pub(super) struct Incoming {
    store: LogStore,
    volume: Volume,
    draft: Arc<Database>,
    /// Known from the first page.
    announced: Option<Totals>,
    /// The sizes of the rows that have arrived.
    counted: Totals,
}

impl Incoming {
    pub(super) fn new(store: LogStore) -> io::Result<Self> {
        let volume = store.volume();
        Ok(Self {
            draft: Database::create(&volume)?,
            store,
            volume,
            announced: None,
            counted: Totals::default(),
        })
    }

    /// Whether the disk has room for a second file. In format 1, a row takes up to twice its size.
    fn has_room(&self, bytes: u64) -> io::Result<bool> {
        check_fits_memory(&self.volume, bytes)?;
        let missing = self.volume.space().map_or(0, |space| {
            bytes
                .saturating_mul(2)
                .saturating_add(space.floor())
                .saturating_sub(space.available)
        });
        if missing > 0 {
            self.store.0.receiving.report_lack_of_room(missing);
        }
        Ok(missing == 0)
    }

    /// Returns `false` if the rows do not add up to their totals.
    fn finish(&self) -> io::Result<bool> {
        let table = Table::on(self.draft.reader()?)?;
        let sizes = |totals: &Totals| (totals.bytes, totals.reply_bytes, totals.peak_bytes);
        if sizes(&table.totals) != sizes(&self.counted) {
            return Ok(false);
        }
        let mut file_end = lock(&self.store.0.file_end);
        if table.totals.end > self.store.end().0 {
            self.draft.publish()?;
            *file_end = table.totals.end;
            self.store.replace_table(table);
            self.store.0.receiving.finish();
        }
        Ok(true)
    }
}

impl Import for Incoming {
    fn push(&mut self, page: &Page) -> io::Result<bool> {
        let Ok((rows, [])) = postcard::take_from_bytes::<Rows>(&page.bytes) else {
            return Ok(false);
        };
        if self.announced.is_none() {
            let first = rows.first().filter(|(key, _)| *key == keys::TOTALS);
            self.announced = first.and_then(|(_, value)| Totals::decode(value));
            if !self.has_room(self.announced.map_or(0, |totals| totals.bytes))? {
                return Ok(false);
            }
        }
        let Some(announced) = self.announced else {
            return Ok(false);
        };
        for (key, value) in &rows {
            if let Some((_, key)) = keys::parse_row(key) {
                self.counted.add(&key, value);
            }
        }
        self.store.0.receiving.report(Progress {
            done: self.counted.bytes,
            total: announced.bytes,
        });
        write(&self.draft, &rows, page.next.is_none())?;
        match page.next {
            Some(_) => Ok(true),
            None => self.finish(),
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        // A transfer that lacks room keeps saying so.
        if self.counted.bytes > 0 {
            self.store.0.receiving.clear();
        }
    }
}
