//! One check of the store, and changes of its control record. The decisions are those of [`Tenancy`].

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use funk::health::Effect;
use funk::internal::lock;
use funk::time::Time;
use funk::{Cluster, MemberState, NodeId, ShardId};

use super::{CONDITION, Custody, Standing, TAG};
use crate::engine::custody::{
    ControlRecord, Decision, FOREIGN, Found, Holder, Mandate, Owner, StoreId, Tenancy, decode,
    encode,
};
use crate::format::feed::control::{READER_PREFIX, SETTING_KEY};
use crate::mutants::{Mutant, mutated};
use crate::store::control::{Control, KEY, Row, SHARD, START, Swap};
use crate::store::{Change, Fence, StoreError};
use crate::types::error::{Error, ErrorKind};
use crate::wire::Mark;

pub(super) const ROLLED_BACK: &str = "the store has lost acknowledged changes: it has gone back in time, and is now served as it is; \
                                      unless you have restored it, use synchronous replication";
const AWAITS_RESTORE: &str = "the store is empty, and this node waits for `funk state restore`; only if there is nothing to restore, run `funk state init`";
/// The key of the [`Owner`]. Earlier releases ignore it.
const OWNER_KEY: Bytes = Bytes::from_static(b"\xff\x06");
/// How long a new owner tries to learn whether an obstacle still exists, before it takes its shards.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);
/// Checks around claims come more often than the lease needs.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Checker {
    tenancy: Tenancy,
    /// Whether this node's copy of the register has been current at some time.
    knows_register: bool,
    /// Whether the store was opened, and has not failed since.
    is_open: bool,
    /// Whether the last check has failed or timed out.
    has_failed: bool,
    /// The store that this node has used.
    used: Option<StoreId>,
    renewed_at: Option<Time>,
    has_released: bool,
}

fn failure(error: impl ToString) -> StoreError {
    StoreError::NotApplied(error.to_string())
}

fn unreadable() -> StoreError {
    failure("the record of which cluster uses which store has an unknown format; upgrade this node")
}

/// Only operators get this error, so it may quote the database.
pub(super) fn for_operator(error: StoreError) -> Error {
    Error::new(ErrorKind::Unavailable, error.to_string())
}

fn holder(cluster: &Cluster) -> Result<Holder, StoreError> {
    let id = cluster
        .cluster_id()
        .ok_or_else(|| failure("the node has not joined a cluster"))?;
    Ok(Holder {
        cluster: id.0,
        node: cluster.node_id().clone(),
        boot: cluster.instance().boot.0,
    })
}

fn lease(holder: &Holder, at_ms: Option<u64>) -> Change {
    Change::new(
        [KEY, encode(holder)].concat().into(),
        at_ms.map(|at_ms| encode(&at_ms)),
        None,
    )
}

fn owner_row(me: &Holder, name: Option<&str>) -> Row {
    let owner = name.map(|name| Owner {
        cluster: me.cluster,
        name: name.to_owned(),
    });
    (
        SHARD,
        Change::new(OWNER_KEY, owner.as_ref().map(encode), None),
    )
}

/// The other nodes that hold a lease, with the id of their database.
fn peers(cluster: &Cluster) -> Vec<(NodeId, u64)> {
    let members = cluster.members().into_iter();
    let others = members
        .filter(|member| member.state == MemberState::Alive && member.node != *cluster.node_id());
    others
        .filter_map(|member| Some((member.node.clone(), member.tags.get(TAG)?.parse().ok()?)))
        .collect()
}

/// `committed` are fences that the store must have reached.
pub(super) async fn read(
    control: &dyn Control,
    committed: &[(ShardId, Fence)],
) -> Result<Found, StoreError> {
    let shards: Vec<_> = committed.iter().map(|(shard, _)| *shard).collect();
    let inspection = control.inspect(&shards).await?;
    let lacks_commit = inspection
        .fences
        .iter()
        .zip(committed)
        .any(|(stored, (_, acknowledged))| stored < acknowledged);
    let mut found = Found {
        now_ms: inspection.now_ms,
        lacks_commit,
        ..Found::default()
    };
    let mut feed = None;
    for (key, value) in inspection.rows {
        match key.strip_prefix(&KEY[..]) {
            _ if key == SETTING_KEY => feed = Some(decode(&value).ok_or_else(unreadable)?),
            _ if key == OWNER_KEY => found.owner = decode(&value),
            _ if key.starts_with(READER_PREFIX) => found.has_readers = true,
            Some([]) => found.record = Some(decode(&value).ok_or_else(unreadable)?),
            holder => found
                .leases
                .extend(holder.and_then(decode).zip(decode(&value))),
        }
    }
    if let Some(record) = &mut found.record {
        record.feed = feed;
    }
    Ok(found)
}

/// Replaces the record if it is still the one that was found.
pub(super) fn replacement(found: &Found, new: &mut ControlRecord) -> Swap {
    new.revision += u64::from(found.record.as_ref() != Some(new));
    let has_new_feed = found.record.as_ref().and_then(|old| old.feed) != new.feed;
    let feed = has_new_feed.then(|| {
        (
            SHARD,
            Change::new(SETTING_KEY, new.feed.as_ref().map(encode), None),
        )
    });
    Swap {
        key: KEY,
        old: found.record.as_ref().map(encode),
        new: encode(new),
        rows: Vec::from_iter(feed),
    }
}

impl Custody {
    /// The store that the cluster has recorded, or else has evidently used.
    pub(super) async fn remembered(
        &self,
        cluster: &Cluster,
    ) -> Result<Option<StoreId>, StoreError> {
        match cluster
            .register()
            .filter(|register| !register.value.is_empty())
        {
            Some(register) => decode(&register.value).map(Some).ok_or_else(unreadable),
            None => Ok(self
                .gateway
                .replica()
                .positions(START, 1)
                .await?
                .pop()
                .map(|_| StoreId::Log)),
        }
    }

    /// Brings the node's [`Standing`] up to date. `reopens`: a request to the store has failed. Cancel safe.
    pub(crate) async fn check(&self, reopens: bool) -> Result<(), StoreError> {
        // Rule V3. Every claim and every operation begins with a check.
        if let Ok(cluster) = self.node.cluster() {
            cluster.await_spoken_version().await;
        }
        let mut checker = self.checker.lock().await;
        checker.is_open &= !reopens;
        self.check_with(&mut checker).await
    }

    /// Rule O9: a new owner must not reject requests because of a restore or a suspension that has ended since its last check.
    pub(crate) async fn confirm_obstacle(&self) {
        if self.obstacle().is_some() && !mutated(Mutant::ActsOnReplayedRecord) {
            let check = async {
                self.gateway.barrier().await?;
                self.check(false).await
            };
            let environment = self.node.environment();
            environment.timeout(CONFIRMATION_TIMEOUT, check).await;
        }
    }

    /// Checks, with a current copy of the log, unless the node has seen this change already. Returns whether it has seen it then.
    pub(super) async fn catch_up(&self, mark: Mark) -> Result<bool, StoreError> {
        let has_seen = || matches!(&*self.standing.borrow(), Standing::Admitted(store, record) if *store == mark.store && record.revision >= mark.revision);
        let mut checker = self.checker.lock().await;
        if !has_seen() {
            checker.knows_register = false;
            self.gateway.refresh().await?;
            self.check_with(&mut checker).await?;
        }
        Ok(has_seen())
    }

    async fn check_with(&self, checker: &mut Checker) -> Result<(), StoreError> {
        let cluster = self.node.cluster().map_err(failure)?;
        if checker.has_released {
            return Err(failure("the node has left"));
        }
        if !checker.knows_register {
            cluster
                .swap_register(0, Bytes::new())
                .await
                .map_err(failure)?;
            checker.knows_register = true;
        }
        if std::mem::replace(&mut checker.has_failed, true) {
            checker.tenancy.failed(cluster.environment().now());
        }
        // Rule O9: only the log store has a copy that can be outdated.
        let mut is_current =
            !self.gateway.fails_with_cluster() || mutated(Mutant::ActsOnReplayedRecord);
        // Each further round follows a change by this node or another.
        let standing = loop {
            let standing = self.examine(checker, &cluster).await?;
            match (
                standing,
                cluster
                    .register()
                    .filter(|register| register.value.is_empty()),
            ) {
                (Some(Standing::Admitted(store, _)), Some(register)) => cluster
                    .swap_register(register.revision, encode(&store))
                    .await
                    .map_err(failure)?,
                (Some(standing), _)
                    if !is_current
                        && standing.pause().is_some()
                        && standing.pause() != self.standing.borrow().pause() =>
                {
                    self.gateway.barrier().await?;
                    is_current = true;
                }
                (Some(standing), _) => break standing,
                (None, _) => {}
            }
        };
        checker.has_failed = false;
        if let Standing::Admitted(store, _) = standing {
            checker.used = Some(store);
        }
        self.publish(standing);
        Ok(())
    }

    /// `None`: examine it again.
    async fn examine(
        &self,
        checker: &mut Checker,
        cluster: &Cluster,
    ) -> Result<Option<Standing>, StoreError> {
        // They matter only until this node has joined them.
        let peers = if self.standing.borrow().record().is_some() {
            Vec::new()
        } else {
            peers(cluster)
        };
        let expected = self
            .remembered(cluster)
            .await?
            .or(checker.used)
            .or(peers.first().map(|(_, id)| StoreId::Database(*id)));
        let expected = expected.filter(|_| !mutated(Mutant::StoreNotRemembered));
        let own = self.gateway.store_id(&ControlRecord::default());
        if let Some(reason) = expected.and_then(|expected| self.gateway.mismatch(expected)) {
            return Ok(Some(Standing::Rejected(reason)));
        }
        if !checker.is_open {
            let opened = self.gateway.open(cluster, expected.is_none()).await;
            if let Err(error) = &opened
                && self.gateway.fails_with_cluster()
            {
                // The log waits for a rollout, which must not wait for the log.
                self.publish(Standing::Unchecked);
                cluster.set_condition(CONDITION, Effect::Warning, Some(error.to_string()));
            }
            opened?;
            if self.gateway.store.control().is_none() {
                self.gateway.store.list(ShardId(0), b"", 1).await?;
            }
            checker.is_open = true;
        }
        let Some(control) = self.gateway.store.control() else {
            return Ok(Some(Standing::Admitted(own, ControlRecord::default())));
        };
        let committed = Vec::from_iter(lock(&self.committed).clone());
        let found = read(control, &committed).await?;
        self.has_readers.store(found.has_readers, SeqCst);
        if self.node.settings.awaits_restore
            && expected.is_none()
            && found.record.is_none()
            && control.positions(START, 1).await?.is_empty()
        {
            return Ok(Some(Standing::Rejected(AWAITS_RESTORE.to_owned())));
        }
        let mut record = found.record.clone().unwrap_or_default();
        let expected = match expected {
            _ if !self.gateway.needs_tenancy() => return Ok(Some(Standing::Admitted(own, record))),
            Some(StoreId::Database(id)) => Some(id),
            _ => None,
        };
        let peers: Vec<_> = peers
            .into_iter()
            .filter(|(_, id)| Some(*id) == expected)
            .map(|(node, _)| node)
            .collect();
        let (me, now) = (holder(cluster)?, cluster.environment().now());
        let owner = self.node.settings.store_owner.as_deref();
        let mandate = Mandate::Settings(owner);
        match checker
            .tenancy
            .decide(&me, mandate, expected, &peers, &found, now)
        {
            Decision::Reject(reason) => return Ok(Some(Standing::Rejected(reason))),
            Decision::Use => {
                let is_recent = checker
                    .renewed_at
                    .is_some_and(|at| now.since(at) < MIN_RENEWAL_INTERVAL);
                if !(is_recent && checker.tenancy.has_lease()) {
                    // A node replaces another name only at its start, so nodes that disagree during a rollout do not take turns.
                    let stored = found.owner_name();
                    let is_due =
                        stored != owner && (stored.is_none() || !checker.tenancy.has_lease());
                    let row = is_due.then(|| owner_row(&me, owner));
                    let Some(at_ms) = renew(control, &me, &found, row).await? else {
                        return Ok(None);
                    };
                    checker.tenancy.renewed(&record, at_ms);
                    checker.renewed_at = Some(now);
                    lock(&self.committed)
                        .retain(|shard, fence| committed.binary_search(&(*shard, *fence)).is_err());
                }
                return Ok(Some(Standing::Admitted(
                    StoreId::Database(record.id),
                    record,
                )));
            }
            Decision::TakeOver => drop(self.occupy(cluster, control, &found, record).await?),
            Decision::RolledBack => {
                tracing::error!(node = %me.node, "{ROLLED_BACK}");
                *lock(&self.rolled_back_at) = Some(now);
                self.shards.discard_caches();
                // For nodes that have cached a lost change without having written it.
                record.generation = cluster.environment().next_seed();
                if control.swap(replacement(&found, &mut record)).await? {
                    checker.tenancy.forget_lease();
                    lock(&self.committed).clear();
                }
            }
        }
        Ok(None)
    }

    /// Stores `record`, and takes the database over unless this cluster has it. `None` if another change came first.
    async fn occupy(
        &self,
        cluster: &Cluster,
        control: &dyn Control,
        found: &Found,
        mut record: ControlRecord,
    ) -> Result<Option<ControlRecord>, StoreError> {
        let (me, mut rows) = (holder(cluster)?, Vec::new());
        if self.gateway.needs_tenancy() && record.cluster != me.cluster {
            let map = cluster.shard_map();
            let shards: Vec<_> = (0..map.shards()).map(ShardId).collect();
            let highest = control
                .inspect(&shards)
                .await?
                .fences
                .into_iter()
                .max()
                .unwrap_or_default();
            let lowest = shards
                .iter()
                .map(|shard| map.epoch(*shard))
                .min()
                .unwrap_or_default();
            record.take_over(
                me.cluster,
                lowest.0,
                highest.epoch.0,
                cluster.environment().next_seed(),
            );
            rows.push((SHARD, lease(&me, Some(found.now_ms))));
            rows.push(owner_row(&me, self.node.settings.store_owner.as_deref()));
        }
        let follows_other = !rows.is_empty() && found.record.is_some();
        let is_applied = control
            .swap(Swap {
                rows,
                ..replacement(found, &mut record)
            })
            .await?;
        if is_applied && follows_other {
            tracing::warn!(node = %me.node, "took the database over from a cluster that has stopped using it");
        }
        Ok(is_applied.then_some(record))
    }

    /// Rule O2: only `use-store` is an order to take another cluster's database.
    pub(super) fn check_not_foreign(
        &self,
        cluster: &Cluster,
        record: &ControlRecord,
    ) -> Result<(), Error> {
        let is_foreign = self.gateway.needs_tenancy()
            && record.takeovers > 0
            && record.cluster != holder(cluster).map_err(for_operator)?.cluster;
        match is_foreign {
            true => Err(Error::invalid(FOREIGN)),
            false => Ok(()),
        }
    }

    /// Rule O1: makes this node's store the cluster's, with the control record that `edit` leaves. It must have been opened.
    pub(super) async fn adopt(
        &self,
        edit: impl Fn(&mut ControlRecord),
    ) -> Result<Mark, StoreError> {
        let cluster = self.node.cluster().map_err(failure)?;
        let (mut checker, mut record) = (self.checker.lock().await, ControlRecord::default());
        if let Some(control) = self.gateway.store.control() {
            let (found, now) = (read(control, &[]).await?, cluster.environment().now());
            if let Decision::Reject(reason) = Tenancy::default().decide(
                &holder(&cluster)?,
                Mandate::Order,
                None,
                &[],
                &found,
                now,
            ) {
                return Err(failure(reason));
            }
            record = found.record.clone().unwrap_or_default();
            edit(&mut record);
            let occupied = self.occupy(&cluster, control, &found, record).await?;
            record = occupied
                .ok_or_else(|| failure("another operation has changed the store meanwhile"))?;
        }
        let value = encode(&self.gateway.store_id(&record));
        while let Some(register) = cluster
            .register()
            .filter(|register| register.value != value)
        {
            cluster
                .swap_register(register.revision, value.clone())
                .await
                .map_err(failure)?;
        }
        self.check_with(&mut checker).await?;
        Ok(self.mark(&cluster, &record))
    }

    /// Changes the control record of the store that this node has been admitted to.
    pub(crate) async fn amend(
        &self,
        edit: impl Fn(&mut ControlRecord) -> Result<(), Error>,
    ) -> Result<Mark, Error> {
        let cluster = self.node.cluster()?;
        let control = self.gateway.control()?;
        loop {
            let found = self.admitted_record().await?;
            let mut record = found.record.clone().unwrap_or_default();
            edit(&mut record)?;
            if self
                .gateway
                .request(control.swap(replacement(&found, &mut record)))
                .await
                .map_err(for_operator)?
            {
                return Ok(self.mark(&cluster, &record));
            }
        }
    }

    /// The current record, if the store is this cluster's.
    pub(crate) async fn admitted_record(&self) -> Result<Found, Error> {
        let check = async {
            self.gateway.open_and_refresh().await?;
            self.check(false).await
        };
        self.gateway.request(check).await.map_err(for_operator)?;
        let standing = self.standing.borrow().clone();
        match standing {
            Standing::Admitted(_, record) => Ok(Found {
                record: Some(record).filter(|record| record.revision > 0),
                ..Found::default()
            }),
            _ => Err(Error::invalid(
                standing.closure().unwrap_or("the store is not open yet"),
            )),
        }
    }

    fn mark(&self, cluster: &Cluster, record: &ControlRecord) -> Mark {
        Mark {
            store: self.gateway.store_id(record),
            revision: record.revision,
            generation: record.generation,
            shards: cluster.shard_map().shards(),
        }
    }

    /// Rule O2: once all nodes have done this, a successor need not wait.
    pub(super) async fn release_lease(&self, cluster: &Cluster) {
        let mut checker = self.checker.lock().await;
        checker.has_released = true;
        if let (true, Some(control), Ok(me)) = (
            checker.tenancy.has_lease(),
            self.gateway.store.control(),
            holder(cluster),
        ) && let Ok(found) = read(control, &[]).await
            && let Some(mut record) = found.record.clone()
        {
            _ = control
                .swap(Swap {
                    rows: vec![(SHARD, lease(&me, None))],
                    ..replacement(&found, &mut record)
                })
                .await;
        }
    }

    /// Whether the control record that came with a load is that of the store which this node has checked.
    pub(crate) fn is_checked_store(&self, value: Option<Bytes>) -> bool {
        let identity = |record: &ControlRecord| (record.id, record.generation);
        let loaded = value.and_then(|value| decode(&value));
        loaded.is_some_and(|loaded| {
            Some(identity(&loaded)) == self.standing.borrow().record().map(identity)
        })
    }
}

/// Returns the time that it has written, unless the lease has changed meanwhile. The times of one lease always grow.
async fn renew(
    control: &dyn Control,
    me: &Holder,
    found: &Found,
    further: Option<Row>,
) -> Result<Option<u64>, StoreError> {
    let old = found.leases.get(me);
    let at_ms = found.now_ms.max(old.map_or(1, |old| old + 1));
    let rows = found
        .obsolete(me)
        .map(|holder| (SHARD, lease(holder, None)))
        .chain(further)
        .collect();
    let swap = Swap {
        key: lease(me, None).key,
        old: old.map(encode),
        new: encode(&at_ms),
        rows,
    };
    Ok(control.swap(swap).await?.then_some(at_ms))
}
