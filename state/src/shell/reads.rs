//! Reads of rows and of snapshots, and the sweep of deleted rows (rules E14 and E16).

use std::sync::Arc;
use std::time::Duration;

use funk::OwnedShard;
use funk::mutants::{Mutant, mutated};
use futures_util::StreamExt;
use futures_util::stream::unfold;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

use super::Shell;
use super::locking::Held;
use super::pipeline::{each, fill};
use super::shards::QueuedScan;
use crate::engine::durable::Snapshot;
use crate::engine::health::OUTAGE_TIMEOUT;
use crate::engine::inbox::Duty;
use crate::engine::rows::{Edits, Layer, Read, Row};
use crate::engine::{Access, Hold, Reset};
use crate::format::keys::successor;
use crate::format::record::{Content, RecordKey};
use crate::store::batch::row_bytes;
use crate::store::{Scan, Scanned};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_READ_BYTES;

/// The version of the protocol from which all nodes know rows.
const ROWS_VERSION: u8 = 5;
/// The same for indexes, steps, and the other sections of a record.
pub(super) const SECTIONS_VERSION: u8 = 6;
const REQUESTS_IN_FLIGHT: usize = 3;
pub(crate) const SCANS_PER_REQUEST: usize = 64;
/// How long scans gather behind a request that is in flight. A database spends more on a request than on twenty small scans.
const GATHER_TIMEOUT: Duration = Duration::from_millis(5);
const BACKOFF: Duration = Duration::from_millis(20);
const ROWS_PER_SCAN: usize = 1_024;
/// With the largest rows, a commit then frees 128 MiB.
const DELETIONS_PER_COMMIT: usize = 256;

/// What a read sees beside the store.
#[derive(Clone, Copy, Default)]
pub(crate) struct Layers<'a> {
    /// Under a hold, the shard's changes that are not durable yet.
    pub(crate) hold: Option<&'a Hold>,
    /// The transaction's own changes.
    pub(crate) own: Option<&'a Layer>,
    /// Whether the range has exactly as many possible keys as the scan's limit.
    pub(crate) is_dense: bool,
}

impl<'a> Layers<'a> {
    pub(super) fn under(held: &'a Held) -> Self {
        Self {
            hold: Some(&held.hold),
            ..Self::default()
        }
    }
}

impl Shell {
    /// After this, reads see all that any node has acknowledged. A database always does. Only rows that other shards write need it:
    /// those of indexes (rule X2), and arriving messages.
    pub(super) async fn barrier(&self) -> Result<(), Error> {
        if self.log.is_some() && !mutated(Mutant::QuerySkipsBarrier) {
            let applied = self.request(self.store.claim(&[])).await;
            applied.map_err(|_| self.unavailable())?;
        }
        Ok(())
    }

    /// Fails unless the store and all nodes have collections, expiry, durable messages and jobs.
    pub(crate) fn check_rows(&self) -> Result<(), Error> {
        self.check_version(
            "collections, expiry, durable messages and jobs",
            ROWS_VERSION,
        )
    }

    /// Fails unless the store has rows, and all nodes can read the sections of a record. `what` names the feature, in the plural.
    pub(crate) fn check_sections(&self, what: &str) -> Result<(), Error> {
        self.check_version(what, SECTIONS_VERSION)
    }

    fn check_version(&self, what: &str, version: u8) -> Result<(), Error> {
        if !self.store.has_rows() {
            return Err(Error::invalid(format!(
                "{what} need a store that implements `Store::has_rows`"
            )));
        }
        if self.cluster()?.cluster_version() < version {
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("{what} are available once all nodes have been upgraded"),
            ));
        }
        Ok(())
    }

    /// An id for a collection or a job. The time keeps it new in a simulation that restarts a node with the same seed.
    pub(crate) fn new_id(&self) -> u64 {
        let environment = &self.node().environment;
        environment.next_seed() ^ environment.wall_nanos()
    }

    pub(super) async fn scan_ranges(self: Arc<Self>, queue: UnboundedReceiver<QueuedScan>) {
        let shell = &*self;
        let next = |(mut queue, previous): (_, oneshot::Receiver<()>)| async move {
            let mut queued = fill(Vec::new(), &mut queue, SCANS_PER_REQUEST).await;
            if queued.len() < SCANS_PER_REQUEST && shell.log.is_none() {
                shell
                    .node()
                    .environment
                    .timeout(GATHER_TIMEOUT, previous)
                    .await;
                queued = fill(queued, &mut queue, SCANS_PER_REQUEST).await;
            }
            let (in_flight, ended) = oneshot::channel();
            Some(((queued, in_flight), (queue, ended)))
        };
        let (_, ended) = oneshot::channel();
        unfold((queue, ended), next)
            .for_each_concurrent(REQUESTS_IN_FLIGHT, |(queued, in_flight)| async move {
                shell.send_scans(queued).await;
                drop(in_flight);
            })
            .await;
    }

    async fn send_scans(&self, mut queued: Vec<QueuedScan>) {
        queued.retain(|(_, reader)| !reader.is_closed());
        let (scans, readers): (Vec<_>, Vec<_>) = queued.into_iter().unzip();
        if !scans.is_empty()
            && let Ok(results) = self
                .request(each(scans.len(), self.store.scan(&scans)))
                .await
        {
            for (reader, result) in readers.into_iter().zip(results) {
                _ = reader.send(result);
            }
        }
    }

    /// Scans any shard, whoever owns it.
    pub(super) async fn scan_unfenced(&self, scan: &Scan) -> Result<Scanned, Error> {
        let node = self.node();
        let begun = node.environment.now();
        loop {
            let (reader, result) = oneshot::channel();
            _ = node.tasks.scans.send((scan.clone(), reader));
            if let Ok(scanned) = result.await {
                return Ok(scanned);
            }
            if self.outage().is_some() || node.environment.now().since(begun) >= OUTAGE_TIMEOUT {
                return Err(self.unavailable());
            }
            node.environment.sleep(BACKOFF).await;
        }
    }

    /// Reads the first rows of a range at one point in time, and leaves the rest in `scan`.
    pub(super) async fn read_step(
        &self,
        owned: OwnedShard,
        scan: &mut Scan,
        layers: Layers<'_>,
    ) -> Result<Vec<Row>, Error> {
        let (shard, limit) = (self.shards.get(owned.shard)?, scan.limit.min(ROWS_PER_SCAN));
        let mut read = Read::new(Scan {
            limit,
            ..scan.clone()
        });
        if let Some(hold) = layers.hold {
            shard
                .step(|shard| shard.cover(hold, &mut read))
                .map_err(|_| self.unavailable())?;
        }
        if let Some(own) = layers.own {
            read.cover(own.range(read.scan.range.clone()));
        }
        let mut stored = Vec::new();
        if !(layers.is_dense && limit == scan.limit && read.is_covered()) {
            let scanned = self.scan_unfenced(&read.scan).await?;
            if !mutated(Mutant::RowsUnfenced) {
                if scanned.epoch.0 != owned.epoch.0 + self.custody.epoch_offset() {
                    return Err(Error::moving());
                }
                if let Some(hold) = layers.hold {
                    shard
                        .step(|shard| shard.check(hold))
                        .map_err(|_| self.unavailable())?;
                }
            }
            stored = scanned.rows;
        }
        let (rows, rest) = read.merge(stored);
        (scan.range, scan.limit) = (rest, scan.limit - rows.len());
        Ok(rows)
    }

    /// Reads up to the scan's limit, or until the rows have `max_bytes`.
    pub(crate) async fn read_rows(
        &self,
        owned: OwnedShard,
        mut scan: Scan,
        layers: Layers<'_>,
        max_bytes: usize,
    ) -> Result<Vec<Row>, Error> {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while scan.limit > 0 && !scan.range.is_empty() && bytes < max_bytes.min(MAX_READ_BYTES) {
            for (key, value) in self.read_step(owned, &mut scan, layers).await? {
                bytes += key.len() + value.len();
                rows.push((key, value));
            }
        }
        Ok(rows)
    }

    /// Rule E26: the size of the rows that a transaction deletes or replaces. It reads only as many as it takes to outweigh what is added.
    pub(super) async fn measure_freed(
        &self,
        owned: OwnedShard,
        lock: &Hold,
        content: &Content,
        edits: &Edits,
        duty: Option<&Duty>,
    ) -> Result<usize, Error> {
        let found = self.shards.get(owned.shard)?.step(|shard| {
            let balance = shard.balance(lock, content, edits, duty)?;
            Ok::<_, Reset>((balance, shard.released(lock, content, edits)?))
        });
        let (balance, ranges) = found.map_err(|_| self.unavailable())?;
        let layers = Layers {
            hold: Some(lock),
            ..Layers::default()
        };
        let mut freed = 0;
        for range in ranges {
            let mut scan = Scan::new(owned.shard, range, usize::MAX);
            while !scan.range.is_empty() && balance.freed + freed <= balance.added {
                for (key, value) in self.read_step(owned, &mut scan, layers).await? {
                    freed += row_bytes(&key, &value);
                }
            }
        }
        Ok(freed)
    }

    /// An entity's last durable content. It waits for neither its lock nor its timers.
    pub(crate) async fn snapshot(
        &self,
        owned: OwnedShard,
        key: &RecordKey,
    ) -> Result<Content, Error> {
        loop {
            let held = self.hold(owned, key, Access::Read).await?;
            let (capacity, now) = (self.capacity(), self.now());
            let found = held.step(|shard, hold| {
                shard
                    .snapshot(hold, capacity, now)
                    .map(|snapshot| match snapshot {
                        Snapshot::Ready(content) => Ok(content),
                        Snapshot::After(ticket) => Err(shard.wait(ticket)),
                    })
            });
            match found {
                Ok(Ok(content)) => return content,
                Ok(Err(woken)) => _ = woken.await,
                Err(_) => {}
            }
        }
    }

    /// Deletes the rows that a garbage record names, one commit at a time, and then the record. If it is cut off, the record stays due.
    pub(super) async fn sweep_rows(&self, owned: OwnedShard, held: &Held) -> Option<()> {
        let mut range = held.hold.key.as_garbage().unwrap_or_default();
        while !range.is_empty() {
            let scan = Scan::new(owned.shard, range.clone(), DELETIONS_PER_COMMIT).keys_only();
            let rows = self
                .read_rows(owned, scan, Layers::under(held), usize::MAX)
                .await
                .ok()?;
            let last = rows
                .get(DELETIONS_PER_COMMIT - 1)
                .map(|(key, _)| successor(key));
            held.step(|shard, hold| shard.delete_garbage(hold, rows))
                .ok()?;
            let Some(last) = last else { break };
            range.start = last;
            held.sync().await.ok()?;
        }
        held.step(|shard, hold| shard.reschedule(hold, None)).ok()
    }
}
