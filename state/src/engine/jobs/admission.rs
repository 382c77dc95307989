//! [`Round`]: which queued steps a limit admits (rules W20 and W21).

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::format::tickets::{Declared, LimitRecord, Starts, TicketRow};
use crate::mutants::{Mutant, mutated};
use crate::types::limits::MAX_LIMIT_CONCURRENCY;
use crate::types::step_limit::LimitNumbers;

/// So many of the longest rows fit a record.
const MAX_GRANTS: usize = 256;
/// A record has about so many entries for a period. So a rate loses at most one part in this number.
const ENTRIES_PER_PERIOD: u64 = 64;
/// The time of a declaration is renewed only this often, so that a growing queue does not rewrite the record.
const RENEWAL_MS: u64 = 3_600_000;
/// The record of a limit that no step has named for so long is deleted.
const RETENTION_MS: u64 = 7 * 24 * 3_600_000;

/// The first rows of one key that wait for a place.
pub(crate) struct Queue {
    pub(crate) key: Bytes,
    pub(crate) rows: Vec<Bytes>,
}

impl LimitRecord {
    pub(crate) fn numbers(&self) -> LimitNumbers {
        self.overridden.or(self.declared.numbers)
    }
}

/// A limit's record, and the places that are taken.
pub(crate) struct Round {
    pub(crate) record: LimitRecord,
    now_ms: u64,
    /// By their keys.
    taken: BTreeMap<Bytes, usize>,
    total: usize,
}

impl Round {
    /// `is_queued` says of each grant whether its row was still in the queue. It must have been read before `now_ms`, and before the running tickets.
    pub(crate) fn new(mut record: LimitRecord, is_queued: &[bool], now_ms: u64) -> Self {
        let grants = std::mem::take(&mut record.grants);
        assert_eq!(grants.len(), is_queued.len());
        // The clock may have stepped back, or be behind that of the previous owner.
        record.declared.at_ms = record.declared.at_ms.min(now_ms);
        for starts in &mut record.starts {
            starts.first_ms = starts.first_ms.min(now_ms);
            starts.last_ms = starts.last_ms.min(now_ms);
        }
        let mut round = Self {
            record,
            now_ms,
            taken: BTreeMap::new(),
            total: 0,
        };
        for (row, is_queued) in grants.into_iter().zip(is_queued) {
            match TicketRow::parse(&row).filter(|_| *is_queued) {
                Some(_) if mutated(Mutant::GrantForgotten) => {}
                Some(ticket) => round.add_grant(ticket.key, row),
                None if mutated(Mutant::RateCountsFromGrant) => {}
                None => round.count_start(),
            }
        }
        let period_ms = round.record.numbers().rate.map_or(0, |rate| rate.period_ms);
        let is_recent = |starts: &Starts| starts.last_ms.saturating_add(period_ms) > now_ms;
        round.record.starts.retain(is_recent);
        round
    }

    fn count_start(&mut self) {
        let (Some(rate), now_ms) = (self.record.numbers().rate, self.now_ms) else {
            return;
        };
        match self.record.starts.last_mut() {
            Some(last) if now_ms - last.first_ms <= rate.period_ms / ENTRIES_PER_PERIOD => {
                (last.last_ms, last.count) = (now_ms, last.count.saturating_add(1));
            }
            _ => self.record.starts.push(Starts {
                first_ms: now_ms,
                last_ms: now_ms,
                count: 1,
            }),
        }
    }

    fn add_grant(&mut self, key: Bytes, row: Bytes) {
        self.record.grants.push(row);
        self.take_place(key);
    }

    /// Counts a ticket that runs.
    pub(crate) fn take_place(&mut self, key: Bytes) {
        *self.taken.entry(key).or_default() += 1;
        self.total += 1;
    }

    /// The tickets that run, or have been granted a place.
    pub(crate) fn taken(&self) -> usize {
        self.total
    }

    /// Adopts the numbers of a ticket, unless those of the record are newer.
    pub(crate) fn declare(&mut self, mut new: Declared) {
        new.at_ms = new.at_ms.min(self.now_ms);
        let own = &mut self.record.declared;
        let margin_ms = match new.numbers == own.numbers && own.at_ms > 0 {
            true => RENEWAL_MS,
            false => 0,
        };
        if new.at_ms > own.at_ms.saturating_add(margin_ms) {
            *own = new;
        }
    }

    /// How many more tries the rate allows now. A grant counts until a period after its try has begun.
    fn left_of_rate(&self) -> usize {
        let record = &self.record;
        let started: usize = record.starts.iter().map(|it| it.count as usize).sum();
        let granted = record.grants.len() * usize::from(!mutated(Mutant::RateCountsFromGrant));
        let rate = record.numbers().rate;
        rate.map_or(usize::MAX, |rate| {
            (rate.count as usize).saturating_sub(started + granted)
        })
    }

    /// How many more places can be granted now.
    pub(crate) fn free(&self) -> usize {
        let concurrency = self.record.numbers().concurrency;
        let concurrency = concurrency.unwrap_or(MAX_LIMIT_CONCURRENCY) as usize;
        let room = MAX_GRANTS.saturating_sub(self.record.grants.len());
        let free = concurrency.saturating_sub(self.total);
        free.min(room).min(self.left_of_rate())
    }

    /// How many of these one key can get.
    pub(crate) fn free_for(&self, key: &[u8]) -> usize {
        let per_key = self.record.numbers().per_key.unwrap_or(u32::MAX) as usize;
        let taken = self.taken.get(key).copied().unwrap_or(0);
        per_key.saturating_sub(taken).min(self.free())
    }

    /// Grants places to the first row of each queue, then to the second, and so on. The queues are in the order of their turns.
    pub(crate) fn grant(&mut self, queues: &[Queue]) {
        let longest = queues.iter().map(|queue| queue.rows.len()).max();
        for position in 0..longest.unwrap_or(0) {
            for Queue { key, rows } in queues {
                if let Some(row) = rows.get(position).filter(|_| self.free_for(key) > 0) {
                    self.add_grant(key.clone(), row.clone());
                    if mutated(Mutant::RateCountsFromGrant) {
                        self.count_start();
                    }
                    if !mutated(Mutant::KeysTakeNoTurns) {
                        self.record.turn = key.clone();
                    }
                }
            }
        }
    }

    /// When the rate next allows more, if it is used up.
    pub(crate) fn refill_ms(&self) -> Option<u64> {
        let (rate, oldest) = (self.record.numbers().rate?, self.record.starts.first()?);
        (self.left_of_rate() == 0).then(|| oldest.last_ms.saturating_add(rate.period_ms))
    }

    /// Whether the record can be deleted, given that nothing is queued.
    pub(crate) fn is_unused(&self) -> bool {
        let record = &self.record;
        self.total == 0
            && record.starts.is_empty()
            && record.overridden == LimitNumbers::default()
            && record.declared.at_ms.saturating_add(RETENTION_MS) < self.now_ms
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::format::tickets::{Ticket, TicketState};
    use crate::types::step_limit::Limit;

    fn record(limit: &Limit) -> LimitRecord {
        let (mut record, numbers) = (LimitRecord::default(), limit.numbers);
        record.declared = Declared { at_ms: 1, numbers };
        record
    }

    fn queue(key: &'static str, ids: std::ops::Range<u64>) -> Queue {
        let row = |id| {
            let ticket = Ticket {
                id,
                limit: "l".to_owned(),
                key: key.into(),
                since_ms: id,
                declared: Declared::default(),
                state: TicketState::Queued,
                failures: None,
            };
            ticket.row("k", b"e")
        };
        Queue {
            key: key.into(),
            rows: ids.map(row).collect(),
        }
    }

    fn granted(round: &Round) -> Vec<u64> {
        let rows = round.record.grants.iter();
        Vec::from_iter(rows.map(|row| TicketRow::parse(row).unwrap().since_ms))
    }

    #[test]
    fn w20_a_grant_holds_its_place_until_its_row_has_left_the_queue() {
        let limit = Limit::new("l").concurrency(4).per_key(2);
        let mut round = Round::new(record(&limit), &[], 10);
        round.take_place("a".into());
        round.grant(&[queue("a", 0..5), queue("b", 10..15), queue("c", 20..20)]);
        assert_eq!(granted(&round), [0, 10, 11]);
        assert_eq!((round.free(), &round.record.turn[..]), (0, &b"b"[..]));

        let next = Round::new(round.record, &[false, true, true], 20);
        assert_eq!(granted(&next), [10, 11]);
        assert_eq!([b"a", b"b"].map(|key| next.free_for(key)), [2, 0]);
    }

    #[test]
    fn w21_the_period_of_a_rate_begins_with_the_try_and_not_with_its_grant() {
        let limit = Limit::new("l").rate(2, Duration::from_secs(1));
        let mut round = Round::new(record(&limit), &[], 10);
        round.grant(&[queue("a", 0..5)]);
        let late = Round::new(round.record, &[true, false], 5_000);
        assert_eq!((late.free(), late.refill_ms()), (0, Some(6_000)));
        let later = Round::new(late.record, &[false], 5_500).record;
        let free_at = |now_ms| Round::new(later.clone(), &[], now_ms).free();
        assert_eq!([5_999, 6_000, 6_500].map(free_at), [0, 1, 2]);

        let stepped_back = Round::new(later, &[], 100);
        assert_eq!(stepped_back.refill_ms(), Some(1_100));
    }

    #[test]
    fn w20_the_newest_numbers_apply_unless_an_operator_has_set_others() {
        let declared = |at_ms, count| Declared {
            at_ms,
            numbers: Limit::new("l").concurrency(count).numbers,
        };
        let mut round = Round::new(LimitRecord::default(), &[], 100);
        for (at_ms, count) in [(20, 5), (30, 7), (25, 9), (40, 7)] {
            round.declare(declared(at_ms, count));
        }
        assert_eq!((round.free(), round.record.declared.at_ms), (7, 30));
        round.record.overridden.concurrency = Some(0);
        assert_eq!(round.free(), 0);

        let mut old = Round::new(round.record, &[], 31 + RETENTION_MS);
        assert!(!old.is_unused());
        old.record.overridden.concurrency = None;
        assert!(old.is_unused());
    }
}
