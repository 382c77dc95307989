//! Exports a running member's store to a data directory, for recovery when a majority is lost and no node has one.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::RaftHandle;
use super::durable::{self, Owner};
use crate::types::ids::ClusterName;
use crate::wal::disk::{Disk, LOCK_FILE};
use crate::wal::files::Files;
use crate::wal::volume::Volume;
use crate::wal::{self, StorageError};

impl RaftHandle {
    /// Writes a copy of the store as an ordinary data directory. Like any backup, it may be stale by the time it is used.
    pub(crate) async fn save(&self, cluster: &ClusterName, dir: &Path) -> Result<(), StorageError> {
        let owner = Owner {
            cluster: cluster.clone(),
            node: self.0.me.node.clone(),
        };
        let (store, stores, path) = (self.0.me.store, self.0.stores.clone(), dir.to_owned());
        let transfers = self.0.transfers.clone();
        let job = move || {
            let files: Arc<dyn Files> = Arc::new(Disk::create(&path)?);
            let others = files.list()?;
            if others.iter().any(|name| name != LOCK_FILE) {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "the directory is not empty: name another one",
                ));
            }
            let _lock = wal::lock(&*files).map_err(io::Error::other)?;
            if stores.last().is_none() {
                return Err(io::Error::other("this node has no log yet"));
            }
            // The entities must be neither older than the snapshot nor newer than the log (rules D1 and D4).
            let (export, image) = loop {
                let covered = stores.snapshot().map(|kept| kept.meta);
                let export = transfers
                    .as_ref()
                    .and_then(|own| own.checkpoints.state.export());
                let image = stores.image()?;
                if image.snapshot.as_ref().map(|(meta, _)| meta) == covered.as_ref() {
                    break (export, image);
                }
            };
            if let Some(export) = export {
                export(&Volume::offline(files.clone()))?;
            }
            durable::write(&files, &owner.identity(store), image).map(|_| ())
        };
        let saved = self.0.environment.blocking(job).await;
        let saved = saved.unwrap_or_else(|| Err(io::Error::other("its writer panicked")));
        saved.map_err(StorageError::io("save", dir))
    }
}
