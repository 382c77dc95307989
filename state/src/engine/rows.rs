//! The rows of collections: what a transaction changes, and how a read combines that with the store (rule E14).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use funk::ShardId;

use super::write::change;
use super::{Hold, Reset, Shard};
use crate::format::head::{Collection, Head};
use crate::format::keys::{Owner, successor};
use crate::format::record::{Record, RecordKey, Timer};
use crate::format::steps::is_job_map;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::Change;
use crate::store::scan::Scan;
use crate::types::error::Error;
use crate::types::limits::MAX_COMMIT_BYTES;

/// So many entries of a log are deleted in the commit that trims them. More are left to a sweep.
const MAX_INLINE_DELETIONS: u64 = 64;
/// The name of the only timer of an inbox, a job or garbage, and of an inbox's log.
pub(crate) const ONLY: &str = "";

/// A key and its value.
pub(crate) type Row = (Bytes, Bytes);
/// Rows that differ from the store. `None` is a deletion.
pub(crate) type Layer = BTreeMap<Bytes, Option<Bytes>>;

/// A message that a transaction sends.
pub(crate) struct Outgoing {
    pub(crate) shard: ShardId,
    pub(crate) receiver: RecordKey,
    pub(crate) delayed_until_ms: Option<u64>,
    pub(crate) message: Bytes,
    /// What the store adds to this cluster's epochs (rule O2), so that the messages of an earlier cluster come first.
    pub(crate) epoch_offset: u64,
}

/// What a transaction changes outside its entity's record.
#[derive(Default)]
pub(crate) struct Edits {
    pub(crate) rows: Layer,
    pub(crate) sends: Vec<Outgoing>,
    /// The rows of indexes, which the engine derives from the content.
    pub(super) terms: Vec<(ShardId, Change)>,
    /// Whether it has deleted the entity, even if it then creates another with that key (rule E24).
    pub(crate) deletes_entity: bool,
    /// Whether it has sent a job a signal or admitted its step, of which a running attempt must learn (rules W8 and W20).
    pub(crate) has_signal: bool,
    /// An upper bound of their size in a commit.
    pub(super) bytes: usize,
    /// A lower bound of the space that deleted and replaced rows take. Measured only while the store is full (rule E26).
    pub(crate) freed: usize,
}

fn size(key: &Bytes, value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len) + Change::OVERHEAD_BYTES
}

pub(super) fn check_commit_size(bytes: usize) -> Result<(), Error> {
    Error::check_size(
        "the size in bytes of what one transaction writes",
        bytes,
        MAX_COMMIT_BYTES,
    )
}

impl Edits {
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.sends.is_empty()
    }

    pub(super) fn adds(&self) -> bool {
        !self.sends.is_empty() || self.rows.values().any(Option::is_some)
    }

    pub(crate) fn set(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), Error> {
        self.bytes += size(&key, value.as_ref());
        if let Some(old) = self.rows.insert(key.clone(), value) {
            self.bytes -= size(&key, old.as_ref());
        }
        check_commit_size(self.bytes)
    }

    pub(crate) fn send(&mut self, outgoing: Outgoing) -> Result<(), Error> {
        // The key of an arrival is longer than its receiver's.
        self.bytes += size(&outgoing.receiver.0, Some(&outgoing.message)) + Change::OVERHEAD_BYTES;
        self.sends.push(outgoing);
        check_commit_size(self.bytes)
    }

    /// Forgets the changes of rows that the head no longer covers.
    pub(crate) fn discard(&mut self, range: impl std::ops::RangeBounds<Bytes>) {
        for (key, value) in self.rows.extract_if(range, |_, _| true) {
            self.bytes -= size(&key, value.as_ref());
        }
    }
}

/// One step of a read. It is made *before* the store is read, or a commit in between would hide a row from both.
pub(crate) struct Read {
    wanted: Scan,
    /// Covers only keys for which `layer` is complete, and has a higher limit for the rows that it deletes.
    pub(crate) scan: Scan,
    layer: Layer,
}

impl Read {
    /// A read of the store alone.
    pub(crate) fn new(wanted: Scan) -> Self {
        Self {
            scan: wanted.clone(),
            wanted,
            layer: Layer::new(),
        }
    }

    /// Puts changes of `scan.range` on top. It takes no more than can matter, so its cost does not depend on their number.
    pub(crate) fn cover<'a>(
        &mut self,
        changes: impl DoubleEndedIterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
    ) {
        let mut missing = self.wanted.limit;
        for (key, value) in self.wanted.ordered(changes) {
            if missing == 0 {
                return match self.wanted.is_reverse {
                    true => self.scan.range.start = successor(key),
                    false => self.scan.range.end = key.clone(),
                };
            }
            missing -= usize::from(value.is_some());
            self.scan.limit += usize::from(value.is_none());
            self.layer.insert(key.clone(), value.clone());
        }
    }

    /// Whether the store is not needed, given that the range has no more possible keys than the limit.
    pub(crate) fn is_covered(&self) -> bool {
        self.layer.len() >= self.wanted.limit
    }

    /// Returns the first rows, and the part of the range that is still to be read.
    pub(crate) fn merge(mut self, stored: Vec<Row>) -> (Vec<Row>, Range<Bytes>) {
        let mut known = self.scan.range.clone();
        shorten(&mut known, &self.scan, &stored);
        let rows = if self.layer.is_empty() {
            self.wanted.take(stored.into_iter())
        } else {
            for (key, value) in stored {
                self.layer.entry(key).or_insert(Some(value));
            }
            let rows = self.layer.into_iter();
            let rows = rows.filter(|(key, _)| known.contains(key));
            self.wanted
                .select(rows.filter_map(|(key, value)| Some((key, value?))))
        };
        shorten(&mut known, &self.wanted, &rows);
        match self.wanted.is_reverse {
            true => (rows, self.wanted.range.start..known.start),
            false => (rows, known.end..self.wanted.range.end),
        }
    }
}

/// Reduces a range to the part for which the result of a scan is complete.
fn shorten(range: &mut Range<Bytes>, scan: &Scan, rows: &[Row]) {
    match rows.last().filter(|_| scan.is_cut_short(rows)) {
        Some((last, _)) if scan.is_reverse => range.start = last.clone(),
        Some((last, _)) => range.end = successor(last),
        None => {}
    }
}

/// What has become of a collection among the new ones, unless it was cleared.
pub(super) fn survivor<'a>(
    name: &str,
    old: &Collection,
    new: &'a BTreeMap<String, Collection>,
) -> Option<&'a Collection> {
    let is_same = |new: &&Collection| new.id == old.id;
    // The map of a job is renamed when the job is kept or resumed (rule W14).
    let renamed = || is_job_map(name).then(|| new.values().find(is_same))?;
    new.get(name).filter(is_same).or_else(renamed)
}

/// What must be committed with a new head: the records of its jobs, and the deletion of the rows that it no longer covers.
pub(super) fn consequences(entity: &RecordKey, old: &Head, new: &Head, now_ms: u64) -> Vec<Change> {
    let task = |key: RecordKey| {
        let mut record = Record::default();
        record
            .content
            .timers
            .insert(ONLY.to_owned(), Timer::at(now_ms));
        change(&key, &record)
    };
    let mut changes = super::jobs::record::records(entity, old, new, now_ms);
    for (old, new) in [(&old.maps, &new.maps), (&old.logs, &new.logs)] {
        for (name, old) in old.iter().filter(|(_, old)| old.len() > 0) {
            let kept = survivor(name, old, new);
            match kept.map(|new| old.first..new.first.min(old.next)) {
                Some(trimmed) if trimmed.is_empty() => {}
                Some(trimmed)
                    if trimmed.end - trimmed.start + changes.len() as u64
                        <= MAX_INLINE_DELETIONS =>
                {
                    let owner = Owner::of(entity);
                    changes.extend(
                        trimmed.map(|index| Change::new(owner.entry(old.id, index), None, None)),
                    );
                }
                trimmed => changes.push(task(Owner::of(entity).garbage(old.id, trimmed))),
            }
        }
    }
    changes
}

impl Shard {
    /// Adds the rows that are accepted but not durable to a read.
    pub(crate) fn cover(&mut self, hold: &Hold, read: &mut Read) -> Result<(), Reset> {
        self.check(hold)?;
        if !mutated(Mutant::RowsMissUnsaved) {
            let rows = self.unsaved.rows.range(read.scan.range.clone());
            read.cover(rows.map(|(key, (_, value))| (key, value)));
        }
        Ok(())
    }

    /// Deletes rows of a garbage record. It needs no capacity, so it works in a full store.
    pub(crate) fn delete_garbage(&mut self, hold: &Hold, rows: Vec<Row>) -> Result<(), Reset> {
        let mut changes = self.held(hold)?.changes(&hold.key);
        changes.extend(
            rows.into_iter()
                .map(|(key, _)| Change::new(key, None, None)),
        );
        self.append(changes);
        Ok(())
    }

    /// Sets when an inbox or garbage is next due. `None` ends garbage.
    pub(crate) fn reschedule(&mut self, hold: &Hold, due_ms: Option<u64>) -> Result<(), Reset> {
        let slot = self.held(hold)?;
        slot.record
            .content
            .timers
            .retain(|_, timer| due_ms.map(|due_ms| timer.due_ms = due_ms).is_some());
        let changes = slot.changes(&hold.key);
        self.append(changes);
        Ok(())
    }
}
