//! Keeps a node from serving state that is not the cluster's, and carries out operations on the whole store (`docs/internals/entities.md`).
//!
//! | module | job |
//! | --- | --- |
//! | this one | the node's [`Standing`], and the task that keeps it current |
//! | [`check`] | one check of the store, and changes of its control record |
//! | [`feed`] | whether commits are recorded, and in which timeline |
//! | [`operations`] | suspensions, backups and restores |

mod backup;
mod check;
pub(crate) mod feed;
pub(super) mod operations;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::health::Effect;
use funk::internal::lock;
use funk::time::Time;
use funk::{Cluster, Role, ShardId};
use tokio::sync::{self, watch};

use super::gateway::Gateway;
use super::node::Node;
use super::shards::Shards;
use crate::engine::Reset;
use crate::engine::custody::{ControlRecord, Mode, StoreId};
use crate::engine::schedule::Input;
use crate::mutants::{Mutant, mutated};
use crate::store::Fence;
use crate::store::control::{self, Snapshot};
use crate::types::error::{Error, ErrorKind};

/// The name of the condition, which a node has from its start.
pub(crate) const CONDITION: &str = "store";
/// Names the database in which a node holds a lease.
const TAG: &str = "funk.store";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(20);
/// How long a node that stops tries to release its lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// When the timers resume after an import has stopped renewing its pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the status shows a rollback, and a commit that has failed.
const ROLLBACK_WARNING: Duration = Duration::from_secs(3_600);
const COMMIT_WARNING: Duration = Duration::from_secs(30);

const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(150);

const RESTORING: &str =
    "a backup is being restored; if `funk state restore` was interrupted, run it again";
const SUSPENDED: &str = "an operator has suspended all changes, until `funk state resume`";
const PAUSED: &str = "timers are paused while `funk state import` runs";

/// The result of the last check that has reached the store.
#[derive(Clone, PartialEq, Default)]
pub(super) enum Standing {
    #[default]
    Unchecked,
    Rejected(String),
    Admitted(StoreId, ControlRecord),
}

impl Standing {
    pub(super) fn record(&self) -> Option<&ControlRecord> {
        match self {
            Self::Admitted(_, record) => Some(record),
            _ => None,
        }
    }

    /// Why nothing is served.
    pub(super) fn closure(&self) -> Option<&str> {
        match self {
            Self::Rejected(reason) => Some(reason),
            Self::Admitted(_, record)
                if record.mode.is_restoring() && !mutated(Mutant::ServesPartialRestore) =>
            {
                Some(RESTORING)
            }
            _ => None,
        }
    }

    /// Why an operator has stopped the timers.
    pub(super) fn pause(&self) -> Option<&'static str> {
        let record = self.record()?;
        match record.mode {
            Mode::Active => {
                (!record.pauses.is_empty() && !mutated(Mutant::TimersIgnorePause)).then_some(PAUSED)
            }
            Mode::Suspended(_) => Some(SUSPENDED),
            _ => Some(RESTORING),
        }
    }

    /// Whether running jobs and sweeps are cancelled too. An import leaves them alone (rule O7).
    pub(super) fn halts_all(&self) -> bool {
        self.record()
            .is_some_and(|record| record.mode != Mode::Active)
    }

    /// What is cached stays valid for as long as this does not change.
    fn cache_key(&self) -> Option<(StoreId, u64)> {
        match self {
            Self::Admitted(store, record) if self.closure().is_none() => {
                Some((*store, record.generation))
            }
            _ => None,
        }
    }
}

/// The snapshot that a running backup reads.
struct Backup {
    id: u64,
    snapshot: Arc<dyn Snapshot>,
    pages: Arc<backup::Pages>,
    used_at: Time,
}

pub(crate) struct Custody {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    pub(super) standing: watch::Sender<Standing>,
    /// A copy for requests.
    is_suspended: AtomicBool,
    /// A copy for commits. It stays while the store is rejected, because a last batch may still reach it.
    is_recording: AtomicBool,
    /// Whether the last check has found a position of the feed. So a cluster without any makes no request for them.
    has_readers: AtomicBool,
    /// Held during a commit, and shared by running timers, so that an operation can wait for them (rule O4).
    pub(super) committing: sync::Mutex<()>,
    pub(super) firing: sync::RwLock<()>,
    /// The same for jobs and sweeps.
    pub(super) working: sync::RwLock<()>,
    /// The fences after the commits since the last renewal of the lease (rule O3).
    pub(super) committed: Mutex<BTreeMap<ShardId, Fence>>,
    /// When the last commit has failed and why, unless one has succeeded since.
    pub(super) commit_failure: Mutex<Option<(Time, String)>>,
    checker: sync::Mutex<check::Checker>,
    rolled_back_at: Mutex<Option<Time>>,
    backups: Mutex<Vec<Backup>>,
}

impl Custody {
    pub(super) fn new(node: Arc<Node>, gateway: Arc<Gateway>, shards: Arc<Shards>) -> Self {
        Self {
            node,
            gateway,
            shards,
            standing: Default::default(),
            is_suspended: Default::default(),
            is_recording: Default::default(),
            has_readers: Default::default(),
            committing: Default::default(),
            firing: Default::default(),
            working: Default::default(),
            committed: Default::default(),
            commit_failure: Default::default(),
            checker: Default::default(),
            rolled_back_at: Default::default(),
            backups: Default::default(),
        }
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.is_suspended.load(SeqCst)
    }

    /// Whether the store may be read. An external one may lack its tables before the first check, or be another cluster's.
    pub(super) fn may_read(&self) -> bool {
        self.gateway.reads_locally() || self.standing.borrow().record().is_some()
    }

    /// What the store adds to this cluster's epochs (rule O2).
    pub(super) fn epoch_offset(&self) -> u64 {
        self.standing
            .borrow()
            .record()
            .map_or(0, |record| record.epoch_offset)
    }

    pub(super) async fn until(&self, condition: fn(&Standing) -> bool) {
        drop(self.standing.subscribe().wait_for(condition).await);
    }

    /// Waits for the end of an import's pause. Returns whether there was one.
    pub(super) async fn outlast_import(&self) -> bool {
        let is_paused = self.standing.borrow().pause() == Some(PAUSED);
        self.until(|standing| standing.pause() != Some(PAUSED))
            .await;
        is_paused
    }

    /// The error for a request that an operator or a wrong store holds up.
    pub(super) fn obstacle(&self) -> Option<Error> {
        let standing = self.standing.borrow();
        let reason = standing.closure().or(standing.pause())?;
        Some(Error::new(
            ErrorKind::Unavailable,
            format!("retry later: {reason}"),
        ))
    }

    /// Why requests should not wait for the store: it is not served, or has been failing for long.
    pub(super) fn outage(&self) -> Option<String> {
        let closure = self.standing.borrow().closure().map(str::to_owned);
        closure.or_else(|| {
            self.gateway
                .health()
                .outage(self.node.environment().now())
                .map(str::to_owned)
        })
    }

    pub(crate) fn unavailable(&self) -> Error {
        if let Some(error) = self.obstacle() {
            return error;
        }
        let reason = self.gateway.reason_for_clients();
        let message = format!("the store is unavailable, retry later: {reason}");
        Error::new(ErrorKind::Unavailable, message).discarded()
    }

    /// Whether a change has a chance to be committed now.
    #[cfg(feature = "http")]
    pub(crate) fn is_available(&self) -> bool {
        self.outage().is_none() && self.check_writable().is_ok()
    }

    /// The error for a request that does not run again after a reset.
    pub(crate) fn after_reset(&self, reset: Reset) -> Error {
        match reset.is_in_doubt {
            true => self.unavailable().after_doubt(),
            false => self.unavailable(),
        }
    }

    /// A suspended store would reject the commit, and that would reset the shard.
    pub(super) fn check_not_suspended(&self) -> Result<(), Error> {
        match self.is_suspended() {
            true => Err(Error::suspended()),
            false => Ok(()),
        }
    }

    /// Only under the lock of the checker, so that no claim completes in between.
    fn publish(&self, new: Standing) {
        debug_assert!(
            self.checker.try_lock().is_err(),
            "O2: the standing has changed outside a check"
        );
        let old = self.standing.borrow().clone();
        let node = self.node.name();
        if old == new {
            return;
        }
        let is_suspended = new
            .record()
            .is_some_and(|record| matches!(record.mode, Mode::Suspended(_)));
        self.is_suspended.store(is_suspended, SeqCst);
        if let Some(record) = new.record() {
            self.is_recording.store(
                record.feed.is_some_and(|feed| feed.retention_bytes > 0),
                SeqCst,
            );
        }
        self.standing.send_replace(new.clone());
        if old != Standing::Unchecked && old.cache_key() != new.cache_key() {
            self.shards.discard_caches();
        }
        match (&new, old.closure().or(old.pause()), new.pause()) {
            (Standing::Rejected(reason), ..) => {
                tracing::error!(%node, "entities are not served: {reason}")
            }
            (_, before, Some(pause)) if before != Some(pause) => tracing::warn!(%node, "{pause}"),
            (_, Some(_), None) => {
                tracing::info!(%node, "entities and their timers are served");
                self.shards.schedule(Input::DueAt(0));
            }
            _ => {}
        }
        self.report_conditions();
    }

    #[cfg(feature = "http")]
    pub(crate) fn check_writable(&self) -> Result<(), Error> {
        let is_closed = self.is_suspended() || self.standing.borrow().closure().is_some();
        is_closed
            .then(|| self.obstacle())
            .flatten()
            .map_or(Ok(()), Err)
    }

    fn report_conditions(&self) {
        let Ok(cluster) = self.node.cluster() else {
            return;
        };
        let standing = self.standing.borrow().clone();
        let now = self.node.environment().now();
        // The log fails on all nodes alike, and the library has its own conditions for that.
        let failure = |error: Option<&str>| {
            Some(format!(
                "the store of the entities is unavailable: {}",
                error.filter(|_| !self.gateway.fails_with_cluster())?
            ))
        };
        match &standing {
            Standing::Rejected(reason) => {
                cluster.set_condition(CONDITION, Effect::NotReady, Some(reason.clone()))
            }
            // Such a node still forwards requests, and serves those that need no state.
            Standing::Admitted(..) => cluster.set_condition(
                CONDITION,
                Effect::NoShards,
                failure(self.gateway.health().outage(now)),
            ),
            Standing::Unchecked => failure(self.gateway.health().reason()).is_some_and(|reason| {
                cluster.set_condition(CONDITION, Effect::NotReady, Some(reason))
            }),
        };
        cluster.set_condition(
            "suspended",
            Effect::Warning,
            standing.pause().map(str::to_owned),
        );
        let rollback = lock(&self.rolled_back_at).filter(|at| now.since(*at) < ROLLBACK_WARNING);
        cluster.set_condition(
            "store-rolled-back",
            Effect::Warning,
            rollback.map(|_| check::ROLLED_BACK.to_owned()),
        );
        let commit = lock(&self.commit_failure)
            .clone()
            .filter(|(at, _)| now.since(*at) < COMMIT_WARNING);
        cluster.set_condition(
            "commits",
            Effect::Warning,
            commit.map(|(_, error)| format!("the last commit of entities has failed: {error}")),
        );
    }

    /// Rule M26: whether this node can use an external store now. The check renews the node's lease, which is a write.
    async fn probe_store(&self) -> bool {
        let probe = async {
            self.check(false).await?;
            if self.standing.borrow().closure().is_some() {
                return Ok(false);
            }
            let row = [(control::SHARD, control::KEY)];
            self.gateway.store.load(&row).await.map(|_| true)
        };
        !self.gateway.fails_with_cluster() && matches!(self.gateway.request(probe).await, Ok(true))
    }

    pub(super) async fn keep_custody(self: Arc<Self>) {
        if let Ok(cluster) = self.node.cluster() {
            let custody = Arc::downgrade(&self);
            cluster.set_store_probe(move || {
                let custody = custody.upgrade();
                Box::pin(async move {
                    match custody {
                        Some(custody) => custody.probe_store().await,
                        None => false,
                    }
                })
            });
            cluster
                .finish_before_stop(async {
                    tokio::select! {
                        biased;
                        () = cluster.departed() => {}
                        () = self.check_periodically(&cluster) => {}
                    }
                    cluster
                        .environment()
                        .timeout(RELEASE_TIMEOUT, self.release_lease(&cluster))
                        .await;
                })
                .await;
        }
        // The node's stop ends this task.
        std::future::pending().await
    }

    async fn check_periodically(&self, cluster: &Cluster) {
        let environment = self.node.environment();
        let mut events = cluster.events();
        while cluster.shard_map().shards() == 0 && cluster.role() != Role::NonMember {
            if let Some(None) = environment.timeout(CHECK_INTERVAL, events.next()).await {
                return;
            }
        }
        drop(events);
        if cluster.role() == Role::NonMember {
            cluster.set_condition(CONDITION, Effect::NotReady, None);
            return;
        }
        let (mut interval, mut tag, mut pauses) =
            (MIN_BACKOFF, None, (BTreeMap::new(), environment.now()));
        loop {
            // Only a check that asks the store says anything about its health.
            let is_healthy = self.gateway.health().reason().is_none()
                && self.standing.borrow().record().is_some();
            let checked = match self.gateway.fails_with_cluster()
                || (self.gateway.store.control().is_none() && is_healthy)
            {
                true => self.check(false).await,
                false => self.gateway.request(self.check(!is_healthy)).await,
            };
            self.report_conditions();
            self.expire_backups();
            let (standing, now) = (self.standing.borrow().clone(), environment.now());
            let database = match standing {
                Standing::Admitted(StoreId::Database(id), _)
                    if self.gateway.health().outage(now).is_none() =>
                {
                    Some(id.to_string())
                }
                _ => None,
            };
            if database != tag && cluster.set_tag(TAG, database.as_deref()).await.is_ok() {
                tag = database;
            }
            match standing.record() {
                Some(record) if record.pauses != pauses.0 => pauses = (record.pauses.clone(), now),
                Some(record)
                    if !record.pauses.is_empty() && now.since(pauses.1) >= PAUSE_TIMEOUT =>
                {
                    let expire = |record: &mut ControlRecord| {
                        record
                            .pauses
                            .retain(|import, renewals| pauses.0.get(import) != Some(renewals));
                        Ok(())
                    };
                    _ = self.amend(expire).await;
                }
                _ => {}
            }
            interval = if checked.is_ok() && standing.record().is_some() {
                CHECK_INTERVAL
            } else {
                (interval * 2).min(CHECK_INTERVAL)
            };
            environment.sleep(interval).await;
        }
    }

    fn expire_backups(&self) {
        let now = self.node.environment().now();
        lock(&self.backups).retain(|backup| now.since(backup.used_at) < BACKUP_IDLE_TIMEOUT);
    }
}
