//! How much the log store may hold, and how full this node's disk is (rule D9).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use funk::wal::files::Space as DiskSpace;
use funk::wal::volume::Lane;

use super::LogStore;
use crate::mutants::{Mutant, mutated};
use crate::store::table::Totals;
use crate::types::limits::{DEFAULT_LOG_LIMIT_BYTES, MAX_LOG_LIMIT_BYTES};

/// The default limit of a node that keeps the table in memory.
const DEFAULT_MEMORY_LIMIT_BYTES: u64 = 256 << 20;
/// Replies get a quarter of the limit in addition to it, up to this size. Of a large store they get a sixteenth.
const REPLY_BUDGET_BYTES: u64 = 64 << 20;

/// The log store's size and its limit.
///
/// The counters are atomic, so requests can check for a full store without a lock.
#[derive(Default)]
pub(super) struct Space {
    explicit_limit: Option<u64>,
    pub(super) is_on_disk: AtomicBool,
    state_bytes: AtomicU64,
    reply_bytes: AtomicU64,
    has_warned: AtomicBool,
    /// Whether this member or another has no room for more.
    pub(super) is_member_full: AtomicBool,
}

/// The disk space that rows of this counted size usually take at most (rule D15).
pub(super) fn on_disk(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 10 * 3)
}

/// Whether the disk is so near its reserve that the file must not keep any free block.
pub(super) fn is_tight(disk: DiskSpace) -> bool {
    disk.available < disk.reserve() / 4 * 5
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum Disk {
    #[default]
    Ample,
    /// Less than twice the reserve is free.
    Low,
    /// Less than the reserve is free.
    Full,
    /// Less than the floor is free.
    Exhausted,
}

impl Disk {
    /// `room` is the result of [`LogStore::room`].
    pub(super) fn judge(space: DiskSpace, room: u64) -> Self {
        match room {
            _ if space.available < space.floor() => Self::Exhausted,
            room if room < space.reserve() => Self::Full,
            room if room < 2 * space.reserve() => Self::Low,
            _ => Self::Ample,
        }
    }
}

impl Space {
    pub(super) fn new(explicit_limit: Option<u64>) -> Self {
        Self {
            explicit_limit,
            ..Self::default()
        }
    }

    pub(super) fn disk_limit(&self) -> u64 {
        self.explicit_limit.unwrap_or(DEFAULT_LOG_LIMIT_BYTES)
    }

    fn limit(&self) -> u64 {
        match (self.is_on_disk.load(Relaxed), self.explicit_limit) {
            (true, _) => self.disk_limit(),
            (false, Some(limit)) => limit.min(MAX_LOG_LIMIT_BYTES as u64),
            (false, None) => DEFAULT_MEMORY_LIMIT_BYTES,
        }
    }

    pub(super) fn record(&self, totals: &Totals, is_on_disk: bool) {
        self.is_on_disk.store(is_on_disk, Relaxed);
        self.state_bytes
            .store(totals.bytes - totals.reply_bytes, Relaxed);
        self.reply_bytes.store(totals.reply_bytes, Relaxed);
    }

    pub(super) fn warn_once(&self) {
        let (bytes, limit) = (self.state_bytes.load(Relaxed), self.limit());
        if bytes < limit / 2 {
            self.has_warned.store(false, Relaxed);
        } else if bytes >= limit / 3 * 2 && !self.has_warned.swap(true, Relaxed) {
            tracing::warn!(
                bytes,
                limit,
                "entities fill two thirds of the log store; delete some, raise its limit, or move them to PostgreSQL"
            );
        }
    }
}

impl LogStore {
    /// What counts against the limit.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.space.state_bytes.load(Relaxed)
    }

    pub(crate) fn limit_bytes(&self) -> u64 {
        self.0.space.limit()
    }

    /// The size of the recorded replies, and their budget.
    pub(crate) fn reply_bytes(&self) -> (u64, u64) {
        let limit = self.limit_bytes();
        let budget = (limit / 4).min(REPLY_BUDGET_BYTES).max(limit / 16);
        (self.0.space.reply_bytes.load(Relaxed), budget)
    }

    pub(super) fn lacks_room_for(&self, bytes: u64) -> bool {
        self.bytes() + bytes >= self.limit_bytes() || self.0.space.is_member_full.load(Relaxed)
    }

    /// The space into which rows can grow. On a file system without holes, half of the file's free blocks count, too.
    pub(super) fn room(&self, disk: DiskSpace) -> u64 {
        disk.available + self.database().map_or(0, |file| file.trapped_bytes() / 2)
    }

    /// Whether the blocks of deleted rows may stay in use on the disk, although the file no longer has them (rule D15). Blocks.
    pub(super) fn keeps_freed_blocks(&self) -> bool {
        self.volume().pins_extents() && !mutated(Mutant::PinnedBlocksCountAsFree)
    }

    /// [`keeps_freed_blocks`](Self::keeps_freed_blocks), for async code.
    pub(super) async fn pins_extents(&self) -> bool {
        let (store, volume) = (self.clone(), self.volume());
        let pins = volume.read(Lane::Background, move || store.keeps_freed_blocks());
        pins.await.unwrap_or(true)
    }

    /// Asks the file system for its free space, and reacts at once if that runs out. Blocks.
    pub(super) fn measure_disk(&self) -> Option<DiskSpace> {
        let disk = self.volume().space()?;
        self.limit_holds(disk);
        self.0.review.hasten(Disk::judge(disk, self.room(disk)));
        Some(disk)
    }

    /// `None` unless the table belongs on a disk whose size is known.
    pub(super) async fn disk_space(&self) -> Option<DiskSpace> {
        let volume = self.opened_volume()?;
        let store = self.clone();
        // Also without a file, because the log's size depends on the result (rule D16).
        let disk = volume
            .read(Lane::Background, move || store.measure_disk())
            .await?;
        self.0
            .space
            .is_on_disk
            .fetch_or(volume.is_durable(), Relaxed);
        disk.filter(|_| volume.is_durable())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_warns_before_it_is_full_and_deleting_makes_room() {
        let judge = |available: u64, total: u64, deleted: u64| {
            let (available, total) = (available << 20, total << 20);
            Disk::judge(
                DiskSpace { available, total },
                available + (deleted << 20) / 2,
            )
        };
        assert_eq!(judge(2_048, 100_000, 0), Disk::Ample);
        assert_eq!(judge(2_047, 100_000, 0), Disk::Low);
        assert_eq!(judge(1_023, 100_000, 0), Disk::Full);
        assert_eq!(judge(1_000, 100_000, 48), Disk::Low);
        assert_eq!(
            judge(255, 100_000, 50_000),
            Disk::Exhausted,
            "the log needs room"
        );
        assert_eq!(judge(512, 1_024, 0), Disk::Ample, "a small disk");
        assert_eq!(judge(255, 1_024, 0), Disk::Full);
        assert_eq!(judge(128, 1_024, 700), Disk::Low);
        assert_eq!(judge(127, 1_024, 700), Disk::Exhausted);
    }

    #[test]
    fn only_a_disk_has_the_large_limit() {
        let limits = |explicit| {
            [false, true].map(|is_on_disk| {
                let space = Space::new(explicit);
                space.record(&Totals::default(), is_on_disk);
                space.limit() >> 20
            })
        };
        assert_eq!(limits(None), [256, 65_536]);
        assert_eq!(limits(Some(1 << 20)), [1, 1]);
        assert_eq!(limits(Some(1 << 40)), [768, 1 << 20]);
    }
}
