//! What is written to a store, and the fence that guards it.

use bytes::Bytes;
use funk::{Epoch, ShardId};
use serde::{Deserialize, Serialize};

use crate::types::limits::MAX_NAME_BYTES;

/// The first byte of the key under which a collection is dropped.
pub(crate) const GARBAGE: u8 = 8;
/// What a row takes in the log store beside its key and value.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 128;

/// What a row counts against the limit of the log store.
pub(crate) fn row_bytes(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ROW_OVERHEAD_BYTES
}

/// What the row of a change counts against that limit. A deletion counts like an empty value.
pub(crate) fn counted_bytes(change: &Change) -> usize {
    row_bytes(&change.key, change.value.as_deref().unwrap_or_default())
}

/// The size of a backup.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct BackupSize {
    pub(crate) rows: u64,
    /// Of the keys and values.
    pub(crate) bytes: u64,
    /// The most that the rows take in a file of format 2. It is always set.
    pub(crate) file_bytes: Option<u64>,
}

/// Who may write a shard, and how far it has come. Ordered by epoch, then by sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Fence {
    /// The owner's fencing token.
    pub epoch: Epoch,
    /// Counts the owner's batches and claims.
    pub sequence: u64,
}

impl Fence {
    /// Creates a fence.
    pub fn new(epoch: Epoch, sequence: u64) -> Self {
        Self { epoch, sequence }
    }

    /// The fence as a store has it that adds so much to the cluster's epochs (rule O2).
    pub(crate) fn offset(self, epochs: u64) -> Self {
        Self::new(Epoch(self.epoch.0 + epochs), self.sequence)
    }

    /// The fence after one more batch.
    pub fn next(self) -> Self {
        Self::new(self.epoch, self.sequence + 1)
    }
}

/// A new value for a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// At most 1,400 bytes, except in a store that [has indexes](super::Store::has_indexes).
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    /// From when on [`Store::due`](super::Store::due) returns the key, in milliseconds since 1970 and at most `i64::MAX`. It replaces the earlier time.
    pub due_ms: Option<u64>,
}

impl Change {
    pub(crate) const OVERHEAD_BYTES: usize = 64;

    /// Creates a change.
    pub fn new(key: Bytes, value: Option<Bytes>, due_ms: Option<u64>) -> Self {
        Self { key, value, due_ms }
    }

    /// An upper bound of its encoded size. That of a dropped collection includes the name, which the feed notes.
    pub(crate) fn bytes(&self) -> usize {
        let noted = if self.key.first() == Some(&GARBAGE) {
            MAX_NAME_BYTES
        } else {
            0
        };
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + Self::OVERHEAD_BYTES + noted
    }
}

/// What the owner adds to a batch that the feed is to record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) time_ms: u64,
    /// Encoded notes (rule H7).
    pub(crate) notes: Bytes,
}

/// Changes of one shard, each key at most once. All are applied or none.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Batch {
    /// The shard.
    pub shard: ShardId,
    /// What the shard's fence must be.
    pub fence: Fence,
    /// The changes.
    pub changes: Vec<Change>,
    /// New rows for any shards, whatever their fences. They are applied with the changes, or not at all. No other batch has their
    /// keys. Empty unless the store [has rows](super::Store::has_rows). If it [has indexes](super::Store::has_indexes), they may also
    /// replace or delete a row that an earlier batch of this shard has delivered.
    ///
    /// Serde skips this field, so that the encoding of a batch stays the same.
    #[serde(skip)]
    pub deliveries: Vec<(ShardId, Change)>,
    #[serde(skip)]
    pub(crate) stamp: Option<Stamp>,
}

impl Batch {
    /// Creates a batch.
    pub fn new(shard: ShardId, fence: Fence, changes: Vec<Change>) -> Self {
        Self {
            shard,
            fence,
            changes,
            deliveries: Vec::new(),
            stamp: None,
        }
    }

    /// The changes and the deliveries, each with its shard.
    pub fn writes(&self) -> impl Iterator<Item = (ShardId, &Change)> {
        let deliveries = self
            .deliveries
            .iter()
            .map(|(shard, change)| (*shard, change));
        self.changes
            .iter()
            .map(|change| (self.shard, change))
            .chain(deliveries)
    }
}
