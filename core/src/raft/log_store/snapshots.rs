//! Stores the latest snapshot, in memory or in a file. The file is durable before the entries that it covers may be purged.

use std::io;

use super::{Contents, Durable, Stores, lock};
use crate::raft::format;
use crate::raft::snapshot::SnapshotData;
use crate::raft::types::{SnapshotMeta, snapshot_number};
use crate::runtime::Environment;
use crate::wal::snapshot_file;

/// A snapshot and its metadata.
#[derive(Clone, Debug)]
pub(in crate::raft) struct SavedSnapshot {
    pub(in crate::raft) meta: SnapshotMeta,
    pub(in crate::raft) data: SnapshotData,
}

impl Contents {
    fn keep(&mut self, snapshot: SavedSnapshot) {
        self.snapshot = Some(snapshot);
        self.covered = self.appended;
    }
}

impl Stores {
    /// The latest snapshot. A durable store reads its bytes from disk on demand.
    pub(in crate::raft) fn snapshot(&self) -> Option<SavedSnapshot> {
        self.contents().snapshot.clone()
    }

    /// Replaces the snapshot, unless a newer one was installed while this one was built. It is durable on return.
    pub(in crate::raft) async fn save_snapshot(&self, snapshot: SavedSnapshot) -> io::Result<()> {
        self.store_snapshot(snapshot, false).await
    }

    /// Like [`save_snapshot`](Self::save_snapshot), but also replaces a snapshot that ends with the same entry.
    pub(in crate::raft) async fn replace_snapshot(
        &self,
        snapshot: SavedSnapshot,
    ) -> io::Result<()> {
        self.store_snapshot(snapshot, true).await
    }

    async fn store_snapshot(&self, snapshot: SavedSnapshot, replaces: bool) -> io::Result<()> {
        let Some(durable) = self.durable.clone() else {
            let mut contents = self.contents();
            if replaces || !contents.holds_snapshot(&snapshot.meta) {
                contents.keep(snapshot);
            }
            return Ok(());
        };
        // Earlier changes of the log must be durable before the snapshot is.
        self.flush(&durable, None).await?;
        let environment = Environment::current();
        let delay = durable.journal.files.delay();
        if !delay.is_zero() {
            environment.sleep(delay).await;
        }
        let (stores, journal) = (self.clone(), durable.journal.clone());
        let job = move || stores.write_snapshot(&durable, snapshot, replaces);
        let written = environment.blocking(job).await;
        let written =
            written.unwrap_or_else(|| Err(io::Error::other("writing a snapshot panicked")));
        written.map_err(|error| journal.fail(&error).error())
    }

    fn write_snapshot(
        &self,
        durable: &Durable,
        snapshot: SavedSnapshot,
        replaces: bool,
    ) -> io::Result<()> {
        let journal = &durable.journal;
        let _alone = lock(&journal.snapshots);
        journal.check()?;
        // At startup openraft installs the snapshot that was just read from disk. Do not write it again.
        if !replaces && self.contents().holds_snapshot(&snapshot.meta) {
            return Ok(());
        }
        let SavedSnapshot { meta, data } = snapshot;
        let description = format::encode_meta(&meta).map_err(io::Error::other)?;
        let number = snapshot_number(&meta);
        let (files, pieces) = (&journal.files, data.pieces()?);
        snapshot_file::write(&**files, durable.store, number, &description, &pieces)?;
        let written = snapshot_file::open(&**files, durable.store, number);
        let written = written.map_err(|fault| io::Error::from(fault.at(&**files)))?;
        let data = SnapshotData::stored(files.clone(), written);
        self.contents().keep(SavedSnapshot { meta, data });
        Ok(())
    }
}
