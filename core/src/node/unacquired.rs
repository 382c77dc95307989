//! The shards that a node owns but failed to acquire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::types::ids::ShardId;
use crate::types::limits::{MAX_REASON_BYTES, MAX_UNACQUIRED};

/// Why each shard could not be acquired. Calls that wait for the shard report the reason.
#[derive(Default)]
pub(crate) struct Unacquired(Mutex<BTreeMap<ShardId, Arc<str>>>);

impl Unacquired {
    fn reasons(&self) -> MutexGuard<'_, BTreeMap<ShardId, Arc<str>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The `acquire` hook of a service failed for these shards.
    pub(crate) fn record(
        &self,
        shards: impl Iterator<Item = ShardId>,
        service: &str,
        reason: &str,
    ) {
        let end = reason.floor_char_boundary(MAX_REASON_BYTES);
        let reason: Arc<str> =
            format!("`acquire` of service {service:?}: {}", &reason[..end]).into();
        let mut reasons = self.reasons();
        for shard in shards {
            if reasons.len() < MAX_UNACQUIRED || reasons.contains_key(&shard) {
                reasons.insert(shard, reason.clone());
            }
        }
    }

    /// No hook ran: the application was behind the log for too long (rule S8).
    pub(crate) fn record_behind(&self, shard: ShardId) {
        let mut reasons = self.reasons();
        if reasons.len() < MAX_UNACQUIRED {
            reasons
                .entry(shard)
                .or_insert_with(|| "the replicated state has not caught up with the log".into());
        }
    }

    /// These shards were acquired, or no longer need to be.
    pub(crate) fn forget(&self, shards: &BTreeSet<ShardId>) {
        self.reasons().retain(|shard, _| !shards.contains(shard));
    }

    /// Why the latest attempt to acquire the shard failed.
    pub(crate) fn reason(&self, shard: ShardId) -> Option<Arc<str>> {
        self.reasons().get(&shard).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_so_many_shards_it_is_remembered_why_they_were_not_acquired() {
        let unacquired = Unacquired::default();
        let all = |shards: std::ops::Range<u32>| shards.map(ShardId);
        unacquired.record(all(0..2), "orders", "the disk is full");
        unacquired.record(
            all(1..MAX_UNACQUIRED as u32 + 9),
            "orders",
            &"\u{e4}".repeat(MAX_REASON_BYTES),
        );
        assert_eq!(unacquired.reasons().len(), MAX_UNACQUIRED);
        let first = unacquired.reason(ShardId(0)).unwrap();
        assert_eq!(&*first, "`acquire` of service \"orders\": the disk is full");
        assert!(unacquired.reason(ShardId(1)).unwrap().len() < MAX_REASON_BYTES + 64);
        unacquired.forget(&all(0..1).collect());
        assert_eq!(unacquired.reason(ShardId(0)), None);
        assert!(unacquired.reason(ShardId(1)).is_some());
    }
}
