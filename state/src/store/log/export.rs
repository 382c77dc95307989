//! Writes the table, as it is at one point of the log, to the file of a saved directory.

use std::io;

use bytes::Bytes;
use funk::wal::volume::Volume;

use super::hold::Hold;
use super::update::page_bytes;
use crate::store::batch::row_bytes;
use crate::store::disk::{Commit, Database, Value};
use crate::store::table::{Totals, View, keys};

type Rows = Vec<(Bytes, Value)>;

/// The rows from `start` on, up to the one that reaches `max_bytes`. Returns the start of the next page too, unless this is the last.
fn page(view: &View, start: Bytes, max_bytes: u64) -> io::Result<(Rows, Option<Bytes>)> {
    view.read(&(start..keys::END), false, |found| {
        let (mut rows, mut bytes) = (Rows::new(), 0);
        for (key, value) in found {
            bytes += row_bytes(&key, &value.bytes) as u64;
            rows.push((key.clone(), value));
            if bytes >= max_bytes {
                return (rows, Some(keys::after(&key)));
            }
        }
        (rows, None)
    })
}

pub(super) fn save(hold: &Hold, totals: Totals, volume: &Volume) -> io::Result<()> {
    let (database, mut next) = (Database::create(volume)?, Some(keys::TOTALS));
    while let Some(start) = next {
        let view = hold.view().ok_or_else(|| {
            io::Error::other("this node's entities are incomplete, or its disk is nearly full")
        })?;
        let rows;
        (rows, next) = page(&view.with_totals(totals), start, page_bytes(totals.bytes))?;
        let commit = match next {
            Some(_) => Commit::Part,
            None => Commit::Checkpoint { rewrite_cost: 0 },
        };
        let mut changes = rows.iter().map(|(key, value)| (key, Some(value)));
        database.write(&mut changes, commit)?;
    }
    database.publish()
}
