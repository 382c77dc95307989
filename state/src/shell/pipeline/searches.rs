//! The task that finds out whether shards still have single receipts (rule E34).

use std::sync::Arc;
use std::time::Duration;

use funk::ShardId;
use tokio::sync::mpsc::UnboundedReceiver;

use super::Pipeline;
use crate::engine::receipts::Search;
use crate::format::key_type::KeyType;
use crate::shell::shards::SharedShard;
use crate::store::control;

const TIMEOUT: Duration = Duration::from_secs(5);

impl Pipeline {
    /// A search only saves later loads. So one runs at a time, and its failure leaves the store's health alone.
    pub(crate) async fn search_single_receipts(
        self: Arc<Self>,
        mut queue: UnboundedReceiver<(Arc<SharedShard>, Search)>,
    ) {
        while let Some((shard, search)) = queue.recv().await {
            let found = self.has_single_receipt(shard.id);
            let found = self.node.environment().timeout(TIMEOUT, found).await;
            shard.step(|shard| shard.searched(search, found.flatten() == Some(false)));
        }
    }

    /// `None` if the store has failed.
    async fn has_single_receipt(&self, shard: ShardId) -> Option<bool> {
        const PREFIX: &[u8] = &[KeyType::IdempotencyKey as u8];
        let store = &self.gateway.store;
        let first = store.list(shard, PREFIX, 1).await.ok()?.pop();
        // Rule O1: a database that was replaced would seem to have none.
        if self.gateway.needs_tenancy() {
            let identity = store
                .load(&[(control::SHARD, control::KEY)])
                .await
                .ok()?
                .pop()?;
            self.custody.is_checked_store(identity).then_some(())?;
        }
        Some(first.is_some_and(|key| key.starts_with(PREFIX)))
    }
}
