//! The keys of what an entity has beside its record: "Stored format" in `docs/internals/entities.md`.
//!
//! Each key determines its shard by itself, so that a backup can be restored into any number of shards.

use std::ops::Range;

use bytes::Bytes;
use funk::{Epoch, ShardId};
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64;

use crate::format::key_type::KeyType;
use crate::format::record::RecordKey;
use crate::types::ids::CollectionId;

/// The only type that stores tell apart, to wake the receivers of messages.
pub(crate) const ARRIVAL: u8 = KeyType::Arrival as u8;

const DIGEST_BYTES: usize = 16;
const OWNER_BYTES: usize = 8 + DIGEST_BYTES;
/// Where the item starts in the key of a row.
pub(crate) const ROW_PREFIX_BYTES: usize = 1 + OWNER_BYTES + 8;

/// Stands for an entity in the keys of its rows: its routing hash, and a digest, because collisions of that hash can be constructed.
#[derive(Clone, Copy)]
pub(crate) struct Owner([u8; OWNER_BYTES]);

impl Owner {
    /// `record` is an entity or an inbox.
    pub(crate) fn of(record: &RecordKey) -> Self {
        let mut owner = [0; OWNER_BYTES];
        let key = record.routing_key().unwrap_or_default();
        owner[..8].copy_from_slice(&xxh3_64(&key).to_be_bytes());
        owner[8..].copy_from_slice(&Sha256::digest(&record.0)[..DIGEST_BYTES]);
        Self(owner)
    }

    fn key(self, key_type: KeyType, collection: CollectionId, item: &[u8]) -> Bytes {
        [
            &[key_type as u8],
            &self.0[..],
            &collection.0.to_be_bytes(),
            item,
        ]
        .concat()
        .into()
    }

    pub(crate) fn row(self, collection: CollectionId, item: &[u8]) -> Bytes {
        self.key(KeyType::Row, collection, item)
    }

    /// Whether a key is that of a row in one of its collections.
    pub(crate) fn has_row(self, key: &[u8]) -> bool {
        let owner = key.strip_prefix(&[KeyType::Row as u8]);
        owner.is_some_and(|owner| owner.starts_with(&self.0))
    }

    pub(crate) fn entry(self, log: CollectionId, index: u64) -> Bytes {
        self.row(log, &index.to_be_bytes())
    }

    pub(crate) fn entries(self, log: CollectionId, indexes: Range<u64>) -> Range<Bytes> {
        self.entry(log, indexes.start)..self.entry(log, indexes.end)
    }

    /// The record that has these entries of a log deleted, or else the whole collection.
    pub(crate) fn garbage(
        self,
        collection: CollectionId,
        indexes: Option<Range<u64>>,
    ) -> RecordKey {
        let bounds = indexes.map(|range| [range.start, range.end].map(u64::to_be_bytes).concat());
        RecordKey(self.key(KeyType::Garbage, collection, &bounds.unwrap_or_default()))
    }
}

/// The keys that start with `prefix`, whose first byte is a type.
pub(crate) fn prefixed(prefix: Bytes) -> Range<Bytes> {
    let last = prefix
        .iter()
        .rposition(|byte| *byte < u8::MAX)
        .expect("no type is 255");
    let end = [&prefix[..last], &[prefix[last] + 1]].concat();
    prefix..end.into()
}

/// The least key that is greater.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The index in the key of a log's entry, or the id in that of a job.
pub(crate) fn last_number(key: &[u8]) -> u64 {
    key.last_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The shard of a key of these types.
pub(crate) fn shard_of(key: &[u8], shards: u32) -> Option<ShardId> {
    if let Some(KeyType::Row | KeyType::Garbage) = KeyType::of(key) {
        let hash = u64::from_be_bytes(*key[1..].first_chunk()?);
        return Some(ShardId(
            ((u128::from(hash) * u128::from(shards)) >> 64) as u32,
        ));
    }
    let key = RecordKey(Bytes::copy_from_slice(key)).routing_key()?;
    Some(funk::key::shard_of(&key, shards))
}

/// The key under which a row of a backup is restored. Messages get the epoch 0 before their own, so they keep their order and precede
/// all new ones, whatever the epochs of this cluster are.
pub(crate) fn restored(key: Bytes) -> Bytes {
    let key = RecordKey(key);
    match key.as_part() {
        Some((entity, order))
            if key.key_type() == Some(KeyType::Arrival) && key.delayed_until_ms().is_none() =>
        {
            entity.part(KeyType::Arrival, &[&[0; 8], order].concat()).0
        }
        _ => key.0,
    }
}

impl RecordKey {
    pub(crate) fn key_type(&self) -> Option<KeyType> {
        KeyType::of(&self.0)
    }

    /// A key that belongs to this entity.
    pub(crate) fn part(&self, key_type: KeyType, suffix: &[u8]) -> Self {
        debug_assert!(key_type.is_part());
        let name = &self.0[1..];
        Self(
            [
                &[key_type as u8],
                &(name.len() as u16).to_be_bytes()[..],
                name,
                suffix,
            ]
            .concat()
            .into(),
        )
    }

    /// The inverse of [`part`](Self::part): the entity and the suffix.
    pub(crate) fn as_part(&self) -> Option<(Self, &[u8])> {
        self.key_type().filter(|key_type| key_type.is_part())?;
        let [_, high, low, rest @ ..] = &self.0[..] else {
            return None;
        };
        let (name, suffix) = rest.split_at_checked(u16::from_be_bytes([*high, *low]).into())?;
        Some((
            Self([&[KeyType::Entity as u8], name].concat().into()),
            suffix,
        ))
    }

    /// The key of this entity, or of the one that this is a part of.
    pub(crate) fn routing_key(&self) -> Option<Bytes> {
        let whole = self.as_part().map(|(entity, _)| entity);
        Some(whole.as_ref().unwrap_or(self).as_entity()?.1)
    }

    /// The key of a message to this entity. `delayed_until_ms` is 0 without a delay. A shard's `order` only grows (rule E17).
    pub(crate) fn arrival(
        &self,
        delayed_until_ms: u64,
        order: (Epoch, u64),
        sender: Owner,
    ) -> Self {
        let numbers = [delayed_until_ms, order.0.0, order.1].map(u64::to_be_bytes);
        self.part(
            KeyType::Arrival,
            &[numbers.as_flattened(), &sender.0[8..]].concat(),
        )
    }

    /// The messages to this entity that are not delayed beyond `now_ms`.
    pub(crate) fn arrivals(&self, now_ms: u64) -> Range<Bytes> {
        self.part(KeyType::Arrival, b"").0
            ..self.part(KeyType::Arrival, &(now_ms + 1).to_be_bytes()).0
    }

    /// Until when this arrival is delayed.
    pub(crate) fn delayed_until_ms(&self) -> Option<u64> {
        Some(u64::from_be_bytes(*self.as_part()?.1.first_chunk()?)).filter(|ms| *ms > 0)
    }

    /// The key under which this one is loaded and scheduled. Both halves of a record share one, and so do all arrivals of an entity.
    pub(crate) fn unit(self) -> Self {
        match (self.key_type(), self.as_part()) {
            (Some(KeyType::Rest), Some((entity, _))) => entity,
            (Some(KeyType::Arrival), Some((entity, _))) => entity.part(KeyType::Arrival, b""),
            _ => self,
        }
    }

    /// The inverse of [`Owner::garbage`]: the rows to delete.
    pub(crate) fn as_garbage(&self) -> Option<Range<Bytes>> {
        let (collection, bounds) = self
            .0
            .strip_prefix(&[KeyType::Garbage as u8])?
            .split_at_checked(ROW_PREFIX_BYTES - 1)?;
        let row = |item: &[u8]| Bytes::from([&[KeyType::Row as u8], collection, item].concat());
        match bounds.as_chunks::<8>() {
            ([], []) => Some(prefixed(row(b""))),
            ([start, end], []) => Some(row(start)..row(end)),
            _ => None,
        }
    }

    /// Tells subscribers which entity has changed (rule E18). Too short to reveal a key.
    pub(crate) fn topic(&self) -> u16 {
        xxh3_64(&self.0) as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_messages_keep_their_order_and_precede_new_ones() {
        let entity = RecordKey::entity("room", b"a").unwrap();
        let key = |epoch, counter| {
            entity
                .arrival(0, (Epoch(epoch), counter), Owner::of(&entity))
                .0
        };
        let keys = [
            restored(restored(key(9, 1))),
            restored(key(5, 2)),
            restored(key(6, 1)),
            key(1, 1),
        ];
        assert!(keys.is_sorted() && keys.iter().all(|key| entity.arrivals(0).contains(key)));
    }

    #[test]
    fn golden_keys_are_placed_with_their_entity() {
        let entity = RecordKey::entity("room", b"a").unwrap();
        let (owner, [one, two, three]) = (Owner::of(&entity), [1, 2, 3].map(u64::to_be_bytes));
        let (name, hash) = (b"\0\x06\x04rooma", b"\xe6\xc6\x32\xb6\x1e\x96\x4e\x1f");
        let digest = b"\xb8\xe6\x12\xff\x4f\x00\x8b\x0f\xc8\xa7\x63\x8a\x5d\x52\x24\x19";
        let keys: [(_, &[&[u8]]); _] = [
            (entity.part(KeyType::Rest, b"").0, &[&[3], name]),
            (
                entity.arrival(1, (Epoch(2), 3), owner).0,
                &[&[4], name, &one, &two, &three, digest],
            ),
            (entity.part(KeyType::Inbox, b"").0, &[&[5], name]),
            (entity.part(KeyType::Job, &one).0, &[&[6], name, &one]),
            (
                owner.entry(CollectionId(1), 2),
                &[&[7], hash, digest, &one, &two],
            ),
            (
                owner.garbage(CollectionId(1), Some(2..3)).0,
                &[&[8], hash, digest, &one, &two, &three],
            ),
        ];
        let in_inbox = Owner::of(&entity.part(KeyType::Inbox, b"")).entry(CollectionId(1), 2);
        for (key, golden) in keys {
            assert_eq!(key, golden.concat());
            for (key, shards) in [(&key, 7), (&key, 1 << 20), (&in_inbox, 1_024)] {
                assert_eq!(
                    crate::format::record::shard_of(key, shards),
                    Some(funk::key::shard_of(b"a", shards))
                );
            }
        }
    }
}
