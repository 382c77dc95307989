//! The same state in a `Service` that knows what changes: the archive is the bulk, and the counters follow at the end.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use funk::internal::lock;
use funk::moves::{ExportRequest, Exported, GainedShard, IncomingShard, Transferred};
use funk::{AcquireError, Cluster, OwnedShard, Service, ServiceError, ServiceRequest, ShardId};
use futures_util::future::join_all;

use super::keeper::Shard;

#[derive(Default)]
pub(super) struct Archives {
    owned: Mutex<BTreeMap<ShardId, Shard>>,
    bulks: Mutex<BTreeMap<ShardId, Bytes>>,
}

impl Service for Archives {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let visit = serde_json::from_slice(&request.body).map_err(|error| error.to_string())?;
        Ok(lock(&self.owned)[&request.guard.shard()]
            .visit(visit)
            .to_string()
            .into())
    }

    fn transfers(&self) -> bool {
        true
    }

    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        let owned = lock(&self.owned);
        let shard = &owned[&request.owned.shard];
        if !request.is_final {
            return Ok(Some(
                Exported::whole(shard.archive.clone()).with_mark("archive"),
            ));
        }
        let exported = match request.since {
            Some(_) => serde_json::to_vec(&shard.visits).map(Exported::changes),
            None => serde_json::to_vec(shard).map(Exported::whole),
        };
        Ok(Some(exported.map_err(|error| error.to_string())?))
    }

    async fn prepare(&self, _: Cluster, shards: Vec<IncomingShard>) -> Result<(), AcquireError> {
        let bulks = shards
            .into_iter()
            .filter_map(|incoming| Some((incoming.shard, incoming.bulk?)));
        lock(&self.bulks).extend(bulks);
        Ok(())
    }

    async fn cancel_prepare(&self, _: Cluster, shards: Vec<ShardId>) {
        lock(&self.bulks).retain(|shard, _| !shards.contains(shard));
    }

    async fn acquire_with(&self, _: Cluster, shards: Vec<GainedShard>) -> Result<(), AcquireError> {
        let open = |GainedShard { owned, state, .. }| async move {
            let current = match (state, lock(&self.bulks).remove(&owned.shard)) {
                (Transferred::Whole(state), _) => serde_json::from_slice(&state).ok(),
                (Transferred::Changes(visits), Some(archive)) => serde_json::from_slice(&visits)
                    .ok()
                    .map(|visits| Shard { visits, archive }),
                _ => None,
            };
            let shard = match current {
                Some(shard) => shard,
                None => Shard::build(owned.shard).await,
            };
            lock(&self.owned).insert(owned.shard, shard);
        };
        join_all(shards.into_iter().map(open)).await;
        Ok(())
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        for owned in shards {
            lock(&self.owned).remove(&owned.shard);
        }
    }
}
