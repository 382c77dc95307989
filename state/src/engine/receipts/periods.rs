//! [`Periods`]: which rows of a shard may have a receipt, where the next one goes, and which have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use funk::ShardId;

use crate::format::periods::{
    KeyHash, MAX_PERIODS, PeriodKey, Place, RECEIPTS_PER_PERIOD, Summary, encode_directory,
};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::Change;

/// How long a period takes new receipts, unless a quarter of their retention is less.
const MAX_LENGTH: Duration = Duration::from_secs(30);
/// Bounds the loads for one request, because clients can construct keys with equal hashes.
const MAX_EQUAL_HASHES: usize = 4;
const PERIODS_PER_SWEEP: usize = 8;
/// Directories are due at multiples of this, so that many shards share a scan and a commit.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// The period that takes new receipts.
struct Open {
    number: u64,
    length_ms: u64,
    /// The [`interval`] in which it was opened.
    interval: u64,
    /// When its first receipt expires.
    earliest_ms: u64,
}

/// Numbers the intervals of a length. Each shard has its own phase, or all would delete their periods at once.
fn interval(shard: ShardId, length_ms: u64, now_ms: u64) -> u64 {
    let fraction = u64::from(shard.0.wrapping_mul(0x9e37_79b9));
    (now_ms + ((fraction * length_ms) >> 32)) / length_ms
}

/// All periods of a shard, including the changes that are not durable yet.
#[derive(Default)]
pub(super) struct Periods {
    summaries: BTreeMap<u64, Summary>,
    /// Invariant: it has each row that holds a receipt, and only rows of `summaries`.
    places: BTreeSet<(KeyHash, Place)>,
    open: Option<Open>,
    /// The last period, if its summary is not stored.
    unsummarised: Option<u64>,
    /// No number is used twice under one claim, because loaded receipts remember their places.
    next_number: u64,
}

/// What a new owner has read.
impl Periods {
    pub(super) fn insert_summary(&mut self, number: u64, summary: Summary) {
        self.places.extend(places(number, &summary));
        self.summaries.insert(number, summary);
        self.next_number = self.next_number.max(number + 1);
    }

    /// Adds a period whose rows follow.
    pub(super) fn insert_unsummarised(&mut self, number: u64) {
        self.insert_summary(number, Summary::default());
        self.unsummarised = self.unsummarised.max(Some(number));
    }

    /// Adds or updates a row of a known period.
    pub(super) fn insert_row(&mut self, place: Place, hash: KeyHash, expires_ms: u64) {
        let summary = self.summaries.get_mut(&place.period());
        let summary = summary.expect("a period is added before its rows");
        if summary.hashes.is_empty() || !mutated(Mutant::PeriodDeletedEarly) {
            summary.expires_ms = summary.expires_ms.max(expires_ms);
        }
        let index = usize::from(place.index());
        let length = summary.hashes.len().max(index + 1);
        summary.hashes.resize(length, KeyHash::default());
        summary.hashes[index] = hash;
        self.places.insert((hash, place));
    }
}

impl Periods {
    /// The number of rows.
    pub(super) fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) fn contains(&self, place: Place) -> bool {
        self.summaries.contains_key(&place.period())
    }

    /// The rows before `end` that may have the receipt with this hash, latest first. No clock is involved (rule E34).
    pub(super) fn candidates(&self, hash: KeyHash, end: Place) -> impl Iterator<Item = Place> {
        let found = self.places.range((hash, Place::FIRST)..(hash, end));
        found.rev().map(|(_, place)| *place)
    }

    /// Opens a period unless one is open. Returns the changes that must be committed before its first row, if it has opened one.
    pub(super) fn ensure_open(
        &mut self,
        shard: ShardId,
        expires_ms: u64,
        now_ms: u64,
    ) -> Option<Vec<Change>> {
        self.open.take_if(|open| {
            open.interval != interval(shard, open.length_ms, now_ms)
                || self.summaries[&open.number].hashes.len() == usize::from(RECEIPTS_PER_PERIOD)
        });
        if self.open.is_some() || self.summaries.len() >= MAX_PERIODS {
            return None;
        }
        let summary = self.unsummarised.and_then(|number| {
            let summary = self.summaries.get(&number)?.encode();
            Some(PeriodKey::Summary(number).change(Some(summary)))
        });
        let (number, hashes) = (self.next_number, Vec::new());
        self.insert_summary(number, Summary { expires_ms, hashes });
        self.unsummarised = Some(number);
        let length_ms =
            (expires_ms.saturating_sub(now_ms) / 4).clamp(1, MAX_LENGTH.as_millis() as u64);
        self.open = Some(Open {
            number,
            length_ms,
            interval: interval(shard, length_ms, now_ms),
            earliest_ms: expires_ms,
        });
        Some(summary.into_iter().chain([self.directory()]).collect())
    }

    /// Gives a receipt a row of the open period, which may be its `old` one. `None` if it must be a single record.
    pub(super) fn add(
        &mut self,
        hash: KeyHash,
        old: Option<Place>,
        expires_ms: u64,
    ) -> Option<Place> {
        let is_crowded = self.candidates(hash, Place::END).count() >= MAX_EQUAL_HASHES;
        let open = self.open.as_mut().filter(|_| !is_crowded)?;
        let summary = &self.summaries[&open.number];
        let earliest_ms = open.earliest_ms.min(expires_ms);
        // Rule E35: no receipt delays the deletion of the others for long.
        if summary.expires_ms.max(expires_ms) - earliest_ms > 2 * open.length_ms {
            return None;
        }
        open.earliest_ms = earliest_ms;
        let next = Place::new(open.number, summary.hashes.len() as u8);
        let place = old
            .filter(|old| old.period() == open.number)
            .unwrap_or(next);
        self.insert_row(place, hash, expires_ms);
        Some(place)
    }

    /// Rule E35: the changes that delete some of the expired periods. The directory stays due if more are left.
    pub(super) fn expire(&mut self, now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        let expired = self
            .summaries
            .extract_if(.., |_, summary| summary.expires_ms <= now_ms);
        for (number, summary) in expired.take(PERIODS_PER_SWEEP) {
            for (hash, place) in places(number, &summary) {
                self.places.remove(&(hash, place));
                changes.push(PeriodKey::Receipt(place).change(None));
            }
            changes.push(PeriodKey::Summary(number).change(None));
            self.open.take_if(|open| open.number == number);
        }
        changes.push(self.directory());
        changes
    }

    fn directory(&self) -> Change {
        let first_ms = self
            .summaries
            .values()
            .map(|summary| summary.expires_ms)
            .min();
        let due_ms = first_ms.map(|ms| {
            let wait_ms = (SWEEP_INTERVAL_MS - ms % SWEEP_INTERVAL_MS) % SWEEP_INTERVAL_MS;
            later(ms, Duration::from_millis(wait_ms))
        });
        let value = due_ms.map(|_| encode_directory(self.summaries.keys().copied()));
        Change::new(PeriodKey::Directory.encode(), value, due_ms)
    }
}

fn places(number: u64, summary: &Summary) -> impl Iterator<Item = (KeyHash, Place)> {
    let places = (0..).map(move |index| Place::new(number, index));
    summary.hashes.iter().copied().zip(places)
}
