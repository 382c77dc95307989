//! [`Gateway`]: the node's store and its health. No other part knows which store that is.

pub(super) mod features;
mod space;

use std::mem::discriminant;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::{Unfinished, Work, lock};
use funk::moves::Transferred;
use funk::transport::BoxFuture;
use funk::{Builder, Cluster, ShardId};

use super::node::Node;
use crate::engine::custody::{ControlRecord, StoreId};
use crate::engine::health::{Health, Report};
use crate::format::index::Catalog;
use crate::format::keys::successor;
use crate::format::record::{Record, RecordKey};
use crate::store::control::Control;
use crate::store::log::{LogStore, OnDelivery, TAG};
use crate::store::{Pending, Scan, Scanned, Store, StoreError};
use crate::types::error::Error;
use crate::wire::{HotRecords, encode};

/// How long a request to the store may take.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const SCANS_PER_REQUEST: usize = 64;

pub(crate) struct Gateway {
    node: Arc<Node>,
    pub(super) store: Arc<dyn Store>,
    /// The same store, if it is the log.
    log: Option<LogStore>,
    /// This node's copy of the log store, which it keeps even if it uses another, so that the store can be changed.
    replica: LogStore,
    /// Requests read it only when they have to wait for the store, and when they fail.
    health: Mutex<Health>,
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

pub(super) fn one_row(shard: ShardId, key: Bytes) -> Scan {
    Scan::new(shard, key.clone()..successor(&key), 1)
}

pub(super) fn catalog_of(scanned: &Scanned) -> Result<Catalog, Error> {
    let found = scanned.rows.first();
    found.map_or(Ok(Catalog::default()), |(_, value)| Catalog::decode(value))
}

impl Gateway {
    /// Without an `external` store, the entities are kept in `replica`.
    pub(super) fn new(
        node: Arc<Node>,
        external: Option<Arc<dyn Store>>,
        replica: LogStore,
    ) -> Self {
        Self {
            node,
            log: external.is_none().then(|| replica.clone()),
            store: external.unwrap_or_else(|| Arc::new(replica.clone())),
            replica,
            health: Mutex::default(),
        }
    }

    /// Adds the copy of the log store to a node.
    pub(crate) fn install(&self, builder: Builder) -> Builder {
        let builder = builder.extension_state(self.replica.clone());
        match self.log {
            Some(_) => builder.tag(TAG, "log"),
            None => builder,
        }
    }

    /// Connects the copy of the log store to the running node. Returns the store's own task, if it has one.
    pub(super) fn attach(
        &self,
        cluster: &Cluster,
        on_delivery: OnDelivery,
    ) -> Option<BoxFuture<'static, ()>> {
        self.replica.attach(cluster, on_delivery);
        Some(Box::pin(self.log.clone()?.watch_space()))
    }

    /// Opens the store. Missing tables are an error unless it `may_create` them.
    pub(super) async fn open(&self, cluster: &Cluster, may_create: bool) -> Result<(), StoreError> {
        let name = cluster.name().as_str();
        let shards = cluster.shard_map().shards();
        match self.store.control() {
            Some(control) => control.prepare(name, shards, may_create).await,
            None => self.store.open(name, shards).await,
        }
    }

    /// Awaits a request to the store with a timeout, and records the outcome.
    pub(super) async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let node = &self.node;
        let environment = self.node.environment();
        let begun = environment.now();
        // Rule M26. The core tracks the log's own work.
        let cluster = self.log.is_none().then(|| node.cluster().ok()).flatten();
        let work = cluster.map(|cluster| cluster.begin_work(Work::Store));
        let result = environment
            .timeout(STORE_TIMEOUT, request)
            .await
            .unwrap_or_else(|| {
                Err(StoreError::Unknown(format!(
                    "the store did not respond within {STORE_TIMEOUT:?}"
                )))
            });
        let mut health = self.health();
        let Err(error) = &result else {
            work.into_iter().for_each(Unfinished::succeed);
            if health.succeeded() {
                tracing::info!(node = %node.name(), "the store of the entities works again");
            }
            return result;
        };
        node.metrics().store_failed();
        match health.failed(error.to_string(), begun, environment.now()) {
            Some(Report::Outage) => {
                tracing::warn!(node = %node.name(), %error, "the store of the entities is unavailable; their requests fail until it is back");
            }
            // The log fails briefly in each election.
            Some(Report::Failure) if self.log.is_none() => {
                tracing::warn!(node = %node.name(), %error, "a request to the store of the entities failed");
            }
            _ => {
                tracing::debug!(node = %node.name(), %error, "a request to the store of the entities failed")
            }
        }
        result
    }

    pub(super) fn health(&self) -> MutexGuard<'_, Health> {
        lock(&self.health)
    }

    /// Why the store is unavailable, as far as a client may know.
    pub(super) fn reason_for_clients(&self) -> String {
        let health = self.health();
        let reason = match self.log {
            Some(_) => health
                .reason()
                .unwrap_or("it is slow, or rejects this node's writes"),
            // A database's messages name hosts, roles and rows.
            None => "see the log of the key's owner",
        };
        reason.to_owned()
    }

    /// Waits until reads see all that any node has acknowledged. Those of a database always do.
    pub(super) async fn barrier(&self) -> Result<(), StoreError> {
        match &self.log {
            Some(log) => log.barrier().await,
            None => Ok(()),
        }
    }

    /// A [barrier](Self::barrier) that writes an entry, and so also follows those that the leader has yet to commit.
    pub(super) async fn refresh(&self) -> Result<(), StoreError> {
        if let Some(log) = &self.log {
            log.claim(&[]).await?;
        }
        Ok(())
    }

    /// [Refreshes](Self::refresh) a store that may not have been opened yet.
    pub(super) async fn open_and_refresh(&self) -> Result<(), StoreError> {
        if let Some(log) = &self.log {
            Store::open(log, "", 0).await?;
        }
        self.refresh().await
    }

    pub(super) fn control(&self) -> Result<&dyn Control, Error> {
        let message = "a custom store cannot be suspended, backed up or restored by funk; use its own tools, or `funk state export`";
        self.store.control().ok_or_else(|| Error::invalid(message))
    }

    /// This node's store, if it has this record.
    pub(super) fn store_id(&self, record: &ControlRecord) -> StoreId {
        match (&self.log, self.store.control()) {
            (Some(_), _) => StoreId::Log,
            (None, Some(_)) => StoreId::Database(record.id),
            (None, None) => StoreId::Custom,
        }
    }

    /// Why this store cannot be the `expected` one, if it is of another type.
    pub(super) fn mismatch(&self, expected: StoreId) -> Option<String> {
        let own = self.store_id(&ControlRecord::default());
        let name = if own == StoreId::Log {
            "the log"
        } else {
            "another"
        };
        (discriminant(&expected) != discriminant(&own)).then(|| expected.mismatch(name))
    }

    /// The rows in the cluster's log, whichever store is in use.
    pub(super) fn replica(&self) -> &dyn Control {
        &self.replica
    }

    /// The rows in the cluster's log, if another store is in use.
    pub(super) fn unused_replica(&self) -> Option<&dyn Control> {
        self.log.is_none().then(|| self.replica())
    }

    /// The progress of a transfer of the log store to this node.
    pub(super) fn transfer(&self) -> Option<String> {
        Some(self.replica.transfer()?.to_string())
    }

    /// Encodes the records that move with a shard (rule E9).
    pub(super) fn encode_hot_records(&self, records: Vec<(RecordKey, Option<Bytes>)>) -> Bytes {
        encode(&HotRecords {
            is_from_log: self.log.is_some(),
            records,
        })
    }

    /// The records that have come with a shard, unless they are from another type of store.
    pub(super) fn decode_hot_records(&self, state: &Transferred) -> Vec<(RecordKey, Record)> {
        let Transferred::Whole(bytes) = state else {
            return Vec::new();
        };
        let hot = postcard::from_bytes::<HotRecords>(bytes).ok();
        let hot = hot.filter(|hot| hot.is_from_log == self.log.is_some());
        let decode = |(key, value): (_, Option<Bytes>)| {
            let record = value.map_or(Ok(Record::default()), |value| Record::decode(&value));
            Some((key, record.ok()?))
        };
        hot.into_iter()
            .flat_map(|hot| hot.records)
            .filter_map(decode)
            .collect()
    }
}
