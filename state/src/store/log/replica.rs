//! This node's copy of the log store: opens it, and applies entries and snapshots. `docs/internals/disk.md` has the rules.

use std::io::{self, BufWriter, Write};
use std::sync::PoisonError;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use funk::ids::LogIndex;
use funk::internal::extension_state::{
    Checkpoint, Export, ExtensionSnapshot, ExtensionState, Received, Update,
};
use funk::internal::lock;
use funk::wal::volume::Volume;
use funk::{Applied, NodeId};

use super::LogStore;
use super::checkpoints::ROW_COST_BYTES;
use super::entry::{Entry, FORMAT, SKIPPED, decode_reference, encode_reference};
use super::update::Sender;
use crate::mutants::{Mutant, mutated};
use crate::store::disk::Database;
use crate::store::table::{Known, Table, Totals};

fn unknown_format(what: &str) -> io::Error {
    io::Error::other(format!(
        "{what} of entities has an unknown format; upgrade this node"
    ))
}

/// Rule D4.
pub(super) fn check_not_ahead(volume: &Volume, totals: &Totals, log_end: u64) -> io::Result<()> {
    if totals.end <= log_end || totals.is_received || mutated(Mutant::EntitiesAheadOfLogAccepted) {
        return Ok(());
    }
    let what = format!("it includes entry {}, which the log lacks", totals.end - 1);
    Err(volume.corrupt(0, what))
}

/// Rule D1.
pub(super) fn check_not_behind(volume: &Volume, file_end: u64, needed: u64) -> io::Result<()> {
    match file_end {
        _ if file_end >= needed => Ok(()),
        0 => Err(volume.corrupt(0, "the file is missing")),
        _ => Err(volume.corrupt(0, "it is older than the snapshot")),
    }
}

/// Rule D12: whether the table has only rows that a new member has received. They may be those of another cluster.
fn is_unconfirmed(table: &Table) -> bool {
    table.totals.end == 0 && table.partial().is_some() && !mutated(Mutant::ForeignRowsKept)
}

impl LogStore {
    /// The caller has held `file_end` since it began to read `known`.
    fn apply_entry(&self, entry: Entry<'_>, known: Known, index: LogIndex) -> Bytes {
        let mut table = lock(&self.0.table);
        let feed_end = table.feed_bounds().end.offset;
        let results = match &entry {
            Entry::Claim(claims) => table.claim(claims),
            Entry::Commit(batches) | Entry::Deliver(batches, _) | Entry::Record(batches, ..) => {
                table.commit(batches, known)
            }
            Entry::Trim(boundaries) => vec![table.trim(boundaries, known)],
            Entry::Swap(swap) => vec![table.swap(swap.clone(), known)],
        };
        let was_partial = table.partial().is_some();
        table.advance(index.0 + 1);
        if was_partial && table.partial().is_none() {
            self.0.receiving.finish();
            // The checkpoint removes the directory's mark.
            self.volume().request_checkpoint();
        }
        self.0
            .watchers
            .record(&entry, &results, feed_end..table.feed_bounds().end.offset);
        self.publish(&table);
        drop(table);
        if let (Entry::Deliver(batches, _) | Entry::Record(batches, ..), Some(notify)) =
            (&entry, self.0.on_delivery.get())
        {
            notify(batches);
        }
        results.into_iter().map(u8::from).collect()
    }

    /// The caller holds `file_end`.
    pub(super) fn replace_table(&self, table: Table) {
        self.publish(&table);
        *lock(&self.0.session) = None;
        let mut current = lock(&self.0.table);
        self.0.watchers.abandon();
        // Freed after the lock is released, because requests take it on async threads.
        let _previous = std::mem::replace(&mut *current, table);
        drop(current);
    }
}

impl ExtensionState for LogStore {
    fn open(&self, volume: Volume, log_end: LogIndex) -> io::Result<()> {
        let mut file_end = lock(&self.0.file_end);
        *self
            .0
            .volume
            .write()
            .unwrap_or_else(PoisonError::into_inner) = Some(volume.clone());
        let table = Database::open(&volume)?.map(Table::on).transpose()?;
        let mut table = table.unwrap_or_default();
        // Rule D12: without a log, nothing says to which cluster's entries an end refers.
        if log_end.0 == 0 && table.totals.end > 0 && volume.is_partial()? {
            volume.remove()?;
            table = Table::default();
        }
        volume.set_partial(table.partial().is_some())?;
        if table.base().disk.is_some() {
            // The log is replayed before the first review.
            volume.space();
        }
        self.0
            .checkpoints
            .may_release
            .store(table.base().disk.is_some(), Relaxed);
        check_not_ahead(&volume, &table.totals, log_end.0)?;
        *file_end = table.totals.end;
        self.replace_table(table);
        // It begins or continues a migration (rule D7) or a compaction.
        volume.request_checkpoint();
        Ok(())
    }

    fn apply(&self, applied: Applied<'_>) -> io::Result<Bytes> {
        // The node must not continue without an entry that others have applied.
        let entry = Entry::decode(applied.bytes).ok_or_else(|| unknown_format("an entry"))?;
        self.throttle(applied.bytes.len() + entry.rows().count() * ROW_COST_BYTES);
        let _only_writer = lock(&self.0.file_end);
        if applied.index < self.end() && !mutated(Mutant::CheckpointedEntriesReapplied) {
            return Ok(SKIPPED);
        }
        if is_unconfirmed(&lock(&self.0.table)) {
            self.volume().remove()?;
            self.replace_table(Table::default());
        }
        let known = entry.known(&lock(&self.0.table));
        let known = match known.blocks {
            true => self.volume().track_read(|| known.finish()),
            false => known.finish(),
        };
        let known = known.inspect_err(|error| self.volume().fail(error))?;
        Ok(self.apply_entry(entry, known, applied.index))
    }

    fn try_apply(&self, applied: Applied<'_>) -> Option<Bytes> {
        let entry = Entry::decode(applied.bytes)?;
        let _only_writer = self.0.file_end.try_lock().ok()?;
        let table = lock(&self.0.table);
        if applied.index.0 < table.totals.end || self.is_throttled(&table) || is_unconfirmed(&table)
        {
            return None;
        }
        let known = entry.known(&table);
        drop(table);
        let is_in_memory = !known.blocks || mutated(Mutant::InlineApplyReadsDisk);
        is_in_memory.then(|| self.apply_entry(entry, known.in_memory(), applied.index))
    }

    fn begin_snapshot(&self, end: LogIndex) -> ExtensionSnapshot {
        let table = lock(&self.0.table);
        if table.base().disk.is_some() {
            let reference = encode_reference(table.totals.end.min(end.0));
            return Box::new(move |out| out.write_all(&reference));
        }
        let encode = table.encoder();
        Box::new(move |out| {
            let mut out = BufWriter::new(out);
            out.write_all(&[FORMAT])?;
            encode(&mut out)?;
            out.flush()
        })
    }

    fn restore(&self, snapshot: Bytes, end: LogIndex) -> io::Result<()> {
        let file_end = lock(&self.0.file_end);
        if let Some(needed) = decode_reference(&snapshot) {
            return check_not_behind(&self.volume(), *file_end, needed);
        }
        if self.end() < end {
            let table = snapshot.strip_prefix(&[FORMAT]).and_then(Table::decode);
            let mut table = table.ok_or_else(|| unknown_format("a snapshot"))?;
            table.totals.end = end.0;
            self.replace_table(table);
        }
        Ok(())
    }

    fn end(&self) -> LogIndex {
        LogIndex(lock(&self.0.table).totals.end)
    }

    fn stored_bytes(&self) -> Option<u64> {
        let table = lock(&self.0.table);
        table.base().disk.as_ref().map(|_| table.totals.bytes)
    }

    fn begin_checkpoint(&self, may_create: bool) -> Option<Checkpoint> {
        self.freeze(may_create)
    }

    fn export(&self) -> Option<Export> {
        let table = lock(&self.0.table);
        table.base().disk.as_ref()?;
        let (hold, totals) = (self.hold(&table), table.totals);
        Some(Box::new(move |volume| {
            super::export::save(&hold, totals, volume)
        }))
    }

    fn begin_update(&self, member: &NodeId) -> Option<Box<dyn Update>> {
        let is_exact = lock(&self.0.table).partial().is_none();
        is_exact.then(|| Box::new(Sender::new(self.clone(), member.clone())) as _)
    }

    fn receive_update(&self, request: &[u8]) -> io::Result<Received> {
        self.receive(request)
    }
}
