//! The snapshots that backups read (rule O5).

use std::sync::Arc;

use bytes::Bytes;
use funk::Cluster;
use funk::internal::lock;

use super::Operations;
use crate::engine::custody::{ControlRecord, Mode, decode};
use crate::mutants::{Mutant, mutated};
use crate::shell::custody::{Backup, RESTORING};
use crate::store::control::{Position, Row, SHARD, Snapshot};
use crate::types::error::{Code, Error, ErrorKind};
use crate::types::limits::MAX_COMMIT_BYTES;
use crate::wire::Origin;

/// Each holds a connection, or keeps the log store from reusing the space of replaced rows. A further one ends the one that was used longest ago.
const MAX_BACKUPS: usize = 2;

impl Operations {
    pub(super) async fn begin_backup(&self, cluster: &Cluster, id: u64) -> Result<Origin, Error> {
        let control = self.gateway.control()?;
        let checked = self
            .custody
            .admitted_record()
            .await?
            .record
            .unwrap_or_default();
        let snapshot: Arc<dyn Snapshot> = self.ask_store(control.snapshot()).await?.into();
        let first = self
            .ask_store(snapshot.page((SHARD, Bytes::new()), 1))
            .await?
            .pop();
        let record: ControlRecord = first
            .and_then(|(_, row)| decode(&row.value?))
            .unwrap_or_default();
        if record.mode.is_restoring() {
            return Err(Error::invalid(RESTORING));
        }
        if record.id != checked.id {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "the store has just been replaced",
            ));
        }
        let mut backups = lock(&self.custody.backups);
        backups.sort_by_key(|backup| std::cmp::Reverse(backup.used_at));
        backups.truncate(MAX_BACKUPS - 1);
        backups.push(Backup {
            id,
            snapshot,
            pages: Arc::default(),
            used_at: cluster.environment().now(),
        });
        let suspension = match record.mode {
            Mode::Suspended(suspension) => Some(suspension),
            _ => None,
        };
        Ok(Origin {
            cluster: cluster.name().to_string(),
            shards: cluster.shard_map().shards(),
            taken_ms: self.node.now_ms(),
            suspension,
        })
    }

    /// No rows: the backup is complete. Without a position it is closed.
    pub(super) async fn read_backup(
        &self,
        id: u64,
        after: Option<Position>,
        bytes: usize,
    ) -> Result<Vec<Row>, Error> {
        let Some(after) = after else {
            lock(&self.custody.backups).retain(|backup| backup.id != id);
            return Ok(Vec::new());
        };
        let backup = lock(&self.custody.backups)
            .iter_mut()
            .find(|backup| backup.id == id)
            .map(|backup| {
                backup.used_at = self.node.environment().now();
                (backup.snapshot.clone(), backup.pages.clone())
            });
        let (mut snapshot, pages) = backup.ok_or_else(|| Error::coded(Code::SnapshotLost))?;
        if mutated(Mutant::BackupWithoutSnapshot) {
            snapshot = self
                .ask_store(self.gateway.control()?.snapshot())
                .await?
                .into();
        }
        let page = pages.read(&*snapshot, after, bytes.clamp(1, MAX_COMMIT_BYTES));
        self.ask_store(page).await
    }
}
