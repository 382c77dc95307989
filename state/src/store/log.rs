//! The default store: a table on every node, replicated by the cluster's own log.
//!
//! A proposal returns once it is applied on the proposing node. So after a claim the local table holds every earlier write of the
//! shard, and loads need no message.

use std::borrow::Cow;
use std::future::ready;
use std::io::{self, BufWriter, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use funk::internal::extension::Watched;
use funk::{
    Applied, Cluster, ProposeError, ReplicatedState, RestoreError, ShardId, SnapshotWriter,
};
use serde::{Deserialize, Serialize};

use super::batch::ROW_OVERHEAD_BYTES;
use super::control::{Control, Inspection, Position, Snapshot, Swap};
use super::table::Table;
use super::{Batch, Change, Fence, Pending, Scan, Scanned, Store, StoreError};
use crate::lock;
use crate::types::error::{Error, ErrorKind};

const FORMAT: u8 = 1;
/// Replies get a quarter of the limit in addition to it, up to this size.
const MAX_REPLY_BUDGET_BYTES: usize = 64 << 20;
/// The tag of nodes whose program can apply the entries of this store.
pub(crate) const TAG: &str = "funk.entities";

#[derive(Serialize, Deserialize)]
enum Entry<'a> {
    Claim(Cow<'a, [(ShardId, Fence)]>),
    Commit(Cow<'a, [Batch]>),
    /// Since protocol version 5.
    Swap(Swap),
    /// Batches, and the deliveries of each.
    Deliver(Cow<'a, [Batch]>, Vec<Cow<'a, [(ShardId, Change)]>>),
}

impl Entry<'_> {
    fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![FORMAT]).expect("plain data always encodes")
    }
}

#[derive(Clone)]
pub(crate) struct LogStore(Arc<Shared>);

struct Shared {
    table: Mutex<Table>,
    node: OnceLock<Watched>,
    limit_bytes: usize,
    /// Copies of the table's sizes, which requests read without its lock.
    state_bytes: AtomicUsize,
    reply_bytes: AtomicUsize,
    has_warned: AtomicBool,
}

impl LogStore {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self(Arc::new(Shared {
            table: Mutex::default(),
            node: OnceLock::new(),
            limit_bytes,
            state_bytes: AtomicUsize::new(0),
            reply_bytes: AtomicUsize::new(0),
            has_warned: AtomicBool::new(false),
        }))
    }

    pub(crate) fn attach(&self, cluster: &Cluster, is_used: bool) {
        if self.0.node.set(cluster.watch()).is_ok() && is_used && !cluster.is_durable() {
            tracing::warn!(
                node = %cluster.node_id(),
                "entities are kept in the log, but this node has no data directory, so they are lost when all nodes stop; set --data-dir"
            );
        }
    }

    /// What counts against the limit.
    pub(crate) fn bytes(&self) -> usize {
        self.0.state_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn limit_bytes(&self) -> usize {
        self.0.limit_bytes
    }

    /// The size of the recorded replies, and their budget.
    pub(crate) fn reply_bytes(&self) -> (usize, usize) {
        let budget = (self.0.limit_bytes / 4).min(MAX_REPLY_BUDGET_BYTES);
        (self.0.reply_bytes.load(Ordering::Relaxed), budget)
    }

    /// Fails if a backup does not fit. That of a full store must, with its replies and the commits that have passed the limit.
    pub(crate) fn check_room(&self, rows: u64, bytes: u64) -> Result<(), Error> {
        let (needed, limit) = (
            bytes.saturating_add(rows.saturating_mul(ROW_OVERHEAD_BYTES as u64)),
            self.0.limit_bytes,
        );
        if needed <= (limit + limit / 8 + self.reply_bytes().1) as u64 {
            return Ok(());
        }
        let message = format!(
            "the backup needs {needed} bytes, and the log store's limit is {limit}; raise it, or restore into PostgreSQL"
        );
        Err(Error::new(ErrorKind::Full, message))
    }

    fn cluster(&self) -> Result<Cluster, StoreError> {
        let cluster = self.0.node.get().and_then(Watched::upgrade);
        cluster.ok_or_else(|| StoreError::NotApplied("the node has stopped".to_owned()))
    }

    async fn propose(&self, entry: Entry<'_>) -> Result<Vec<bool>, StoreError> {
        match self.cluster()?.propose_extension(&entry.encode()).await {
            Ok(proposed) => Ok(proposed.response.iter().map(|&byte| byte == 1).collect()),
            Err(error @ (ProposeError::Ambiguous(_) | ProposeError::Stopped)) => {
                Err(StoreError::Unknown(error.to_string()))
            }
            Err(error) => Err(StoreError::NotApplied(error.to_string())),
        }
    }

    /// Whether a rollout that adds this store is incomplete.
    #[cfg(feature = "http")]
    pub(crate) fn awaits_members(&self) -> bool {
        self.bytes() == 0 && self.check_members().is_err()
    }

    /// A node whose program has no entities would pass their entries to the application's own state.
    fn check_members(&self) -> Result<(), StoreError> {
        if !lock(&self.0.table).is_unused() {
            return Ok(());
        }
        match self.cluster()?.member_without_tag(TAG) {
            None => Ok(()),
            Some(node) => Err(StoreError::NotApplied(format!(
                "{node} does not run a program with entities in the log yet; upgrade or remove it"
            ))),
        }
    }

    fn publish_size(&self, table: &Table) {
        let (bytes, limit) = (table.bytes - table.reply_bytes, self.0.limit_bytes);
        self.0.state_bytes.store(bytes, Ordering::Relaxed);
        self.0
            .reply_bytes
            .store(table.reply_bytes, Ordering::Relaxed);
        if bytes < limit / 2 {
            self.0.has_warned.store(false, Ordering::Relaxed);
        } else if bytes >= limit / 3 * 2 && !self.0.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                bytes,
                limit,
                "entities fill two thirds of the log store; delete some, raise its limit, or move them to PostgreSQL"
            );
        }
    }
}

impl Store for LogStore {
    // The log belongs to one cluster by itself.
    fn open<'a>(&'a self, _: &'a str, _: u32) -> Pending<'a, ()> {
        Box::pin(ready(self.check_members()))
    }

    fn control(&self) -> Option<&dyn Control> {
        Some(self)
    }

    fn claim<'a>(&'a self, claims: &'a [(ShardId, Fence)]) -> Pending<'a, Vec<bool>> {
        Box::pin(self.propose(Entry::Claim(claims.into())))
    }

    fn commit<'a>(&'a self, batches: &'a [Batch]) -> Pending<'a, Vec<bool>> {
        if batches.iter().all(|batch| batch.deliveries.is_empty()) {
            return Box::pin(self.propose(Entry::Commit(batches.into())));
        }
        let deliveries = batches
            .iter()
            .map(|batch| batch.deliveries.as_slice().into());
        Box::pin(self.propose(Entry::Deliver(batches.into(), deliveries.collect())))
    }

    fn load<'a>(&'a self, keys: &'a [(ShardId, Bytes)]) -> Pending<'a, Vec<Option<Bytes>>> {
        Box::pin(ready(Ok(lock(&self.0.table).load(keys))))
    }

    fn has_rows(&self) -> bool {
        true
    }

    fn has_indexes(&self) -> bool {
        true
    }

    fn scan<'a>(&'a self, scans: &'a [Scan]) -> Pending<'a, Vec<Scanned>> {
        Box::pin(ready(Ok(lock(&self.0.table).scan(scans))))
    }

    fn due<'a>(
        &'a self,
        shards: &'a [ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        Box::pin(ready(Ok(lock(&self.0.table).due(shards, until_ms, limit))))
    }

    fn list<'a>(
        &'a self,
        shard: ShardId,
        after: &'a [u8],
        limit: usize,
    ) -> Pending<'a, Vec<Bytes>> {
        Box::pin(ready(Ok(lock(&self.0.table).list(shard, after, limit))))
    }

    fn is_full(&self) -> bool {
        self.bytes() >= self.0.limit_bytes
    }
}

/// Reads are local, and current after any proposal of this node.
impl Control for LogStore {
    fn prepare<'a>(&'a self, cluster: &'a str, shards: u32, _: bool) -> Pending<'a, ()> {
        self.open(cluster, shards)
    }

    fn inspect<'a>(&'a self, shards: &'a [ShardId]) -> Pending<'a, Inspection> {
        Box::pin(ready(Ok(lock(&self.0.table).inspect(shards, 0))))
    }

    fn swap(&self, swap: Swap) -> Pending<'_, bool> {
        Box::pin(async { Ok(self.propose(Entry::Swap(swap)).await? == [true]) })
    }

    fn positions(&self, after: Position, limit: usize) -> Pending<'_, Vec<Position>> {
        Box::pin(ready(Ok(lock(&self.0.table).positions(&after, limit))))
    }

    fn snapshot(&self) -> Pending<'_, Box<dyn Snapshot>> {
        Box::pin(async {
            self.claim(&[]).await?;
            Ok(Box::new(lock(&self.0.table).shards.clone()) as _)
        })
    }
}

impl ReplicatedState for LogStore {
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        // The panic stops the node, which must not continue without an entry that others have applied.
        let entry = decode(entry.bytes)
            .expect("an entry of entities has an unknown format; upgrade this node");
        let mut table = lock(&self.0.table);
        let results = match entry {
            Entry::Claim(claims) => table.claim(&claims),
            Entry::Commit(batches) => table.commit(&batches),
            Entry::Swap(swap) => vec![table.swap(swap)],
            Entry::Deliver(mut batches, deliveries) => {
                for (batch, deliveries) in batches.to_mut().iter_mut().zip(deliveries) {
                    batch.deliveries = deliveries.into_owned();
                }
                table.commit(&batches)
            }
        };
        self.publish_size(&table);
        results.into_iter().map(u8::from).collect()
    }

    fn snapshot(&self) -> Bytes {
        let shards = lock(&self.0.table).shards.clone();
        postcard::to_extend(&shards, vec![FORMAT])
            .expect("plain data always encodes")
            .into()
    }

    fn begin_snapshot(&self) -> SnapshotWriter {
        let shards = lock(&self.0.table).shards.clone();
        SnapshotWriter::new(move |out| {
            let mut out = BufWriter::new(out);
            out.write_all(&[FORMAT])?;
            postcard::to_io(&shards, &mut out).map_err(io::Error::other)?;
            out.flush()
        })
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let unknown =
            || RestoreError("its entities have an unknown format; upgrade this node".to_owned());
        let table = Table::of(decode(&snapshot).ok_or_else(unknown)?);
        self.publish_size(&table);
        // Freed after the lock is released, because requests take it on async threads.
        let _previous = std::mem::replace(&mut *lock(&self.0.table), table);
        Ok(())
    }
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes.strip_prefix(&[FORMAT])?) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use funk::Epoch;
    use funk::ids::LogIndex;
    use funk::transport::memory::MemoryNetwork;

    use super::*;
    use crate::store::conformance;

    #[test]
    fn golden_bytes() {
        let (shard, fence) = (ShardId(3), Fence::new(Epoch(5), 7));
        let changes = vec![
            Change::new("k".into(), Some("v".into()), Some(9)),
            Change::new("d".into(), None, None),
        ];
        let entries = [
            (
                Entry::Claim(vec![(shard, fence)].into()),
                &b"\x01\x00\x01\x03\x05\x07"[..],
            ),
            (
                Entry::Commit(vec![Batch::new(shard, fence, changes)].into()),
                b"\x01\x01\x01\x03\x05\x07\x02\x01k\x01\x01v\x01\x09\x01d\x00\x00",
            ),
        ];
        let mut store = LogStore::new(1 << 20);
        for (entry, bytes) in entries {
            assert_eq!(entry.encode(), bytes);
            let (index, shard, epoch) = (LogIndex(1), None, Epoch(0));
            assert_eq!(
                store.apply(Applied {
                    index,
                    shard,
                    epoch,
                    bytes
                }),
                [1][..]
            );
        }
        let golden = &b"\x01\x01\x03\x05\x08\x01\x01k\x01v\x01\x09"[..];
        assert_eq!(ReplicatedState::snapshot(&store), golden);
        let rows = vec![(shard, Change::new("d".into(), None, None))];
        let swap = Swap {
            key: "c".into(),
            old: None,
            new: "n".into(),
            rows,
        };
        assert_eq!(
            Entry::Swap(swap).encode(),
            b"\x01\x02\x01c\x00\x01n\x01\x03\x01d\x00\x00"
        );
        let mut restored = LogStore::new(1 << 20);
        restored.restore(golden.into()).unwrap();
        assert_eq!(restored.bytes(), store.bytes());
        assert_eq!(
            lock(&restored.0.table).due(&[shard], 9, 1),
            [(9, shard, "k".into())]
        );
        assert!(restored.restore(b"\x02\x00"[..].into()).is_err());
    }

    #[test]
    fn golden_bytes_of_deliveries() {
        let batch = Batch::new(ShardId(3), Fence::new(Epoch(5), 7), vec![]);
        let deliveries = vec![(
            ShardId(4),
            Change::new("k".into(), Some("v".into()), Some(9)),
        )];
        assert_eq!(
            Entry::Deliver(vec![batch].into(), vec![deliveries.into()]).encode(),
            b"\x01\x03\x01\x03\x05\x07\0\x01\x01\x04\x01k\x01\x01v\x01\x09"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_store_conforms() {
        let environment = funk::runtime::Environment::simulated(1, 1.0, Duration::ZERO);
        let store = LogStore::new(1 << 30);
        let test = async {
            let builder =
                Cluster::builder("test", "n1").transport(MemoryNetwork::new().transport());
            let builder = builder
                .bootstrap_expect(1)
                .tag(TAG, "log")
                .extension_state(store.clone());
            let cluster = builder.start().await.unwrap();
            assert!(cluster.operational(Duration::from_secs(30)).await);
            store.attach(&cluster, true);
            conformance::check_data(&store).await;
        };
        environment.scope(test).await;
    }
}
