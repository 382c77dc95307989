//! Raises the conditions of ended jobs and of rejected messages that need someone's attention (rules W14, W15, E29 and E41).

use std::sync::Arc;
use std::time::Duration;

use funk::health::Effect;

use super::Monitor;
use crate::engine::Shard;
use crate::format::index::SHARD;
use crate::format::job_notes::List;
use crate::store::Scan;

const INTERVAL: Duration = Duration::from_secs(5);
/// Where the count stops.
const MAX_COUNT: usize = 1_000;

/// Each list with its condition, and the text that precedes its count.
const CONDITIONS: [(List, &str, &str); 3] = [
    (
        List::Kept,
        "jobs-failed",
        "jobs have failed for good and wait to be resumed; `funk state jobs --failed` lists them with their errors",
    ),
    (
        List::Reported,
        "signals-unread",
        "jobs have ended without reading signals that they had accepted; `funk state jobs --state unread` lists them",
    ),
    (
        List::Rejected,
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
            for (list, name, text) in CONDITIONS {
                let reason = match is_owner && self.gateway.keeps_jobs() {
                    true => match self.count_notes(list).await {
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

    /// How many rows a list has, in words, unless it is empty. `None` if the store has not responded.
    async fn count_notes(&self, list: List) -> Option<Option<String>> {
        let scans = [Scan::new(SHARD, list.rows(None, None), MAX_COUNT).keys_only()];
        let rows = self
            .query(self.gateway.store.scan(&scans))
            .await?
            .pop()?
            .rows;
        let Some(first) = rows.first().and_then(|(row, _)| list.parse(row)) else {
            return Some(None);
        };
        let bound = match scans[0].is_cut_short(&rows) {
            true => "at least ",
            false => "",
        };
        let (count, kind) = (rows.len(), first.kind);
        Some(Some(format!(
            "{bound}{count} in all, the first of the kind {kind}"
        )))
    }
}
