//! The tasks that talk to the store. Each sends whatever has queued up during its previous request, so batches need no timer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::mutants::{Mutant, mutated};
use tokio::sync::oneshot;

use super::Engine;
use super::shard::Shard;
use crate::limits::MAX_COMMIT_BYTES;
use crate::store::StoreError;

pub(super) const LOADERS: usize = 3;
const SHARDS_PER_REQUEST: usize = 4_096;
const KEYS_PER_LOAD: usize = 128;
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// A former owner's claims are rejected until it learns that it has lost the shards. So many in a row mean something else.
const REJECTIONS_BEFORE_WARNING: u32 = 40;

pub(super) struct Load {
    pub(super) shard: ShardId,
    pub(super) key: Bytes,
    pub(super) result: oneshot::Sender<Result<Option<Bytes>, StoreError>>,
}

/// A store of the program's own may return too few results.
fn complete<T>(results: Vec<T>, expected: usize) -> Result<Vec<T>, StoreError> {
    let message = || {
        format!(
            "the store returned {} results for {expected} items",
            results.len()
        )
    };
    match results.len() == expected {
        true => Ok(results),
        false => Err(StoreError::Unknown(message())),
    }
}

impl Engine {
    pub(super) async fn claim_shards(self: Arc<Self>) {
        let (mut is_open, mut backoff, mut rejections) = (false, MIN_BACKOFF, 0);
        loop {
            let mut shards = self.claims.take(SHARDS_PER_REQUEST).await;
            shards.retain(|shard| !shard.is_closed());
            if shards.is_empty() {
                continue;
            }
            let result = self.claim(&shards, &mut is_open).await;
            is_open &= result.is_ok();
            if let Ok(claimed) = result {
                let mut claimed = claimed.into_iter();
                shards
                    .extract_if(.., |_| claimed.next() == Some(true))
                    .for_each(|shard| self.claimed(&shard));
                rejections = if shards.is_empty() { 0 } else { rejections + 1 };
                if rejections == REJECTIONS_BEFORE_WARNING {
                    tracing::warn!(
                        node = %self.node().name,
                        shard = %shards[0].id,
                        "the store has a newer owner for this shard; check that no other cluster of the same name uses it"
                    );
                }
            }
            if shards.is_empty() {
                backoff = MIN_BACKOFF;
                continue;
            }
            shards.into_iter().for_each(|shard| self.claims.push(shard));
            self.node().environment.sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn claim(
        &self,
        shards: &[Arc<Shard>],
        is_open: &mut bool,
    ) -> Result<Vec<bool>, StoreError> {
        if !*is_open {
            let cluster = self
                .cluster()
                .map_err(|error| StoreError::NotApplied(error.to_string()))?;
            self.request(
                self.store
                    .open(cluster.name().as_str(), cluster.shard_map().shards()),
            )
            .await?;
            *is_open = true;
        }
        let claims: Vec<_> = shards.iter().map(|shard| (shard.id, shard.claim)).collect();
        complete(self.request(self.store.claim(&claims)).await?, claims.len())
    }

    fn claimed(&self, shard: &Shard) {
        if shard.follows_rejection {
            tracing::error!(
                node = %self.node().name,
                shard = %shard.id,
                "the store has lost acknowledged changes: its fence went back; after a failover, use synchronous replication"
            );
        }
        shard.reach(shard.claim.sequence);
        if !mutated(Mutant::TimersLostInTakeover) {
            self.schedule.scan_at(0);
        }
    }

    /// One commit is in flight at a time. A second would halve the batches, and each has a fixed cost in the store.
    pub(super) async fn commit_batches(self: Arc<Self>) {
        loop {
            let (mut shards, mut batches, mut left) = (Vec::new(), Vec::new(), Vec::new());
            let mut room = MAX_COMMIT_BYTES;
            for shard in self.commits.take(SHARDS_PER_REQUEST).await {
                if let Some(batch) = shard.take_batch(&mut room) {
                    batches.push(batch);
                    shards.push(shard);
                } else if !shard.is_closed() {
                    left.push(shard);
                }
            }
            self.commits.put_back(left.into_iter());
            if batches.is_empty() {
                continue;
            }
            let begun = self.node().environment.now();
            let result = self.request(self.store.commit(&batches)).await;
            let applied = match result.and_then(|applied| complete(applied, batches.len())) {
                Ok(applied) => applied,
                Err(error) => {
                    tracing::debug!(node = %self.node().name, %error, "a commit of entities failed");
                    let is_in_doubt = !matches!(error, StoreError::NotApplied(_));
                    shards
                        .iter()
                        .for_each(|shard| self.reclaim(shard, is_in_doubt, false));
                    continue;
                }
            };
            let changes = || batches.iter().flat_map(|batch| &batch.changes);
            self.node().metrics.committed(
                self.node().environment.now().since(begun),
                changes().count(),
            );
            if let Some(due_ms) = changes().filter_map(|change| change.due_ms).min() {
                self.schedule.scan_at(due_ms);
            }
            for ((shard, batch), is_applied) in shards.into_iter().zip(&batches).zip(applied) {
                if !is_applied {
                    self.reclaim(&shard, false, true);
                    continue;
                }
                shard.reach(batch.fence.next().sequence);
                if shard.reschedule() {
                    self.commits.push(shard);
                }
            }
        }
    }

    pub(super) async fn load_records(self: Arc<Self>) {
        loop {
            let mut loads = self.loads.take(KEYS_PER_LOAD).await;
            loads.retain(|load| !load.result.is_closed());
            if loads.is_empty() {
                continue;
            }
            let keys: Vec<_> = loads
                .iter()
                .map(|load| (load.shard, load.key.clone()))
                .collect();
            let values = self.request(self.store.load(&keys)).await;
            let values = values.and_then(|values| complete(values, keys.len()));
            for (index, load) in loads.into_iter().enumerate() {
                let value = values.as_ref().map(|values| values[index].clone());
                // The request may have been cancelled meanwhile.
                let _ = load.result.send(value.map_err(Clone::clone));
            }
        }
    }
}
