//! An owner's side of the operations on the whole store: rules O4 to O7. Each step can be repeated.

mod lineage;
mod snapshots;

use std::sync::Arc;

use bytes::Bytes;
use funk::{Cluster, ShardId};

use super::check::{for_operator, read, replacement};
use super::{Custody, RESTORING};
use crate::engine::custody::{ControlRecord, Found, Mode, StoreId};
use crate::format::index::CATALOG_KEY;
use crate::format::record::shard_of;
use crate::mutants::{Mutant, mutated};
use crate::shell::gateway::Gateway;
use crate::shell::node::Node;
use crate::shell::shards::Shards;
use crate::store::control::{Control, Row, START, Swap};
use crate::store::{Change, StoreError};
use crate::types::error::{Code, Error, ErrorKind};
use crate::wire::{Begin, Mark, Operation, Origin, encode};

/// So many of the longest keys fit one entry of the log.
const KEYS_PER_DELETION: usize = 512;
const DELETIONS_PER_CALL: usize = 32;

fn superseded() -> Error {
    Error::invalid("another operation has interrupted this restore; run it again")
}

fn overtaken() -> Error {
    Error::invalid(
        "another restore has ended meanwhile, so this one has changed nothing; run it again",
    )
}

/// Carries out an operator's calls that concern the whole store.
pub(crate) struct Operations {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    custody: Arc<Custody>,
}

impl Operations {
    pub(crate) fn new(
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

    async fn ask_store<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, Error> {
        self.gateway.request(request).await.map_err(for_operator)
    }

    pub(crate) async fn operate(
        &self,
        cluster: &Cluster,
        shard: ShardId,
        operation: Operation,
    ) -> Result<Bytes, Error> {
        let random = cluster.environment().next_seed();
        let set_mode = |new: Mode| {
            self.custody.amend(move |record| {
                record.mode = match (record.mode, new) {
                    (old @ Mode::Suspended(_), Mode::Suspended(_)) => old,
                    (Mode::Clearing | Mode::Loading, _) => return Err(Error::invalid(RESTORING)),
                    _ => new,
                };
                Ok(())
            })
        };
        let mark = match operation {
            Operation::Await(mark) => return self.comply(shard, mark).await.map(|()| Bytes::new()),
            Operation::Suspend => set_mode(Mode::Suspended(random)).await,
            Operation::Resume => set_mode(Mode::Active).await,
            Operation::PauseTimers { id, renewals } => {
                self.custody
                    .amend(|record| match record.pauses.insert(id, renewals) {
                        None if renewals > 0 => Err(Error::invalid(
                            "the pause of the timers has expired, so some may have fired",
                        )),
                        _ => Ok(()),
                    })
                    .await
            }
            Operation::PauseAlone { id } => {
                self.custody
                    .amend(|record| {
                        if record.pauses.keys().any(|other| *other != id) {
                            let message = "another import is running; wait until it has ended";
                            return Err(Error::new(ErrorKind::Overloaded, message));
                        }
                        record.pauses.insert(id, 0);
                        Ok(())
                    })
                    .await
            }
            Operation::ResumeTimers { id } => {
                self.custody
                    .amend(|record| {
                        record.pauses.remove(&id);
                        Ok(())
                    })
                    .await
            }
            Operation::UseStore => {
                self.open_or_create(cluster).await?;
                self.ask_store(self.custody.adopt(|record| record.generation = random))
                    .await
            }
            Operation::Init => return Ok(encode(&self.init(cluster).await?)),
            Operation::BeginBackup => {
                let origin = self.begin_backup(cluster, random).await?;
                return Ok(encode(&(random, origin, self.source(cluster).await?)));
            }
            Operation::ReadBackup { id, after, bytes } => {
                return Ok(encode(&self.read_backup(id, after, bytes).await?));
            }
            Operation::BeginRestore {
                origin, replaces, ..
            } => {
                let begun = self.begin_restore(cluster, &origin, replaces, Begin::Always, random);
                return Ok(encode(&begun.await?));
            }
            Operation::BeginAfter {
                last,
                origin,
                replaces,
            } => {
                let begun =
                    self.begin_restore(cluster, &origin, replaces, Begin::After(last), random);
                return Ok(encode(&begun.await?));
            }
            Operation::Lineage { prepares } => {
                return Ok(encode(&self.lineage(cluster, prepares).await?));
            }
            Operation::Record(restore) => {
                return self
                    .record(restore, |_| Ok(()))
                    .await
                    .map(|()| Bytes::new());
            }
            Operation::FinishRecorded { restore, suspends } => {
                let mode = match suspends {
                    true => Mode::Suspended(restore.id),
                    false => Mode::Active,
                };
                self.finish_recorded(restore, mode).await
            }
            Operation::CheckRoom(size) => {
                return self
                    .gateway
                    .check_room(cluster, size)
                    .await
                    .map(|()| Bytes::new());
            }
            Operation::ListReplicas => {
                return Ok(encode(&(
                    self.gateway.replicas(cluster).await?,
                    cluster.shard_map().shards(),
                )));
            }
            Operation::Compact { node, id } => {
                return Ok(encode(&self.gateway.compact(cluster, &node, id).await?));
            }
            Operation::ForgetReplica(node) => {
                return Ok(encode(&self.gateway.forget_replica(cluster, &node).await?));
            }
            Operation::Clear {
                generation,
                replaces,
            } => return Ok(encode(&self.clear(generation, replaces).await?)),
            Operation::Load { generation, rows } => {
                return self
                    .load_rows(cluster, generation, rows)
                    .await
                    .map(|()| Bytes::new());
            }
            Operation::FinishRestore { generation } => {
                self.advance(generation, Mode::Loading, Mode::Active).await
            }
            Operation::RequireSections | Operation::FinishSuspended(None) => {
                return Ok(Bytes::new());
            }
            Operation::FinishSuspended(Some(generation)) => {
                let mode = match mutated(Mutant::RestoreIgnoresSuspension) {
                    true => Mode::Active,
                    false => Mode::Suspended(generation),
                };
                self.advance(generation, Mode::Loading, mode).await
            }
            Operation::FreeLog(origin) => {
                let replaced = match self.gateway.unused_replica() {
                    Some(replica) if self.custody.admitted_record().await.is_ok() => Some(replica),
                    _ => None,
                };
                let deleted = match replaced.zip(self.log_of(&origin).await?) {
                    Some((replica, found)) => match self.delete_rows(replica, &found).await? {
                        0 => self.ask_store(replica.trim(u64::MAX)).await?.into(),
                        deleted => deleted,
                    },
                    None => 0,
                };
                return Ok(encode(&deleted));
            }
        };
        Ok(encode(&mark?))
    }

    /// Rule O4: returns once nothing can happen in this shard that the marked change forbids.
    async fn comply(&self, shard: ShardId, mark: Mark) -> Result<(), Error> {
        if !self.ask_store(self.custody.catch_up(mark)).await? {
            let reason = self
                .custody
                .standing
                .borrow()
                .closure()
                .unwrap_or("it has another store")
                .to_owned();
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("{} does not follow: {reason}", self.node.name()),
            ));
        }
        if self.custody.standing.borrow().pause().is_some() {
            drop(self.custody.firing.write().await);
        } else if self
            .custody
            .feed_setting()
            .is_none_or(|feed| feed.start.is_some())
        {
            return Ok(());
        }
        if self.custody.standing.borrow().halts_all() {
            drop(self.custody.working.write().await);
        }
        drop(self.custody.committing.lock().await);
        // Settles the commits of former owners, and this node's own whose outcome is unknown. So has any claim that rejects this one.
        if let Some(claim) = self.shards.get(shard)?.step(|shard| shard.pending_claim()) {
            self.ask_store(
                self.gateway
                    .store
                    .claim(&[(shard, claim.offset(self.custody.epoch_offset()))]),
            )
            .await?;
        }
        Ok(())
    }

    async fn open_or_create(&self, cluster: &Cluster) -> Result<(), Error> {
        self.ask_store(self.gateway.open(cluster, true)).await
    }

    async fn init(&self, cluster: &Cluster) -> Result<Option<Mark>, Error> {
        let refusal = match self.custody.admitted_record().await {
            Ok(found)
                if found
                    .record
                    .as_ref()
                    .is_some_and(|record| record.mode.is_restoring()) =>
            {
                return Err(Error::invalid(RESTORING));
            }
            Ok(_) => return Ok(None),
            Err(error) if error.kind() == ErrorKind::Invalid => error,
            Err(error) => return Err(error),
        };
        let control = self.gateway.control()?;
        if self
            .ask_store(self.custody.remembered(cluster))
            .await?
            .is_some()
        {
            return Err(refusal);
        }
        self.open_or_create(cluster).await?;
        if self.ask_store(read(control, &[])).await?.record.is_some()
            || self.has_rows(control).await?
        {
            return Err(refusal);
        }
        // It edits nothing, so a restore that begins meanwhile is not disturbed.
        self.ask_store(self.custody.adopt(|_| {})).await.map(Some)
    }

    /// The catalog does not count, because a program declares its indexes as soon as it starts.
    async fn has_rows(&self, control: &dyn Control) -> Result<bool, Error> {
        let first = self.ask_store(control.positions(START, 2)).await?;
        Ok(first.iter().any(|(_, key)| *key != CATALOG_KEY.0))
    }

    /// The log's control record, if the backup has everything that the log has: it was taken during the suspension that still lasts.
    async fn log_of(&self, origin: &Origin) -> Result<Option<Found>, Error> {
        let found = read(self.gateway.replica(), &[])
            .await
            .map_err(for_operator)?;
        let is_same = found
            .record
            .as_ref()
            .is_some_and(|record| Some(record.mode) == origin.suspension.map(Mode::Suspended));
        Ok(is_same.then_some(found))
    }

    /// Also returns whether nothing has changed since the backup.
    async fn begin_restore(
        &self,
        cluster: &Cluster,
        origin: &Origin,
        replaces: bool,
        begin: Begin,
        random: u64,
    ) -> Result<(Mark, bool), Error> {
        let control = self.gateway.control()?;
        self.open_or_create(cluster).await?;
        let record = self
            .ask_store(read(control, &[]))
            .await?
            .record
            .unwrap_or_default();
        self.custody.check_not_foreign(cluster, &record)?;
        if let Begin::After(last) = begin
            && self.restores().await?.last().map(|restore| restore.id) != last
        {
            return Err(overtaken());
        }
        let remembered = self
            .custody
            .remembered(cluster)
            .await
            .map_err(for_operator)?;
        let is_in_use = remembered == Some(self.gateway.store_id(&record));
        let is_partial =
            |record: &ControlRecord| matches!(record.mode, Mode::Clearing | Mode::Loading);
        let abandons_state = match remembered.filter(|_| !is_in_use) {
            None => false,
            Some(StoreId::Log) => {
                self.log_of(origin).await?.is_none()
                    && self.has_rows(self.gateway.replica()).await?
            }
            Some(_) => true,
        };
        if !replaces && (abandons_state || (!is_partial(&record) && self.has_rows(control).await?))
        {
            return Err(Error::coded(Code::NotEmpty));
        }
        let is_lossless = match remembered {
            Some(StoreId::Log) => self.log_of(origin).await?.is_some(),
            _ => is_in_use && Some(record.mode) == origin.suspension.map(Mode::Suspended),
        };
        let was_loading = record.mode == Mode::Loading && matches!(begin, Begin::After(_));
        let close = |record: &mut ControlRecord| {
            // Another restore has ended since the list was read.
            if was_loading && !record.mode.is_restoring() {
                return;
            }
            record.mode = if is_in_use && !is_partial(record) {
                Mode::Closing
            } else {
                Mode::Clearing
            };
            record.generation = random;
        };
        let mark = self.ask_store(self.custody.adopt(close)).await?;
        if was_loading && mark.generation == record.generation {
            return Err(overtaken());
        }
        Ok((mark, is_lossless))
    }

    async fn advance(&self, generation: u64, from: Mode, to: Mode) -> Result<Mark, Error> {
        self.custody
            .amend(|record| {
                if record.generation != generation || ![from, to].contains(&record.mode) {
                    return Err(superseded());
                }
                record.mode = to;
                Ok(())
            })
            .await
    }

    /// The mode and the record of a restore that is still the current one.
    async fn restoring(&self, generation: u64) -> Result<(Mode, Found), Error> {
        let found = self.custody.admitted_record().await?;
        let record = found
            .record
            .as_ref()
            .filter(|record| record.generation == generation && record.mode.is_restoring());
        Ok((record.ok_or_else(superseded)?.mode, found))
    }

    /// Returns how many rows it has deleted. After 0, the store is ready for the new ones.
    async fn clear(&self, generation: u64, replaces: bool) -> Result<u64, Error> {
        let control = self.gateway.control()?;
        loop {
            match self.restoring(generation).await? {
                // Written between the first check and the owners' compliance.
                (Mode::Closing, _) if !replaces && self.has_rows(control).await? => {
                    self.advance(generation, Mode::Closing, Mode::Active)
                        .await?;
                    return Err(Error::coded(Code::NotEmpty));
                }
                (Mode::Closing, _) => {
                    self.advance(generation, Mode::Closing, Mode::Clearing)
                        .await?
                }
                (Mode::Clearing, found) => match self.delete_rows(control, &found).await? {
                    0 => {
                        self.advance(generation, Mode::Clearing, Mode::Loading)
                            .await?
                    }
                    deleted => return Ok(deleted),
                },
                _ => return Ok(0),
            };
        }
    }

    async fn delete_rows(&self, control: &dyn Control, found: &Found) -> Result<u64, Error> {
        let (mut after, mut deleted) = (START, 0);
        for _ in 0..DELETIONS_PER_CALL {
            let positions = self
                .ask_store(control.positions(after, KEYS_PER_DELETION))
                .await?;
            let Some(last) = positions.last() else { break };
            (after, deleted) = (last.clone(), deleted + positions.len() as u64);
            let rows = positions
                .into_iter()
                .map(|(shard, key)| (shard, Change::new(key, None, None)));
            self.write_rows(control, found, rows.collect()).await?;
        }
        Ok(deleted)
    }

    async fn load_rows(
        &self,
        cluster: &Cluster,
        generation: u64,
        rows: Vec<Change>,
    ) -> Result<(), Error> {
        let (Mode::Loading, found) = self.restoring(generation).await? else {
            return Err(superseded());
        };
        self.gateway.check_members_have_room()?;
        let shards = cluster.shard_map().shards();
        let rows = rows
            .into_iter()
            .map(|row| {
                Change::new(
                    crate::format::keys::restored(row.key),
                    row.value,
                    row.due_ms,
                )
            })
            .map(|row| Some((shard_of(&row.key, shards)?, row)))
            .collect::<Option<_>>();
        let rows = rows.ok_or_else(|| {
            Error::invalid("the backup has records of a newer release; upgrade the nodes")
        })?;
        self.write_rows(self.gateway.control()?, &found, rows).await
    }

    /// Conditional on the control record, so a write that arrives after its phase has no effect.
    async fn write_rows(
        &self,
        control: &dyn Control,
        found: &Found,
        rows: Vec<Row>,
    ) -> Result<(), Error> {
        let swap = Swap {
            rows,
            ..replacement(found, &mut found.record.clone().unwrap_or_default())
        };
        let changed = || {
            Error::new(
                ErrorKind::Unavailable,
                "another operation has changed the store meanwhile",
            )
        };
        self.ask_store(control.swap(swap))
            .await?
            .then_some(())
            .ok_or_else(changed)
    }
}
