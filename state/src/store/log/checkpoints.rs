//! When a checkpoint is due, how large it may be, and what follows it (rules D8, D15 and D16).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar};
use std::time::Duration;

use funk::internal::extension_state::Checkpoint;
use funk::internal::lock;
use funk::wal::volume::Volume;

use super::LogStore;
use super::space::is_tight;
use crate::mutants::{Mutant, mutated};
use crate::store::disk::{Commit, Compaction, Database, Effort};
use crate::store::table::{Base, Table};

/// Changes of this size begin a checkpoint.
const CHECKPOINT_BYTES: usize = 8 << 20;
/// Changes of this size stop further entries until the checkpoint in flight has ended.
const MAX_CHANGED_BYTES: usize = 64 << 20;
/// What a row costs a checkpoint beside its bytes: in a large file, a block of its own.
pub(super) const ROW_COST_BYTES: usize = 4 << 10;
/// The delay for each MiB that an entry costs, for each MiB by which the changes exceed [`CHECKPOINT_BYTES`].
const DELAY_PER_MIB: Duration = Duration::from_micros(2_500);
/// A checkpoint may always take so much space, so that it makes progress.
const MIN_BUDGET_BYTES: u64 = 256 << 10;
/// The cost of the rows that a rewrite moves with one checkpoint.
const REWRITE_COST: u64 = 24 << 20;

#[derive(Default)]
pub(super) struct Checkpoints {
    /// Notified when a checkpoint begins or ends. It belongs to the table's lock.
    changed: Condvar,
    /// Whether the next checkpoint is written even without changes.
    is_forced: AtomicBool,
    /// Whether the file may have blocks to release.
    pub(super) may_release: AtomicBool,
}

impl Checkpoints {
    pub(super) fn force(&self) {
        self.is_forced.store(true, Relaxed);
    }
}

/// A checkpoint that has begun.
struct Frozen {
    base: Arc<Base>,
    end: u64,
    is_exact: bool,
    is_forced: bool,
    /// Whether it frees or copies enough blocks that an idle node should release them.
    is_large: bool,
}

/// By how much the changes exceed those of one checkpoint, while the previous one is still in flight.
fn backlog(table: &Table) -> usize {
    match table.is_frozen() {
        true => table.changed_bytes().saturating_sub(CHECKPOINT_BYTES),
        false => 0,
    }
}

/// Rule D16: the space that one checkpoint may take.
fn budget(volume: &Volume) -> u64 {
    let space = volume
        .known_space()
        .filter(|_| !mutated(Mutant::CheckpointIgnoresFreeSpace));
    space.map_or(u64::MAX, |space| MIN_BUDGET_BYTES.max(space.available / 4))
}

impl LogStore {
    fn exceeds_budget(&self, table: &Table) -> bool {
        table.base().disk.is_some() && table.changed_cost() >= budget(&self.volume())
    }

    /// Whether [`throttle`](Self::throttle) would block.
    pub(super) fn is_throttled(&self, table: &Table) -> bool {
        backlog(table) > 0 || self.exceeds_budget(table)
    }

    /// Whether an update must wait for a checkpoint.
    pub(super) fn has_enough_changes(&self, table: &Table) -> bool {
        table.changed_bytes() >= 3 * CHECKPOINT_BYTES || self.exceeds_budget(table)
    }

    /// Slows the log down to the disk's pace, a little at a time, so that no entry waits for a whole checkpoint (rule D8).
    pub(super) fn throttle(&self, cost_bytes: usize) {
        let table = lock(&self.0.table);
        if !self.is_throttled(&table) {
            return;
        }
        let volume = self.volume();
        let changed = &self.0.checkpoints.changed;
        let mib = |bytes: usize| bytes as f64 / f64::from(1 << 20);
        let delay = DELAY_PER_MIB.mul_f64(mib(cost_bytes) * mib(backlog(&table)));
        let mut waited = changed.wait_timeout(table, delay);
        // With a timeout, because a checkpoint that never runs is never announced.
        while let Ok((table, _)) = waited
            && (table.changed_bytes() >= MAX_CHANGED_BYTES && table.is_frozen()
                || self.exceeds_budget(&table))
            && volume.can_await_checkpoint()
        {
            volume.request_checkpoint();
            waited = changed.wait_timeout(table, DELAY_PER_MIB * 40);
        }
    }

    /// Reports the table's size, and requests a checkpoint if one is due.
    pub(super) fn publish(&self, table: &Table) {
        let volume = self.volume();
        self.0
            .space
            .record(&table.limited_totals(), volume.is_durable());
        if self.is_checkpoint_due(table, &volume) {
            volume.request_checkpoint();
        }
    }

    pub(super) fn is_checkpoint_due(&self, table: &Table, volume: &Volume) -> bool {
        let threshold = (self.limit_bytes() / 4).min(CHECKPOINT_BYTES as u64);
        match table.base().disk {
            // Deletions take little memory, but free their blocks only with a checkpoint.
            Some(_) => {
                table.changed_bytes() as u64 >= threshold
                    || table.freed_bytes() >= CHECKPOINT_BYTES as u64
                    || table.changed_cost() >= budget(volume) / 2
            }
            None => volume.is_durable() && !table.is_frozen(),
        }
    }

    pub(super) fn freeze(&self, may_create: bool) -> Option<Checkpoint> {
        let mut table = lock(&self.0.table);
        if table.is_frozen() {
            return Some(Box::new(|| {
                Err(io::Error::other("the previous checkpoint has failed"))
            }));
        }
        let is_forced = self.0.checkpoints.is_forced.swap(false, Relaxed);
        let is_needed = match &table.base().disk {
            Some(disk) => {
                is_forced || table.has_changed() || disk.database().compaction().is_some()
            }
            None => may_create && (is_forced || !table.is_unused()),
        };
        if !is_needed {
            return None;
        }
        let frozen = Frozen {
            end: table.totals.end,
            is_exact: table.partial().is_none(),
            is_forced,
            is_large: table.changed_cost() + table.freed_bytes() >= CHECKPOINT_BYTES as u64 / 2,
            base: table.freeze(),
        };
        self.0.checkpoints.changed.notify_all();
        let store = self.clone();
        let volume = self.volume();
        Some(Box::new(move || store.write_checkpoint(&volume, frozen)))
    }

    fn write_checkpoint(&self, volume: &Volume, frozen: Frozen) -> io::Result<()> {
        let database = match &frozen.base.disk {
            Some(disk) => disk.database().clone(),
            None => Database::create(volume)?,
        };
        let rewrite_cost = REWRITE_COST.min(budget(volume) / 2);
        database.write(
            &mut frozen.base.frozen.changes(),
            Commit::Checkpoint { rewrite_cost },
        )?;
        if !self.adopt(volume, &database, &frozen)? {
            return Ok(());
        }
        // Its reader would keep the blocks that the checkpoint has freed.
        drop(frozen.base);
        let effort = match volume.space() {
            Some(space) if is_tight(space) => Effort::All,
            _ if frozen.is_forced => Effort::Idle,
            _ => Effort::Busy,
        };
        let may_release = database.release(effort)?;
        if frozen.is_large || effort != Effort::Busy {
            self.0.checkpoints.may_release.store(may_release, Relaxed);
        }
        self.measure_disk();
        if matches!(database.compaction(), Some(Compaction::Rewriting { .. })) {
            volume.request_checkpoint();
        }
        Ok(())
    }

    /// Lets the table read the written checkpoint. Returns `false` if a snapshot has replaced the table (rule D3).
    fn adopt(
        &self,
        volume: &Volume,
        database: &Arc<Database>,
        frozen: &Frozen,
    ) -> io::Result<bool> {
        let reader = database.reader()?;
        let is_trusted = mutated(Mutant::OvertakenCheckpointAdopted);
        let mut file_end = lock(&self.0.file_end);
        if frozen.base.disk.is_none() {
            database.publish()?;
        }
        if volume.is_stopped() {
            return Err(io::Error::other("the store was closed"));
        }
        *file_end = frozen.end.max(*file_end);
        let mut table = lock(&self.0.table);
        if !Arc::ptr_eq(table.base(), &frozen.base) && !is_trusted {
            return Ok(false);
        }
        debug_assert!(
            frozen.end <= table.totals.end,
            "the file is never ahead of its table"
        );
        table.thaw(reader);
        self.0.checkpoints.changed.notify_all();
        let is_exact = frozen.is_exact && table.partial().is_none();
        drop(table);
        if is_exact {
            volume.set_partial(false)?;
        }
        Ok(true)
    }
}
