//! Stores the latest snapshot, in memory or in a file. The file is durable before the entries that it covers may be purged.

use std::io;

use super::{Contents, Durable, Stores};
use crate::raft::format;
use crate::raft::snapshot::{SnapshotData, Unsaved};
use crate::raft::types::{SnapshotMeta, snapshot_number};
use crate::runtime::Environment;
use crate::types::sync::lock;
use crate::wal::snapshot_file;

/// A snapshot and its metadata.
#[derive(Clone, Debug)]
pub(in crate::raft) struct SavedSnapshot {
    pub(in crate::raft) meta: SnapshotMeta,
    pub(in crate::raft) data: SnapshotData,
}

impl Contents {
    /// Returns the previous snapshot, which takes too long to free under the lock.
    fn keep(&mut self, snapshot: SavedSnapshot) -> Option<SavedSnapshot> {
        self.covered = self.appended;
        self.snapshot.replace(snapshot)
    }
}

impl Stores {
    /// The latest snapshot. A durable store reads its bytes from disk on demand.
    pub(in crate::raft) fn snapshot(&self) -> Option<SavedSnapshot> {
        self.contents().snapshot.clone()
    }

    /// Replaces the snapshot, unless a newer one was installed while this one was built. It is durable on return.
    pub(in crate::raft) async fn save_snapshot(&self, snapshot: SavedSnapshot) -> io::Result<()> {
        self.store_snapshot(snapshot.meta, snapshot.data.into(), false)
            .await
    }

    /// Like [`save_snapshot`](Self::save_snapshot). If `replaces`, it also replaces a snapshot that ends with the same entry.
    pub(in crate::raft) async fn store_snapshot(
        &self,
        meta: SnapshotMeta,
        unsaved: Unsaved,
        replaces: bool,
    ) -> io::Result<()> {
        let (environment, stores) = (Environment::current(), self.clone());
        let panicked = || Err(io::Error::other("writing a snapshot panicked"));
        let Some(durable) = self.durable.clone() else {
            let job = move || stores.buffer_snapshot(meta, unsaved, replaces);
            return environment.blocking(job).await.unwrap_or_else(panicked);
        };
        // Earlier changes of the log must be durable before the snapshot is.
        self.flush(&durable, None).await?;
        let delay = durable.journal.files.delay();
        if !delay.is_zero() {
            environment.sleep(delay).await;
        }
        let journal = durable.journal.clone();
        let job = move || stores.write_snapshot(&durable, meta, unsaved, replaces);
        let written = environment.blocking(job).await.unwrap_or_else(panicked);
        written.map_err(|error| journal.fail(&error).error())
    }

    fn buffer_snapshot(
        &self,
        meta: SnapshotMeta,
        unsaved: Unsaved,
        replaces: bool,
    ) -> io::Result<()> {
        let data = unsaved.into_memory()?;
        let mut contents = self.contents();
        if replaces || !contents.holds_snapshot(&meta) {
            let _previous = contents.keep(SavedSnapshot { meta, data });
            drop(contents);
        }
        Ok(())
    }

    fn write_snapshot(
        &self,
        durable: &Durable,
        meta: SnapshotMeta,
        unsaved: Unsaved,
        replaces: bool,
    ) -> io::Result<()> {
        let journal = &durable.journal;
        let _alone = lock(&journal.snapshots);
        journal.check()?;
        // At startup openraft installs the snapshot that was just read from disk. Do not write it again.
        if !replaces && self.contents().holds_snapshot(&meta) {
            return Ok(());
        }
        let description = format::encode_meta(&meta).map_err(io::Error::other)?;
        let number = snapshot_number(&meta);
        let (files, len) = (&journal.files, unsaved.len());
        snapshot_file::write(&**files, durable.store, number, &description, len, |out| {
            unsaved.write_to(out)
        })?;
        let written = snapshot_file::open(&**files, durable.store, number);
        let written = written.map_err(|fault| io::Error::from(fault.at(&**files)))?;
        let data = SnapshotData::stored(files.clone(), written);
        let previous = self.contents().keep(SavedSnapshot { meta, data });
        if let Some(previous) = previous {
            previous.data.retire(&journal.cleaner);
        }
        Ok(())
    }
}
