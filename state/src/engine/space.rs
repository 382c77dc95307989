//! What a transaction adds to the store and what it frees, which decides whether a full store accepts it (rule E26).

use std::ops::Range;

use bytes::Bytes;

use super::inbox::Duty;
use super::rows::Edits;
use super::{Hold, Reset, Shard};
use crate::format::keys::{Owner, ROW_PREFIX_BYTES, prefixed, successor};
use crate::format::record::Content;
use crate::store::batch::{ROW_OVERHEAD_BYTES, row_bytes};

/// In the bytes that count against the store's limit, without receipts.
pub(crate) struct Balance {
    pub(crate) added: usize,
    pub(crate) freed: usize,
}

/// A message counts as the entry of an inbox that it becomes, so that passing one on is no growth.
fn message_bytes(length: usize) -> usize {
    ROW_PREFIX_BYTES + size_of::<u64>() + length + ROW_OVERHEAD_BYTES
}

impl Shard {
    /// Deleted and replaced rows count only as far as [`Edits::freed`] has them.
    pub(crate) fn balance(
        &mut self,
        lock: &Hold,
        new: &Content,
        edits: &Edits,
        duty: Option<&Duty>,
    ) -> Result<Balance, Reset> {
        let record = |content: &Content| match content.is_empty() {
            true => 0,
            false => {
                row_bytes(&lock.key.0, &[])
                    + content.bytes()
                    + content.head().term_row_bytes(&lock.key)
            }
        };
        let slot = self.held(lock)?;
        let old = match slot.corrupt.as_deref() {
            Some((value, _)) => row_bytes(&lock.key.0, value),
            None => record(&slot.record.content),
        };
        let consumed = match duty {
            Some(Duty::Message(_, _, length, _)) => message_bytes(*length),
            _ => 0,
        };
        let rows = edits.rows.iter();
        let rows = rows.filter_map(|(key, value)| Some(row_bytes(key, value.as_ref()?)));
        let sends = edits.sends.iter();
        let sends = sends.map(|send| message_bytes(send.message.len()));
        Ok(Balance {
            added: record(new) + rows.chain(sends).sum::<usize>(),
            freed: old + consumed + edits.freed,
        })
    }

    /// The keys whose rows a transaction deletes or replaces, at once or by a sweep. The ranges do not overlap.
    pub(crate) fn released(
        &mut self,
        lock: &Hold,
        new: &Content,
        edits: &Edits,
    ) -> Result<Vec<Range<Bytes>>, Reset> {
        let (old, new) = (self.held(lock)?.record.content.head(), new.head());
        let (owner, mut ranges) = (Owner::of(&lock.key), Vec::new());
        for (name, log) in &old.logs {
            let kept = new.logs.get(name).filter(|kept| kept.id == log.id);
            let end = kept.map_or(log.next, |kept| kept.first.min(log.next));
            ranges.push(owner.entries(log.id, log.first..end));
        }
        for (name, map) in &old.maps {
            let all = prefixed(owner.row(map.id, b""));
            match super::rows::survivor(name, map, &new.maps) {
                None => ranges.push(all),
                Some(_) => {
                    let changed = edits.rows.range(all);
                    ranges.extend(changed.map(|(key, _)| key.clone()..successor(key)));
                }
            }
        }
        ranges.retain(|range| !range.is_empty());
        Ok(ranges)
    }
}
