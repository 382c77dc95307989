//! Offline inspection of a data directory with its entities.

use std::io;
use std::path::Path;
use std::sync::Arc;

use funk::StorageError;
use funk::ids::LogIndex;
use funk::inspect::{Inspection, inspect_with};
use funk::wal::volume::{FILE, Volume};
use serde::Serialize;

use super::entry::decode_reference;
use super::replica::{check_not_ahead, check_not_behind};
use crate::store::disk::Database;
use crate::store::table::Table;

/// The file of the entities in a data directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct StoredEntities {
    /// Index of the last entry that it includes.
    pub last: LogIndex,
    /// The size of its rows, in bytes, as it counts against the limit.
    pub bytes: u64,
}

/// Like [`funk::inspect::inspect`], and also checks the file of the entities, if there is one. Reads all of it, and blocks meanwhile.
///
/// # Errors
///
/// Fails if the directory is in use, unreadable or corrupt, or if its files do not belong together.
pub fn inspect(dir: &Path) -> Result<(Inspection, Option<StoredEntities>), StorageError> {
    inspect_with(dir, |inspection, volume, snapshot| {
        let covered = inspection.snapshot.as_ref().and_then(|own| own.last);
        let log_end = inspection
            .log
            .last
            .max(covered)
            .map_or(0, |last| last.0 + 1);
        let needed = snapshot.and_then(|snapshot| decode_reference(&snapshot));
        match check(&volume, needed.unwrap_or(0), log_end) {
            Ok(entities) => Ok((inspection, entities)),
            Err(source) => Err(volume.corruption().unwrap_or(StorageError::Io {
                action: "read",
                path: dir.join(FILE),
                source,
            })),
        }
    })
}

fn check(volume: &Volume, needed: u64, log_end: u64) -> io::Result<Option<StoredEntities>> {
    let table = volume
        .open()?
        .map(|file| Table::on(Database::check(Arc::new(file))?));
    let totals = table.transpose()?.unwrap_or_default().limited_totals();
    check_not_behind(volume, totals.end, needed)?;
    check_not_ahead(volume, &totals, log_end)?;
    Ok(totals.end.checked_sub(1).map(|last| StoredEntities {
        last: LogIndex(last),
        bytes: totals.bytes - totals.reply_bytes,
    }))
}
