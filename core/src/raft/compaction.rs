//! Log compaction: keeps the log small, but retains the entries that lagging members still need.
//!
//! Openraft purges the entries that a snapshot covers even if a member still needs them. A member that takes longer to receive a
//! snapshot than the leader takes to build the next would then never catch up. So this module purges the log instead, and retains
//! the entries after any snapshot that is being sent. Other members that need a snapshot meanwhile get the same one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Notify;

use super::LocalMember;
use super::log_store::{SavedSnapshot, Stores};
use super::snapshot::SNAPSHOT_RESUME_TIMEOUT;
use super::types::{LogId, Metrics};
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::ids::RaftId;
use crate::types::limits::MAX_LOG_BYTES;
use crate::types::sync::lock;
use crate::types::time::Time;

/// Bytes of new entries that trigger a snapshot, unless the latest one is over twice as large. Openraft only counts entries,
/// and one may be a megabyte. A log above this size retains no entries that no member is known to need.
pub(super) const SNAPSHOT_AFTER_BYTES: usize = 64 << 20;
/// Bytes of log that are retained for lagging members, or twice the snapshot's size if that is more, because catching up takes
/// longer with a larger snapshot. Beyond that, sending another snapshot is cheaper.
const LOG_RETENTION_BYTES: usize = 128 << 20;
/// Snapshots up to this size are taken whenever openraft requests one. By default that is every 10,000 entries, which take about
/// this much space in the log, however small they are.
const SMALL_SNAPSHOT_BYTES: u64 = 4 << 20;
/// Maximum bytes of new entries between two large snapshots. These entries stay in memory and are replayed at every start. With
/// as many retained for lagging members, the log is half the size at which proposals are rejected.
const MAX_BYTES_BETWEEN_SNAPSHOTS: u64 = MAX_LOG_BYTES as u64 / 4;

/// How often the log is checked on a disk that a second of writes could fill.
const TIGHT_DISK_INTERVAL: Duration = Duration::from_millis(100);
/// By how many entries the durable log of a crashed leader may be shorter than what its followers had applied.
const FORMER_LEADER_LAG: u64 = 16;

/// Members that are receiving a snapshot, or recently were. Clones share the list.
#[derive(Clone, Default)]
pub(super) struct Receivers(Arc<Mutex<BTreeMap<RaftId, Receiver>>>);

struct Receiver {
    snapshot: SavedSnapshot,
    /// When the latest attempt ended, or `None` while it is in flight.
    ended_at: Option<Time>,
}

/// A guard that marks a snapshot transfer as in flight until it is dropped.
pub(super) struct Sending {
    receivers: Receivers,
    to: RaftId,
}

impl Receivers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RaftId, Receiver>> {
        lock(&self.0)
    }

    pub(super) fn begin(&self, to: &RaftId, snapshot: SavedSnapshot) -> Sending {
        let receiver = Receiver {
            snapshot,
            ended_at: None,
        };
        self.lock().insert(to.clone(), receiver);
        Sending {
            receivers: self.clone(),
            to: to.clone(),
        }
    }

    /// The newest snapshot that is being sent and that the log, purged up to `purged`, still continues from.
    pub(super) fn snapshot(&self, purged: Option<LogId>) -> Option<SavedSnapshot> {
        let receivers = self.lock();
        let snapshots = receivers.values().map(|receiver| &receiver.snapshot);
        let useful = snapshots.filter(|snapshot| snapshot.meta.last_log_id >= purged);
        useful
            .max_by_key(|snapshot| snapshot.meta.last_log_id)
            .cloned()
    }

    /// Removes receivers that have their snapshot, are no longer members, or have timed out.
    fn forget(&self, matched: &BTreeMap<RaftId, Option<u64>>, now: Time) {
        self.lock().retain(|id, receiver| {
            let waits = |ended_at: Time| now < ended_at + SNAPSHOT_RESUME_TIMEOUT;
            let has_it = |matched: &Option<u64>| *matched >= receiver.last();
            receiver.ended_at.is_none_or(waits) && matched.get(id).is_some_and(|at| !has_it(at))
        });
    }
}

impl Receiver {
    fn last(&self) -> Option<u64> {
        self.snapshot.meta.last_log_id.map(|last| last.index)
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        if let Some(receiver) = self.receivers.lock().get_mut(&self.to) {
            receiver.ended_at = Some(Environment::current().now());
        }
    }
}

/// Tells the appends in flight of the purges that have been requested (rule R10).
#[derive(Default)]
pub(super) struct Purges {
    /// The index of the first entry that stays.
    first_kept: AtomicU64,
    changed: Notify,
}

impl Purges {
    fn announce(&self, upto: u64) {
        if !mutated(Mutant::SlowMemberPinsLog) {
            self.first_kept.fetch_max(upto + 1, Ordering::SeqCst);
            self.changed.notify_waiters();
        }
    }

    /// Completes when the entry with this index is to be purged.
    pub(super) async fn until_purged(&self, index: u64) {
        loop {
            let changed = self.changed.notified();
            if index < self.first_kept.load(Ordering::SeqCst) {
                return;
            }
            changed.await;
        }
    }
}

impl LocalMember {
    /// The lowest index from which a member needs the log, among those that are receiving a snapshot or have responded recently.
    fn oldest_needed(&self, seen: &Metrics) -> Option<u64> {
        let now = self.environment.now();
        let matched = seen.replication.iter().flatten();
        let matched: BTreeMap<RaftId, Option<u64>> = matched
            .map(|(id, matched)| (id.clone(), matched.as_ref().map(|matched| matched.index)))
            .collect_map();
        self.receivers.forget(&matched, now);
        let receivers = self.receivers.lock();
        let sent = receivers.values().filter_map(Receiver::last);
        let purged = seen.purged.map(|purged| purged.index);
        let answered = |id: &RaftId| {
            let answers = seen.heartbeat.as_ref().and_then(|answers| answers.get(id));
            let latest = answers.and_then(|answer| answer.as_ref());
            latest.is_some_and(|at| now < at.into_inner().0 + SNAPSHOT_RESUME_TIMEOUT)
        };
        let follows = matched
            .iter()
            .filter(|(id, matched)| **matched >= purged && answered(id))
            .filter_map(|(_, matched)| *matched);
        sent.chain(follows).min()
    }
}

/// The lowest index from which any member can still follow the log, even one that is down (rule D14).
///
/// A member that has not answered this leader, such as the former one, is assumed to have what this node had applied before it led.
fn oldest_useful(seen: &Metrics, applied_as_follower: Option<u64>) -> Option<u64> {
    let purged = seen.purged.map(|purged| purged.index);
    let assumed = applied_as_follower
        .filter(|applied| Some(*applied) >= purged && !mutated(Mutant::FormerLeaderNotAwaited))
        .and_then(|applied| Some(applied.saturating_sub(FORMER_LEADER_LAG)).max(purged));
    let members = seen.replication.iter().flatten();
    let matched =
        members.filter_map(|(_, matched)| matched.map(|matched| matched.index).or(assumed));
    matched.filter(|matched| Some(*matched) >= purged).min()
}

/// Whether a log of this size is kept for members that are down, so that a restart does not cost a comparison of all entities.
fn awaits_silent(log_bytes: usize, stored_bytes: u64) -> bool {
    log_bytes <= LOG_RETENTION_BYTES && log_bytes as u64 * 4 < stored_bytes
}

/// Bytes of new entries required for the next snapshot. It grows with the latest one, so that disk writes stay proportional to
/// proposals. Of a large state it is half, because the entries take memory beside it.
fn snapshot_threshold(stores: &Stores) -> u64 {
    let latest = stores.snapshot().map_or(0, |snapshot| snapshot.data.len());
    match latest {
        ..=SMALL_SNAPSHOT_BYTES => 0,
        _ => {
            latest.min((latest / 2).clamp(SNAPSHOT_AFTER_BYTES as u64, MAX_BYTES_BETWEEN_SNAPSHOTS))
        }
    }
}

/// Whether to take a snapshot that openraft has requested. Openraft only counts entries.
pub(super) fn is_snapshot_due(stores: &Stores) -> bool {
    stores.log_bytes().1 >= snapshot_threshold(stores) || stores.pending_erasure().is_some()
}

/// The compaction task. It retains `keep` entries that a snapshot covers, for members that lag slightly.
pub(super) async fn run(local: Arc<LocalMember>, stores: Stores, keep: u64) {
    // The latest snapshot, and the bytes of new entries when the next one was requested.
    let mut latest = (None, 0);
    let mut applied_as_follower = None;
    loop {
        let interval = match stores.allowance() < LOG_RETENTION_BYTES {
            true => local.election_max().min(TIGHT_DISK_INTERVAL),
            false => local.election_max(),
        };
        let again = local.environment.sleep(interval);
        tokio::select! {
            biased;
            () = local.new_snapshot.notified() => {}
            () = again => {}
        }
        let stored = local.transfers.as_ref().and_then(|transfers| {
            transfers.expire(local.environment.now());
            transfers.checkpoints.state.stored_bytes()
        });
        let ((bytes, new), stored) = (stores.log_bytes(), stored.unwrap_or(0));
        let erasure = stores.pending_erasure();
        let allowance = stores.allowance();
        let snapshot_after = SNAPSHOT_AFTER_BYTES.min(allowance / 2);
        let (applied, snapshot, purged, oldest_needed, oldest_useful) = {
            let metrics = local.raft.metrics();
            let seen = metrics.borrow_watched();
            let members = seen.replication.as_ref();
            local
                .deliveries
                .retain(|id| members.is_some_and(|members| members.contains_key(id)));
            if seen.replication.is_none() {
                applied_as_follower = seen.last_applied.map(|applied| applied.index);
            }
            (
                seen.last_applied,
                seen.snapshot,
                seen.purged,
                local.oldest_needed(&seen),
                oldest_useful(&seen, applied_as_follower),
            )
        };
        if latest.0 != snapshot {
            latest = (snapshot, 0);
        }
        let trigger = local.raft.trigger();
        let mut asked = Ok(());
        let enough = snapshot_threshold(&stores).max(snapshot_after as u64);
        let includes_erased = |id: Option<LogId>| id.map(|id| id.index) >= erasure;
        if applied > snapshot && new.saturating_sub(latest.1) > enough
            || includes_erased(applied) && !includes_erased(snapshot)
        {
            latest.1 = new;
            asked = trigger.snapshot().await;
        }
        let keep = if bytes > snapshot_after || erasure.is_some() {
            0
        } else {
            keep
        };
        let covered = snapshot.and_then(|snapshot| snapshot.index.checked_sub(keep));
        if let Some(covered) = covered {
            // An update in place needs the log only for its last round, however large the state is.
            let size = stores.snapshot().map_or(0, |snapshot| snapshot.data.len());
            let size = size.min(MAX_LOG_BYTES as u64) as usize;
            let retention = (2 * size)
                .clamp(LOG_RETENTION_BYTES, MAX_LOG_BYTES / 2)
                .min(allowance)
                .min(local.bounds.log / 2);
            // The entries that no member can use go first, because they must not count against one that is down.
            let awaited = oldest_useful.filter(|useful| {
                let has_useless = stored > 0 && purged.is_none_or(|purged| purged.index < *useful);
                erasure.is_none() && (has_useless || awaits_silent(bytes, stored))
            });
            let upto = oldest_needed
                .into_iter()
                .chain(awaited)
                .fold(covered, u64::min);
            let upto = if bytes > retention { covered } else { upto };
            if purged.is_none_or(|purged| purged.index < upto) {
                if oldest_needed.is_some_and(|oldest_needed| oldest_needed < upto) {
                    tracing::warn!(
                        bytes,
                        "a member cannot keep up with the log and will get another snapshot: it needs a faster link or \
                         disk, or fewer writes until it has caught up"
                    );
                }
                asked = asked.and(trigger.purge_log(upto).await);
                local.purges.announce(upto);
            }
        }
        if asked.is_err() {
            return;
        }
    }
}
