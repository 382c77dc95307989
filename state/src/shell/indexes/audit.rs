//! Derives the terms of a few entities again, to notice a function that has changed without a new version (rule X7).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use funk::OwnedShard;
use funk::internal::lock;

use super::Indexes;
use crate::engine::Shard;
use crate::format::index::IndexId;
use crate::format::keys::{prefixed, successor};
use crate::format::record::RecordKey;
use crate::store::Scan;
use crate::types::error::Error;

/// An audit follows a query after this time, and covers all queries until then.
const DELAY: Duration = Duration::from_secs(5);
/// What one audit of a kind looks at.
const SHARDS: usize = 64;
const ENTITIES: usize = 4;

impl Indexes {
    /// The node's task. It sleeps while nobody queries.
    pub(super) async fn audit_indexes(&self) {
        // Where the next audit of each kind begins.
        let mut starts = BTreeMap::<String, Bytes>::new();
        loop {
            self.has_audits.notified().await;
            self.node.environment().sleep(DELAY).await;
            let queried = std::mem::take(&mut *lock(&self.queried));
            let shards = self.sample_shards();
            let declared = queried
                .into_iter()
                .filter(|id| self.is_declared(&shards, id));
            for kind in BTreeSet::from_iter(declared.map(|id| id.kind)) {
                let start = starts.entry(kind.clone()).or_default();
                if let Err(error) = self.audit(&shards, &kind, start).await {
                    tracing::debug!(node = %self.node.name(), kind, %error, "an audit of indexes has failed");
                }
            }
        }
    }

    /// Some of the shards that this node serves, from a random one on.
    fn sample_shards(&self) -> Vec<OwnedShard> {
        let mut all = self.shards.matching(Shard::is_claimed);
        let first = self.node.environment().next_seed() as usize % all.len().max(1);
        all.rotate_left(first);
        let owned = all.into_iter().take(SHARDS).filter_map(|shard| {
            Some(OwnedShard {
                shard: shard.id,
                epoch: shard.step(|shard| shard.epoch())?,
            })
        });
        owned.collect()
    }

    fn is_declared(&self, shards: &[OwnedShard], id: &IndexId) -> bool {
        let shard = shards
            .first()
            .and_then(|owned| self.shards.get(owned.shard).ok());
        shard.is_some_and(|shard| {
            shard.step(|shard| shard.catalog().version(&id.kind, &id.name).is_some())
        })
    }

    /// Audits the first entities from `start` on, and advances that.
    async fn audit(
        &self,
        shards: &[OwnedShard],
        kind: &str,
        start: &mut Bytes,
    ) -> Result<(), Error> {
        let all = prefixed(RecordKey::checked(kind, b"")?.0);
        let range = all.start.max(std::mem::take(start))..all.end;
        let scan = |owned: &OwnedShard| Scan::new(owned.shard, range.clone(), ENTITIES).keys_only();
        let scans = Vec::from_iter(shards.iter().map(scan));
        let scanned = self
            .read_in_turn(scans.len(), || self.gateway.store.scan(&scans))
            .await?;
        let found = scanned
            .into_iter()
            .zip(shards)
            .flat_map(|(scanned, owned)| {
                scanned.rows.into_iter().map(move |(key, _)| (key, *owned))
            });
        let found = BTreeMap::from_iter(found);
        if let Some(last) = found.keys().nth(ENTITIES - 1) {
            *start = successor(last);
        }
        for (key, owned) in found.into_iter().take(ENTITIES) {
            self.derive_again(owned, &RecordKey(key)).await?;
        }
        Ok(())
    }
}
