//! What takes the space of the store, for `funk state usage`.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use bytes::Bytes;
use funk::ShardId;
use futures_util::{StreamExt, TryStreamExt};
use serde::Serialize;

use super::export::Exported;
use super::parts::{Address, line};
use crate::api::client::EntityClient;
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, ROW_PREFIX_BYTES};
use crate::format::periods::StoredReceipt;
use crate::format::record::{Record, RecordKey};
use crate::store::batch::row_bytes;
use crate::types::error::Error;
use crate::wire::encode;

/// Sizes in bytes, as the log store counts them: keys, values, and 128 bytes for each row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Space {
    /// States, timers and jobs.
    pub state_bytes: u64,
    /// The rows of maps and logs.
    pub row_bytes: u64,
    /// Waiting messages, delayed or not. They count for their receiver.
    pub message_bytes: u64,
    /// Receipts and recorded replies, which expire by themselves.
    pub receipt_bytes: u64,
}

impl Space {
    /// The sum of the sizes.
    pub fn total(&self) -> u64 {
        self.state_bytes + self.row_bytes + self.message_bytes + self.receipt_bytes
    }
}

impl AddAssign for Space {
    fn add_assign(&mut self, other: Self) {
        self.state_bytes += other.state_bytes;
        self.row_bytes += other.row_bytes;
        self.message_bytes += other.message_bytes;
        self.receipt_bytes += other.receipt_bytes;
    }
}

/// What one key takes.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct KeyUsage {
    /// Its kind and the key, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// The sizes.
    #[serde(flatten)]
    pub space: Space,
}

/// What one shard takes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Usage {
    /// Every key that takes space, also one that has only messages or receipts.
    pub keys: Vec<KeyUsage>,
    /// Deleted rows that have not been removed yet, in bytes. The owner removes them in the background.
    pub deleted_bytes: u64,
    /// The rows of listings and indexes, in bytes. Shard 0 has those of all entities.
    pub index_bytes: u64,
}

/// Takes a shard's rows in the order of their keys, so it knows a collection before its rows.
#[derive(Default)]
struct Tally {
    keys: BTreeMap<RecordKey, Space>,
    /// By the prefix of its rows: each collection's entity, and whether it is an inbox.
    collections: BTreeMap<Bytes, (RecordKey, bool)>,
    deleted_bytes: u64,
    index_bytes: u64,
}

impl Tally {
    fn add(&mut self, key: RecordKey, value: &[u8]) {
        use KeyType::*;
        let bytes = row_bytes(&key.0, value) as u64;
        // A key that is malformed or unknown counts as deleted.
        match key.key_type() {
            Some(Term | Mark | Catalog | Limit) => self.index_bytes += bytes,
            Some(IdempotencyKey | Reply) => match key.receipt_owner() {
                Some(entity) => self.keys.entry(entity).or_default().receipt_bytes += bytes,
                None => self.deleted_bytes += bytes,
            },
            // The other rows of periods belong to no key, and hold nothing that was deleted.
            Some(Period) => {
                if let Some(entity) =
                    StoredReceipt::in_row(&key.0, value).and_then(|row| row.entity())
                {
                    self.keys.entry(entity).or_default().receipt_bytes += bytes;
                }
            }
            Some(Entity) if key.as_entity().is_some() => {
                self.add_record(key.clone(), key, value, bytes)
            }
            Some(Rest | Arrival | Inbox | Job | Waiting) => match key.as_part() {
                Some((entity, _)) => self.add_record(entity, key, value, bytes),
                None => self.deleted_bytes += bytes,
            },
            Some(Row) => self.add_row(&key, bytes),
            Some(Entity | Garbage) | None => self.deleted_bytes += bytes,
        }
    }

    fn add_row(&mut self, key: &RecordKey, bytes: u64) {
        let prefix = key.0.get(..ROW_PREFIX_BYTES).unwrap_or_default();
        let Some((entity, is_inbox)) = self.collections.get(prefix) else {
            self.deleted_bytes += bytes;
            return;
        };
        let space = self.keys.entry(entity.clone()).or_default();
        match is_inbox {
            true => space.message_bytes += bytes,
            false => space.row_bytes += bytes,
        }
    }

    fn add_record(&mut self, entity: RecordKey, key: RecordKey, value: &[u8], bytes: u64) {
        let space = self.keys.entry(entity.clone()).or_default();
        if key.key_type() == Some(KeyType::Arrival) {
            space.message_bytes += bytes;
            return;
        }
        // The first half of a split record has nothing but its state, and a corrupt record counts as one.
        let (record, is_inbox) = (
            Record::decode(value).unwrap_or_default(),
            key.key_type() == Some(KeyType::Inbox),
        );
        let receipts = match (record.receipts.is_empty(), record.content.is_empty()) {
            (true, _) => 0,
            (false, true) => bytes,
            (false, false) => bytes.min(encode(&record.receipts).len() as u64),
        };
        space.receipt_bytes += receipts;
        match is_inbox {
            true => space.message_bytes += bytes - receipts,
            false => space.state_bytes += bytes - receipts,
        }
        let (head, record) = (record.content.head(), key.unit());
        for collection in head.maps.values().chain(head.logs.values()) {
            let prefix = Owner::of(&record).row(collection.id, b"");
            self.collections.insert(prefix, (entity.clone(), is_inbox));
        }
    }
}

#[doc(hidden)]
impl EntityClient {
    /// Measures a shard. It reads all rows, as an export does, and is no snapshot of a shard that is being changed.
    ///
    /// It needs an operator's certificate, and finds nothing in a store without [rows](crate::store::Store::has_rows).
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn usage(&self, shard: ShardId) -> Result<Usage, Error> {
        let all = Bytes::from_static(&[0])..Bytes::from_static(&[u8::MAX]);
        let mut pages = self.pages(Address::Shard(shard), all).boxed();
        let mut tally = Tally::default();
        while let Some(rows) = pages.try_next().await? {
            for (key, value) in rows {
                tally.add(RecordKey(key), &value);
            }
        }
        let keys = tally.keys.into_iter().map(|(entity, space)| KeyUsage {
            entity: line(&entity, None),
            space,
        });
        Ok(Usage {
            keys: keys.collect(),
            deleted_bytes: tally.deleted_bytes,
            index_bytes: tally.index_bytes,
        })
    }
}
