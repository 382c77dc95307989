//! How full the store is.

use funk::ShardId;

use funk::{Cluster, NodeId};

use super::Gateway;
use crate::engine::ReplyBudget;
use crate::engine::schedule::Id;
use crate::format::key_type::KeyType;
use crate::format::keys::prefixed;
use crate::format::record::RecordKey;
use crate::shell::node::metrics::LogUsage;
use crate::store::batch::BackupSize;
use crate::store::log::LogStore;
use crate::store::log::members::{self, Stage};
use crate::store::{Scan, Store, StoreError};
use crate::types::error::{Error, ErrorKind};

const NEARLY_FULL_PERCENT: u64 = 80;

fn unavailable(error: StoreError) -> Error {
    Error::new(ErrorKind::Unavailable, error.to_string())
}

impl Gateway {
    /// The size of the log store. All figures are 0 with another store.
    pub(crate) fn log_usage(&self) -> LogUsage {
        let usage = self.log.as_ref().map(|log| LogUsage {
            bytes: log.bytes(),
            limit_bytes: log.limit_bytes(),
            reply_bytes: log.reply_bytes().0,
        });
        usage.unwrap_or_default()
    }

    pub(crate) fn reply_budget(&self, is_store_full: bool) -> ReplyBudget {
        match self.log.as_ref().map(LogStore::reply_bytes) {
            Some((used, budget)) => ReplyBudget::of(used, budget),
            None if is_store_full => ReplyBudget::Spent,
            None => ReplyBudget::Ample,
        }
    }

    /// Fails if a backup of this size cannot be restored.
    pub(crate) async fn check_room(
        &self,
        cluster: &Cluster,
        size: BackupSize,
    ) -> Result<(), Error> {
        match &self.log {
            Some(log) => log.check_room(cluster, size).await,
            None => Ok(()),
        }
    }

    /// After a move to another store, the nodes' files may still hold deleted entities.
    fn check_has_copies(&self) -> Result<(), Error> {
        match self.log.is_none() && self.replica.is_unused() {
            true => Err(Error::invalid(
                "the entities are not in the log store, so the nodes have nothing to compact; in PostgreSQL, run VACUUM FULL",
            )),
            false => Ok(()),
        }
    }

    /// The nodes whose files a compaction must rewrite.
    pub(crate) async fn replicas(&self, cluster: &Cluster) -> Result<Vec<NodeId>, Error> {
        self.check_has_copies()?;
        let nodes = self.replica.nodes_with_copy(cluster).await;
        nodes.map_err(unavailable)
    }

    /// Takes a former member off that list. Returns whether it was there.
    pub(crate) async fn forget_replica(
        &self,
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<bool, Error> {
        self.check_has_copies()?;
        if cluster.raft_members().contains(node) {
            return Err(Error::invalid(format!(
                "{node} is still a member; if it is gone for good, run `funk ctl remove {node}` first"
            )));
        }
        let forgotten = self.replica.forget_former_member(cluster, node).await;
        forgotten.map_err(unavailable)
    }

    /// Begins or continues the compaction of one of these nodes.
    pub(crate) async fn compact(
        &self,
        cluster: &Cluster,
        node: &NodeId,
        id: u64,
    ) -> Result<Stage, Error> {
        self.check_has_copies()?;
        members::compact(cluster, node, id).await
    }

    /// Fails if a node's disk is too full for more rows.
    pub(crate) fn check_members_have_room(&self) -> Result<(), Error> {
        self.log
            .as_ref()
            .map_or(Ok(()), LogStore::check_members_have_room)
    }

    /// The warning for a store that is full or nearly full.
    pub(crate) fn lack_of_space(&self) -> Option<String> {
        let Some(log) = &self.log else {
            return self
                .store
                .is_full()
                .then(|| "the store of the entities is full".to_owned());
        };
        let percent = log.bytes() * 100 / log.limit_bytes().max(1);
        let near_limit = (percent >= NEARLY_FULL_PERCENT).then(|| {
            format!("the store of the entities is {percent} % full, and `funk state usage` shows of what; delete that, raise its limit, or move to PostgreSQL")
        });
        log.shortage().or(near_limit)
    }

    /// The scan during an import. The rows that it replaces must be swept meanwhile, or the log store would have to hold both versions.
    pub(crate) async fn find_garbage(
        &self,
        shards: &[ShardId],
        limit: usize,
    ) -> Option<Vec<(u64, Id)>> {
        let Some(log) = &self.log else {
            return Some(Vec::new());
        };
        let garbage = prefixed(vec![KeyType::Garbage as u8].into());
        let scans: Vec<_> = shards
            .iter()
            .map(|shard| Scan::new(*shard, garbage.clone(), limit).keys_only())
            .collect();
        let found = shards.iter().zip(log.scan(&scans).await.ok()?);
        let ids = found.flat_map(|(shard, scanned)| {
            let keys = scanned.rows.into_iter();
            keys.map(|(key, _)| (0, (*shard, RecordKey(key))))
        });
        Some(ids.take(limit).collect())
    }
}
