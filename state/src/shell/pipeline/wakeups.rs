//! Wakes the receivers of the messages in a commit (rule E17), and the limits whose tickets it changes (rule W20).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Pipeline;
use crate::format::index::SHARD;
use crate::format::record::RecordKey;
use crate::mutants::{Mutant, mutated};
use crate::store::Batch;
use crate::store::log::OnDelivery;
use crate::wire::limits::{Changed, LimitCall};
use crate::wire::{Call, SERVICE, Wake};

/// Longer than a stall of a busy owner, because a lost wake-up can cost ten seconds.
const WAKE_TIMEOUT: Duration = Duration::from_secs(2);

impl Pipeline {
    /// Tells the owners about the messages of a commit. If that is lost, their next scan finds them.
    pub(super) fn wake_receivers(&self, batches: &[Batch]) {
        let mut deliveries = batches.iter().flat_map(Batch::arrivals).peekable();
        let Some(cluster) = deliveries.peek().and_then(|_| self.node.cluster().ok()) else {
            return;
        };
        if self.gateway.reports_deliveries() {
            return;
        }
        let (map, mut owners) = (cluster.shard_map(), BTreeMap::new());
        for (shard, change) in deliveries {
            let owner = map.owner(*shard).map(|owner| &owner.node);
            let (_, wake) = owners.entry(owner).or_insert((*shard, Wake::default()));
            wake.add(*shard, RecordKey(change.key.clone()));
        }
        for (owner, (shard, wake)) in owners {
            if owner == Some(cluster.node_id()) {
                self.shards.wake(wake);
                continue;
            }
            let (cluster, request) = (
                cluster.clone(),
                funk::Request::shard(shard, Call::Wake(wake).encode()),
            );
            let request = request.service(SERVICE).idempotent().deadline(WAKE_TIMEOUT);
            drop(
                self.node
                    .environment()
                    .spawn(async move { drop(cluster.call(request).await) }),
            );
        }
    }

    /// Tells the owner of shard 0 about the tickets of a commit. If that is lost, its next scan finds them.
    pub(super) fn wake_limits(&self, batches: &[Batch]) {
        let (changed, node) = (Changed::in_batches(batches), self.node.clone());
        if !changed.0.is_empty() && !self.gateway.reports_deliveries() {
            let call = async move { drop(node.call_limits(SHARD, LimitCall::Wake(changed)).await) };
            drop(self.node.environment().spawn(call));
        }
    }

    /// Wakes this node's receivers and limits when its copy of the log has their rows. The sender's call could arrive before that.
    pub(crate) fn wake_on_delivery(self: &Arc<Self>) -> OnDelivery {
        let pipeline = Arc::downgrade(self);
        Box::new(move |batches| {
            if let Some(pipeline) = pipeline.upgrade()
                && let Ok(shard) = pipeline.shards.get(SHARD)
                && let changed = Changed::in_batches(batches)
                && !changed.0.is_empty()
                && shard.step(|shard| shard.epoch().is_some())
            {
                pipeline.node.limits.want_rounds(changed);
            }
            let mut arrivals = batches.iter().flat_map(Batch::arrivals).peekable();
            if let Some(pipeline) = arrivals.peek().and_then(|_| pipeline.upgrade())
                && let Ok(cluster) = pipeline.node.cluster()
                && !mutated(Mutant::AppliedMessageUnnoticed)
            {
                let (map, mut wake) = (cluster.shard_map(), Wake::default());
                for (shard, change) in
                    arrivals.filter(|(shard, _)| map.owner(*shard) == Some(cluster.instance()))
                {
                    wake.add(*shard, RecordKey(change.key.clone()));
                }
                pipeline.shards.wake(wake);
            }
        })
    }
}
