//! Gives the collections of a backup new ids, so that no entry that is appended after a restore gets the position of a lost one (rule E25).

use crate::format::key_type::KeyType;
use crate::format::keys::ROW_PREFIX_BYTES;
use crate::format::record::Record;
use crate::mutants::{Mutant, mutated};
use crate::store::Change;

/// Where a collection's id is in the key of a row, or of rows to delete.
const ID: std::ops::Range<usize> = ROW_PREFIX_BYTES - 8..ROW_PREFIX_BYTES;

/// Changes all ids in the same way, since a row's key does not tell whether it belongs to a log. Each restore needs its own `random`.
pub(super) fn renumber(mut row: Change, random: u64) -> Change {
    use KeyType::*;
    if mutated(Mutant::RestoreKeepsPositions) {
        return row;
    }
    // The first byte stays, because it decides the length of the encoded id.
    let mask = (random >> 8).max(1);
    match KeyType::of(&row.key) {
        Some(Row | Garbage) => {
            let mut key = row.key.to_vec();
            let id = key.get_mut(ID).unwrap_or_default();
            for (byte, mask) in id.iter_mut().zip(mask.to_be_bytes()) {
                *byte ^= mask;
            }
            row.key = key.into();
        }
        Some(Arrival | Period | Limit) => {}
        // The first half of a split record has no head, and does not decode.
        Some(
            Entity | IdempotencyKey | Reply | Rest | Inbox | Job | Waiting | Term | Mark | Catalog,
        )
        | None => {
            let record = row.value.as_deref().map(Record::decode);
            if let Some(Ok(mut record)) = record
                && record.content.head.is_some()
            {
                record.content.edit_head(|head| {
                    for collection in head.maps.values_mut().chain(head.logs.values_mut()) {
                        collection.id.0 ^= mask;
                    }
                });
                row.value = record.encode();
            }
        }
    }
    row
}
