//! The tasks that talk to the store. Each sends whatever has queued up during its previous request, so batches need no timer.

use std::sync::Arc;
use std::time::Duration;

use funk::ShardId;
use funk::mutants::{Mutant, mutated};
use futures_util::StreamExt;
use futures_util::stream::unfold;
use tokio::sync::mpsc::UnboundedReceiver;

use super::Shell;
use super::shards::SharedShard;
use crate::engine::health::Report;
use crate::engine::schedule::Input;
use crate::engine::{Committed, Load};
use crate::error::{Error, ErrorKind};
use crate::limits::MAX_COMMIT_BYTES;
use crate::lock;
use crate::store::{Fence, Pending, StoreError};

/// How long a request to the store may take.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
const SHARDS_PER_REQUEST: usize = 4_096;
const LOADS_IN_FLIGHT: usize = 3;
const KEYS_PER_LOAD: usize = 128;
const LOAD_BACKOFF: Duration = Duration::from_millis(20);
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// A former owner's claims are rejected until it learns that it has lost the shards. So many in a row mean something else.
const REJECTIONS_BEFORE_WARNING: u32 = 40;

/// Fills `items` up to `limit` from the queue. Waits only if there would be none.
async fn fill<T>(mut items: Vec<T>, queue: &mut UnboundedReceiver<T>, limit: usize) -> Vec<T> {
    if items.is_empty() || !queue.is_empty() {
        let missing = limit - items.len();
        queue.recv_many(&mut items, missing).await;
    }
    items
}

impl Shell {
    /// Awaits a request to the store with a timeout, and records the outcome.
    pub(super) async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let (node, environment) = (self.node(), &self.node().environment);
        let begun = environment.now();
        let result = environment
            .timeout(STORE_TIMEOUT, request)
            .await
            .unwrap_or_else(|| {
                Err(StoreError::Unknown(format!(
                    "the store did not respond within {STORE_TIMEOUT:?}"
                )))
            });
        let mut health = lock(&self.health);
        let Err(error) = &result else {
            if health.succeeded() {
                tracing::info!(node = %node.name, "the store of the entities works again");
            }
            return result;
        };
        node.metrics.store_failed();
        match health.failed(error.to_string(), begun, environment.now()) {
            Some(Report::Outage) => {
                tracing::warn!(node = %node.name, %error, "the store of the entities is unavailable; their requests fail until it is back");
            }
            // The log fails briefly in each election.
            Some(Report::Failure) if self.log.is_none() => {
                tracing::warn!(node = %node.name, %error, "a request to the store of the entities failed");
            }
            _ => {
                tracing::debug!(node = %node.name, %error, "a request to the store of the entities failed")
            }
        }
        result
    }

    /// The same for a request with one result for each item. A store of the program's own may return too few.
    async fn request_each<T>(
        &self,
        items: usize,
        request: Pending<'_, Vec<T>>,
    ) -> Result<Vec<T>, StoreError> {
        self.request(async {
            let results = request.await?;
            match results.len() {
                found if found == items => Ok(results),
                found => Err(StoreError::Unknown(format!(
                    "the store returned {found} results for {items} items"
                ))),
            }
        })
        .await
    }

    /// The store's last error, if it has been failing for so long that requests should not wait.
    pub(super) fn outage(&self) -> Option<String> {
        lock(&self.health)
            .outage(self.node().environment.now())
            .map(str::to_owned)
    }

    pub(crate) fn unavailable(&self) -> Error {
        let health = lock(&self.health);
        let reason = match self.log {
            Some(_) => health
                .reason()
                .unwrap_or("it is slow, or rejects this node's writes"),
            // A database's messages name hosts, roles and rows.
            None => "see the log of the key's owner",
        };
        Error::new(
            ErrorKind::Unavailable,
            format!("the store is unavailable, retry later: {reason}"),
        )
    }

    pub(super) async fn claim_shards(
        self: Arc<Self>,
        mut queue: UnboundedReceiver<Arc<SharedShard>>,
    ) {
        let (mut is_open, mut backoff, mut rejections) = (false, MIN_BACKOFF, 0);
        loop {
            let mut shards = fill(Vec::new(), &mut queue, SHARDS_PER_REQUEST).await;
            shards.sort_by_key(|shard| shard.id);
            shards.dedup_by_key(|shard| shard.id);
            let pending = |shared: Arc<SharedShard>| {
                Some((
                    (shared.id, shared.step(|shard| shard.pending_claim())?),
                    shared,
                ))
            };
            let (claims, shards): (Vec<_>, Vec<_>) = shards.into_iter().filter_map(pending).unzip();
            if claims.is_empty() {
                continue;
            }
            let accepted = self.claim(&claims, is_open).await;
            is_open = accepted.is_ok();
            let accepted = accepted.unwrap_or_else(|_| vec![false; claims.len()]);
            for ((shard, (_, claim)), is_accepted) in shards.into_iter().zip(&claims).zip(&accepted)
            {
                match is_accepted {
                    true => shard.step(|shard| shard.claimed(*claim)),
                    false => _ = self.node().tasks.claims.send(shard),
                }
            }
            if accepted.contains(&true) && !mutated(Mutant::TimersLostInTakeover) {
                self.schedule(Input::DueAt(0));
            }
            let Some(failed) = accepted.iter().position(|is_accepted| !is_accepted) else {
                (backoff, rejections) = (MIN_BACKOFF, 0);
                continue;
            };
            rejections += u32::from(is_open);
            if is_open && rejections == REJECTIONS_BEFORE_WARNING {
                tracing::warn!(
                    node = %self.node().name,
                    shard = %claims[failed].0,
                    "the store has a newer owner for this shard; check that no other cluster of the same name uses it"
                );
            }
            self.node().environment.sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn claim(
        &self,
        claims: &[(ShardId, Fence)],
        is_open: bool,
    ) -> Result<Vec<bool>, StoreError> {
        if !is_open {
            let cluster = self
                .cluster()
                .map_err(|error| StoreError::NotApplied(error.to_string()))?;
            let shards = cluster.shard_map().shards();
            self.request(self.store.open(cluster.name().as_str(), shards))
                .await?;
        }
        self.request_each(claims.len(), self.store.claim(claims))
            .await
    }

    /// One commit is in flight at a time. A second would halve the batches, and each has a fixed cost in the store.
    pub(super) async fn commit_batches(
        self: Arc<Self>,
        mut queue: UnboundedReceiver<Arc<SharedShard>>,
    ) {
        let (node, mut left) = (self.node(), Vec::new());
        loop {
            let (mut shards, mut batches, mut capacity) =
                (Vec::new(), Vec::new(), MAX_COMMIT_BYTES);
            for shard in fill(std::mem::take(&mut left), &mut queue, SHARDS_PER_REQUEST).await {
                match shard.step(|shard| (shard.take_batch(&mut capacity), shard.has_batch())) {
                    (Some(batch), _) => {
                        batches.push(batch);
                        shards.push(shard);
                    }
                    (None, true) => left.push(shard),
                    (None, false) => {}
                }
            }
            if batches.is_empty() {
                continue;
            }
            let begun = node.environment.now();
            let applied = self
                .request_each(batches.len(), self.store.commit(&batches))
                .await;
            if applied.is_ok() {
                let changes = || batches.iter().flat_map(|batch| &batch.changes);
                node.metrics
                    .committed(node.environment.now().since(begun), changes().count());
                if let Some(due_ms) = changes().filter_map(|change| change.due_ms).min() {
                    self.schedule(Input::DueAt(due_ms));
                }
            }
            for (index, (shard, batch)) in shards.iter().zip(&batches).enumerate() {
                let outcome = match &applied {
                    Ok(applied) if applied[index] => Committed::Applied,
                    Ok(_) => Committed::Rejected,
                    Err(StoreError::NotApplied(_)) => Committed::NotApplied,
                    Err(StoreError::Unknown(_)) => Committed::Unknown,
                };
                shard.step(|shard| shard.committed(batch.fence, outcome));
            }
        }
    }

    pub(super) async fn load_records(
        self: Arc<Self>,
        queue: UnboundedReceiver<(Arc<SharedShard>, Load)>,
    ) {
        let next = |mut queue| async move {
            Some((fill(Vec::new(), &mut queue, KEYS_PER_LOAD).await, queue))
        };
        unfold(queue, next)
            .for_each_concurrent(LOADS_IN_FLIGHT, |loads| self.load(loads))
            .await;
    }

    async fn load(&self, mut loads: Vec<(Arc<SharedShard>, Load)>) {
        for (shard, load) in
            loads.extract_if(.., |(shard, load)| !shard.step(|shard| shard.needs(load)))
        {
            shard.step(|shard| shard.load_failed(&load, false));
        }
        if loads.is_empty() {
            return;
        }
        let keys: Vec<_> = loads
            .iter()
            .map(|(shard, load)| (shard.id, load.key.0.clone()))
            .collect();
        if let Ok(values) = self.request_each(keys.len(), self.store.load(&keys)).await {
            for ((shard, load), value) in loads.iter().zip(values) {
                shard.step(|shard| shard.loaded(load, value));
            }
            return;
        }
        let is_down = self.outage().is_some();
        if !is_down {
            self.node().environment.sleep(LOAD_BACKOFF).await;
        }
        for (shard, load) in loads {
            shard.step(|shard| shard.load_failed(&load, is_down));
        }
    }
}
