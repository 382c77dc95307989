//! The default store: a table on every node, replicated by the cluster's own log.
//!
//! A claim returns once it is applied on the claiming node. So the local table then holds every earlier write of the shard, and loads
//! need no message.
//!
//! | module | job |
//! | --- | --- |
//! | [`entry`] | the encoding of entries and snapshots |
//! | [`replica`] | applies entries and snapshots |
//! | [`feed`] | reads and trims the feed |
//! | [`checkpoints`] | writes the changes to the file |
//! | [`unapplied`] | commits that return before they are applied here, and the reads that must wait for them |
//! | [`update`] | brings a member's table up to date |
//! | [`export`] | writes the table to a saved directory |
//! | [`progress`], [`pace`] | report a transfer, and slow down the writes that outrun it |
//! | [`space`], [`hold`] | limits, disks that fill up, and the views that make the file grow |
//! | [`review`] | tells the other members of this one's disk and transfers, and learns of theirs |
//! | [`members`], [`compaction`] | an operator's requests to each member: its room, and the compaction of its files |
//! | [`former_members`] | remembers the removed nodes, whose files a compaction cannot reach |
//! | [`inspect`](mod@inspect) | checks a data directory offline |

mod checkpoints;
mod compaction;
mod entry;
mod export;
mod feed;
mod former_members;
mod hold;
pub(crate) mod inspect;
pub(crate) mod members;
mod pace;
mod progress;
mod replica;
mod review;
mod space;
#[cfg(test)]
mod tests;
mod unapplied;
mod update;

use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};

use bytes::Bytes;
use funk::ids::LogIndex;
use funk::internal::extension::Watched;
use funk::internal::extension_state::Urgency;
use funk::internal::lock;
use funk::wal::volume::{Lane, Volume};
use funk::{Cluster, ProposeError, Proposed, ShardId};

use super::batch::counted_bytes;
use super::control::{Control, Inspection, Position, Snapshot, Swap};
use super::disk::Database;
use super::table::{Read, Table};
use super::{Batch, DueScan, Fence, Pending, Scan, Scanned, Store, StoreError};
use crate::mutants::{Mutant, mutated};
use entry::{Entry, decode_response};
use hold::{Backup, Hold};
use space::Space;
use unapplied::{Scope, Unapplied};

/// The tag of nodes whose program can apply the entries of this store.
pub(crate) const TAG: &str = "funk.entities";

#[derive(Clone)]
pub(crate) struct LogStore(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The end of the volume's file, or 0. Whoever changes the table's content or replaces the file holds it throughout, and locks it
    /// first. Async threads never wait for it.
    file_end: Mutex<u64>,
    /// Never held while the disk is read or written.
    table: Mutex<Table>,
    checkpoints: checkpoints::Checkpoints,
    /// `None` until raft has started, and on a non-member.
    volume: RwLock<Option<Volume>>,
    /// Locked only under `file_end`.
    session: Mutex<Option<update::Session>>,
    receiving: progress::Receiving,
    watchers: update::Watchers,
    pace: pace::Pace,
    holds: Mutex<Vec<Weak<Hold>>>,
    review: review::Review,
    seen_members: former_members::SeenMembers,
    compaction: Mutex<Option<compaction::Job>>,
    unapplied: Mutex<Unapplied>,
    space: Space,
    node: OnceLock<Watched>,
    on_delivery: OnceLock<OnDelivery>,
}

/// Gets the batches of an entry with deliveries, once it is applied. It must not block.
pub(crate) type OnDelivery = Box<dyn Fn(&[Batch]) + Send + Sync>;

impl LogStore {
    /// Without a limit, the default depends on whether the node has a data directory.
    pub(crate) fn new(limit_bytes: Option<u64>) -> Self {
        Self(Arc::new(Shared {
            space: Space::new(limit_bytes),
            ..Shared::default()
        }))
    }

    pub(crate) fn attach(&self, cluster: &Cluster, on_delivery: OnDelivery) {
        _ = self.0.on_delivery.set(on_delivery);
        cluster.extend(members::SERVICE, Arc::new(self.clone()));
        _ = self.0.node.set(cluster.watch());
    }

    /// Whether it has never held entities.
    pub(crate) fn is_unused(&self) -> bool {
        lock(&self.0.table).is_unused()
    }

    /// The file, if the table has one.
    fn database(&self) -> Option<Arc<Database>> {
        Some(lock(&self.0.table).base().disk.as_ref()?.database().clone())
    }

    fn opened_volume(&self) -> Option<Volume> {
        let volume = self.0.volume.read();
        volume.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn volume(&self) -> Volume {
        self.opened_volume().expect("raft has opened it")
    }

    fn unapplied(&self) -> MutexGuard<'_, Unapplied> {
        let end = LogIndex(lock(&self.0.table).totals.end);
        let mut unapplied = lock(&self.0.unapplied);
        unapplied.advance(end);
        unapplied
    }

    /// Begins a read under the table's lock, once the table has this node's commits within the scope (rule D10).
    fn read<'a, T: Send + 'static>(
        &'a self,
        lane: Lane,
        scope: Scope<'_>,
        begin: impl FnOnce(&Table) -> Read<T> + Send + 'a,
    ) -> Pending<'a, T> {
        // The control record is exact even in a partial table.
        let needs_exact = !matches!(scope, Scope::Rows([])) && !mutated(Mutant::PartialTableRead);
        let missing = self.unapplied().begin_read(scope);
        Box::pin(async move {
            if let Some(index) = missing {
                self.catch_up(index).await?;
            }
            let read = match &*lock(&self.0.table) {
                table if needs_exact && table.partial().is_some() => {
                    return Err(StoreError::NotApplied(
                        "this node is still receiving the entities".to_owned(),
                    ));
                }
                table => begin(table),
            };
            self.finish(lane, read).await
        })
    }

    /// Waits until the table has all that any node has acknowledged.
    pub(crate) async fn barrier(&self) -> Result<(), StoreError> {
        let passed = self.cluster()?.barrier().await;
        passed.map_err(|error| StoreError::NotApplied(error.to_string()))
    }

    /// Waits for a deferred commit. The barrier only makes the leader announce it sooner, so it may fail.
    async fn catch_up(&self, index: LogIndex) -> Result<(), StoreError> {
        let (cluster, store) = (self.cluster()?, self.clone());
        let barrier = async move { drop(store.barrier().await) };
        drop(cluster.environment().spawn(barrier));
        let applied = cluster.applied(index).await;
        applied.map_err(|error| StoreError::NotApplied(error.to_string()))
    }

    /// An error stops the node (rule D5).
    fn finish<T: Send + 'static>(&self, lane: Lane, read: Read<T>) -> Pending<'static, T> {
        if !read.blocks {
            return Box::pin(ready(Ok(read.in_memory())));
        }
        let volume = self.volume();
        let found = match lane {
            Lane::Loads | Lane::Scans => volume.load(lane, move || read.finish()),
            Lane::Background => volume.read(lane, move || read.finish()),
        };
        Box::pin(async move {
            let panicked = || Err(std::io::Error::other("reading it panicked"));
            found.await.unwrap_or_else(panicked).map_err(|error| {
                volume.fail(&error);
                StoreError::NotApplied(error.to_string())
            })
        })
    }

    fn cluster(&self) -> Result<Cluster, StoreError> {
        let cluster = self.0.node.get().and_then(Watched::upgrade);
        cluster.ok_or_else(|| StoreError::NotApplied("the node has stopped".to_owned()))
    }

    async fn propose(&self, entry: Entry<'_>) -> Result<Vec<bool>, StoreError> {
        decode_response(&self.propose_as(entry, Urgency::Immediate).await?.response)
    }

    async fn propose_as(&self, entry: Entry<'_>, urgency: Urgency) -> Result<Proposed, StoreError> {
        match self
            .cluster()?
            .propose_extension(&entry.encode(), urgency)
            .await
        {
            Ok(proposed) => Ok(proposed),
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
        if !self.is_unused() {
            return Ok(());
        }
        match self.cluster()?.member_without_tag(TAG) {
            None => Ok(()),
            Some(node) => Err(StoreError::NotApplied(format!(
                "{node} does not run a program with entities in the log yet; upgrade or remove it"
            ))),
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
        Box::pin(async {
            self.0
                .pace
                .wait(|| {
                    batches
                        .iter()
                        .flat_map(Batch::writes)
                        .map(|(_, change)| counted_bytes(change))
                        .sum()
                })
                .await;
            // Near the limit, each change must be judged by the size that the previous one has left.
            if self.lacks_room_for(unapplied::MAX_BYTES)
                || self.unapplied().urgency(batches) == Urgency::Immediate
            {
                return self.propose(Entry::commit(batches)).await;
            }
            let proposed = self
                .propose_as(Entry::commit(batches), Urgency::Deferred)
                .await?;
            lock(&self.0.unapplied).record(proposed.index, batches);
            decode_response(&proposed.response)
        })
    }

    fn load<'a>(&'a self, keys: &'a [(ShardId, Bytes)]) -> Pending<'a, Vec<Option<Bytes>>> {
        self.read(Lane::Loads, Scope::Rows(keys), |table| table.load(keys))
    }

    fn has_rows(&self) -> bool {
        true
    }

    fn has_indexes(&self) -> bool {
        true
    }

    fn scan<'a>(&'a self, scans: &'a [Scan]) -> Pending<'a, Vec<Scanned>> {
        self.read(Lane::Scans, Scope::All, |table| table.scan(scans))
    }

    fn due<'a>(
        &'a self,
        shards: &'a [ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        self.read(Lane::Background, Scope::All, move |table| {
            table.due(shards, until_ms, limit)
        })
    }

    fn due_among<'a>(&'a self, scan: &'a DueScan) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        self.read(Lane::Background, Scope::All, move |table| {
            table.due_among(scan)
        })
    }

    fn list<'a>(
        &'a self,
        shard: ShardId,
        after: &'a [u8],
        limit: usize,
    ) -> Pending<'a, Vec<Bytes>> {
        self.read(Lane::Background, Scope::All, move |table| {
            table.list(shard, after, limit)
        })
    }

    fn is_full(&self) -> bool {
        self.lacks_room_for(0)
    }
}

/// Reads are local, and current after any claim or swap of this node.
impl Control for LogStore {
    fn prepare<'a>(&'a self, cluster: &'a str, shards: u32, _: bool) -> Pending<'a, ()> {
        self.open(cluster, shards)
    }

    fn inspect<'a>(&'a self, shards: &'a [ShardId]) -> Pending<'a, Inspection> {
        // Commits change fences, and never the control record.
        let scope = if shards.is_empty() {
            Scope::Rows(&[])
        } else {
            Scope::All
        };
        self.read(Lane::Loads, scope, |table| table.inspect(shards, 0))
    }

    fn swap(&self, swap: Swap) -> Pending<'_, bool> {
        Box::pin(async { Ok(self.propose(Entry::Swap(swap)).await? == [true]) })
    }

    fn positions(&self, after: Position, limit: usize) -> Pending<'_, Vec<Position>> {
        self.read(Lane::Background, Scope::All, move |table| {
            table.positions(&after, limit)
        })
    }

    fn snapshot(&self) -> Pending<'_, Box<dyn Snapshot>> {
        Box::pin(async {
            self.claim(&[]).await?;
            let hold = self.hold(&lock(&self.0.table));
            Ok(Box::new(Backup {
                store: self.clone(),
                hold,
            }) as _)
        })
    }
}
