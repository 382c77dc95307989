//! The tasks that talk to the store. Each sends whatever has queued up during its previous request, so batches need no timer.

mod commits;
mod scans;
mod searches;
mod wakeups;

use std::sync::Arc;
use std::time::Duration;

use funk::ShardId;
use funk::internal::Backoff;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use tokio::sync::mpsc::UnboundedReceiver;

use super::custody::Custody;
use super::gateway::{Gateway, catalog_of, each, one_row};
use super::node::Node;
use super::shards::{Shards, SharedShard};
use crate::engine::Load;
use crate::engine::schedule::Input;
use crate::format::index::{CATALOG_KEY, Catalog, SHARD};
use crate::mutants::{Mutant, mutated};
use crate::store::{Fence, StoreError, control};

pub(super) const SHARDS_PER_REQUEST: usize = 4_096;
const LOADS_IN_FLIGHT: usize = 3;
const KEYS_PER_LOAD: usize = 128;
const LOAD_BACKOFF: Duration = Duration::from_millis(20);
pub(super) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(250));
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

/// Claims, commits, loads and scans for all shards together.
pub(crate) struct Pipeline {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    custody: Arc<Custody>,
}

impl Pipeline {
    pub(super) fn new(
        node: &Arc<Node>,
        gateway: &Arc<Gateway>,
        shards: &Arc<Shards>,
        custody: &Arc<Custody>,
    ) -> Self {
        Self {
            node: node.clone(),
            gateway: gateway.clone(),
            shards: shards.clone(),
            custody: custody.clone(),
        }
    }

    /// `on_indexes` is called after each claim that finds indexes in the catalog.
    pub(super) async fn claim_shards(
        self: Arc<Self>,
        mut queue: UnboundedReceiver<Arc<SharedShard>>,
        on_indexes: impl Fn(),
    ) {
        let (mut is_open, mut backoff, mut rejections) = (true, BACKOFF.first, 0);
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
            let accepted = self.gateway.request(self.claim(&claims, is_open)).await;
            is_open = accepted.is_ok();
            let (accepted, catalog) =
                accepted.unwrap_or_else(|_| (vec![false; claims.len()], Arc::default()));
            for ((shard, (_, claim)), is_accepted) in shards.into_iter().zip(&claims).zip(&accepted)
            {
                match is_accepted {
                    true => shard.step(|shard| shard.claimed_with(*claim, &catalog)),
                    false => _ = self.shards.tasks.claims.send(shard),
                }
            }
            if !catalog.kinds.is_empty() {
                on_indexes();
            }
            if accepted.contains(&true) && !mutated(Mutant::TimersLostInTakeover) {
                self.shards.schedule(Input::DueAt(0));
            }
            let Some(failed) = accepted.iter().position(|is_accepted| !is_accepted) else {
                (backoff, rejections) = (BACKOFF.first, 0);
                continue;
            };
            rejections += u32::from(is_open);
            if is_open && rejections == REJECTIONS_BEFORE_WARNING {
                tracing::warn!(
                    node = %self.node.name(),
                    shard = %claims[failed].0,
                    "the store has a newer owner for this shard; check that no other cluster of the same name uses it"
                );
            }
            self.node.environment().sleep(backoff).await;
            backoff = BACKOFF.after(backoff);
        }
    }

    async fn claim(
        &self,
        claims: &[(ShardId, Fence)],
        is_open: bool,
    ) -> Result<(Vec<bool>, Arc<Catalog>), StoreError> {
        let is_served = || self.custody.standing.borrow().closure().is_none();
        // Before, because a claim would fence another cluster out (rule O2), and would hide a rollback (O3).
        self.custody.check(!is_open).await?;
        if is_served() {
            let offset = self.custody.epoch_offset();
            let claims: Vec<_> = claims
                .iter()
                .map(|(shard, fence)| (*shard, fence.offset(offset)))
                .collect();
            let accepted = each(claims.len(), self.gateway.store.claim(&claims)).await?;
            // After the claim, to learn of an index that only the former owner has learnt of (rule X3).
            let catalog = self.catalog_after_claim().await?;
            // The same for an operation that has only reached the former owner (O4).
            self.custody.check(false).await?;
            if is_served() {
                return Ok((accepted, catalog));
            }
        }
        Ok((vec![false; claims.len()], Arc::default()))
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
            .gateway
            .needs_tenancy()
            .then_some((control::SHARD, control::KEY));
        let keys: Vec<_> = loads
            .iter()
            .map(|(shard, load)| (shard.id, load.key.0.clone()))
            .chain(identity)
            .collect();
        if let Ok(mut values) = self
            .gateway
            .request(each(keys.len(), self.gateway.store.load(&keys)))
            .await
            && (!self.gateway.needs_tenancy()
                || self.custody.is_checked_store(values.pop().flatten()))
        {
            for ((shard, load), value) in loads.iter().zip(values) {
                shard.step(|shard| shard.loaded(load, value));
            }
            return;
        }
        let is_down = self.custody.outage().is_some();
        if !is_down {
            self.node.environment().sleep(LOAD_BACKOFF).await;
        }
        for (shard, load) in loads {
            shard.step(|shard| shard.load_failed(&load, is_down));
        }
    }

    /// The catalog for shards that have just been claimed. A corrupt one fails all queries, but must not stop the entities.
    async fn catalog_after_claim(&self) -> Result<Arc<Catalog>, StoreError> {
        // Not `has_indexes`: a node whose store lacks that must still follow what the others have declared (rule X4).
        if !self.gateway.store.has_rows() {
            return Ok(Arc::default());
        }
        let scanned = each(1, self.gateway.store.scan(&[one_row(SHARD, CATALOG_KEY.0)])).await?;
        Ok(Arc::new(catalog_of(&scanned[0]).unwrap_or_else(|error| {
            tracing::error!(node = %self.node.name(), "{error}");
            Catalog::default()
        })))
    }
}
