//! [`Monitor`]: reports the entities in the node's status, conditions and gauges.

mod job_notes;
mod survey;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::health::Effect;

use super::Shell;
use super::custody::Custody;
use super::gateway::Gateway;
use super::indexes::Indexes;
use super::limits::Limits;
use super::node::Node;
use super::scheduler::Scheduler;
use super::shards::Shards;
use crate::engine::backlog::{Background, Backlog};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

type Backlogs = [Backlog; Background::ALL.len()];

pub(crate) struct Monitor {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    custody: Arc<Custody>,
    scheduler: Arc<Scheduler>,
    indexes: Arc<Indexes>,
    limits: Arc<Limits>,
    /// The result of the last survey.
    latest: Mutex<Backlogs>,
}

impl Monitor {
    pub(super) fn new(
        shell: &Shell,
        scheduler: &Arc<Scheduler>,
        indexes: &Arc<Indexes>,
        limits: &Arc<Limits>,
    ) -> Self {
        Self {
            node: shell.node.clone(),
            gateway: shell.gateway.clone(),
            shards: shell.shards.clone(),
            custody: shell.custody.clone(),
            scheduler: scheduler.clone(),
            indexes: indexes.clone(),
            limits: limits.clone(),
            latest: Mutex::default(),
        }
    }

    pub(super) async fn report(self: Arc<Self>) {
        let metrics = self.node.metrics();
        while let Ok(cluster) = self.node.cluster() {
            let (loaded, bytes) = self.shards.tasks.memory.totals();
            let mut counts = metrics.take_counts(loaded, bytes, self.gateway.log_usage());
            counts.store_error = self.custody.outage();
            let warn = |name, reason: Option<String>| {
                if cluster.set_condition(name, Effect::Warning, reason.clone())
                    && let Some(reason) = reason
                {
                    tracing::warn!(node = %self.node.name(), "{reason}");
                }
            };
            warn("store-space", self.gateway.lack_of_space());
            warn("indexes-failing", self.indexes.problem());
            // Logged by the transfer.
            let transfer = self.gateway.transfer();
            cluster.set_condition("store-transfer", Effect::Warning, transfer);
            for background in Background::ALL {
                let (mut failure, late) = self.surveyed(background);
                // A survey would have to read every entity to find the timers in backoff.
                if background == Background::Timers {
                    let is_member = cluster.shard_map().member(cluster.node_id()).is_some();
                    failure = metrics
                        .failing_timer(self.node.now().lease)
                        .filter(|_| is_member);
                }
                let (names, work) = (background.names(), background.names().work);
                let late = late.map(|late| {
                    format!("{work} are late, {late}; there is a burst, their handlers are slow, or too few may run at once")
                });
                warn(names.late, late);
                let failure = failure.map(|failure| {
                    format!("{work} fail, and `funk state {work}` lists them with their errors; {failure}")
                });
                // Logged where they fail.
                cluster.set_condition(names.failing, Effect::Warning, failure);
            }
            cluster.report_entities(counts);
            self.node.environment().sleep(REPORT_INTERVAL).await;
        }
        // The node has stopped, which ends this task.
        std::future::pending().await
    }
}
