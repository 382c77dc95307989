//! [`Recovery`]: reads a shard's periods after a claim. It needs only loads, which every store has.

use std::collections::VecDeque;

use bytes::Bytes;

use super::periods::Periods;
use crate::format::periods::{
    KeyHash, PeriodKey, Place, RECEIPTS_PER_PERIOD, REPLACED, StoredReceipt, Summary,
    decode_directory, hash,
};
use crate::mutants::{Mutant, mutated};

/// Keeps a shard with many periods from holding up the loads of other shards.
const MAX_IN_FLIGHT: usize = 128;
/// A period without a summary is read in steps of so many rows, until one is missing.
const ROWS_PER_STEP: u8 = 16;

pub(super) struct Recovery {
    wanted: VecDeque<PeriodKey>,
    in_flight: usize,
    /// The stored directory.
    pub(super) directory: Option<Bytes>,
    /// Whether a row could not be decoded, so that any receipt may be hidden.
    pub(super) is_corrupt: bool,
}

impl Default for Recovery {
    fn default() -> Self {
        Self {
            wanted: [PeriodKey::Directory].into(),
            in_flight: 0,
            directory: None,
            is_corrupt: false,
        }
    }
}

impl Recovery {
    pub(super) fn is_done(&self) -> bool {
        self.wanted.is_empty() && self.in_flight == 0
    }

    /// The next row to load.
    pub(super) fn poll(&mut self) -> Option<PeriodKey> {
        let key = self
            .wanted
            .pop_front_if(|_| self.in_flight < MAX_IN_FLIGHT)?;
        self.in_flight += 1;
        Some(key)
    }

    pub(super) fn failed(&mut self, key: PeriodKey) {
        self.in_flight -= 1;
        self.wanted.push_front(key);
    }

    pub(super) fn loaded(&mut self, key: PeriodKey, value: Option<Bytes>, periods: &mut Periods) {
        self.in_flight -= 1;
        self.is_corrupt |= self.read(key, value, periods).is_none();
    }

    /// `None` if the row is corrupt.
    fn read(&mut self, key: PeriodKey, value: Option<Bytes>, periods: &mut Periods) -> Option<()> {
        match (key, value) {
            (PeriodKey::Summary(number), value) => match value.as_deref().and_then(Summary::decode)
            {
                Some(summary) => periods.insert_summary(number, summary),
                None => {
                    periods.insert_unsummarised(number);
                    self.want_rows(number, 0);
                }
            },
            (_, None) => {}
            (PeriodKey::Directory, Some(value)) => {
                let numbers = decode_directory(self.directory.insert(value))?;
                let numbers = numbers.skip(mutated(Mutant::PeriodSkipped).into());
                self.wanted.extend(numbers.map(PeriodKey::Summary));
            }
            (PeriodKey::Receipt(place), Some(value)) => {
                let next = place.index() + 1;
                if next.is_multiple_of(ROWS_PER_STEP) && next < RECEIPTS_PER_PERIOD {
                    self.want_rows(place.period(), next);
                }
                if value == REPLACED {
                    periods.insert_row(place, KeyHash::default(), 0);
                } else {
                    let receipt = StoredReceipt::decode(&value)?;
                    periods.insert_row(place, hash(receipt.key), receipt.expires_ms()?);
                }
            }
        }
        Some(())
    }

    fn want_rows(&mut self, number: u64, first: u8) {
        let places = (first..first + ROWS_PER_STEP).map(|index| Place::new(number, index));
        self.wanted.extend(places.map(PeriodKey::Receipt));
    }
}
