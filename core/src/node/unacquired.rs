//! The shards that a node owns but failed to acquire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use arc_swap::ArcSwapOption;

use crate::types::ids::ShardId;
use crate::types::limits::{MAX_REASON_BYTES, MAX_UNACQUIRED};
use crate::types::sync::lock;

/// Why a shard could not be acquired.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Cause {
    /// For conditions and for callers. It quotes nothing that the program has written, because that may be secret.
    pub(crate) summary: String,
    /// For the node's log. It has the hook's error.
    pub(crate) details: String,
}

/// How an `acquire` hook has failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// It has returned this error.
    Returned(String),
    /// It has panicked or timed out, as this text of the library says.
    Aborted(String),
}

/// Why each shard could not be acquired. Calls that wait for the shard report the summary.
#[derive(Default)]
pub(crate) struct Unacquired {
    reasons: Mutex<BTreeMap<ShardId, Arc<Cause>>>,
    /// The reason that was logged last, until no shard is left unacquired.
    logged: ArcSwapOption<Cause>,
}

impl Unacquired {
    fn reasons(&self) -> MutexGuard<'_, BTreeMap<ShardId, Arc<Cause>>> {
        lock(&self.reasons)
    }

    /// The `acquire` hook of a service failed for these shards.
    pub(crate) fn record(
        &self,
        shards: impl Iterator<Item = ShardId>,
        service: &str,
        failure: &Failure,
    ) {
        let (Failure::Returned(text) | Failure::Aborted(text)) = failure;
        let hook = format!("`acquire` of service {service:?}");
        let end = text.floor_char_boundary(MAX_REASON_BYTES);
        let details = format!("{hook}: {}", &text[..end]);
        let summary = match failure {
            Failure::Returned(_) => format!("{hook} has failed; its error is in the node's log"),
            Failure::Aborted(_) => details.clone(),
        };
        let reason = Arc::new(Cause { summary, details });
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
            let text = "the replicated state has not caught up with the log";
            reasons.entry(shard).or_insert_with(|| {
                Arc::new(Cause {
                    summary: text.to_owned(),
                    details: text.to_owned(),
                })
            });
        }
    }

    /// These shards were acquired, or no longer need to be.
    pub(crate) fn forget(&self, shards: &BTreeSet<ShardId>) {
        let mut reasons = self.reasons();
        reasons.retain(|shard, _| !shards.contains(shard));
        if reasons.is_empty() {
            self.logged.store(None);
        }
    }

    /// The shard's [reason](Self::reason), unless that was just logged: one failure affects many shards, and each is retried.
    pub(crate) fn reason_to_log(&self, shard: ShardId) -> Option<Arc<Cause>> {
        let reason = self.reason(shard)?;
        let logged = self.logged.swap(Some(reason.clone()));
        (logged.as_ref() != Some(&reason)).then_some(reason)
    }

    /// The reason for the first shard that has one.
    pub(crate) fn any_reason(&self) -> Option<Arc<Cause>> {
        self.reasons().values().next().cloned()
    }

    /// Why the latest attempt to acquire the shard failed.
    pub(crate) fn reason(&self, shard: ShardId) -> Option<Arc<Cause>> {
        self.reasons().get(&shard).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failure_is_logged_once() {
        let unacquired = Unacquired::default();
        let shards = || (0..3).map(ShardId);
        let lines_after = |reason: &str| {
            unacquired.record(shards(), "orders", &Failure::Returned(reason.to_owned()));
            let lines = shards().filter_map(|shard| unacquired.reason_to_log(shard));
            lines.count()
        };
        assert_eq!(["full", "full", "broken"].map(lines_after), [1, 0, 1]);
        unacquired.forget(&shards().collect());
        assert_eq!(lines_after("broken"), 1);
    }

    #[test]
    fn of_so_many_shards_it_is_remembered_why_they_were_not_acquired() {
        let unacquired = Unacquired::default();
        let all = |shards: std::ops::Range<u32>| shards.map(ShardId);
        let full = Failure::Returned("the disk is full".to_owned());
        unacquired.record(all(0..2), "orders", &full);
        unacquired.record(
            all(1..MAX_UNACQUIRED as u32 + 9),
            "orders",
            &Failure::Returned("\u{e4}".repeat(MAX_REASON_BYTES)),
        );
        assert_eq!(unacquired.reasons().len(), MAX_UNACQUIRED);
        let first = unacquired.reason(ShardId(0)).unwrap();
        assert_eq!(
            first.details,
            "`acquire` of service \"orders\": the disk is full"
        );
        assert!(!first.summary.contains("disk"), "{first:?}");
        assert!(unacquired.reason(ShardId(1)).unwrap().details.len() < MAX_REASON_BYTES + 64);
        unacquired.forget(&all(0..1).collect());
        assert_eq!(unacquired.reason(ShardId(0)), None);
        assert!(unacquired.reason(ShardId(1)).is_some());
    }
}
