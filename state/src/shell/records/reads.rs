//! Reads of rows and of snapshots, and the sweep of deleted rows (rules E14 and E16).

use std::time::Duration;

use funk::OwnedShard;
use tokio::sync::oneshot;

use super::Records;
use super::locking::Held;
use crate::engine::durable::Snapshot;
use crate::engine::grant::Life;
use crate::engine::health::OUTAGE_TIMEOUT;
use crate::engine::inbox::Duty;
use crate::engine::rows::{Edits, Layer, Read, Row};
use crate::engine::{Access, Hold, Reset};
use crate::format::keys::successor;
use crate::format::record::{Content, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::store::batch::row_bytes;
use crate::store::{Scan, Scanned};
use crate::types::error::Error;
use crate::types::limits::MAX_READ_BYTES;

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
    pub(crate) fn under(held: &'a Held) -> Self {
        Self {
            hold: Some(&held.hold),
            ..Self::default()
        }
    }
}

impl Records {
    /// After this, reads see all that any node has acknowledged. A database always does. Only rows that other shards write need it:
    /// those of indexes (rule X2), and arriving messages.
    pub(crate) async fn barrier(&self) -> Result<(), Error> {
        if self.gateway.reads_locally() && !mutated(Mutant::QuerySkipsBarrier) {
            let applied = self.gateway.request(self.gateway.barrier()).await;
            applied.map_err(|_| self.custody.unavailable())?;
        }
        Ok(())
    }

    /// Scans any shard, whoever owns it.
    pub(crate) async fn scan_unfenced(&self, scan: &Scan) -> Result<Scanned, Error> {
        let node = &self.node;
        let begun = node.environment().now();
        loop {
            if self.custody.may_read() {
                let (reader, result) = oneshot::channel();
                _ = self.shards.tasks.scans.send((scan.clone(), reader));
                if let Ok(scanned) = result.await {
                    return Ok(scanned);
                }
            }
            if self.custody.outage().is_some()
                || node.environment().now().since(begun) >= OUTAGE_TIMEOUT
            {
                return Err(self.custody.unavailable());
            }
            node.environment().sleep(BACKOFF).await;
        }
    }

    /// Reads the first rows of a range at one point in time, and leaves the rest in `scan`.
    pub(crate) async fn read_step(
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
                .map_err(|_| self.custody.unavailable())?;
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
                        .map_err(|_| self.custody.unavailable())?;
                }
            }
            stored = scanned.rows;
        }
        let (rows, rest) = read.merge(stored);
        debug_assert!(
            rows.is_sorted_by(|(a, _), (b, _)| a != b && (a > b) == scan.is_reverse),
            "E14: rows are repeated or out of order"
        );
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
    pub(crate) async fn measure_freed(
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
        let (balance, ranges) = found.map_err(|_| self.custody.unavailable())?;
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
            let capacity = self.capacity();
            let now = self.node.now();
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
    pub(crate) async fn sweep_rows(&self, owned: OwnedShard, held: &Held) -> Option<()> {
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

    /// The present point in a shard's news.
    #[cfg(feature = "http")]
    pub(crate) fn seen(&self, owned: OwnedShard) -> crate::engine::durable::Seen {
        let shard = self.shards.get(owned.shard);
        shard.map(|shard| shard.seen()).unwrap_or_default()
    }

    /// The life is read last, so it covers every deletion that precedes the content (rule E24).
    pub(crate) async fn snapshot_and_life(
        &self,
        owned: OwnedShard,
        key: &RecordKey,
    ) -> Result<(Content, Life), Error> {
        let content = self.snapshot(owned, key).await?;
        let shard = self.shards.get(owned.shard)?;
        let life = shard.step(|shard| shard.life(key, content.exists()));
        Ok((content, life))
    }
}
