//! Where the receipts of idempotency keys are stored, and how they are found (rules E34 and E35).
//!
//! A request locks its idempotency key like any record. That record is stored either in a row of a [period](periods), or as a *single*
//! record under its own key.

pub(crate) mod lasting;
mod periods;
mod recovery;

use std::collections::VecDeque;

use bytes::Bytes;

use super::batches::BatchId;
use super::cache::is_evictable;
use super::slot::{Outputs, Slot};
use super::timers::MAX_BACKOFF;
use super::{Load, Now, Output, Purpose, Shard};
use crate::format::key_type::KeyType;
use crate::format::periods::{PeriodKey, Place, REPLACED, StoredReceipt, hash};
use crate::format::record::{Record, RecordKey};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::{Change, Fence};
use crate::types::error::{Error, ErrorKind};
use periods::Periods;
use recovery::Recovery;

/// A node whose shards have so many receipts in periods stores further ones as single records, which take no memory.
pub(crate) const MAX_RECEIPTS_IN_PERIODS: usize = 4 << 20;

const CORRUPT: &str = "the receipts of this shard are corrupt; take a backup and restore it";

/// What a shard knows of its receipts under one claim.
#[derive(Default)]
pub(super) struct Receipts {
    periods: Periods,
    recovery: Recovery,
    /// The records whose loads wait for the recovery.
    waiting: Vec<RecordKey>,
    /// Whether the shard is known to have no single record, so that a new key needs no load.
    lacks_singles: bool,
    is_searching_singles: bool,
    /// The last batch that has written a single record.
    last_single: BatchId,
    /// The receipts in periods that are not durable yet, oldest first.
    unsaved: VecDeque<(BatchId, RecordKey)>,
}

/// Asks whether a shard has any key of the type [`KeyType::IdempotencyKey`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Search {
    claim: Fence,
    last_single: BatchId,
}

impl Receipts {
    /// Takes the next step to load an idempotency key or the directory. If no row can have the record, it is loaded at once.
    pub(super) fn load(
        &mut self,
        key: &RecordKey,
        slot: &mut Slot,
        claim: Fence,
        outputs: &mut Outputs,
    ) {
        if !self.recovery.is_done() {
            slot.is_loading = true;
            self.waiting.push(key.clone());
            return self.recover(claim, outputs);
        }
        if key.key_type() == Some(KeyType::Period) {
            return slot.fill(Ok(Record::default()));
        }
        let end = slot.place.unwrap_or(Place::END);
        let (key, purpose) = match self.periods.candidates(hash(&key.0), end).next() {
            Some(place) => (
                RecordKey(PeriodKey::Receipt(place).encode()),
                Purpose::Receipt(key.clone(), place),
            ),
            None => {
                slot.place = None;
                if self.lacks_singles || mutated(Mutant::SingleReceiptMissed) {
                    return slot.fill(Ok(Record::default()));
                }
                (key.clone(), Purpose::Record)
            }
        };
        slot.is_loading = true;
        outputs.push(Output::Load(Load {
            claim,
            key,
            purpose,
        }));
    }

    fn recover(&mut self, claim: Fence, outputs: &mut Outputs) {
        while let Some(row) = self.recovery.poll() {
            let (key, purpose) = (RecordKey(row.encode()), Purpose::Recovery(row));
            outputs.push(Output::Load(Load {
                claim,
                key,
                purpose,
            }));
        }
    }

    /// Fails if a receipt that was not found may exist nevertheless.
    pub(super) fn check(&self) -> Result<(), Error> {
        match self.recovery.is_corrupt {
            true => Err(Error::new(ErrorKind::Unreadable, CORRUPT)),
            false => Ok(()),
        }
    }
}

impl Slot {
    /// Takes a row whose hash is that of `key`. If it has another receipt or none, the slot is not loaded yet.
    pub(super) fn load_candidate(&mut self, key: &RecordKey, place: Place, value: Option<Bytes>) {
        self.place = Some(place);
        let Some(value) = value.filter(|value| *value != REPLACED) else {
            return;
        };
        let record = match StoredReceipt::decode(&value) {
            Some(receipt) if receipt.key != key.0 => return,
            Some(receipt) => Record::decode(receipt.record),
            None => Err("its row is corrupt".to_owned()),
        };
        self.fill(record.map_err(|reason| (value, reason)));
    }
}

/// Results from the store.
impl Shard {
    pub(super) fn recovered(&mut self, row: PeriodKey, value: Option<Bytes>) {
        let receipts = &mut self.receipts;
        receipts.recovery.loaded(row, value, &mut receipts.periods);
        receipts.recover(self.batches.claim, &mut self.outputs);
        if receipts.recovery.is_done() {
            self.resume_waiting(false);
        }
    }

    pub(super) fn recovery_failed(&mut self, row: PeriodKey, is_down: bool) {
        self.receipts.recovery.failed(row);
        self.resume_waiting(is_down);
    }

    fn resume_waiting(&mut self, is_down: bool) {
        for key in std::mem::take(&mut self.receipts.waiting) {
            self.retry_load(&key, is_down);
        }
    }

    /// `is_empty`: the search has succeeded, and found nothing.
    pub(crate) fn searched(&mut self, search: Search, is_empty: bool) {
        if search.claim == self.batches.claim {
            self.receipts.is_searching_singles = false;
            self.receipts.lacks_singles =
                is_empty && search.last_single == self.receipts.last_single;
        }
    }
}

/// Changes.
impl Shard {
    pub(crate) fn receipts_in_periods(&self) -> usize {
        self.receipts.periods.len()
    }

    /// Turns the change of a `single` record into those that store it in exactly one row. `was_stored`: it replaces a receipt.
    pub(super) fn place_receipt(
        &mut self,
        single: Change,
        was_stored: bool,
        may_join_period: bool,
        now: Now,
    ) -> Vec<Change> {
        let key = RecordKey(single.key.clone());
        let old = self.slots[&key].place;
        let expires_ms = single.due_ms.filter(|_| may_join_period);
        let new = expires_ms.and_then(|expires_ms| {
            if let Some(changes) =
                self.receipts
                    .periods
                    .ensure_open(self.id, expires_ms, now.wall_ms)
            {
                self.append(changes);
                self.search_singles();
            }
            self.receipts.periods.add(hash(&key.0), old, expires_ms)
        });
        self.slots.get_mut(&key).expect("it is locked").place = new;
        let left = old.filter(|old| Some(*old) != new && self.receipts.periods.contains(*old));
        let mut changes =
            Vec::from_iter(left.map(|old| PeriodKey::Receipt(old).change(Some(REPLACED))));
        match new.zip(single.value.as_deref()) {
            None => changes.push(single),
            Some((place, record)) => {
                let row = StoredReceipt {
                    key: &key.0,
                    record,
                }
                .encode();
                changes.push(PeriodKey::Receipt(place).change(Some(row)));
                if was_stored && old.is_none() {
                    changes.push(Change::new(key.0, None, None));
                }
            }
        }
        changes
    }

    /// The changes of [`place_receipt`](Self::place_receipt) have joined this batch.
    pub(super) fn receipt_queued(&mut self, key: &RecordKey, batch: BatchId) {
        let slot = self.slots.get_mut(key).expect("it is locked");
        slot.batch = batch;
        slot.account(key, &mut self.bytes);
        match slot.place {
            Some(_) => self.receipts.unsaved.push_back((batch, key.clone())),
            None => (self.receipts.lacks_singles, self.receipts.last_single) = (false, batch),
        }
    }

    fn search_singles(&mut self) {
        let receipts = &mut self.receipts;
        let (claim, last_single) = (self.batches.claim, receipts.last_single);
        if !receipts.lacks_singles
            && !receipts.is_searching_singles
            && self.batches.is_durable(last_single)
        {
            receipts.is_searching_singles = true;
            self.outputs
                .push(Output::Search(Search { claim, last_single }));
        }
    }

    /// Evicts the receipts that have become durable. Few are read again, and they would displace entities.
    pub(super) fn evict_saved_receipts(&mut self) {
        while let Some((_, key)) = self
            .receipts
            .unsaved
            .pop_front_if(|(batch, _)| self.batches.is_durable(*batch))
        {
            self.evict_receipt(&key);
        }
    }

    pub(super) fn evict_receipt(&mut self, key: &RecordKey) {
        if let Some(slot) = self.slots.get(key)
            && is_evictable(slot, &self.batches)
        {
            self.bytes -= slot.bytes;
            self.slots.remove(key);
        }
    }

    /// The directory is due. Returns the reason if the periods cannot be deleted.
    pub(super) fn sweep_periods(&mut self, now: Now) -> Option<String> {
        let Receipts {
            periods, recovery, ..
        } = &mut self.receipts;
        if recovery.is_corrupt {
            let mut unchanged = PeriodKey::Directory.change(recovery.directory.clone());
            unchanged.due_ms = Some(later(now.wall_ms, MAX_BACKOFF));
            self.append(vec![unchanged]);
            return Some(CORRUPT.to_owned());
        }
        let changes = periods.expire(now.wall_ms);
        self.append(changes);
        None
    }
}
