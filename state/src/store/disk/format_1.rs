//! Makes a file of format 1, so that the simulator can begin its migration with any content (rule D7).

use std::io;
use std::sync::Arc;

use funk::wal::sim_disk::SimDisk;
use funk::wal::volume::{FILE, Volume};

use super::tables::ROWS;
use super::{Database, Detail, Reader, Result};
use crate::store::table::keys;

/// Rewrites the file of a stopped node in format 1. It fails without a change if the file is missing or corrupt.
pub fn rewrite_in_format_1(disk: &SimDisk) -> io::Result<()> {
    // Copies, because the node's disk may be full or about to fail.
    let source = Database::open(&Volume::offline(Arc::new(disk.copy())))?;
    let source = source.ok_or(io::ErrorKind::NotFound)?;
    let scratch = SimDisk::new();
    let target = Database::create(&Volume::offline(Arc::new(scratch.clone())))?;
    copy_rows(&source, &target).map_err(|error| target.error(error))?;
    target.publish()?;
    disk.put(FILE, &scratch.look(FILE).ok_or(io::ErrorKind::NotFound)?);
    Ok(())
}

fn copy_rows(source: &Reader, target: &Database) -> Result<()> {
    target.blocks.begin_commit(1);
    let mut transaction = target.redb.begin_write()?;
    transaction.set_quick_repair(true);
    let mut table = transaction.open_table(ROWS[0])?;
    for row in source
        .0
        .tables
        .range(&(keys::TOTALS..keys::END), Detail::Whole)?
    {
        let (key, value) = row?;
        table.insert(&key[..], &value.store(&key, None)?[..])?;
    }
    drop(table);
    Ok(transaction.commit()?)
}
