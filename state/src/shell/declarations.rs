//! [`Declarations`]: declares indexes at the owner of the catalog, and makes shards follow the catalog (rule X3).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::internal::{Backoff, lock};
use funk::time::Time;
use funk::{Request, ShardId};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use super::custody::Custody;
use super::gateway::{Gateway, catalog_of, one_row};
use super::node::Node;
use super::records::Records;
use super::records::locking::Held;
use crate::format::index::{CATALOG_KEY, IndexId, SHARD};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_DECLARED_INDEXES;
use crate::wire::index::IndexCall;
use crate::wire::{Call, SERVICE, decode_response};

/// Outlasts a handler that holds an entity's lock, or derives its terms, for as long as it may by default.
const CALL_TIMEOUT: Duration = Duration::from_secs(35);
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(50);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The longest backoff after an error that a retry can overcome.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// For so long after a use, the proxy's program is assumed to have that version of an index (rule X6).
const USE_DURATION: Duration = Duration::from_secs(30);

pub(crate) struct Declarations {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    custody: Arc<Custody>,
    records: Arc<Records>,
    /// The versions that this node has yet to declare.
    wanted: Mutex<BTreeMap<IndexId, u32>>,
    has_wanted: Notify,
    /// The highest version of each index that the proxy's program has used lately, and when it last did.
    used: Mutex<BTreeMap<IndexId, (u32, Time)>>,
}

impl Declarations {
    pub(super) fn new(
        node: &Arc<Node>,
        gateway: &Arc<Gateway>,
        custody: &Arc<Custody>,
        records: &Arc<Records>,
    ) -> Self {
        Self {
            node: node.clone(),
            gateway: gateway.clone(),
            custody: custody.clone(),
            records: records.clone(),
            wanted: Mutex::default(),
            has_wanted: Notify::new(),
            used: Mutex::default(),
        }
    }

    pub(crate) fn note_use(&self, id: &IndexId, version: u32) {
        let now = self.node.now().lease;
        let mut used = lock(&self.used);
        match used.get_mut(id) {
            Some((highest, at)) if *highest > version && now.since(*at) < USE_DURATION => {}
            Some(latest) => *latest = (version, now),
            None => {
                used.retain(|_, (_, at)| now.since(*at) < USE_DURATION);
                if used.len() < 2 * MAX_DECLARED_INDEXES {
                    used.insert(id.clone(), (version, now));
                }
            }
        }
    }

    pub(super) fn used_version(&self, id: &IndexId) -> Option<u32> {
        let (version, at) = *lock(&self.used).get(id)?;
        (self.node.now().lease.since(at) < USE_DURATION).then_some(version)
    }

    /// Has an index declared in the background.
    pub(super) fn want_index(&self, id: IndexId, version: u32) {
        let mut wanted = lock(&self.wanted);
        if wanted.len() < MAX_DECLARED_INDEXES {
            let highest = wanted.entry(id).or_default();
            *highest = version.max(*highest);
            self.has_wanted.notify_one();
        }
    }

    /// Declares an index, and waits until that is durable.
    pub(super) async fn declare(&self, id: &IndexId, version: u32) -> Result<(), Error> {
        self.gateway.check_indexes()?;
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
        if self.gateway.check_indexes().is_err() {
            self.want_index(id, version);
            return Ok(());
        }
        self.declare(&id, version).await?;
        self.records.barrier().await?;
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
            self.records.barrier().await?;
            self.read_catalog(held).await?;
        }
        Ok(is_free())
    }

    /// Makes a shard follow the stored catalog, unless it has a newer one.
    pub(super) async fn read_catalog(&self, held: &Held) -> Result<(), Error> {
        let catalog = catalog_of(
            &self
                .records
                .scan_unfenced(&one_row(SHARD, CATALOG_KEY.0))
                .await?,
        )?;
        held.step(|shard, hold| shard.adopt(hold, catalog))
            .map_err(|_| self.custody.unavailable())
    }

    pub(super) async fn call_index<T: DeserializeOwned>(
        &self,
        shard: ShardId,
        call: IndexCall,
    ) -> Result<T, Error> {
        let request = Request::shard(shard, Call::Index(call).encode());
        let request = request.service(SERVICE).idempotent().deadline(CALL_TIMEOUT);
        let answer = self.node.cluster()?.call(request).await;
        let answer =
            answer.map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()))?;
        postcard::from_bytes(&decode_response(answer.body)?)
            .map_err(|_| Error::invalid("the owner's response cannot be read"))
    }

    pub(super) async fn declare_wanted(&self) {
        let node = &self.node;
        let mut backoff = MIN_BACKOFF;
        loop {
            let Some((id, version)) = lock(&self.wanted).pop_first() else {
                self.has_wanted.notified().await;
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
                    backoff = Backoff::new(MIN_BACKOFF, MAX_RETRY_INTERVAL).after(backoff);
                }
                Err(error) => {
                    tracing::error!(node = %node.name(), %error, "{id} cannot be declared");
                    backoff = MAX_BACKOFF;
                }
            }
            node.environment().sleep(backoff).await;
        }
    }
}
