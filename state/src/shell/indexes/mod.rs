//! Listings and indexes: rules X2 to X4 of `docs/internals/indexes.md`.
//!
//! | module | job |
//! | --- | --- |
//! | this one | the catalog: reading it, declaring and dropping |
//! | [`query`] | answers queries, and reports the state of each index |
//! | [`build`] | the tasks of the catalog's owner, which drive passes and find marks |
//! | [`visit`] | what they ask of an entity's owner |

mod build;
mod query;
mod visit;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::{NodeId, OwnedShard, Request, ShardId};
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, Semaphore};

use super::Shell;
use super::locking::Held;
use super::pipeline::each;
use crate::engine::{Access, Reset};
use crate::format::index::{CATALOG_KEY, Catalog, IndexId, SHARD};
use crate::format::keys::successor;
use crate::format::record::RecordKey;
use crate::lock;
use crate::store::{Scan, Scanned, StoreError};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_DECLARED_INDEXES;
use crate::wire::index::IndexCall;
use crate::wire::{Call, SERVICE, decode_response, encode};

/// Outlasts a handler that holds an entity's lock, or derives its terms, for as long as it may by default.
const CALL_TIMEOUT: Duration = Duration::from_secs(35);
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Leaves most connections to a database for commits and loads.
const MAX_RUNNING_READS: usize = 3;
/// The records that the passes of a node visit at once, in all its shards together.
const MAX_RUNNING_VISITS: usize = 128;

#[derive(Clone, Copy)]
enum Count {
    Query,
    IncompleteQuery,
    Visited,
    Failure,
}

/// In the order of [`Count`].
#[cfg(feature = "metrics")]
const COUNTERS: [(&str, &str); 4] = [
    (
        "funk_entities_queries_total",
        "Pages of listings and indexes that were read.",
    ),
    (
        "funk_entities_incomplete_queries_total",
        "Attempts of queries that found their index incomplete.",
    ),
    (
        "funk_entities_index_visits_total",
        "Records that were visited to build or drop an index.",
    ),
    (
        "funk_entities_index_failures_total",
        "Failed attempts to build an index, or to derive an entity's terms.",
    ),
];

pub(super) struct Indexes {
    /// The versions that this node has yet to declare.
    wanted: Mutex<BTreeMap<IndexId, u32>>,
    has_wanted: Notify,
    has_passes: Notify,
    has_marks: Notify,
    /// Permits for the requests of queries to the store.
    reads: Semaphore,
    visits: Semaphore,
    /// Permits to ask the proxy's program for terms.
    posts: Semaphore,
    /// The last failure of each index, on the catalog's owner.
    errors: Mutex<BTreeMap<IndexId, String>>,
    #[cfg(feature = "metrics")]
    counters: [metrics::Counter; COUNTERS.len()],
}

impl Indexes {
    pub(super) fn new(_node: &NodeId, timer_concurrency: usize) -> Self {
        Self {
            wanted: Mutex::default(),
            has_wanted: Notify::new(),
            has_passes: Notify::new(),
            has_marks: Notify::new(),
            reads: Semaphore::new(MAX_RUNNING_READS),
            visits: Semaphore::new(MAX_RUNNING_VISITS),
            posts: Semaphore::new(timer_concurrency.clamp(1, Semaphore::MAX_PERMITS)),
            errors: Mutex::default(),
            #[cfg(feature = "metrics")]
            counters: COUNTERS.map(|(name, text)| {
                metrics::describe_counter!(name, text);
                metrics::counter!(name, "node" => _node.to_string())
            }),
        }
    }

    fn count(&self, _what: Count, _amount: u64) {
        #[cfg(feature = "metrics")]
        self.counters[_what as usize].increment(_amount);
    }

    /// Starts the tasks of the catalog's owner. They sleep in a cluster without indexes.
    pub(super) fn wake(&self) {
        self.has_passes.notify_one();
        self.has_marks.notify_one();
    }
}

fn one_row(shard: ShardId, key: Bytes) -> Scan {
    Scan::new(shard, key.clone()..successor(&key), 1)
}

fn catalog_of(scanned: &Scanned) -> Result<Catalog, Error> {
    let found = scanned.rows.first();
    found.map_or(Ok(Catalog::default()), |(_, value)| Catalog::decode(value))
}

impl Shell {
    /// Fails unless the store and all nodes have indexes.
    pub(crate) fn check_indexes(&self) -> Result<(), Error> {
        if !self.store.has_indexes() {
            let message = "listings and indexes need a store that implements `Store::has_indexes`";
            return Err(Error::invalid(message));
        }
        self.check_sections("listings and indexes")
    }

    /// Has an index declared in the background.
    fn want_index(&self, id: IndexId, version: u32) {
        let indexes = &self.node().indexes;
        let mut wanted = lock(&indexes.wanted);
        if wanted.len() < MAX_DECLARED_INDEXES {
            let highest = wanted.entry(id).or_default();
            *highest = version.max(*highest);
            indexes.has_wanted.notify_one();
        }
    }

    /// Declares an index, and waits until that is durable.
    async fn declare(&self, id: &IndexId, version: u32) -> Result<(), Error> {
        self.check_indexes()?;
        let call = IndexCall::Declare(id.clone(), version);
        self.call_index(SHARD, call).await
    }

    /// Declares an index before a locked entity gets terms in it. Otherwise they would be discarded, and a query that names no
    /// version would find nothing. While the cluster has no indexes, that is left to the background.
    #[cfg(feature = "http")]
    pub(crate) async fn declare_for(
        &self,
        held: &Held,
        id: IndexId,
        version: u32,
    ) -> Result<(), Error> {
        if self.check_indexes().is_err() {
            self.want_index(id, version);
            return Ok(());
        }
        self.declare(&id, version).await?;
        self.barrier().await?;
        self.read_catalog(held).await
    }

    /// Whether a held entity can have terms in this index that are set one by one: it is neither declared nor being dropped.
    pub(crate) async fn takes_explicit_terms(
        &self,
        held: &Held,
        id: &IndexId,
    ) -> Result<bool, Error> {
        let is_free = || held.step(|shard, _| shard.catalog().get(&id.kind, &id.name).is_none());
        // The shard's catalog may still have an index that has been dropped.
        if !is_free() {
            self.barrier().await?;
            self.read_catalog(held).await?;
        }
        Ok(is_free())
    }

    /// Makes a shard follow the stored catalog, unless it has a newer one.
    async fn read_catalog(&self, held: &Held) -> Result<(), Error> {
        let catalog = catalog_of(&self.scan_unfenced(&one_row(SHARD, CATALOG_KEY.0)).await?)?;
        held.step(|shard, hold| shard.adopt(hold, catalog))
            .map_err(|_| self.unavailable())
    }

    /// The catalog for shards that have just been claimed. A corrupt one fails all queries, but must not stop the entities.
    pub(super) async fn catalog_after_claim(&self) -> Result<Arc<Catalog>, StoreError> {
        // Not `has_indexes`: a node whose store lacks that must still follow what the others have declared (rule X4).
        if !self.store.has_rows() {
            return Ok(Arc::default());
        }
        let scanned = each(1, self.store.scan(&[one_row(SHARD, CATALOG_KEY.0)])).await?;
        Ok(Arc::new(catalog_of(&scanned[0]).unwrap_or_else(|error| {
            tracing::error!(node = %self.node().name, "{error}");
            Catalog::default()
        })))
    }

    /// Waits for the shard's claim. No kind has the empty name.
    async fn await_claim(&self, owned: OwnedShard) -> Result<Held, Error> {
        self.hold(owned, &RecordKey::checked("", b"")?, Access::Read)
            .await
    }

    /// Changes the catalog on its owner, and waits until it is durable.
    async fn amend_catalog<T>(
        &self,
        owned: OwnedShard,
        amend: impl FnOnce(&mut Catalog, &Held) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if owned.shard != SHARD {
            return Err(Error::invalid("this shard does not have the catalog"));
        }
        let failed = |_: Reset| self.unavailable();
        let held = self.hold(owned, &CATALOG_KEY, Access::Lock).await?;
        let old = Catalog::of(&held.read(self).map_err(failed)??.content)?;
        let mut catalog = old.clone();
        let result = amend(&mut catalog, &held)?;
        if catalog != old {
            self.check_not_suspended()?;
            held.step(|shard, hold| shard.store_catalog(hold, &catalog))
                .map_err(failed)?;
        }
        let durable = held.sync();
        drop(held);
        if catalog.revision != old.revision {
            self.node().indexes.wake();
        }
        durable.await.map_err(failed).map(|()| result)
    }

    /// A suspended store would reject the commit, and that would reset the shard.
    fn check_not_suspended(&self) -> Result<(), Error> {
        match self.custody.is_suspended() {
            true => Err(Error::suspended()),
            false => Ok(()),
        }
    }

    pub(super) async fn serve_index(
        self: &Arc<Self>,
        owned: OwnedShard,
        call: IndexCall,
    ) -> Result<Bytes, Error> {
        self.check_indexes()?;
        Ok(match call {
            IndexCall::Find(find) => encode(&self.find(owned, &find).await?),
            IndexCall::Declare(id, version) => {
                if self.has_explicit_terms(owned, &id).await? {
                    return Err(Error::invalid(format!(
                        "{id} has terms that were set one by one, so it cannot have a version; use another name, or delete them with `funk state drop-index`"
                    )));
                }
                self.amend_catalog(owned, |catalog, _| catalog.declare(&id, version))
                    .await?;
                Bytes::new()
            }
            IndexCall::Drop(id) => {
                let is_explicit = self.has_explicit_terms(owned, &id).await?;
                let dropped = self.amend_catalog(owned, |catalog, _| {
                    if is_explicit {
                        catalog.drop_explicit(&id);
                    }
                    Ok(catalog.drop_index(&id))
                });
                encode(&dropped.await?)
            }
            IndexCall::Status => encode(&self.index_statuses(owned).await?),
            IndexCall::Visit { id, revision, from } => {
                encode(&self.visit_page(owned, &id, revision, from).await?)
            }
            IndexCall::Derive(id, key) => {
                self.derive_marked(owned, &id, &key).await?;
                Bytes::new()
            }
        })
    }

    async fn call_index<T: DeserializeOwned>(
        &self,
        shard: ShardId,
        call: IndexCall,
    ) -> Result<T, Error> {
        let request = Request::shard(shard, Call::Index(call).encode());
        let request = request.service(SERVICE).idempotent().deadline(CALL_TIMEOUT);
        let answer = self.cluster()?.call(request).await;
        let answer =
            answer.map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()))?;
        postcard::from_bytes(&decode_response(answer.body)?)
            .map_err(|_| Error::invalid("the owner's response cannot be read"))
    }

    /// The node's task.
    pub(super) async fn maintain_indexes(self: Arc<Self>) {
        for (kind, indexer) in &self.kinds.indexers {
            for (name, version) in &indexer.versions {
                self.want_index(IndexId::new(kind, name), *version);
            }
        }
        let (declare, build) = (self.declare_wanted(), self.drive_passes());
        futures_util::future::join3(declare, build, self.resolve_marks()).await;
    }

    async fn declare_wanted(&self) {
        let (node, mut backoff) = (self.node(), MIN_BACKOFF);
        loop {
            let Some((id, version)) = lock(&node.indexes.wanted).pop_first() else {
                node.indexes.has_wanted.notified().await;
                continue;
            };
            let declared = self.declare(&id, version).await;
            match declared {
                Ok(()) => {
                    backoff = MIN_BACKOFF;
                    continue;
                }
                Err(error) if error.is_retryable() || error.may_be_executed() => {
                    self.want_index(id, version);
                    backoff = (backoff * 2).min(build::SCAN_INTERVAL);
                }
                Err(error) => {
                    tracing::error!(node = %node.name, %error, "{id} cannot be declared");
                    backoff = MAX_BACKOFF;
                }
            }
            node.environment.sleep(backoff).await;
        }
    }
}
