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
use crate::engine::Load;
use crate::engine::health::Report;
use crate::engine::schedule::Input;
use crate::format::index::Catalog;
use crate::lock;
use crate::store::{Fence, Pending, StoreError, control};
use crate::types::error::{Error, ErrorKind};

/// How long a request to the store may take.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const SHARDS_PER_REQUEST: usize = 4_096;
const LOADS_IN_FLIGHT: usize = 3;
const KEYS_PER_LOAD: usize = 128;
const LOAD_BACKOFF: Duration = Duration::from_millis(20);
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(5);
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// A former owner's claims are rejected until it learns that it has lost the shards. So many in a row mean something else.
const REJECTIONS_BEFORE_WARNING: u32 = 40;

/// Fills `items` up to `limit` from the queue. Waits only if there would be none.
pub(super) async fn fill<T>(
    mut items: Vec<T>,
    queue: &mut UnboundedReceiver<T>,
    limit: usize,
) -> Vec<T> {
    if items.is_empty() || !queue.is_empty() {
        let missing = limit - items.len();
        queue.recv_many(&mut items, missing).await;
    }
    items
}

/// A request with one result for each item. A store of the program's own may return too few.
pub(super) async fn each<T>(
    items: usize,
    request: Pending<'_, Vec<T>>,
) -> Result<Vec<T>, StoreError> {
    let results = request.await?;
    match results.len() {
        found if found == items => Ok(results),
        found => Err(StoreError::Unknown(format!(
            "the store returned {found} results for {items} items"
        ))),
    }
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

    /// Why requests should not wait for the store: it is not served, or has been failing for long.
    pub(super) fn outage(&self) -> Option<String> {
        let closure = self.custody.standing.borrow().closure().map(str::to_owned);
        closure.or_else(|| {
            lock(&self.health)
                .outage(self.node().environment.now())
                .map(str::to_owned)
        })
    }

    pub(crate) fn unavailable(&self) -> Error {
        if let Some(error) = self.custody.obstacle() {
            return error;
        }
        let health = lock(&self.health);
        let reason = match self.log {
            Some(_) => health
                .reason()
                .unwrap_or("it is slow, or rejects this node's writes"),
            // A database's messages name hosts, roles and rows.
            None => "see the log of the key's owner",
        };
        let message = format!("the store is unavailable, retry later: {reason}");
        Error::new(ErrorKind::Unavailable, message).discarded()
    }

    /// Whether a change has a chance to be committed now.
    #[cfg(feature = "http")]
    pub(crate) fn is_available(&self) -> bool {
        self.outage().is_none() && self.check_writable().is_ok()
    }

    pub(super) async fn claim_shards(
        self: Arc<Self>,
        mut queue: UnboundedReceiver<Arc<SharedShard>>,
    ) {
        let (mut is_open, mut backoff, mut rejections) = (true, MIN_BACKOFF, 0);
        loop {
            let shards = fill(Vec::new(), &mut queue, SHARDS_PER_REQUEST).await;
            self.custody
                .until(|standing| standing.closure().is_none())
                .await;
            let mut shards = fill(shards, &mut queue, SHARDS_PER_REQUEST).await;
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
            let accepted = self.request(self.claim(&claims, is_open)).await;
            is_open = accepted.is_ok();
            let (accepted, catalog) =
                accepted.unwrap_or_else(|_| (vec![false; claims.len()], Arc::default()));
            for ((shard, (_, claim)), is_accepted) in shards.into_iter().zip(&claims).zip(&accepted)
            {
                match is_accepted {
                    true => shard.step(|shard| shard.claimed_with(*claim, &catalog)),
                    false => _ = self.node().tasks.claims.send(shard),
                }
            }
            if !catalog.kinds.is_empty() {
                self.node().indexes.wake();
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
    ) -> Result<(Vec<bool>, Arc<Catalog>), StoreError> {
        let is_served = || self.custody.standing.borrow().closure().is_none();
        // Before, because a claim would fence another cluster out (rule O2), and would hide a rollback (O3).
        self.check(!is_open).await?;
        if is_served() {
            let offset = self.custody.epoch_offset();
            let claims: Vec<_> = claims
                .iter()
                .map(|(shard, fence)| (*shard, fence.offset(offset)))
                .collect();
            let accepted = each(claims.len(), self.store.claim(&claims)).await?;
            // After the claim, to learn of an index that only the former owner has learnt of (rule X3).
            let catalog = self.catalog_after_claim().await?;
            // The same for an operation that has only reached the former owner (O4).
            self.check(false).await?;
            if is_served() {
                return Ok((accepted, catalog));
            }
        }
        Ok((vec![false; claims.len()], Arc::default()))
    }

    pub(super) fn has_database(&self) -> bool {
        self.log.is_none() && self.store.control().is_some()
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
        // Rule O1: a database may have been replaced since its last check, and every entity would seem new.
        let identity = self
            .has_database()
            .then_some((control::SHARD, control::KEY));
        let keys: Vec<_> = loads
            .iter()
            .map(|(shard, load)| (shard.id, load.key.0.clone()))
            .chain(identity)
            .collect();
        if let Ok(mut values) = self.request(each(keys.len(), self.store.load(&keys))).await
            && (!self.has_database() || self.is_checked_store(values.pop().flatten()))
        {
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
