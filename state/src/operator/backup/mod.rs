//! Backups of all entities, as `funk state backup` and `funk state restore` write and read them. See `docs/operating/backups.md`.
//!
//! [`EntityClient::backup`] writes one, [`verify`] checks it offline, and [`EntityClient::restore`] loads it. All stream in bounded memory. They
//! read and write on the calling thread.

pub(crate) mod file;
mod renumber;

use std::io::{self, Read, Seek, Write};
use std::time::Duration;

use funk::ShardId;
use funk::runtime::Environment;

use crate::api::client::EntityClient;
use crate::format::record::{Record, RecordKey};
use crate::internal::feed;
use crate::operator::export::decode;
use crate::store::batch::BackupSize;
use crate::store::control::{Row, START};
use crate::store::{Change, disk};
use crate::types::error::{Code, Error, ErrorKind};
use crate::types::limits::MAX_COMMIT_BYTES;
use crate::wire::lineage::Source;
use crate::wire::{Begin, Mark, Operation, Origin};
use file::{Reader, Writer};
use renumber::renumber;

/// The size of the first page. A larger record is sent alone.
const MIN_PAGE_BYTES: usize = 1 << 10;
/// Pages grow until one takes this long.
const PAGE_DURATION: Duration = Duration::from_secs(2);

/// What a backup holds.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// The name of the cluster that it was taken from.
    pub cluster: String,
    /// Its point in time, in milliseconds since 1970.
    pub taken_ms: u64,
    /// Whether changes were suspended then.
    pub suspended: bool,
    /// The number of entities that have a value or timers.
    pub entities: u64,
    /// The number of all records, receipts included.
    pub records: u64,
    /// The size of their keys and values, uncompressed.
    pub bytes: u64,
    #[serde(skip)]
    pub(crate) source: Option<Source>,
}

impl Summary {
    fn new(origin: &Origin, source: Option<Source>) -> Self {
        Self {
            cluster: origin.cluster.clone(),
            taken_ms: origin.taken_ms,
            suspended: origin.suspension.is_some(),
            entities: 0,
            records: 0,
            bytes: 0,
            source,
        }
    }

    fn add(&mut self, row: &Change) {
        let value = row.value.as_deref().unwrap_or_default();
        let is_entity = RecordKey(row.key.clone()).as_entity().is_some()
            && !Record::decode(value).is_ok_and(|record| record.content.is_empty());
        self.entities += u64::from(is_entity);
        self.records += 1;
        self.bytes += (row.key.len() + value.len()) as u64;
    }
}

/// How far a backup or a restore has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// What is being counted, such as "records restored".
    pub phase: &'static str,
    /// How many are done.
    pub done: u64,
    /// How many there are, if that is known.
    pub total: Option<u64>,
}

/// What a restore does if the cluster has state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum IfNotEmpty {
    /// It fails, and changes nothing.
    Fail,
    /// It deletes all of it.
    Replace,
}

/// What the cluster does once a restore is complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Afterwards {
    /// It accepts changes, and runs the timers, messages and jobs of the backup.
    Serve,
    /// It is [suspended](EntityClient::suspend) before any of those has run. Use this for a copy of a cluster.
    Suspend,
}

/// Why a backup or a restore failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is no intact backup.
    #[error("the file is no usable backup: {0}")]
    Invalid(String),
    /// The cluster has rejected a step, or is unavailable.
    #[error(transparent)]
    Cluster(#[from] Error),
}

impl BackupError {
    /// Whether another attempt may succeed without any repair, as after a node has restarted.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Cluster(error)
            if error.is_retryable() || error.kind() == ErrorKind::Ambiguous || error.has_code(Code::SnapshotLost))
    }

    /// Whether a restore has changed nothing because the cluster has state, and [`IfNotEmpty::Fail`] applies.
    pub fn is_not_empty(&self) -> bool {
        matches!(self, Self::Cluster(error) if error.has_code(Code::NotEmpty))
    }
}

/// Reads a whole backup, and checks its checksum and its end.
///
/// # Errors
///
/// If it is truncated, corrupt, of a newer release, or no backup.
pub fn verify(input: impl Read) -> Result<Summary, BackupError> {
    check(input, |_, _| {})
}

fn check(input: impl Read, mut visit: impl FnMut(&Change, u64)) -> Result<Summary, BackupError> {
    let mut reader = Reader::new(input)?;
    while let Some(row) = reader.read()? {
        visit(&row, reader.summary.records);
    }
    Ok(reader.summary)
}

/// Transfers a page, and sizes the next. It at most doubles, because links let short bursts pass at a higher rate.
async fn paced<T>(page_bytes: &mut usize, transfer: impl Future<Output = T>) -> T {
    let environment = Environment::current();
    let begun = environment.now();
    let result = transfer.await;
    let factor = PAGE_DURATION
        .div_duration_f64(environment.now().since(begun))
        .min(2.0);
    *page_bytes = ((*page_bytes as f64 * factor) as usize).clamp(MIN_PAGE_BYTES, MAX_COMMIT_BYTES);
    result
}

impl EntityClient {
    /// Writes all entities as they are at one point in time, with their timers and receipts. The cluster keeps serving.
    ///
    /// # Errors
    ///
    /// As for [`suspend`](Self::suspend), or if the owner of shard 0 changes meanwhile. What was written is then no valid backup.
    /// If the error [is transient](BackupError::is_transient), begin again with an empty output.
    pub async fn backup(
        &self,
        output: impl Write,
        mut progress: impl FnMut(Progress),
    ) -> Result<Summary, BackupError> {
        let begun = self.send_step(ShardId(0), Operation::BeginBackup).await?;
        let (id, origin): (u64, Origin) = decode(&begun)?;
        let source = match decode::<(u64, Origin, Source)>(&begun) {
            Ok((.., source)) => Some(source),
            // An owner of 0.1.4 names it only in this way.
            Err(_) => feed::identity(self).await.ok().map(|identity| Source {
                cluster: identity.cluster,
                store: identity.store,
            }),
        };
        let read = |after, bytes| self.step::<Vec<Row>>(Operation::ReadBackup { id, after, bytes });
        let (mut writer, mut after, mut bytes) = (
            Writer::new(output, &origin, source)?,
            Some(START),
            MIN_PAGE_BYTES,
        );
        while let Some((shard, _)) = after {
            progress(Progress {
                phase: "shards read",
                done: shard.0.into(),
                total: Some(origin.shards.into()),
            });
            let page = read(after.take(), bytes);
            for (shard, row) in paced(&mut bytes, page).await? {
                writer.write(&row)?;
                after = Some((shard, row.key));
            }
        }
        // The snapshot also expires by itself.
        _ = read(None, 0).await;
        Ok(writer.finish()?)
    }

    /// Replaces all entities by those of a backup, in the store that the nodes were started with. That store becomes the cluster's.
    /// The file is verified before anything changes.
    ///
    /// Each call restores, also if the cluster has had this backup before.
    ///
    /// The entries of logs keep their indexes, and get new [positions](crate::Position), so that subscribers learn of the restore. They
    /// keep their positions only if the cluster is still in the suspension in which the backup was taken.
    ///
    /// # Errors
    ///
    /// As for [`suspend`](Self::suspend) and [`verify`], or if the backup exceeds the log store's limit or a node's disk. Nothing has
    /// changed then.
    ///
    /// # Cancel safety
    ///
    /// After a restore that was cancelled or has failed midway, no entity is served until another has succeeded.
    pub async fn restore(
        &self,
        input: impl Read + Seek,
        existing: IfNotEmpty,
        afterwards: Afterwards,
        progress: impl FnMut(Progress),
    ) -> Result<Summary, BackupError> {
        let finish = |generation, _| match afterwards {
            Afterwards::Serve => Operation::FinishRestore { generation },
            Afterwards::Suspend => Operation::FinishSuspended(Some(generation)),
        };
        self.load_backup(input, existing, Begin::Always, finish, progress)
            .await
    }

    /// `finish` makes the last step from the generation, and from whether the backup has all that the cluster had.
    pub(crate) async fn load_backup(
        &self,
        mut input: impl Read + Seek,
        existing: IfNotEmpty,
        begin: Begin,
        finish: impl FnOnce(u64, bool) -> Operation,
        mut progress: impl FnMut(Progress),
    ) -> Result<Summary, BackupError> {
        let mut report = |phase, done, total| progress(Progress { phase, done, total });
        input.rewind()?;
        let mut file_bytes = 0;
        let summary = check(&mut input, |row, done| {
            file_bytes += disk::file_bytes(row);
            report("records verified", done, None);
        })?;
        let size = BackupSize {
            rows: summary.records,
            bytes: summary.bytes,
            file_bytes: Some(file_bytes),
        };
        self.step::<()>(Operation::CheckRoom(size)).await?;
        input.rewind()?;
        let (mut reader, replaces) = (Reader::new(input)?, existing == IfNotEmpty::Replace);
        let origin = reader.origin.clone();
        let begin = match begin {
            Begin::Always => Operation::BeginRestore {
                origin,
                rows: 0,
                bytes: 0,
                replaces,
            },
            Begin::After(last) => Operation::BeginAfter {
                last,
                origin,
                replaces,
            },
        };
        let (mark, is_lossless): (Mark, bool) = self.step(begin).await?;
        self.await_owners(mark).await?;
        let (generation, mut deleted) = (mark.generation, 0);
        while let count @ 1.. = self
            .step::<u64>(Operation::Clear {
                generation,
                replaces,
            })
            .await?
        {
            deleted += count;
            report("old records deleted", deleted, None);
        }
        let (mut next, mut page_bytes) = (reader.read()?, MIN_PAGE_BYTES);
        while next.is_some() {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while let Some(row) =
                next.take_if(|row| rows.is_empty() || bytes + row.bytes() <= page_bytes)
            {
                bytes += row.bytes();
                rows.push(match is_lossless {
                    true => row,
                    false => renumber(row, generation),
                });
                next = reader.read()?;
            }
            paced(
                &mut page_bytes,
                self.step::<()>(Operation::Load { generation, rows }),
            )
            .await?;
            report(
                "records restored",
                reader.summary.records,
                Some(summary.records),
            );
        }
        self.order(finish(generation, is_lossless)).await?;
        // Clients may have written by now, so a failure must not suggest repeating the restore.
        while let Ok(1..) = self
            .step::<u64>(Operation::FreeLog(reader.origin.clone()))
            .await
        {}
        Ok(reader.summary)
    }
}
