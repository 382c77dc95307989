//! One shard under one claim: its loaded records, and its changes that are not durable yet.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::ShardId;
use funk::mutants::{Mutant, mutated};
use tokio::sync::Notify;

use super::eviction::Memory;
use crate::limits::MAX_COMMIT_BYTES;
use crate::lock;
use crate::record::{Record, RecordKey};
use crate::store::{Batch, Change, Fence};

/// What a slot takes in memory beside its key and record: itself, its entry in a map that may be half empty, and the headers and
/// padding of about seven allocations.
const SLOT_OVERHEAD_BYTES: usize = size_of::<Slot>()
    + size_of::<tokio::sync::Mutex<Cached>>()
    + 2 * size_of::<(RecordKey, Arc<Slot>)>()
    + 7 * 32;

/// Further changes of a shard are rejected while so many batches wait.
const MAX_UNSENT_BATCHES: usize = 8;

/// Batches are numbered by the sequence number that the fence has after them.
pub(super) struct Shard {
    pub(super) id: ShardId,
    pub(super) claim: Fence,
    /// Whether the store rejected a commit under the previous claim.
    pub(super) follows_rejection: bool,
    progress: Mutex<Progress>,
    has_progressed: Notify,
    slots: Mutex<BTreeMap<RecordKey, Arc<Slot>>>,
    outbox: Mutex<Outbox>,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// The last durable batch. `None` until the claim has succeeded.
    durable: Option<u64>,
    is_closed: bool,
    /// The batch that may have been applied when the shard was closed.
    in_doubt: Option<u64>,
}

#[derive(Default)]
struct Outbox {
    /// Batches that have not been sent, with their sizes. Only the last takes more changes.
    unsent: VecDeque<(BTreeMap<Bytes, Change>, usize)>,
    last_sent: u64,
    /// Whether the shard is queued for a commit or has one in flight.
    is_scheduled: bool,
    is_closed: bool,
}

/// The shard was released, or its commit failed.
#[derive(Clone, Copy, Default)]
pub(crate) struct Closed {
    /// Whether the batch that the caller waited for may have been applied.
    pub(crate) is_in_doubt: bool,
}

impl Shard {
    pub(super) fn new(id: ShardId, claim: Fence, follows_rejection: bool) -> Arc<Self> {
        Arc::new(Self {
            id,
            claim,
            follows_rejection,
            progress: Mutex::default(),
            has_progressed: Notify::new(),
            slots: Mutex::default(),
            outbox: Mutex::new(Outbox {
                last_sent: claim.sequence,
                ..Outbox::default()
            }),
        })
    }

    pub(super) fn durable(&self) -> Option<u64> {
        lock(&self.progress).durable
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.progress).is_closed
    }

    pub(super) fn is_backlogged(&self) -> bool {
        lock(&self.outbox).unsent.len() >= MAX_UNSENT_BATCHES
    }

    /// The claim, or the batch with this number, is durable.
    pub(super) fn reach(&self, batch: u64) {
        lock(&self.progress).durable = Some(batch);
        self.has_progressed.notify_waiters();
    }

    /// Waits until the shard is claimed and this batch is durable.
    pub(super) async fn wait_for(&self, batch: u64) -> Result<(), Closed> {
        if self.durable() >= Some(batch) {
            return Ok(());
        }
        loop {
            // Before the check, so that no notification is missed.
            let has_progressed = self.has_progressed.notified();
            let progress = *lock(&self.progress);
            if progress.durable >= Some(batch) {
                return Ok(());
            }
            if progress.is_closed {
                let is_in_doubt = progress.in_doubt == Some(batch);
                return Err(Closed { is_in_doubt });
            }
            has_progressed.await;
        }
    }

    /// Discards unsent changes and wakes all waiters. Returns the number of the last batch that was sent.
    pub(super) fn close(&self, is_in_doubt: bool) -> u64 {
        let mut outbox = lock(&self.outbox);
        outbox.is_closed = true;
        outbox.unsent.clear();
        let mut progress = lock(&self.progress);
        progress.is_closed = true;
        progress.in_doubt = is_in_doubt.then_some(outbox.last_sent);
        self.has_progressed.notify_waiters();
        outbox.last_sent
    }

    /// Adds changes to one batch. Returns its number, and whether the caller must queue the shard for a commit.
    pub(super) fn append(&self, changes: Vec<Change>) -> Result<(u64, bool), Closed> {
        let mut outbox = lock(&self.outbox);
        if outbox.is_closed {
            return Err(Closed::default());
        }
        let added: usize = changes.iter().map(Change::bytes).sum();
        let fits = |(batch, bytes): &(BTreeMap<Bytes, Change>, usize)| {
            let replaced = changes.iter().filter_map(|change| batch.get(&change.key));
            bytes + added - replaced.map(Change::bytes).sum::<usize>() <= MAX_COMMIT_BYTES
        };
        if !outbox.unsent.back().is_some_and(fits) {
            outbox.unsent.push_back(Default::default());
        }
        let (batch, bytes) = outbox.unsent.back_mut().expect("there is one now");
        *bytes += added;
        for change in changes {
            *bytes -= batch
                .insert(change.key.clone(), change)
                .map_or(0, |old| old.bytes());
        }
        let was_scheduled = std::mem::replace(&mut outbox.is_scheduled, true);
        Ok((
            outbox.last_sent + outbox.unsent.len() as u64,
            !was_scheduled,
        ))
    }

    /// Takes the oldest unsent batch if it fits into `room`, which shrinks by its size.
    pub(super) fn take_batch(&self, room: &mut usize) -> Option<Batch> {
        let mut outbox = lock(&self.outbox);
        let (changes, bytes) = outbox.unsent.pop_front_if(|(_, bytes)| *bytes <= *room)?;
        *room -= bytes;
        let fence = Fence::new(self.claim.epoch, outbox.last_sent);
        outbox.last_sent += 1;
        Some(Batch::new(self.id, fence, changes.into_values().collect()))
    }

    /// Ends a commit. Returns whether the caller must queue the shard again.
    pub(super) fn reschedule(&self) -> bool {
        let mut outbox = lock(&self.outbox);
        outbox.is_scheduled = !outbox.unsent.is_empty();
        outbox.is_scheduled
    }

    pub(super) fn slot(&self, key: &RecordKey, memory: &Arc<Memory>) -> Arc<Slot> {
        if mutated(Mutant::EntityUnlocked) {
            return Slot::new(key, memory);
        }
        let mut slots = lock(&self.slots);
        if let Some(slot) = slots.get(key) {
            return slot.clone();
        }
        slots
            .entry(key.clone())
            .or_insert_with(|| Slot::new(key, memory))
            .clone()
    }

    pub(super) fn existing_slot(&self, key: &RecordKey) -> Option<Arc<Slot>> {
        lock(&self.slots).get(key).cloned()
    }

    pub(super) fn slots(&self) -> Vec<Arc<Slot>> {
        lock(&self.slots).values().cloned().collect()
    }

    /// Offers each slot that may be evicted (rule E1) to `evicts`, and removes those that it chooses.
    pub(super) fn evict(&self, mut evicts: impl FnMut(&Slot) -> bool) {
        let durable = self.durable().unwrap_or(0);
        // Without another reference no request holds or awaits the lock, and none can get it while the map is locked.
        lock(&self.slots).retain(|_, slot| {
            let Some(slot) = Arc::get_mut(slot) else {
                return true;
            };
            let is_saved = *slot.batch.get_mut() <= durable || mutated(Mutant::EvictsUnsaved);
            !(is_saved && evicts(slot))
        });
    }
}

/// A record in memory, with its lock.
pub(super) struct Slot {
    pub(super) key: RecordKey,
    pub(super) cached: Arc<tokio::sync::Mutex<Cached>>,
    /// The batch with the record's last change, or 0.
    pub(super) batch: AtomicU64,
    /// On the node's lease clock, in nanoseconds.
    pub(super) last_used: AtomicU64,
    /// The entities that the lock's holder is calling (rule E8).
    pub(super) waits_for: Mutex<Vec<RecordKey>>,
    bytes: AtomicUsize,
    memory: Arc<Memory>,
}

#[derive(Default)]
pub(super) struct Cached {
    pub(super) is_loaded: bool,
    /// Whether the last load failed.
    pub(super) has_failed: bool,
    pub(super) record: Record,
    /// The stored value and the reason, if it could not be decoded.
    pub(super) corrupt: Option<(Bytes, String)>,
    /// Whether this program wrote the state, and it has no fields that the program does not know.
    pub(super) is_own: bool,
}

impl Slot {
    fn new(key: &RecordKey, memory: &Arc<Memory>) -> Arc<Self> {
        let bytes = SLOT_OVERHEAD_BYTES + key.0.len();
        memory.add_slot(bytes);
        Arc::new(Self {
            key: key.clone(),
            cached: Arc::default(),
            batch: AtomicU64::new(0),
            last_used: AtomicU64::new(0),
            waits_for: Mutex::default(),
            bytes: AtomicUsize::new(bytes),
            memory: memory.clone(),
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn account_for(&self, record: &Record) {
        let bytes = SLOT_OVERHEAD_BYTES + self.key.0.len() + record.memory_bytes();
        self.memory
            .resize(self.bytes.swap(bytes, Ordering::Relaxed), bytes);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.memory.remove_slot(self.bytes());
    }
}
