//! Listings and indexes: rules X2 to X7 of `docs/internals/indexes.md`.
//!
//! | module | job |
//! | --- | --- |
//! | this one | the calls about indexes, and changes of the catalog |
//! | [`query`] | answers queries, and reports the state of each index |
//! | [`build`] | the tasks of the catalog's owner, which drive passes and find marks |
//! | [`visit`] | what they ask of an entity's owner |
//! | [`audit`] | notices a function that has changed without a new version |
//! | [`rollback`] | returns an index to an older version |
//! | [`problems`] | the condition of indexes that fail |

mod audit;
mod build;
mod problems;
mod query;
mod rollback;
mod visit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::OwnedShard;
use funk::internal::lock;
use funk::time::Time;
use tokio::sync::{Notify, Semaphore};

use super::Shell;
use super::custody::Custody;
use super::declarations::Declarations;
use super::gateway::Gateway;
use super::node::Node;
use super::records::Records;
use super::records::locking::Held;
use super::registry::Registry;
use super::shards::Shards;
use crate::engine::{Access, Reset};
use crate::format::index::{CATALOG_KEY, Catalog, IndexId, SHARD};
use crate::types::error::Error;
use crate::wire::encode;
use crate::wire::index::IndexCall;

/// Leaves most connections to a database for commits and loads.
const MAX_RUNNING_READS: usize = 3;
/// The records that the passes of a node visit at once, in all its shards together.
const MAX_RUNNING_VISITS: usize = 128;

pub(crate) struct Indexes {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    custody: Arc<Custody>,
    records: Arc<Records>,
    declarations: Arc<Declarations>,
    kinds: Arc<Registry>,
    shell: Arc<Shell>,
    has_passes: Notify,
    has_marks: Notify,
    has_audits: Notify,
    /// The indexes that have answered on this node since their last audit.
    queried: Mutex<BTreeSet<IndexId>>,
    /// Permits for the requests of queries to the store.
    reads: Semaphore,
    visits: Semaphore,
    /// Permits to ask the proxy's program for terms.
    posts: Semaphore,
    /// The last failure of each index, on the catalog's owner.
    errors: Mutex<BTreeMap<IndexId, (String, Time)>>,
    problem: Mutex<Option<String>>,
    /// When this node has last raised the revision of the catalog.
    revised_at: Mutex<Option<Time>>,
    /// When this node has last asked the others which version of an index they have.
    asked_for_versions: Mutex<BTreeMap<IndexId, Time>>,
}

impl Indexes {
    pub(super) fn new(shell: &Arc<Shell>) -> Self {
        let settings = &shell.node.settings;
        Self {
            node: shell.node.clone(),
            gateway: shell.gateway.clone(),
            shards: shell.shards.clone(),
            custody: shell.custody.clone(),
            records: shell.records.clone(),
            declarations: shell.declarations.clone(),
            kinds: shell.kinds.clone(),
            shell: shell.clone(),
            has_passes: Notify::new(),
            has_marks: Notify::new(),
            has_audits: Notify::new(),
            queried: Mutex::default(),
            reads: Semaphore::new(MAX_RUNNING_READS),
            visits: Semaphore::new(MAX_RUNNING_VISITS),
            posts: Semaphore::new(settings.timer_concurrency.clamp(1, Semaphore::MAX_PERMITS)),
            errors: Mutex::default(),
            problem: Mutex::default(),
            revised_at: Mutex::default(),
            asked_for_versions: Mutex::default(),
        }
    }

    /// Starts the tasks of the catalog's owner. They sleep in a cluster without indexes.
    pub(super) fn wake_tasks(&self) {
        self.has_passes.notify_one();
        self.has_marks.notify_one();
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
        let failed = |_: Reset| self.custody.unavailable();
        let held = self.records.hold(owned, &CATALOG_KEY, Access::Lock).await?;
        let old = Catalog::of(
            &held
                .read(&self.records)
                .map_err(|abort| self.records.error_of(abort))?
                .content,
        )?;
        let mut catalog = old.clone();
        let result = amend(&mut catalog, &held)?;
        if catalog != old {
            self.custody.check_not_suspended()?;
            held.step(|shard, hold| shard.store_state(hold, Some(catalog.to_state())))
                .map_err(failed)?;
        }
        let durable = held.sync();
        drop(held);
        if catalog.revision != old.revision {
            *lock(&self.revised_at) = Some(self.node.now().lease);
            self.wake_tasks();
        }
        durable.await.map_err(failed).map(|()| result)
    }

    pub(super) async fn serve_index(
        &self,
        owned: OwnedShard,
        call: IndexCall,
    ) -> Result<Bytes, Error> {
        self.gateway.check_indexes()?;
        Ok(match call {
            IndexCall::Find(find) => encode(&self.find(owned, &find).await?),
            IndexCall::Declare(id, version) => {
                if self.has_explicit_terms(owned, &id).await? {
                    return Err(Error::invalid(format!(
                        "{id} has terms that were set one by one, so it cannot have a version; use another name, or delete them with `funk state drop-index KIND NAME`"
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
            IndexCall::ProgramVersion(id) => encode(&self.program_version(&id)),
            IndexCall::Revert { id, newer, older } => {
                self.check_settled()?;
                self.amend_catalog(owned, |catalog, _| catalog.revert(&id, newer, older))
                    .await?;
                Bytes::new()
            }
            IndexCall::Skipped(id, from) => {
                id.check()?;
                self.records.barrier().await?;
                encode(
                    &self
                        .skipped_entities(&id, &from, query::RECORDS_PER_LOAD)
                        .await?,
                )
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

    /// The node's task.
    pub(super) async fn maintain_indexes(self: Arc<Self>) {
        for (kind, indexer) in &self.kinds.indexers {
            for (name, version) in &indexer.versions {
                self.declarations
                    .want_index(IndexId::new(kind, name), *version);
            }
        }
        let (declare, build) = (self.declarations.declare_wanted(), self.drive_passes());
        let (resolve, survey) = (self.resolve_marks(), self.survey_problems());
        futures_util::future::join5(declare, build, resolve, survey, self.audit_indexes()).await;
    }
}
