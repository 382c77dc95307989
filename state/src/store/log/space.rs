//! How much the log store may hold, and whether every member has room for more (rule D9).

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use funk::mutants::{Mutant, mutated};
use funk::wal::files::Space as DiskSpace;
use funk::wal::volume::Lane;
use funk::{Cluster, MemberKind, MemberState};

use super::LogStore;
use crate::lock;
use crate::store::batch::ROW_OVERHEAD_BYTES;
use crate::store::table::Totals;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::{DEFAULT_LOG_LIMIT_BYTES, MAX_LOG_LIMIT_BYTES};

/// The default limit of a node that keeps the table in memory.
const DEFAULT_MEMORY_LIMIT_BYTES: u64 = 256 << 20;
/// Replies get a quarter of the limit in addition to it, up to this size. Of a large store they get a sixteenth.
const REPLY_BUDGET_BYTES: u64 = 64 << 20;
/// What stays free on a disk for the log and for deletions, or a quarter of a smaller disk.
const RESERVE_BYTES: u64 = 1 << 30;
/// What stays free even if the file has room, or half of a smaller reserve.
const FLOOR_BYTES: u64 = 256 << 20;
/// The tag of a member that has no room. Its value is [`DISK`] or [`MEMORY`].
const FULL_TAG: &str = "funk.entities.full";
const DISK: &str = "disk";
const MEMORY: &str = "memory";
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Requests read it without a lock.
#[derive(Default)]
pub(super) struct Space {
    explicit_limit: Option<u64>,
    is_on_disk: AtomicBool,
    state_bytes: AtomicU64,
    reply_bytes: AtomicU64,
    reusable_bytes: AtomicU64,
    has_warned: AtomicBool,
    is_member_full: AtomicBool,
    shortage: Mutex<Option<String>>,
    /// As of the latest review.
    disk: Mutex<Option<DiskSpace>>,
}

/// About the disk space that rows of this size take.
pub(super) fn on_disk(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

fn reserve(disk: DiskSpace) -> u64 {
    (disk.total / 4).min(RESERVE_BYTES)
}

fn is_below_floor(disk: DiskSpace) -> bool {
    disk.available < (reserve(disk) / 2).min(FLOOR_BYTES)
}

/// A backup's or a transfer's read transaction. While it lasts, each checkpoint enlarges the file, even if it only replaces rows.
pub(super) struct Hold {
    store: LogStore,
    at_start: Option<DiskSpace>,
}

impl Hold {
    /// Whether it endangers the disk. One that takes little may continue on a full disk, because a backup is a way out of that.
    pub(super) fn must_end(&self) -> bool {
        let Some(now) = *lock(&self.store.0.space.disk) else {
            return false;
        };
        let taken = self
            .at_start
            .unwrap_or(now)
            .available
            .saturating_sub(now.available);
        let reserve = reserve(now);
        is_below_floor(now) || (now.available < reserve / 2 * 3 && taken > reserve / 8)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Disk {
    Ample,
    Low,
    Full,
}

impl Disk {
    /// The file never shrinks. Half of what was deleted counts as free, because not every gap fits a new row.
    fn judge(space: DiskSpace, reusable_bytes: u64) -> Self {
        let reserve = reserve(space);
        match space.available + reusable_bytes / 2 {
            room if room < reserve || is_below_floor(space) => Self::Full,
            room if room < 2 * reserve => Self::Low,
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

    fn disk_limit(&self) -> u64 {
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
        self.reusable_bytes
            .store(totals.peak_bytes - totals.bytes, Relaxed);
    }

    fn warn_once(&self) {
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

    pub(super) fn hold(&self) -> Hold {
        Hold {
            store: self.clone(),
            at_start: *lock(&self.0.space.disk),
        }
    }

    /// Fails if some member has no room for more, whatever the limit is.
    pub(crate) fn check_members_have_room(&self) -> Result<(), Error> {
        match self
            .shortage()
            .filter(|_| self.0.space.is_member_full.load(Relaxed))
        {
            Some(shortage) => Err(Error::new(ErrorKind::Full, shortage)),
            None => Ok(()),
        }
    }

    pub(super) fn lacks_room_for(&self, bytes: u64) -> bool {
        self.bytes() + bytes >= self.limit_bytes() || self.0.space.is_member_full.load(Relaxed)
    }

    /// Describes a member that has no room, or this node's disk if it has little.
    pub(crate) fn shortage(&self) -> Option<String> {
        lock(&self.0.space.shortage).clone()
    }

    /// Fails if a backup does not fit. That of a full store must, with its replies and the commits that have passed the limit.
    pub(crate) async fn check_room(&self, rows: u64, bytes: u64) -> Result<(), Error> {
        let needed = bytes.saturating_add(rows.saturating_mul(ROW_OVERHEAD_BYTES as u64));
        let (disk, limit) = (self.disk_space().await, self.limit_bytes());
        let reusable = self.0.space.reusable_bytes.load(Relaxed) + self.bytes();
        let message = match disk.map(|disk| disk.available.saturating_sub(reserve(disk))) {
            _ if needed > limit.saturating_add(limit / 8 + self.reply_bytes().1) => {
                format!("the log store's limit is {limit}; raise it, or restore into PostgreSQL")
            }
            Some(available) if on_disk(needed) > available + on_disk(reusable) => {
                format!("the disk has {available} to spare; enlarge the disks of all nodes")
            }
            _ => return Ok(()),
        };
        let message = format!("the backup needs {needed} bytes, and {message}");
        Err(Error::new(ErrorKind::Full, message))
    }

    /// `None` unless the table belongs on a disk whose size is known.
    async fn disk_space(&self) -> Option<DiskSpace> {
        let volume = self.opened_volume().filter(|volume| volume.wants_file())?;
        self.0.space.is_on_disk.store(true, Relaxed);
        let asked = volume.clone();
        volume.read(Lane::Background, move || asked.space()).await?
    }

    /// The task that tells the other members when this one has no room, and learns it of them.
    pub(crate) async fn watch_space(self) {
        let mut published = None;
        while let Ok(cluster) = self.cluster() {
            let full = self.review(&cluster).await;
            if full != published && cluster.set_tag(FULL_TAG, full).await.is_ok() {
                published = full;
            }
            let pause = cluster.environment().sleep(REVIEW_INTERVAL);
            drop(cluster);
            pause.await;
        }
        // The node has stopped, which ends this task.
        std::future::pending().await
    }

    /// Returns the value for this node's tag.
    async fn review(&self, cluster: &Cluster) -> Option<&'static str> {
        let (space, found) = (&self.0.space, self.disk_space().await);
        *lock(&space.disk) = found;
        let reusable = space.reusable_bytes.load(Relaxed);
        let disk = found.map_or(Disk::Ample, |found| Disk::judge(found, reusable));
        let is_on_disk = space.is_on_disk.load(Relaxed);
        let members = cluster.members().into_iter().filter(|member| {
            let is_running = !matches!(member.state, MemberState::Left | MemberState::Failed);
            is_running && member.kind != MemberKind::NonMember && member.node != *cluster.node_id()
        });
        let mut others = members.filter_map(|member| match member.tags.get(FULL_TAG)? {
            DISK => Some(format!(
                "the disk of {} is nearly full; free some space there, or delete entities",
                member.node
            )),
            // A node that keeps the table in memory has the same limit itself.
            _ if !is_on_disk => None,
            _ => Some(format!(
                "{} has no data directory, and no room for more; set --data-dir there",
                member.node
            )),
        });
        let other = others
            .next()
            .filter(|_| !mutated(Mutant::FullMemberIgnored));
        space
            .is_member_full
            .store(disk == Disk::Full || other.is_some(), Relaxed);
        let free = found.map_or(0, |found| found.available >> 20);
        let own = format!(
            "this node's disk has only {free} MiB free; free some space, or delete entities"
        );
        *lock(&space.shortage) = match (disk, other) {
            (Disk::Full, _) => Some(format!("the entities cannot grow: {own}")),
            (_, Some(other)) => Some(format!("the entities cannot grow: {other}")),
            (Disk::Low, None) => Some(own),
            (Disk::Ample, None) => None,
        };
        space.warn_once();
        let has_lower_limit = !cluster.is_durable() && space.limit() < space.disk_limit();
        match disk {
            Disk::Full => Some(DISK),
            _ => (has_lower_limit && self.bytes() >= space.limit()).then_some(MEMORY),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_warns_before_it_is_full_and_deleting_makes_room() {
        let judge = |available: u64, total: u64, deleted: u64| {
            let (available, total) = (available << 20, total << 20);
            Disk::judge(DiskSpace { available, total }, deleted << 20)
        };
        assert_eq!(judge(2_048, 100_000, 0), Disk::Ample);
        assert_eq!(judge(2_047, 100_000, 0), Disk::Low);
        assert_eq!(judge(1_023, 100_000, 0), Disk::Full);
        assert_eq!(judge(1_000, 100_000, 48), Disk::Low);
        assert_eq!(
            judge(255, 100_000, 50_000),
            Disk::Full,
            "the log needs room"
        );
        assert_eq!(judge(512, 1_024, 0), Disk::Ample, "a small disk");
        assert_eq!(judge(255, 1_024, 0), Disk::Full);
        assert_eq!(judge(128, 1_024, 700), Disk::Low);
        assert_eq!(judge(127, 1_024, 700), Disk::Full);
    }

    #[test]
    fn a_hold_ends_before_it_fills_the_disk() {
        let must_end = |at_start: u64, now: u64| {
            let store = LogStore::new(None);
            let set = |mib: u64| {
                *lock(&store.0.space.disk) = Some(DiskSpace {
                    available: mib << 20,
                    total: 1 << 40,
                })
            };
            set(at_start);
            let hold = store.hold();
            set(now);
            hold.must_end()
        };
        assert!(!must_end(50_000, 1_600) && must_end(50_000, 1_500));
        assert!(!must_end(900, 800) && must_end(900, 700));
        assert!(must_end(200, 200));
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
