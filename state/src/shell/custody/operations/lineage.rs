//! The list of restores that a store has had (rule A13).

use bytes::Bytes;
use funk::Cluster;

use super::{Operations, superseded};
use crate::engine::custody::{ControlRecord, Mode, decode, encode};
use crate::shell::custody::check::replacement;
use crate::store::Change;
use crate::store::control::SHARD;
use crate::types::error::{Error, ErrorKind};
use crate::wire::Mark;
use crate::wire::lineage::{Lineage, Restore, Service, Source};

/// In the control shard, which no restore deletes and no backup has. Earlier releases ignore this key.
const KEY: Bytes = Bytes::from_static(b"\xff\x11");

impl Operations {
    pub(super) async fn source(&self, cluster: &Cluster) -> Result<Source, Error> {
        let not_joined = || Error::new(ErrorKind::Unavailable, "the node has not joined a cluster");
        Ok(Source {
            cluster: cluster.cluster_id().ok_or_else(not_joined)?,
            store: self
                .ask_store(self.gateway.control()?.fingerprint())
                .await?,
        })
    }

    pub(super) async fn restores(&self) -> Result<Vec<Restore>, Error> {
        let control = self.gateway.control()?;
        let inspect = async {
            self.gateway.refresh().await?;
            control.inspect(&[]).await
        };
        let rows = self.ask_store(inspect).await?.rows;
        let Some((_, value)) = rows.iter().find(|(key, _)| *key == KEY) else {
            return Ok(Vec::new());
        };
        decode(value).ok_or_else(|| {
            Error::invalid("the list of restores has an unknown format; upgrade this node")
        })
    }

    pub(super) async fn lineage(
        &self,
        cluster: &Cluster,
        prepares: bool,
    ) -> Result<Lineage, Error> {
        self.gateway.control()?;
        if prepares {
            self.open_or_create(cluster).await?;
        }
        // Read before the mode, which changes together with it.
        let restores = self.restores().await?;
        let service = match self.custody.admitted_record().await {
            Ok(found) => match found.record.unwrap_or_default().mode {
                Mode::Active => Service::Running,
                Mode::Suspended(_) => Service::Suspended,
                Mode::Closing | Mode::Clearing | Mode::Loading => Service::Closed,
            },
            Err(error) if error.kind() == ErrorKind::Invalid => Service::Closed,
            Err(error) => return Err(error),
        };
        Ok(Lineage {
            source: self.source(cluster).await?,
            service,
            restores,
        })
    }

    /// Adds a restore to the list and edits the control record, in one atomic step. It does neither if the list has that restore.
    pub(super) async fn record(
        &self,
        mut restore: Restore,
        edit: impl Fn(&mut ControlRecord) -> Result<(), Error>,
    ) -> Result<(), Error> {
        restore.finished_ms = self.node.now_ms();
        // A new database has no fingerprint before its first claim, so the caller could not know it.
        restore.target = self.source(&self.node.cluster()?).await?;
        loop {
            let found = self.custody.admitted_record().await?;
            let mut restores = self.restores().await?;
            if restores.iter().any(|other| other.id == restore.id) {
                return Ok(());
            }
            restore.add_to(&mut restores);
            let mut record = found.record.clone().unwrap_or_default();
            edit(&mut record)?;
            // Makes a concurrent change of the list fail.
            record.revision += 1;
            let mut swap = replacement(&found, &mut record);
            let list = Change::new(KEY, Some(encode(&restores)), None);
            swap.rows.push((SHARD, list));
            if self.ask_store(self.gateway.control()?.swap(swap)).await? {
                return Ok(());
            }
        }
    }

    /// Opens the store after the restore whose generation is its id.
    pub(super) async fn finish_recorded(
        &self,
        restore: Restore,
        mode: Mode,
    ) -> Result<Mark, Error> {
        let open = |record: &mut ControlRecord| {
            if (record.generation, record.mode) != (restore.id, Mode::Loading) {
                return Err(superseded());
            }
            record.mode = mode;
            Ok(())
        };
        self.record(restore, open).await?;
        // The present record includes that change.
        self.custody.amend(|_| Ok(())).await
    }
}
