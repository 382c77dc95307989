//! What an archiver asks a cluster about itself, and what it reports (rules A6 and A8).

use std::time::Duration;

use funk::Cluster;
use funk::health::Effect;
use funk::internal::lock;

use super::{Feed, unavailable};
use crate::format::index::CATALOG_KEY;
use crate::store::control::START;
use crate::types::feed::FeedError;
use crate::wire::feed::Identity;

const CONDITION: &str = "archive-gap";
/// How long the condition lasts after a step of the clock.
const WARNING_DURATION: Duration = Duration::from_secs(3_600);

impl Feed {
    pub(super) async fn identity(&self) -> Result<Identity, FeedError> {
        let cluster = self.node.cluster()?.cluster_id();
        let readers = self.stored_readers().await?.into_values();
        let first = self.gateway.control()?.positions(START, 2);
        let first = self.ask(first).await?;
        let store = self.ask(self.gateway.control()?.fingerprint()).await?;
        Ok(Identity {
            cluster: cluster.ok_or_else(|| unavailable("the node has not joined a cluster"))?,
            timeline: self.custody.timeline().map(|timeline| timeline.id),
            positions: readers.map(|reader| reader.position.point).collect(),
            // A program declares its indexes as soon as it starts.
            has_rows: first.iter().any(|(_, key)| *key != CATALOG_KEY.0),
            store,
        })
    }

    pub(super) fn record_clock_step(&self, from_ms: u64, to_ms: u64) -> Result<(), FeedError> {
        let verb = match to_ms < from_ms {
            true => "gone back",
            false => "jumped ahead",
        };
        let reason = format!(
            "the cluster's clock has {verb} by {} s, so the archive has a gap; check NTP, and see `funk state archive URL --list`",
            from_ms.abs_diff(to_ms) / 1_000
        );
        tracing::warn!(node = %self.node.name(), "{reason}");
        let mut stepped_at = lock(&self.clock_stepped_at);
        *stepped_at = Some(self.node.environment().now());
        let cluster = self.node.cluster()?;
        cluster.set_condition(CONDITION, Effect::Warning, Some(reason));
        Ok(())
    }

    pub(super) fn expire_clock_step(&self, cluster: &Cluster) {
        let now = self.node.environment().now();
        let mut stepped_at = lock(&self.clock_stepped_at);
        let expired = stepped_at.take_if(|at| now.since(*at) >= WARNING_DURATION);
        if expired.is_some() {
            cluster.set_condition(CONDITION, Effect::Warning, None);
        }
    }
}
