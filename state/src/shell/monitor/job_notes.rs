//! Raises the conditions of ended jobs and of rejected messages that need someone's attention (rules W14, W15, E29 and E41).

use std::sync::Arc;
use std::time::Duration;

use funk::health::Effect;

use super::Monitor;
use crate::engine::Shard;
use crate::format::index::SHARD;
use crate::format::job_notes::{Left, List};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::store::Scan;

const INTERVAL: Duration = Duration::from_secs(5);
/// Where the count stops.
const MAX_COUNT: usize = 1_000;

/// The lists of each condition, its name, and the text that precedes its count.
const CONDITIONS: [(&[List], &str, &str); 3] = [
    (
        &[List::Kept],
        "jobs-failed",
        "jobs have failed for good and wait to be resumed; `funk state jobs --failed` lists them with their errors",
    ),
    (
        &[List::Reported, List::Unread],
        "signals-unread",
        "jobs have ended without reading signals that they had accepted; `funk state jobs --state unread` lists them",
    ),
    (
        &[List::Rejected],
        "messages-rejected",
        "entities have rejected messages whose senders have no `on_rejected`; `funk state messages --rejected` lists them",
    ),
];

impl Monitor {
    /// The task of every node. Only the owner of shard 0 has the lists, and the queues of limits.
    pub(crate) async fn survey_job_notes(self: Arc<Self>) {
        loop {
            self.node.environment().sleep(INTERVAL).await;
            let is_owner = self
                .shards
                .get(SHARD)
                .is_ok_and(|shard| shard.step(|shard| Shard::is_claimed(shard)));
            for (lists, name, text) in CONDITIONS {
                let reason = match is_owner && self.gateway.keeps_jobs() {
                    true => match self.count_notes(lists).await {
                        Some(count) => count.map(|count| format!("{text}; {count}")),
                        // An unavailable store has a condition of its own.
                        None => continue,
                    },
                    false => None,
                };
                if let Ok(cluster) = self.node.cluster()
                    && cluster.set_condition(name, Effect::Warning, reason.clone())
                    && let Some(reason) = reason
                {
                    tracing::warn!(node = %self.node.name(), "{reason}");
                }
            }
            self.limits.survey_limits().await;
        }
    }

    /// How many rows these lists have, in words, unless they are empty. `None` if the store has not responded.
    async fn count_notes(&self, lists: &[List]) -> Option<Option<String>> {
        let scans = Vec::from_iter(lists.iter().map(|list| {
            let scan = Scan::new(SHARD, list.rows(None, None), MAX_COUNT);
            match list {
                List::Unread => scan,
                _ => scan.keys_only(),
            }
        }));
        let scanned = self.query(self.gateway.store.scan(&scans)).await?;
        let now_ms = self.node.now_ms();
        let (mut count, mut first, mut bound) = (0, None, "");
        for ((list, scan), page) in lists.iter().zip(&scans).zip(scanned) {
            if scan.is_cut_short(&page.rows) {
                bound = "at least ";
            }
            for (row, value) in &page.rows {
                if *list != List::Unread || has_stayed_unread(value, now_ms) {
                    count += 1;
                    first = first.or_else(|| list.parse(row));
                }
            }
        }
        Some(first.map(|first| {
            format!(
                "{bound}{count} in all, the first of the kind {}",
                first.kind
            )
        }))
    }
}

/// A signal that is handed back is listed too, until its handler has run. That must not raise a condition.
fn has_stayed_unread(note: &[u8], now_ms: u64) -> bool {
    let left = postcard::from_bytes::<Left>(note).ok();
    left.is_none_or(|left| later(left.since_ms, INTERVAL) <= now_ms)
        && !mutated(Mutant::OnlyStrictKindsReport)
}
