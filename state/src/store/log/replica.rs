//! This node's copy of the log store: applies entries, and writes checkpoints. `docs/internals/disk.md` has the rules.

use std::io::{self, BufWriter, Write};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use funk::Applied;
use funk::ids::LogIndex;
use funk::internal::extension_state::{
    Checkpoint, Export, ExtensionSnapshot, ExtensionState, Import,
};
use funk::mutants::{Mutant, mutated};
use funk::wal::volume::Volume;

use super::LogStore;
use super::entry::{Entry, FORMAT, SKIPPED, decode_reference, encode_reference};
use super::transfer::{Incoming, Outgoing};
use crate::lock;
use crate::store::disk::Database;
use crate::store::table::{Base, Known, Table, Totals};

/// Changes of this size begin a checkpoint.
const CHECKPOINT_BYTES: usize = 8 << 20;
/// Changes of this size stop further entries until the checkpoint in flight has ended.
const MAX_CHANGED_BYTES: usize = 64 << 20;
/// What a row costs a checkpoint beside its bytes: in a large file, a block of its own.
const ROW_COST_BYTES: usize = 4 << 10;
/// The delay for each MiB that an entry costs, for each MiB by which the changes exceed [`CHECKPOINT_BYTES`].
const DELAY_PER_MIB: Duration = Duration::from_micros(2_500);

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

/// By how much the changes exceed those of one checkpoint, while the previous one is still in flight.
fn backlog(table: &Table) -> usize {
    match table.is_frozen() {
        true => table.changed_bytes().saturating_sub(CHECKPOINT_BYTES),
        false => 0,
    }
}

impl LogStore {
    /// Slows the log down to the disk's pace, a little at a time, so that no entry waits for a whole checkpoint (rule D8).
    fn throttle(&self, cost_bytes: usize) {
        let table = lock(&self.0.table);
        let excess = backlog(&table);
        if excess == 0 {
            return;
        }
        let mib = |bytes: usize| bytes as f64 / f64::from(1 << 20);
        let delay = DELAY_PER_MIB.mul_f64(mib(cost_bytes) * mib(excess));
        let mut waited = self.0.checkpoint_ended.wait_timeout(table, delay);
        // With a timeout, because a checkpoint that never runs is never announced.
        while let Ok((table, _)) = waited
            && table.changed_bytes() >= MAX_CHANGED_BYTES
            && table.is_frozen()
            && !self.volume().is_stopped()
        {
            waited = self
                .0
                .checkpoint_ended
                .wait_timeout(table, DELAY_PER_MIB * 40);
        }
    }

    /// The caller has held `file_end` since it began to read `known`.
    fn apply_entry(&self, entry: Entry<'_>, known: Known, index: LogIndex) -> Bytes {
        let (mut table, mut delivering) = (lock(&self.0.table), None);
        let results = match entry {
            Entry::Claim(claims) => table.claim(&claims),
            Entry::Commit(batches) => table.commit(&batches, known),
            Entry::Deliver(batches, _) => table.commit(delivering.insert(batches), known),
            Entry::Swap(swap) => vec![table.swap(swap, known)],
        };
        (table.totals.end, table.totals.is_received) = (index.0 + 1, false);
        self.publish(&table);
        drop(table);
        if let Some((batches, notify)) = delivering.zip(self.0.on_delivery.get()) {
            notify(&batches);
        }
        results.into_iter().map(u8::from).collect()
    }

    /// Reports the table's size, and requests a checkpoint if one is due.
    fn publish(&self, table: &Table) {
        let volume = self.volume();
        // A node has its file before it has read the cluster's version from the log.
        let has_file = volume.is_durable() && table.base().disk.is_some();
        self.0
            .space
            .record(&table.totals, has_file || volume.wants_file());
        let threshold = (self.limit_bytes() / 4).min(CHECKPOINT_BYTES as u64);
        let is_due = match table.base().disk {
            // Rule D9 counts what was deleted as free, but the file reuses it only after a checkpoint.
            Some(_) => {
                table.changed_bytes() as u64 >= threshold
                    || table.freed_bytes() >= CHECKPOINT_BYTES as u64
            }
            None => volume.wants_file() && !table.is_frozen(),
        };
        if is_due {
            volume.request_checkpoint();
        }
    }

    /// The caller holds `file_end`.
    pub(super) fn replace_table(&self, table: Table) {
        self.publish(&table);
        // Freed after the lock is released, because requests take it on async threads.
        let _previous = std::mem::replace(&mut *lock(&self.0.table), table);
    }

    fn write_checkpoint(&self, volume: &Volume, base: &Arc<Base>, end: u64) -> io::Result<()> {
        let database = match &base.disk {
            Some(disk) => disk.database().clone(),
            None => Database::create(volume)?,
        };
        database.write(&mut base.frozen.changes(), true)?;
        let reader = database.reader()?;
        // Rule D3: a transfer or a snapshot may have replaced the table meanwhile.
        let is_trusted = mutated(Mutant::OvertakenCheckpointAdopted);
        let mut file_end = lock(&self.0.file_end);
        if base.disk.is_none() && (end >= *file_end || is_trusted) {
            database.publish()?;
        }
        if volume.is_stopped() {
            return Err(io::Error::other("the store was closed"));
        }
        *file_end = end.max(*file_end);
        let mut table = lock(&self.0.table);
        if Arc::ptr_eq(table.base(), base) || is_trusted {
            table.thaw(reader);
            self.0.checkpoint_ended.notify_all();
        }
        Ok(())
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
        let table = table.unwrap_or_default();
        check_not_ahead(&volume, &table.totals, log_end.0)?;
        *file_end = table.totals.end;
        self.replace_table(table);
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
        let known = lock(&self.0.table).known(entry.rows());
        let known = known
            .finish()
            .inspect_err(|error| self.volume().fail(error))?;
        Ok(self.apply_entry(entry, known, applied.index))
    }

    fn try_apply(&self, applied: Applied<'_>) -> Option<Bytes> {
        let entry = Entry::decode(applied.bytes)?;
        let _only_writer = self.0.file_end.try_lock().ok()?;
        let table = lock(&self.0.table);
        if applied.index.0 < table.totals.end || backlog(&table) > 0 {
            return None;
        }
        let known = table.known(entry.rows());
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
        let mut table = lock(&self.0.table);
        if table.is_frozen() {
            return Some(Box::new(|| {
                Err(io::Error::other("the previous checkpoint has failed"))
            }));
        }
        let is_needed = match table.base().disk {
            Some(_) => table.has_changed(),
            None => may_create && !table.is_unused(),
        };
        if !is_needed {
            return None;
        }
        let (store, volume) = (self.clone(), self.volume());
        let (base, end) = (table.freeze(), table.totals.end);
        Some(Box::new(move || {
            store.write_checkpoint(&volume, &base, end)
        }))
    }

    fn export(&self) -> Option<Arc<dyn Export>> {
        let table = lock(&self.0.table);
        table.base().disk.as_ref()?;
        Some(Arc::new(Outgoing::new(&table, self.hold())))
    }

    fn import(&self) -> io::Result<Box<dyn Import>> {
        Ok(Box::new(Incoming::new(self.clone())?))
    }
}
