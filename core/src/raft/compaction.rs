//! Keeps the log small, and long enough for members that are being brought up to date.
//!
//! Openraft drops what is in a snapshot whoever is still to get it. A member that takes longer to receive one snapshot than
//! the others to take the next would be sent one after the other, for ever. So the log is dropped from here, and what follows
//! a snapshot that is being sent stays. Others that come meanwhile are sent the same one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use openraft::async_runtime::watch::WatchReceiver;

use super::LocalMember;
use super::log_store::{SavedSnapshot, Stores};
use super::snapshot::SNAPSHOT_RESUME_TIMEOUT;
use super::types::{LogId, Metrics};
use crate::runtime::Environment;
use crate::types::ids::RaftId;
use crate::types::limits::MAX_LOG_BYTES;
use crate::types::time::Time;

/// Bytes of new entries after which a snapshot is taken, however few entries they are, unless it is larger itself: openraft counts
/// entries, and one may be a megabyte. More than this is not kept for the case that somebody may want it.
pub(super) const SNAPSHOT_AFTER_BYTES: usize = 64 << 20;
/// Bytes of log that are kept for members that need it; or twice as many as the snapshot has, if that is more, since the time
/// that a member needs grows with the snapshot. Past that it is cheaper to send another one.
const LOG_RETENTION_BYTES: usize = 128 << 20;
/// Snapshots up to this size are taken whenever openraft asks for one: by default after 10,000 entries, which take as much in the
/// log, however small they are.
const SMALL_SNAPSHOT_BYTES: u64 = 4 << 20;
/// Bytes of new entries that a large snapshot waits for at most. They are in memory, and a node applies them at every start. With
/// as many for members that are behind, the log has half the size at which proposals are refused.
const MAX_BYTES_BETWEEN_SNAPSHOTS: u64 = MAX_LOG_BYTES as u64 / 4;

/// Members that are being sent a snapshot, or were lately. Clones are the same.
#[derive(Clone, Default)]
pub(super) struct Receivers(Arc<Mutex<BTreeMap<RaftId, Receiver>>>);

struct Receiver {
    snapshot: SavedSnapshot,
    /// When the latest attempt ended; `None`: it is under way.
    ended_at: Option<Time>,
}

/// An attempt to send a snapshot, until it is dropped.
pub(super) struct Sending {
    receivers: Receivers,
    to: RaftId,
}

impl Receivers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RaftId, Receiver>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// The newest snapshot that somebody is being sent and the log goes on from, which begins behind `purged`.
    pub(super) fn snapshot(&self, purged: Option<LogId>) -> Option<SavedSnapshot> {
        let receivers = self.lock();
        let snapshots = receivers.values().map(|receiver| &receiver.snapshot);
        let useful = snapshots.filter(|snapshot| snapshot.meta.last_log_id >= purged);
        useful
            .max_by_key(|snapshot| snapshot.meta.last_log_id)
            .cloned()
    }

    /// Forgets those who have what they were sent, are no members any more, or were given up.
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

impl LocalMember {
    /// The entry from which on some member needs the log that is being sent a snapshot, or is behind and has answered lately.
    fn oldest_needed(&self, seen: &Metrics) -> Option<u64> {
        let now = self.environment.now();
        let matched = seen.replication.iter().flatten();
        let matched: BTreeMap<RaftId, Option<u64>> = matched
            .map(|(id, matched)| (id.clone(), matched.as_ref().map(|matched| matched.index)))
            .collect();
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

/// Bytes of new entries that the next snapshot waits for: as many as the latest has, so that what is written to the disk stays in
/// proportion to what is proposed, however large the state is.
fn snapshot_threshold(stores: &Stores) -> u64 {
    let latest = stores.snapshot().map_or(0, |snapshot| snapshot.data.len());
    match latest {
        ..=SMALL_SNAPSHOT_BYTES => 0,
        _ => latest.min(MAX_BYTES_BETWEEN_SNAPSHOTS),
    }
}

/// Whether to take a snapshot when openraft asks for it, which counts entries only.
pub(super) fn is_snapshot_due(stores: &Stores) -> bool {
    stores.log_bytes().1 >= snapshot_threshold(stores)
}

/// Runs for the life of the device. Of a log that is in a snapshot so many entries are kept for those who are a little behind.
pub(super) async fn run(local: Arc<LocalMember>, stores: Stores, keep: u64) {
    // The latest snapshot, and the bytes of new entries when another was asked for.
    let mut latest = (None, 0);
    loop {
        let again = local.environment.sleep(local.election_max());
        tokio::select! {
            biased;
            () = local.new_snapshot.notified() => {}
            () = again => {}
        }
        let (applied, snapshot, purged, oldest_needed) = {
            let metrics = local.raft.metrics();
            let seen = metrics.borrow_watched();
            (
                seen.last_applied,
                seen.snapshot,
                seen.purged,
                local.oldest_needed(&seen),
            )
        };
        let (bytes, new) = stores.log_bytes();
        if latest.0 != snapshot {
            latest = (snapshot, 0);
        }
        let trigger = local.raft.trigger();
        let mut asked = Ok(());
        let enough = snapshot_threshold(&stores).max(SNAPSHOT_AFTER_BYTES as u64);
        if applied > snapshot && new.saturating_sub(latest.1) > enough {
            latest.1 = new;
            asked = trigger.snapshot().await;
        }
        let keep = if bytes > SNAPSHOT_AFTER_BYTES {
            0
        } else {
            keep
        };
        let covered = snapshot.and_then(|snapshot| snapshot.index.checked_sub(keep));
        if let Some(covered) = covered {
            let size = stores
                .snapshot()
                .map_or(0, |snapshot| snapshot.data.len() as usize);
            let retention = (2 * size).clamp(LOG_RETENTION_BYTES, MAX_LOG_BYTES / 2);
            let upto = covered.min(oldest_needed.unwrap_or(covered));
            let upto = if bytes > retention { covered } else { upto };
            if purged.is_none_or(|purged| purged.index < upto) {
                if oldest_needed.is_some_and(|oldest_needed| oldest_needed < upto) {
                    tracing::warn!(
                        bytes,
                        "a member does not keep up with the log and is sent another snapshot: it needs a faster link or \
                         disk, or fewer writes until it has caught up"
                    );
                }
                asked = asked.and(trigger.purge_log(upto).await);
            }
        }
        if asked.is_err() {
            return;
        }
    }
}
