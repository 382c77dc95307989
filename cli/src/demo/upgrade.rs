//! The demo's rolling upgrade, measured like a fault.

use std::sync::Arc;

use funk::{NodeId, ShardMap};

use super::faults::{Fault, FaultError, Faults, Kind, POLL_INTERVAL, changed_owner};
use super::fleet::FleetError;
use super::measure::now;

impl Faults<'_> {
    /// Replaces every node in place by one of the next version.
    pub(super) async fn upgrade(&mut self, seed: u64) -> Result<Fault, FaultError> {
        let timeout = self.preset.timeout();
        let mut last = self.ready_map().await?;
        let (shards, nodes) = (last.shards() as usize, self.fleet.raise_version());
        // No upgrade in place moves less: the first node's shards, then every shard to the new version, then the last node's share.
        let first = last
            .member(&nodes[0])
            .map_or(0, |first| last.owned_by(&first.instance).count());
        let minimum_moves = first + shards + shards / nodes.len();

        let _prober = self.probes.start(last.shards(), seed);
        let at = now();
        let window = self.probes.requests.windows.open(at);
        let mut moves = 0;
        for node in nodes {
            self.progress.say(&format!("{}: {node}", Kind::Upgrade));
            if let Some(leave) = self.fleet.leave(&node) {
                let node = node.clone();
                let left = tokio::time::timeout(timeout, leave).await;
                left.map_err(|_| FaultError::NotStopped { node, timeout })?;
            }
            let without = self.ready_map().await?;
            self.fleet.restart(&node).await?;
            let with = self.ready_map().await?;
            moves +=
                changed_owner(&last, &without).count() + changed_owner(&without, &with).count();
            last = with;
        }
        let recovered = now();
        self.probes.requests.windows.close(window, recovered);
        tokio::time::sleep(self.preset.rest()).await;
        Ok(Fault {
            kind: Kind::Upgrade,
            node: NodeId::new("all").map_err(FleetError::from)?,
            at,
            recovered,
            window,
            moves,
            minimum_moves,
            moved: vec![true; shards],
        })
    }

    async fn ready_map(&self) -> Result<Arc<ShardMap>, FaultError> {
        loop {
            self.ready().await?;
            if let Some(map) = self.fleet.settled_map() {
                return Ok(map);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
