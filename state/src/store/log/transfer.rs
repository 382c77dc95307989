//! The table as a sequence of pages, for a member that is new or far behind (rule D3).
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
use super::space::{Hold, on_disk};
use crate::lock;
use crate::store::batch::row_bytes;
use crate::store::disk::{Database, Value};
use crate::store::table::{Table, Totals, View, keys};

/// A page ends with the row with which it reaches this size. Smaller stores have more pages than they need, so that simulations, too,
/// interrupt transfers.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=2 << 20;
const MIN_PAGES: u64 = 8;

type Rows = Vec<(Bytes, Value)>;

/// How much of a transfer has arrived, in the bytes that count against the limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Progress {
    received: u64,
    total: u64,
}

impl Progress {
    fn percent(&self) -> u64 {
        self.received.min(self.total) * 100 / self.total.max(1)
    }
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (percent, mib) = (self.percent(), self.total.div_ceil(1 << 20));
        write!(f, "receiving the entities: {percent} % of {mib} MiB")
    }
}

pub(super) struct Outgoing {
    view: View,
    totals: Totals,
    hold: Hold,
}

impl Outgoing {
    pub(super) fn new(table: &Table, hold: Hold) -> Self {
        Self {
            view: table.view(),
            totals: table.totals,
            hold,
        }
    }

    /// The rows that follow a cursor, and the next cursor.
    fn rows(&self, cursor: &[u8], is_received: bool) -> io::Result<(Rows, Option<Bytes>)> {
        let page_bytes =
            (self.totals.bytes / MIN_PAGES).clamp(*PAGE_BYTES.start(), *PAGE_BYTES.end());
        let start = match cursor {
            [] => keys::TOTALS,
            cursor => keys::after(cursor),
        };
        let totals = Totals {
            is_received,
            ..self.totals
        };
        self.view
            .clone()
            .with_totals(totals)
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
        is_last,
    )
}

impl Export for Outgoing {
    fn end(&self) -> LogIndex {
        LogIndex(self.totals.end)
    }

    fn page(&self, cursor: &[u8]) -> io::Result<Option<Page>> {
        if self.hold.must_end() {
            return Ok(None);
        }
        let (rows, next) = self.rows(cursor, true)?;
        let bytes = postcard::to_extend(&rows, Vec::new()).map_err(io::Error::other)?;
        let bytes = bytes.into();
        Ok(Some(Page { bytes, next }))
    }

    fn save(&self, volume: &Volume) -> io::Result<()> {
        let (database, mut next) = (Database::create(volume)?, Some(Bytes::new()));
        while let Some(cursor) = next {
            let rows;
            (rows, next) = self.rows(&cursor, self.totals.is_received)?;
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

    /// Fails before the disk or the memory is exhausted.
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        let mib = bytes.div_ceil(1 << 20);
        if !self.volume.is_durable() && bytes > MAX_STATE_BYTES as u64 {
            return Err(io::Error::other(format!(
                "the cluster has {mib} MiB of entities, which is too much for a node without a data directory (--data-dir)"
            )));
        }
        match self.volume.space() {
            Some(space) if space.available < on_disk(bytes) => {
                let mib = on_disk(bytes).div_ceil(1 << 20);
                let what = format!(
                    "receiving the cluster's entities takes about {mib} MiB beside it, unless the node rejoins with an empty directory"
                );
                Err(io::Error::new(io::ErrorKind::StorageFull, what))
            }
            _ => Ok(()),
        }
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
            self.check_room(self.announced.map_or(0, |totals| totals.bytes))?;
        }
        let Some(announced) = self.announced else {
            return Ok(false);
        };
        let progress = |counted: &Totals| Progress {
            received: counted.bytes,
            total: announced.bytes,
        };
        let before = progress(&self.counted);
        for (key, value) in &rows {
            if let Some((_, key)) = keys::parse_row(key) {
                self.counted.add(&key, value);
            }
        }
        let after = progress(&self.counted);
        if before.received == 0 || before.percent() / 10 < after.percent() / 10 {
            tracing::info!("{after}");
        }
        *lock(&self.store.0.transfer) = Some(after);
        write(&self.draft, &rows, page.next.is_none())?;
        match page.next {
            Some(_) => Ok(true),
            None => self.finish(),
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        *lock(&self.store.0.transfer) = None;
    }
}
